//! Creates, mounts, grows and releases this node's pool files, and reports the status of its local pools.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::cluster::{Command, Pool, PoolChange, PoolKind, PoolStatus, ResourceCommand};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, PoolId};
use godwit_storage::Storage;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use crate::consensus::cluster_log::ClusterLog;
use crate::host::poll::next_poll;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often to check the files and to retry, while the pools do not change.
const RESCAN_INTERVAL: Duration = Duration::from_secs(10);
/// How long the daemon's start waits for XFS to replay its journals.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// Mounts the existing files before any VM or replica needs them, without a quorum. Returns the task that maintains them.
pub(crate) async fn start(
    me: NodeId,
    log: Arc<ClusterLog>,
    storage: Arc<Storage>,
) -> impl Future<Output = ()> {
    let mut pools = LocalPools {
        me,
        log,
        storage: storage.clone(),
        probed: BTreeMap::new(),
    };
    let mut mounting = spawn_blocking(move || {
        for pool in storage.scan_pool_files() {
            let file = storage.pool_file(pool);
            if file.exists()
                && let Err(error) = file.mount()
            {
                tracing::warn!(%error, %pool, "cannot mount a pool; retrying");
            }
        }
    });
    let is_late = timeout(MOUNT_TIMEOUT, &mut mounting).await.is_err();
    async move {
        if is_late {
            tracing::warn!("starting without the pools that are still being mounted");
            let _ = mounting.await;
        }
        let (mut known, mut rescan_at) = (Vec::new(), Instant::now());
        loop {
            next_poll(POLL_INTERVAL).await;
            let wanted = pools.wanted();
            if wanted == known && Instant::now() < rescan_at {
                continue;
            }
            known = wanted;
            let pass = move || {
                pools.reconcile();
                pools
            };
            pools = match spawn_blocking(pass).await {
                Ok(pools) => pools,
                Err(error) => return tracing::error!(%error, "the pool task crashed"),
            };
            rescan_at = Instant::now() + RESCAN_INTERVAL;
        }
    }
}

struct LocalPools {
    me: NodeId,
    log: Arc<ClusterLog>,
    storage: Arc<Storage>,
    /// The device of each pool, and whether it shares blocks. A probe writes, so it is not repeated.
    probed: BTreeMap<PoolId, (u64, bool)>,
}

impl LocalPools {
    /// The local pools, each with this node's last report and whether the pool is in its inventory.
    fn wanted(&self) -> Vec<(Pool, PoolStatus, bool)> {
        self.log.with_state(|state| {
            let Some(node) = state.node(self.me).filter(|_| state.has_level_4()) else {
                return Vec::new();
            };
            let local = state.pools().filter(|pool| pool.kind == PoolKind::Local);
            let describe = |pool: &Pool| {
                let is_listed = node.pools.contains(&pool.id);
                (pool.clone(), node.pool_status(pool.id), is_listed)
            };
            local.map(describe).collect()
        })
    }

    fn reconcile(&mut self) {
        for pool in self.storage.scan_pool_files() {
            let is_deleted = || self.log.with_state(|state| state.pool(pool).is_none());
            if is_deleted()
                && self.catch_up()
                && is_deleted()
                && let Err(error) = self.storage.pool_file(pool).release()
            {
                tracing::warn!(%error, %pool, "cannot release the file of a deleted pool; retrying");
            }
        }
        let wanted = self.wanted();
        self.probed
            .retain(|id, _| wanted.iter().any(|(pool, ..)| pool.id == *id));
        for (pool, reported, _) in wanted {
            let mut status = reported.clone();
            if let Some(size) = pool.options.size_bytes {
                let Some(outcome) = self.provide(&pool, size, &reported) else {
                    continue;
                };
                status.size_bytes = outcome.as_ref().ok().copied().or(reported.size_bytes);
                status.error = outcome.err();
            }
            status.shares_blocks = self.shares_blocks(&pool).unwrap_or(reported.shares_blocks);
            if status != reported {
                self.report(&pool, status);
            }
        }
    }

    /// Brings the file of a pool to `size`, and returns its size. `None` if this needs a newer state.
    fn provide(
        &self,
        pool: &Pool,
        size: u64,
        reported: &PoolStatus,
    ) -> Option<Result<u64, CodedError>> {
        let file = self.storage.pool_file(pool.id);
        let exists = file.exists();
        let is_settled = exists && reported.size_bytes >= Some(size);
        if is_settled && reported.error.is_none() && self.probed.contains_key(&pool.id) {
            return file.mount().map(|_| reported.size_bytes).transpose();
        }
        // An outdated state may lack volumes, or have a size that was taken back.
        let options = || {
            self.log
                .with_state(|state| Some(state.pool(pool.id)?.options))
        };
        let is_current = is_settled || self.catch_up() && options() == Some(pool.options);
        is_current.then(|| {
            if !exists {
                let has_volumes = self
                    .log
                    .with_state(|state| state.has_volumes_in(self.me, pool.id));
                file.create(size, has_volumes)?;
            }
            file.grow(size)
        })
    }

    /// `None` while the pool is unavailable.
    fn shares_blocks(&mut self, pool: &Pool) -> Option<bool> {
        let device = self.storage.file_system_of(pool)?;
        if self.probed.get(&pool.id).map(|(known, _)| *known) != Some(device) {
            let shares = self.storage.probe_block_sharing(pool)?;
            self.probed.insert(pool.id, (device, shares));
        }
        Some(self.probed.get(&pool.id)?.1)
    }

    fn report(&self, pool: &Pool, status: PoolStatus) {
        let name = &pool.meta.name;
        if let Some(error) = &status.error {
            tracing::warn!(%error, pool = name, "cannot set up a pool; retrying");
        }
        let report =
            ResourceCommand::ChangePool(pool.id, Box::new(PoolChange::Report(self.me, status)));
        if let Err(error) =
            Handle::current().block_on(self.log.propose_as_node(Command::Resource(report)))
            && error.code() != ErrorCode::NotFound
        {
            tracing::warn!(%error, pool = name, "cannot report the status of a pool; retrying");
        }
    }

    fn catch_up(&self) -> bool {
        Handle::current().block_on(self.log.linearize()).is_ok()
    }
}
