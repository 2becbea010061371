//! The tasks for Ceph RBD pools: fetch their keys, probe them, and remove unused images and keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::volumes::{Evidence, Verdict, judge};
use godwit_peers::peers::Peers;
use godwit_proto::api::CephAccess;
use godwit_proto::cluster::{Node, Pool, RbdPool};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, PoolId, VolumeId};
use godwit_proto::peer::{PeerRequest, PeerResponse};
use godwit_rbd::Key;
use godwit_storage::Storage;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{sleep, timeout};

use crate::consensus::cluster_log::ClusterLog;
use crate::host::poll::next_poll;
use crate::rpc::peer::{ask, peer_of};
use crate::storage::pools::Pools;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);
/// How long the image of an abandoned output may still appear. Far longer than the timeout of its creation.
const PENDING_TIMEOUT: Duration = Duration::from_secs(3600);
const KEY_TIMEOUT: Duration = Duration::from_secs(2);
const DISTRIBUTION_TIMEOUT: Duration = Duration::from_secs(4);

/// This node's access to RBD pools.
pub(crate) struct RbdPools {
    pub(crate) me: NodeId,
    pub(crate) log: Arc<ClusterLog>,
    pub(crate) peers: Peers,
    pub(crate) storage: Arc<Storage>,
    pub(crate) pools: Arc<Pools>,
}

impl RbdPools {
    /// Runs separate tasks for each pool, so that an outage of one Ceph cluster delays no other.
    pub(crate) async fn run(self: Arc<Self>) {
        let (mut known, mut tasks) = (BTreeSet::new(), JoinSet::new());
        tasks.spawn(self.clone().prune_keys());
        loop {
            let current: BTreeSet<PoolId> = self.log.with_state(|state| {
                let pools = state.pools().filter(|pool| pool.rbd.is_some());
                pools.map(|pool| pool.id).collect()
            });
            for id in current.difference(&known) {
                tasks.spawn(self.clone().probe(*id));
                tasks.spawn(self.clone().collect_images(*id));
            }
            known = current;
            while tasks.try_join_next().is_some() {}
            next_poll(POLL_INTERVAL).await;
        }
    }

    /// Responds to a member's request for the key of a pool. Witnesses and workers without the label do not get it.
    pub(crate) fn send_key(&self, to: NodeId, pool: PoolId) -> PeerResponse {
        if !self.may_have_keys(to) {
            return PeerResponse::Text(None);
        }
        let rbd = self.pool(pool).and_then(|pool| pool.rbd);
        let key = rbd.and_then(|rbd| block_in_place(|| self.storage.ceph_key(&rbd)));
        PeerResponse::Text(key.map(|key| key.0))
    }

    /// See [`Storage::register_ceph`].
    pub(crate) async fn register(
        &self,
        pool: String,
        access: CephAccess,
    ) -> Result<(RbdPool, Vec<String>), CodedError> {
        if !self.may_have_keys(self.me) {
            let text = "this node runs no VMs, so it stores no Ceph keys";
            return Err(CodedError::new(ErrorCode::RequestInvalid, text)
                .with_fix("send the request to a member that is not a witness"));
        }
        let register = move |storage: &Storage| storage.register_ceph(pool, &access);
        blocking(&self.storage, register).await
    }

    /// Waits briefly until the other hosts have fetched the key of `rbd`. Returns the names of those that have not.
    pub(crate) async fn await_key(self: Arc<Self>, pool: PoolId, rbd: RbdPool) -> Vec<String> {
        let key = block_in_place(|| self.storage.ceph_key(&rbd)).map(|key| key.0);
        let others: Vec<_> = self.log.with_state(|state| {
            let hosts = state
                .hosts()
                .filter(|node| node.id != self.me && node.may_have_ceph_keys());
            hosts
                .filter_map(|node| Some((node.meta.name.clone(), peer_of(state, node.id).ok()?)))
                .collect()
        });
        let mut checks = JoinSet::new();
        for (name, peer) in others {
            let (this, key) = (self.clone(), key.clone());
            let confirmed = timeout(DISTRIBUTION_TIMEOUT, async move {
                let request = PeerRequest::ReadCephKey { pool };
                loop {
                    match ask(&this.peers, &peer, &request, KEY_TIMEOUT).await {
                        Ok(PeerResponse::Text(found @ Some(_))) if found == key => break,
                        _ => sleep(POLL_INTERVAL).await,
                    }
                }
            });
            checks.spawn(async move { confirmed.await.is_err().then_some(name) });
        }
        let mut missing: Vec<_> = checks.join_all().await.into_iter().flatten().collect();
        missing.sort();
        missing
    }

    fn may_have_keys(&self, id: NodeId) -> bool {
        self.log
            .with_state(|state| state.node(id).is_some_and(Node::may_have_ceph_keys))
    }

    async fn probe(self: Arc<Self>, id: PoolId) {
        let (mut last_error, mut was_available) = (None, true);
        while let Some(pool) = self.pool(id) {
            let fetched = self.fetch_key(&pool).await;
            // The previous key may still work.
            let result = self.with_ceph(&pool, Storage::probe_rbd_pool).await;
            let is_available = result.is_ok();
            self.pools.set_rbd_status(id, result.clone().ok());
            let error = fetched.and(result).err();
            match &error {
                _ if error == last_error && is_available == was_available => {}
                Some(error) if is_available => {
                    tracing::warn!(%error, pool = pool.meta.name, "an RBD pool still uses its previous key on this node");
                }
                Some(error) => {
                    tracing::warn!(%error, pool = pool.meta.name, "an RBD pool is unavailable on this node");
                }
                None => tracing::info!(pool = pool.meta.name, "an RBD pool is available again"),
            }
            let next = Instant::now() + error.as_ref().map_or(PROBE_INTERVAL, |_| RETRY_INTERVAL);
            (last_error, was_available) = (error, is_available);
            while Instant::now() < next && self.pool(id).as_ref() == Some(&pool) {
                next_poll(POLL_INTERVAL).await;
            }
        }
    }

    /// Requests a missing key from the other nodes.
    async fn fetch_key(&self, pool: &Pool) -> Result<(), CodedError> {
        let Some(rbd) = pool
            .rbd
            .as_ref()
            .filter(|rbd| block_in_place(|| self.storage.ceph_key(rbd)).is_none())
        else {
            return Ok(());
        };
        if self.me.is_worker() && !self.may_have_keys(self.me) {
            let text = "this node is a worker, and has no access to Ceph keys";
            return Err(CodedError::new(ErrorCode::Denied, text).with_fix(
                "to trust it with all data in RBD pools, give it the label ceph-keys=allow",
            ));
        }
        let others: Vec<_> = self.log.with_state(|state| {
            let mut nodes: Vec<_> = state.hosts().filter(|node| node.id != self.me).collect();
            nodes.sort_by_key(|node| (!state.holds_lease(node.id), !node.pools.contains(&pool.id)));
            nodes
                .iter()
                .flat_map(|node| peer_of(state, node.id))
                .collect()
        });
        let request = PeerRequest::ReadCephKey { pool: pool.id };
        let missing = CodedError::new(ErrorCode::Disk, "no reachable node has the pool's Ceph key");
        let mut stored = Err(missing
            .with_fix("start a node that has the key, or supply it again with `godwit pool set`"));
        for peer in others {
            if let Ok(PeerResponse::Text(Some(key))) =
                ask(&self.peers, &peer, &request, KEY_TIMEOUT).await
            {
                stored = block_in_place(|| self.storage.store_ceph_key(rbd, &Key(key)));
                if stored.is_ok() {
                    break;
                }
            }
        }
        stored
    }

    /// On the first ready node with access: removes unused RBD images after an image, a volume or the pool was deleted.
    async fn collect_images(self: Arc<Self>, id: PoolId) {
        let mut abandoned = BTreeMap::new();
        let (mut responsible, mut counts, mut next) =
            (None, (0, 0), Instant::now() + CLEANUP_INTERVAL);
        while let Some(pool) = self.pool(id) {
            let (first, current) = self.log.with_state(|state| {
                (
                    state.node_with_pool(id),
                    (state.images().len(), state.volumes().len()),
                )
            });
            responsible = (first == Some(self.me)).then_some(pool);
            if let Some(pool) = &responsible
                && (current.0 < counts.0 || current.1 < counts.1 || Instant::now() >= next)
            {
                self.remove_abandoned(pool, &mut abandoned).await;
                self.remove_unused_bases(pool).await;
                next = Instant::now() + CLEANUP_INTERVAL;
            }
            counts = current;
            next_poll(POLL_INTERVAL).await;
        }
        if let Some(pool) = &responsible {
            self.remove_abandoned(pool, &mut abandoned).await;
            self.remove_unused_bases(pool).await;
        }
    }

    /// Removes the pending images whose volumes are gone (BAK-24). `found` has when this node first saw each.
    async fn remove_abandoned(&self, pool: &Pool, found: &mut BTreeMap<VolumeId, Instant>) {
        let remove = async {
            let pending = self.with_ceph(pool, Storage::pending_rbd_volumes).await?;
            found.retain(|id, _| pending.contains(id));
            let mut result = Ok(());
            for id in pending {
                self.log.linearize().await?;
                let verdict = self
                    .log
                    .with_state(|state| judge(Evidence::NeverCreated(state, id)));
                let Verdict::Erase(permit) = verdict else {
                    continue;
                };
                if !found.contains_key(&id) {
                    tracing::info!(volume = %id, pool = pool.meta.name, "removing any RBD image that a failed job has left");
                }
                let age = found.entry(id).or_insert_with(Instant::now).elapsed();
                let removed = self.with_ceph(pool, move |storage, pool| {
                    // Since the first listing, the job may have succeeded, and a user may have kept the image of its volume.
                    if storage.pending_rbd_volumes(pool)?.contains(&id) {
                        storage
                            .discard_volume(pool, id, permit)
                            .map_err(|error| CodedError::from_error(ErrorCode::Disk, &error))?;
                    }
                    if age >= PENDING_TIMEOUT {
                        storage.set_rbd_pending(pool, id, false)?;
                    }
                    Ok(())
                });
                result = result.and(removed.await);
            }
            result
        };
        if let Err(error) = remove.await {
            tracing::warn!(%error, pool = pool.meta.name, "cannot remove the RBD images of failed jobs");
        }
    }

    async fn remove_unused_bases(&self, pool: &Pool) {
        let remove = async {
            let mut bases = self.with_ceph(pool, Storage::list_rbd_bases).await?;
            // The state must be newer than the list, or the base of a new image would look unused.
            self.log.linearize().await?;
            self.log.with_state(|state| {
                bases.retain(|(_, image)| {
                    state.pool(pool.id).is_none() || state.image(*image).is_none()
                });
            });
            let mut result = Ok(());
            for (name, _) in bases {
                let removed = self.with_ceph(pool, move |storage, pool| {
                    storage.remove_rbd_base(pool, name)
                });
                result = result.and(removed.await);
            }
            result
        };
        if let Err(error) = remove.await {
            tracing::warn!(%error, pool = pool.meta.name, "cannot remove unused RBD base images");
        }
    }

    async fn prune_keys(self: Arc<Self>) {
        loop {
            sleep(CLEANUP_INTERVAL).await;
            if block_in_place(|| self.storage.has_ceph_keys()) && self.log.linearize().await.is_ok()
            {
                let used: Vec<_> = self
                    .log
                    .with_state(|state| state.pools().cloned().collect());
                block_in_place(|| self.storage.prune_ceph_keys(&used));
            }
        }
    }

    /// Runs [`blocking`] work on a pool.
    async fn with_ceph<T: Send + 'static>(
        &self,
        pool: &Pool,
        work: impl FnOnce(&Storage, &Pool) -> Result<T, CodedError> + Send + 'static,
    ) -> Result<T, CodedError> {
        let pool = pool.clone();
        blocking(&self.storage, move |storage| work(storage, &pool)).await
    }

    fn pool(&self, id: PoolId) -> Option<Pool> {
        self.log.with_state(|state| state.pool(id).cloned())
    }
}

/// Runs work that waits for Ceph. It has a dedicated thread, which does not delay the daemon's shutdown.
pub(crate) async fn blocking<T: Send + 'static>(
    storage: &Arc<Storage>,
    work: impl FnOnce(&Storage) -> Result<T, CodedError> + Send + 'static,
) -> Result<T, CodedError> {
    let (storage, (sender, result)) = (storage.clone(), oneshot::channel());
    let thread = std::thread::Builder::new().name("ceph".into());
    let spawned = thread.spawn(move || drop(sender.send(work(&storage))));
    spawned.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
    result
        .await
        .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?
}
