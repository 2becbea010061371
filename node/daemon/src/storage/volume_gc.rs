//! Erases the files of deleted volumes that this node can access.
//!
//! An id is never given to another volume, so a node whose state is outdated removes nothing that is in use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_proto::cluster::{Command, Object, ResourceCommand, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, PoolId, Revision, VolumeId};
use godwit_storage::Storage;

use crate::consensus::cluster_log::ClusterLog;
use crate::host::poll::next_poll;
use crate::storage::pool_tasks::PoolTasks;
use crate::threads::run_blocking;

/// How often to check for volumes to erase.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a failed removal.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Erases volumes as long as the daemon runs.
pub(crate) async fn run(me: NodeId, log: Arc<ClusterLog>, storage: Arc<Storage>) {
    let mut looked = Revision::new(0);
    let mut tasks = PoolTasks::default();
    loop {
        next_poll(POLL_INTERVAL).await;
        if tasks.reap() {
            // A removal may have failed, or more volumes were deleted while the pool was busy.
            looked = Revision::new(0);
        }
        let found = log.with_state(|state| {
            let revision = state.revision();
            (revision > looked).then(|| (revision, to_erase(state, me)))
        });
        let Some((revision, pools)) = found else {
            continue;
        };
        looked = revision;
        for (pool, volumes) in pools {
            tasks.start(pool, erase_all(log.clone(), storage.clone(), volumes));
        }
    }
}

async fn erase_all(log: Arc<ClusterLog>, storage: Arc<Storage>, volumes: Vec<(VolumeId, bool)>) {
    let mut has_failed = false;
    for (volume, has_file) in volumes {
        if let Err(error) = erase(&log, &storage, volume, has_file).await {
            tracing::warn!(%error, %volume, "cannot remove the disk image of a deleted volume; retrying");
            has_failed = true;
        }
    }
    if has_failed {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn erase(
    log: &Arc<ClusterLog>,
    storage: &Arc<Storage>,
    volume: VolumeId,
    has_file: bool,
) -> Result<(), CodedError> {
    if has_file {
        let (storage, log) = (storage.clone(), log.clone());
        run_blocking(move || storage.erase_volume(&*log, volume)).await??;
    }
    let forget = ResourceCommand::DeleteVolume { id: volume };
    match log.propose_as_node(Command::Resource(forget)).await {
        Err(error) if error.code() != ErrorCode::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The volumes that `me` must delete, and whether it has their files: those on this node, those in a shared pool if `me`
/// is its [`State::node_with_pool`], and those of removed nodes if `me` is the leader.
fn to_erase(state: &State, me: NodeId) -> BTreeMap<PoolId, Vec<(VolumeId, bool)>> {
    // The other replicas and the retained copies go first. Those on a node that is down are deleted when it returns.
    let can_erase = |node, pool| {
        state.holds_lease(node)
            && state
                .node(node)
                .is_some_and(|node| node.pools.contains(&pool))
    };
    let has_copies = |volume: &Volume| {
        let mut removed = volume
            .mirrored()
            .into_iter()
            .flat_map(|found| &found.removed);
        let mut retained = state.retained_of(volume.public_id());
        removed.any(|replica| can_erase(replica.node, replica.pool))
            || retained.any(|copy| {
                state
                    .node_of_retained(copy)
                    .is_some_and(|node| can_erase(node, copy.pool))
            })
    };
    let volumes = state
        .volumes()
        .filter(|volume| volume.erasing && !has_copies(volume));
    let own = volumes.filter_map(|volume| {
        let (eraser, has_file) = match volume.node {
            _ if volume.backup.is_some() => (state.leader()?, false),
            Some(node) if state.node(node).is_none() => (state.leader()?, false),
            Some(node) => (node, true),
            None => (state.node_with_pool(volume.pool)?, true),
        };
        (eraser == me).then_some((volume, has_file))
    });
    let mut pools = BTreeMap::<_, Vec<_>>::new();
    for (volume, has_file) in own {
        pools
            .entry(volume.pool)
            .or_default()
            .push((volume.id, has_file));
    }
    pools
}
