//! Sets aside, restores, expires and deletes this node's retained copies, and watches the free space of their pools.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::has_expired;
use godwit_proto::cluster::{
    Command, Pool, PoolKind, ResourceCommand, RetainedCopy, RetentionChange, RetentionPhase,
};
use godwit_proto::id::{NodeId, PoolId, RetainedCopyId};
use godwit_storage::Storage;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::pool_tasks::PoolTasks;
use crate::consensus::cluster_log::ClusterLog;
use crate::host::clock::now_millis;
use crate::host::poll::next_poll;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the files are looked for while the log asks for nothing. Also the pause after a failure.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Each look at an RBD pool starts a process.
const RBD_INTERVAL: Duration = Duration::from_secs(30);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// A pool is measured again before writes at this rate could make it run short.
const MAX_BYTES_PER_MS: u64 = 2 << 20;
const MIN_INTERVAL: Duration = Duration::from_millis(20);
/// The elapsed time before which no copy expires (RET-03).
const LIFETIME: Duration = Duration::from_hours(24);

/// Runs as long as the daemon.
pub(crate) async fn run(me: NodeId, log: Arc<ClusterLog>, storage: Arc<Storage>) {
    let mut tasks = PoolTasks::default();
    loop {
        next_poll(POLL_INTERVAL).await;
        tasks.reap();
        let pools: BTreeSet<PoolId> =
            log.with_state(|state| own(state, me).map(|copy| copy.pool).collect());
        for pool in pools {
            let task = Retention {
                me,
                pool,
                log: log.clone(),
                storage: storage.clone(),
            };
            tasks.start(pool, async move {
                // Space is also freed while a report waits for a quorum.
                tokio::select! {
                    () = task.follow_log() => {}
                    () = task.watch_space() => {}
                }
            });
        }
    }
}

/// Deletes retained copies until the pools on a file system can take `needed_bytes`.
pub(crate) async fn reclaim_on(
    log: &Arc<ClusterLog>,
    storage: &Arc<Storage>,
    file_system: u64,
    needed_bytes: u64,
) {
    let pools: Vec<Pool> = log.with_state(|state| {
        let used = state
            .pools()
            .filter(|pool| state.retained_copies().any(|copy| copy.pool == pool.id));
        used.cloned().collect()
    });
    for pool in pools {
        let own = storage.clone();
        let found = spawn_blocking(move || {
            (own.file_system_of(&pool) == Some(file_system)).then_some(pool)
        });
        // Another pool may hang.
        if let Ok(Ok(Some(pool))) = timeout(RESCAN_INTERVAL, found).await {
            reclaim(log, storage, pool, needed_bytes).await;
        }
    }
}

/// See [`Storage::reclaim_space`].
pub(crate) async fn reclaim(
    log: &Arc<ClusterLog>,
    storage: &Arc<Storage>,
    pool: Pool,
    needed_bytes: u64,
) -> Option<u64> {
    let (log, storage) = (log.clone(), storage.clone());
    let spare = spawn_blocking(move || {
        let refresh = || {
            Handle::current()
                .block_on(log.linearize())
                .map_err(io::Error::other)
        };
        storage.reclaim_space(&*log, &pool, needed_bytes, &refresh)
    })
    .await
    .ok()?;
    spare
        .inspect_err(|error| tracing::warn!(%error, "cannot free the space of retained copies"))
        .ok()?
}

fn own(state: &State, me: NodeId) -> impl Iterator<Item = &RetainedCopy> {
    state
        .retained_copies()
        .filter(move |copy| state.node_of_retained(copy) == Some(me))
}

/// When each copy's lifetime ends by elapsed time. It counts from when this daemon first saw the copy, because any clock may be wrong.
#[derive(Default)]
struct Lifetimes(BTreeMap<RetainedCopyId, Instant>);

impl Lifetimes {
    fn update(&mut self, copies: impl Iterator<Item = RetainedCopyId>, now: Instant) {
        let end = now + LIFETIME;
        self.0 = copies
            .map(|id| (id, self.0.get(&id).copied().unwrap_or(end)))
            .collect();
    }

    fn has_run_out(&self, id: RetainedCopyId, now: Instant) -> bool {
        self.0.get(&id).is_some_and(|end| now >= *end)
    }
}

/// The work on one pool. It ends when this node has no copies there.
struct Retention {
    me: NodeId,
    pool: PoolId,
    log: Arc<ClusterLog>,
    storage: Arc<Storage>,
}

impl Retention {
    fn look(&self) -> Option<(Pool, Vec<RetainedCopy>)> {
        self.log.with_state(|state| {
            let copies: Vec<_> = own(state, self.me)
                .filter(|copy| copy.pool == self.pool)
                .cloned()
                .collect();
            let pool = state.pool(self.pool).filter(|_| !copies.is_empty())?;
            Some((pool.clone(), copies))
        })
    }

    async fn watch_space(&self) {
        while let Some((pool, _)) = self.look() {
            let is_rbd = pool.rbd.is_some();
            let pause = match reclaim(&self.log, &self.storage, pool, 0).await {
                _ if is_rbd => RBD_INTERVAL,
                Some(spare) => Duration::from_millis(spare / MAX_BYTES_PER_MS)
                    .clamp(MIN_INTERVAL, RESCAN_INTERVAL),
                None => RESCAN_INTERVAL,
            };
            sleep(pause).await;
        }
    }

    async fn follow_log(&self) {
        let mut rescan_at = Instant::now();
        let mut lifetimes = Lifetimes::default();
        let mut known: Vec<RetainedCopy> = Vec::new();
        while let Some((pool, copies)) = self.look() {
            if Instant::now() >= rescan_at
                || copies != known
                || copies.iter().any(|copy| copy.phase != RetentionPhase::Kept)
            {
                known.clone_from(&copies);
                lifetimes.update(copies.iter().map(|copy| copy.id), Instant::now());
                rescan_at = Instant::now()
                    + if pool.rbd.is_some() {
                        RBD_INTERVAL
                    } else {
                        RESCAN_INTERVAL
                    };
                if let Err(error) = self.settle(pool, copies, &lifetimes).await {
                    tracing::warn!(%error, pool = %self.pool, "cannot rename, restore or delete retained copies; retrying");
                    sleep(RESCAN_INTERVAL).await;
                }
            }
            next_poll(POLL_INTERVAL).await;
        }
    }

    async fn settle(
        &self,
        pool: Pool,
        copies: Vec<RetainedCopy>,
        lifetimes: &Lifetimes,
    ) -> io::Result<()> {
        // A cluster that was recovered without this node may be using the files again.
        if pool.kind != PoolKind::Local {
            self.log.linearize().await.map_err(io::Error::other)?;
        }
        let (storage, listed) = (self.storage.clone(), copies.clone());
        let reports = spawn_blocking(move || storage.settle_retained(&pool, &listed)).await??;
        let mut outcome = Ok(());
        for (copy, report) in copies.iter().zip(reports) {
            let change = match report {
                Ok(Some(change)) => change,
                Ok(None)
                    if lifetimes.has_run_out(copy.id, Instant::now())
                        && self
                            .log
                            .with_state(|state| has_expired(state, copy, now_millis())) =>
                {
                    RetentionChange::Expire
                }
                Ok(None) => continue,
                Err(error) => {
                    outcome = Err(error);
                    continue;
                }
            };
            // A restarted node's state may predate a restore whose file it has renamed already.
            self.log.linearize().await.map_err(io::Error::other)?;
            if self
                .log
                .with_state(|state| state.object(copy.id) != Some(copy))
            {
                continue;
            }
            let command =
                Command::Resource(ResourceCommand::ChangeRetained(copy.id, Box::new(change)));
            if let Err(error) = timeout(COMMIT_TIMEOUT, self.log.propose_as_node(command)).await? {
                outcome = Err(io::Error::other(error));
            }
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_lasts_for_a_day_of_elapsed_time() {
        let (id, began) = (RetainedCopyId::from_bytes([1; 16]), Instant::now());
        let mut lifetimes = Lifetimes::default();
        for hours in 0..30 {
            let now = began + Duration::from_hours(hours);
            lifetimes.update([id].into_iter(), now);
            assert_eq!(lifetimes.has_run_out(id, now), hours >= 24);
        }
    }
}
