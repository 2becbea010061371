//! A node's storage in a temporary directory.

use std::fs;
use std::path::{Path, PathBuf};

use godwit_proto::api::RetentionReason;
use godwit_proto::cluster::{
    Meta, Pool, PoolKind, Replication, RetainedCopy, RetentionPhase, SyncState, Volume,
    VolumeReplica,
};
use godwit_proto::id::{NodeId, PoolId, RetainedCopyId, Timestamp, VolumeId};

use crate::{Layout, Storage};

const NODE: NodeId = NodeId::from_bytes([9; 16]);
const POOL: PoolId = PoolId::from_bytes([1; 16]);

/// A temporary directory, its path without symlinks, and the layout of the data directory `node` in it.
pub(crate) fn layout() -> (tempfile::TempDir, PathBuf, Layout) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().canonicalize().unwrap();
    let data_dir = path.join("node");
    fs::create_dir(&data_dir).unwrap();
    let [default_pool, images, identity] =
        [Pool::IN_DATA_DIR, "disk-images", "identity"].map(|name| data_dir.join(name));
    let layout = Layout {
        reserved: vec![default_pool.clone(), images.clone(), identity],
        data_dir,
        default_pool,
        images,
    };
    (dir, path, layout)
}

/// Opens the storage for a member of the cluster with this CA certificate.
pub(crate) fn open(layout: &Layout, ca_certificate: &[u8]) -> Storage {
    Storage::open(NODE, ca_certificate, layout.clone(), None).unwrap()
}

pub(crate) fn pool(directory: &Path, kind: PoolKind) -> Pool {
    Pool {
        id: POOL,
        meta: Meta::default(),
        kind,
        path: directory.to_str().unwrap().into(),
        rbd: None,
        options: Default::default(),
    }
}

/// A node with an empty local pool that it has marked, and the directory of that pool.
pub(crate) fn with_pool() -> (tempfile::TempDir, Storage, Pool, PathBuf) {
    let (dir, path, layout) = layout();
    let (storage, directory) = (open(&layout, b"ca"), path.join("pool"));
    fs::create_dir(&directory).unwrap();
    let pool = pool(&directory, PoolKind::Local);
    storage.probe_pool(&pool, &[], |_| true).unwrap();
    (dir, storage, pool, directory)
}

/// A volume whose primary replica is on this node, and whose second one is in sync on another.
pub(crate) fn replicated_volume(id: VolumeId, size_bytes: u64) -> Volume {
    let now = Timestamp::from_millis(0);
    let mut replication = Replication::new(NODE, POOL, 2, now);
    replication.last_replica = 2;
    replication.replicas.push(VolumeReplica {
        sync: SyncState::InSync,
        ..VolumeReplica::new(2, NodeId::from_bytes([1; 16]), POOL, now)
    });
    Volume {
        id,
        meta: Meta::default(),
        pool: POOL,
        node: Some(NODE),
        size_bytes,
        attached: None,
        growth: None,
        erasing: false,
        content: None,
        replication: Some(Box::new(replication)),
        holder: None,
        inherited_id: None,
        restored_from: None,
        backup: None,
        sharing: Vec::new(),
    }
}

/// What a rollback has left of the unreplicated volume `file` on this node.
pub(crate) fn retained_copy(
    file: VolumeId,
    size_bytes: u64,
    phase: RetentionPhase,
) -> RetainedCopy {
    RetainedCopy {
        id: RetainedCopyId::from_bytes([4; 16]),
        meta: Meta::default(),
        volume: file,
        file,
        replica: None,
        pool: POOL,
        node: Some(NODE),
        size_bytes,
        reason: RetentionReason::Rollback,
        phase,
        damage: None,
    }
}
