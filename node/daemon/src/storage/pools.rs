//! What this node reports about the cluster's pools: availability, capacity, free space and unexplained files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::{image_of, is_expendable};
use godwit_proto::api::{HostSpace, PoolRoom};
use godwit_proto::cluster::{Pool, PoolKind};
use godwit_proto::id::{NodeId, PoolId, VolumeId};
use godwit_raft::Replica;
use godwit_storage::Storage;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::threads::locked;

/// The maximum number of unexplained files that a node reports.
const MAX_UNEXPLAINED: usize = 100;
/// Shorter than the time that other nodes wait for this node's usage.
const MEASURE_TIMEOUT: Duration = Duration::from_millis(300);
/// For the samples of all volumes of one request.
const SAMPLING_TIME: Duration = Duration::from_secs(1);

/// The status of the pools on this node.
pub(crate) struct Pools {
    me: NodeId,
    replica: Replica,
    storage: Arc<Storage>,
    /// The capacities at the last probe.
    capacities: Mutex<Vec<PoolRoom>>,
    /// The last probe of each RBD pool: its capacity, or `None` if it is unavailable.
    rbd: Mutex<BTreeMap<PoolId, Option<PoolRoom>>>,
    /// The RBD pools whose last two probes have failed.
    unreachable: Mutex<BTreeSet<PoolId>>,
    /// The files in local pools that the log does not explain, each as its path and a reason.
    unexplained: Mutex<Vec<String>>,
    /// Locked during a measurement, so that a file system that hangs blocks only one thread.
    measuring: Arc<tokio::sync::Mutex<()>>,
    /// The same for samples of volumes, which must not delay a measurement.
    sampling: Arc<tokio::sync::Mutex<()>>,
}

impl Pools {
    pub(crate) fn new(me: NodeId, replica: Replica, storage: Arc<Storage>) -> Arc<Self> {
        Arc::new(Self {
            me,
            replica,
            storage,
            capacities: Mutex::default(),
            rbd: Mutex::default(),
            unreachable: Mutex::default(),
            unexplained: Mutex::default(),
            measuring: Arc::default(),
            sampling: Arc::default(),
        })
    }

    /// Returns the pools that are available on this node, and records their capacities.
    pub(crate) fn probe(&self) -> Vec<PoolId> {
        let pools = self.replica.with_state(|state: &State| {
            let mut used = BTreeMap::<_, Vec<_>>::new();
            for volume in state.volumes_on(self.me) {
                let replicas = volume.replication.iter().flat_map(|found| &found.replicas);
                let own = replicas
                    .filter(|replica| replica.node == self.me)
                    .map(|replica| replica.pool);
                for pool in own.chain((volume.node == Some(self.me)).then_some(volume.pool)) {
                    // A lost pool file is replaced in spite of such a volume, whose deletion needs the pool (POOL-01).
                    let is_file = state
                        .pool(pool)
                        .is_some_and(|pool| pool.options.size_bytes.is_some());
                    if !(is_file && volume.erasing) {
                        used.entry(pool).or_default().push(volume.id);
                    }
                }
            }
            let pools = state.pools();
            let pools = pools.map(|pool| (pool.clone(), used.remove(&pool.id).unwrap_or_default()));
            pools.collect::<Vec<_>>()
        });
        let exists = |id| self.replica.with_state(|state| state.pool(id).is_some());
        locked(&self.rbd).retain(|id, _| exists(*id));
        let available = pools.iter().filter_map(|(pool, volumes)| {
            if pool.rbd.is_some() {
                return self.rbd_status(pool.id);
            }
            let found = self.storage.probe_pool(pool, volumes, exists)?;
            Some((pool.id, found.capacity))
        });
        let (available, capacities): (Vec<PoolId>, Vec<_>) = available.unzip();
        *locked(&self.capacities) = capacities.into_iter().flatten().collect();
        available
    }

    /// Records the probe of an RBD pool, which is too slow to be part of [`Self::probe`].
    pub(crate) fn set_rbd_status(&self, pool: PoolId, capacity: Option<PoolRoom>) {
        let has_failed = capacity.is_none();
        let had_failed = locked(&self.rbd).insert(pool, capacity) == Some(None);
        match has_failed && had_failed {
            true => locked(&self.unreachable).insert(pool),
            false => locked(&self.unreachable).remove(&pool),
        };
    }

    /// Whether the probes of an RBD pool keep failing.
    pub(crate) fn is_rbd_unreachable(&self, pool: PoolId) -> bool {
        locked(&self.unreachable).contains(&pool)
    }

    fn rbd_status(&self, pool: PoolId) -> Option<(PoolId, Option<PoolRoom>)> {
        if let Some(probed) = locked(&self.rbd).get(&pool) {
            return probed.is_some().then(|| (pool, probed.clone()));
        }
        // A restarted daemon keeps its previous report until its first probe.
        self.replica.with_state(|state| {
            state
                .node(self.me)?
                .pools
                .contains(&pool)
                .then_some((pool, None))
        })
    }

    /// The capacities at the last [probe](Self::probe).
    pub(crate) fn capacities(&self) -> Vec<PoolRoom> {
        locked(&self.capacities).clone()
    }

    /// Measures the local pools now. `None` if the file systems do not respond in time.
    pub(crate) async fn measure(&self) -> Option<HostSpace> {
        let local: Vec<Pool> = self.replica.with_state(|state| {
            let local = state.pools().filter(|pool| pool.kind == PoolKind::Local);
            let is_host = state.check_not_witness(self.me).is_ok();
            local.filter(|_| is_host).cloned().collect()
        });
        let expendable: Vec<_> = self.replica.with_state(|state| {
            let own = state
                .retained_copies()
                .filter(|copy| copy.node == Some(self.me) && is_expendable(state, copy));
            own.cloned().collect()
        });
        let measured = async {
            let measuring = self.measuring.clone().lock_owned().await;
            let (storage, replica) = (self.storage.clone(), self.replica.clone());
            let measure = move || {
                // The thread holds the lock, because it outlives the timeout.
                let _measuring = measuring;
                let may_yield =
                    |volume| replica.with_state(|state| Storage::saved_blocks_yield(state, volume));
                storage.measure_pools(&local, &expendable, &may_yield)
            };
            spawn_blocking(measure).await.ok()
        };
        timeout(MEASURE_TIMEOUT, measured).await.ok()?
    }

    /// Estimates how many bytes of each volume still equal its image. `None` if the disks do not respond in time.
    pub(crate) async fn image_bytes(&self, volumes: &[VolumeId]) -> Option<BTreeMap<String, u64>> {
        let candidates: Vec<_> = self.replica.with_state(|state| {
            let describe = |id: &VolumeId| {
                let volume = state.volume(*id)?;
                let pool = state.pool(volume.mirrored()?.on(self.me)?.pool)?;
                Some((pool.clone(), *id, image_of(state, volume)?))
            };
            volumes.iter().filter_map(describe).collect()
        });
        let estimated = async {
            let (sampling, storage) = (
                self.sampling.clone().lock_owned().await,
                self.storage.clone(),
            );
            let estimate = move || {
                // The thread holds the lock, because it outlives the timeout.
                let _sampling = sampling;
                let turn = SAMPLING_TIME / candidates.len().max(1) as u32;
                let estimates = candidates.iter().filter_map(|(pool, volume, image)| {
                    let bytes = storage.estimate_image_bytes(
                        (pool, *volume),
                        *image,
                        Instant::now() + turn,
                    )?;
                    Some((volume.to_string(), bytes))
                });
                estimates.collect()
            };
            spawn_blocking(estimate).await.ok()
        };
        timeout(2 * SAMPLING_TIME, estimated).await.ok()?
    }

    /// The files in local pools that the log does not explain.
    pub(crate) fn unexplained(&self) -> Vec<String> {
        locked(&self.unexplained).clone()
    }

    /// Replaces the list of unexplained files, and logs the new ones.
    pub(crate) fn set_unexplained(&self, mut files: Vec<String>) {
        files.truncate(MAX_UNEXPLAINED);
        let mut known = locked(&self.unexplained);
        for file in files.iter().filter(|file| !known.contains(file)) {
            tracing::warn!(
                file,
                "found an unexpected file in a pool; leaving it in place"
            );
        }
        *known = files;
    }
}
