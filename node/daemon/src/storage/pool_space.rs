//! Measures this node's local pools: their free space, their reserve, and the bytes allocated to their volumes.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use godwit_control_plane::raft::Replica;
use godwit_proto::api::{HostSpace, PoolSpace};
use godwit_proto::cluster::{Pool, PoolKind};
use godwit_proto::id::VolumeId;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::storage::directory::Directory;
use crate::storage::pools::Pools;

/// Shorter than the time that other nodes wait for this node's usage.
const MEASURE_TIMEOUT: Duration = Duration::from_millis(300);
/// Migrations leave a twentieth of a file system to the VMs that run there, up to this many bytes.
const MAX_RESERVE_BYTES: u64 = 1 << 30;
/// They leave this much more where the Raft store is, for its log and a snapshot.
const STORE_RESERVE_BYTES: u64 = 256 << 20;
/// The unit of `st_blocks`, see stat(2).
const BLOCK_BYTES: u64 = 512;

/// Measures the local pools of this node.
pub(crate) struct SpaceMeter {
    replica: Replica,
    /// Locked during a measurement, so that a file system that hangs blocks only one thread.
    pools: Arc<Mutex<Arc<Pools>>>,
}

impl SpaceMeter {
    pub(crate) fn new(replica: Replica, pools: Arc<Pools>) -> Self {
        let pools = Arc::new(Mutex::new(pools));
        Self { replica, pools }
    }

    /// The current figures; `None` if the file systems do not respond in time.
    pub(crate) async fn measure(&self) -> Option<HostSpace> {
        let local: Vec<Pool> = self.replica.with_state(|state| {
            let local = state.pools().filter(|pool| pool.kind == PoolKind::Local);
            local.cloned().collect()
        });
        let measured = async {
            let pools = self.pools.clone().lock_owned().await;
            spawn_blocking(move || measure(&pools, &local)).await.ok()
        };
        timeout(MEASURE_TIMEOUT, measured).await.ok()?
    }
}

fn measure(pools: &Pools, local: &[Pool]) -> HostSpace {
    let store = fs::metadata(pools.data_dir()).map(|found| found.dev()).ok();
    let mut space = HostSpace::default();
    for pool in local {
        let Some(directory) = pools.open(pool) else {
            continue;
        };
        // Free space comes first: data that arrives in between must not count as both used and still to come.
        if let Ok(Some(free)) = free_space(&directory, store) {
            space.pools.insert(pool.id.to_string(), free);
        }
        space
            .volumes
            .extend(allocated(&directory).unwrap_or_default());
    }
    space
}

/// `store` is the device of the data directory. `None` for a file system that reports no size.
fn free_space(pool: &Directory, store: Option<u64>) -> io::Result<Option<PoolSpace>> {
    let file_system = fs::metadata(pool.path())?.dev();
    let room = pool.room()?;
    let for_store = match store == Some(file_system) {
        true => STORE_RESERVE_BYTES,
        false => 0,
    };
    Ok((room.total > 0).then(|| PoolSpace {
        file_system,
        free_bytes: room.free,
        reserve_bytes: (room.total / 20).min(MAX_RESERVE_BYTES) + for_store,
    }))
}

/// The bytes allocated to each volume. The names of all its copies begin with its id, and the one in use is the one that
/// was written last.
fn allocated(pool: &Directory) -> io::Result<Vec<(String, u64)>> {
    let mut newest = BTreeMap::new();
    for name in pool.names()? {
        let id = name.split('.').next().unwrap_or_default();
        let Ok(volume) = id.parse::<VolumeId>() else {
            continue;
        };
        // The file may have been renamed or removed meanwhile.
        let Ok(file) = fs::symlink_metadata(pool.path().join(&name)) else {
            continue;
        };
        let found = (file.modified()?, file.blocks().saturating_mul(BLOCK_BYTES));
        let known = newest.entry(volume).or_insert(found);
        *known = found.max(*known);
    }
    let volumes = newest.into_iter();
    Ok(volumes
        .map(|(id, (_, bytes))| (id.to_string(), bytes))
        .collect())
}
