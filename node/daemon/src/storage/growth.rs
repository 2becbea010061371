//! This node's part in resizing volumes (REP-13). It follows the log, so a resize outlives its request and any crash.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_proto::cluster::{Command, ResourceCommand};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{NodeId, PoolId, VolumeId};
use godwit_storage::Storage;
use tokio::time::sleep;

use crate::consensus::cluster_log::ClusterLog;
use crate::storage::pool_tasks::PoolTasks;
use crate::threads::run_blocking;

/// How often to look for abandoned resizes. A new resize ends this wait.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// How often to check for a free pool while a resize is in progress.
const BUSY_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a failed attempt.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Completes the resizes that wait for this node, as long as the daemon runs.
pub(crate) async fn run(me: NodeId, log: Arc<ClusterLog>, storage: Arc<Storage>) {
    let mut tasks = PoolTasks::default();
    let has_work = |state: &State| state.growing_on(me).next().is_some();
    loop {
        if !log.with_state(has_work) {
            log.learn(IDLE_INTERVAL, |state| state.has_resize_on(me))
                .await;
        }
        tasks.reap();
        let mut pools = BTreeMap::<PoolId, Vec<VolumeId>>::new();
        log.with_state(|state| {
            for volume in state.growing_on(me) {
                pools.entry(volume.pool).or_default().push(volume.id);
            }
        });
        for (pool, volumes) in pools {
            tasks.start(pool, grow_all(me, log.clone(), storage.clone(), volumes));
        }
        sleep(BUSY_INTERVAL).await;
    }
}

/// Prepares this node's files for the growth of a volume, for this node's API or another's. See [`Storage::prepare_growth`].
pub(crate) async fn prepare_growth(
    log: &Arc<ClusterLog>,
    storage: &Arc<Storage>,
    volume: VolumeId,
    size_bytes: u64,
) -> Result<(), CodedError> {
    // The request may be newer than this node's state.
    log.linearize().await?;
    let (log, storage) = (log.clone(), storage.clone());
    run_blocking(move || storage.prepare_growth(&*log, volume, size_bytes)).await?
}

async fn grow_all(me: NodeId, log: Arc<ClusterLog>, storage: Arc<Storage>, volumes: Vec<VolumeId>) {
    let mut has_failed = false;
    for volume in volumes {
        if let Err(error) = grow(me, &log, &storage, volume).await {
            tracing::warn!(%error, %volume, "cannot complete the resize of a volume; retrying");
            has_failed = true;
        }
    }
    if has_failed {
        sleep(RETRY_INTERVAL).await;
    }
}

async fn grow(
    me: NodeId,
    log: &Arc<ClusterLog>,
    storage: &Arc<Storage>,
    volume: VolumeId,
) -> Result<(), CodedError> {
    // An outdated state may show a resize whose reservation has been released.
    log.linearize().await?;
    let (reader, storage) = (log.clone(), storage.clone());
    let outcome = run_blocking(move || storage.continue_growth(&*reader, volume)).await?;
    let report = match &outcome {
        Ok(report) => report.clone(),
        Err(error) => log.with_state(|state| state.stalled_growth(me, volume, error)),
    };
    if let Some(report) = report {
        let end = ResourceCommand::EndGrowth(Box::new(report));
        log.propose_as_node(Command::Resource(end)).await?;
    }
    outcome.map(drop)
}
