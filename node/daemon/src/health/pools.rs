//! Probes each pool and the data directory (HLT-02). Each probe has a thread, because it may take forever.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use godwit_control_plane::health::Faults;
use godwit_control_plane::state::State;
use godwit_proto::cluster::{Fault, Pool, PoolFault};
use godwit_proto::id::{NodeId, PoolId};
use godwit_storage::{PoolDevice, ProbeProcess, Storage};

use crate::config::DataDir;
use crate::node::Node;

// These count samples instead of seconds, so that time in which the daemon itself was frozen does not count.
/// The pause between two probes of a pool that works.
const PROBE_INTERVAL: u32 = 2;
/// A probe hangs when its block device has completed no request at all for this long.
const IDLE_DEVICE_LIMIT: u32 = 6;
/// The limit on a file system whose progress cannot be seen, such as NFS.
const UNKNOWN_DEVICE_LIMIT: u32 = 15;
/// The limit on a device that is only overloaded.
const BUSY_DEVICE_LIMIT: u32 = 60;

type Outcome = Result<PoolDevice, (PoolFault, String)>;
type Test = Box<dyn FnOnce() -> Outcome + Send>;

pub(super) struct PoolProbes {
    process: Arc<ProbeProcess>,
    pools: BTreeMap<PoolId, Probe>,
    data_directory: Probe,
    /// The pools that had a fault in the last sample. That does not end because their VMs have left.
    reported: BTreeSet<PoolId>,
}

#[derive(Default)]
struct Probe {
    running: Option<JoinHandle<Outcome>>,
    wait: Wait,
    device: Option<PoolDevice>,
    error: Option<(PoolFault, String)>,
}

/// The samples since the last probe began.
#[derive(Default)]
struct Wait {
    samples: u32,
    /// The number of requests that the device has completed, and for how many samples it has had that.
    progress: Option<(u64, u32)>,
}

impl PoolProbes {
    pub(super) fn new(program: PathBuf) -> Self {
        Self {
            process: Arc::new(ProbeProcess::new(program)),
            pools: BTreeMap::new(),
            data_directory: Probe::default(),
            reported: BTreeSet::new(),
        }
    }

    pub(super) fn sample(&mut self, node: &Node, faults: &mut Faults) {
        let pools: Vec<Pool> = node.log.with_state(|state| {
            let own = state.node(node.id).filter(|own| !own.is_witness());
            let pools = state.pools().filter(|_| own.is_some());
            pools.cloned().collect()
        });
        self.sample_data_directory(node, faults);
        self.pools
            .retain(|id, _| pools.iter().any(|pool| pool.id == *id));
        let (mut used, reported) = (None, std::mem::take(&mut self.reported));
        for pool in &pools {
            let found = match pool.rbd {
                Some(_) => node.pools.is_rbd_unreachable(pool.id).then(|| {
                    (
                        PoolFault::Unreachable,
                        "Ceph does not respond or rejects this node".into(),
                    )
                }),
                None => self.pools.entry(pool.id).or_default().sample(|| {
                    let (storage, pool) = (node.storage.clone(), pool.clone());
                    let process = self.process.clone();
                    Box::new(move || storage.test_pool(&pool, &process))
                }),
            };
            // A node may lack a pool on purpose.
            let mut is_expected = |fault| {
                node.log.with_state(|state| {
                    let is_listed = state
                        .node(node.id)
                        .is_some_and(|own| own.pools.contains(&pool.id));
                    fault != PoolFault::Unreachable && is_listed
                        || used
                            .get_or_insert_with(|| used_pools(state, node.id))
                            .contains(&pool.id)
                })
            };
            if let Some((fault, detail)) =
                found.filter(|(fault, _)| reported.contains(&pool.id) || is_expected(*fault))
            {
                self.reported.insert(pool.id);
                faults.insert(Fault::Pool(pool.id, fault), detail);
            }
        }
    }

    fn sample_data_directory(&mut self, node: &Node, faults: &mut Faults) {
        let probed = self.data_directory.sample(|| {
            let path = DataDir::untouched(node.storage.data_dir()).replica();
            let path = path.join(godwit_raft::store::DATABASE_FILE);
            let process = self.process.clone();
            Box::new(move || Storage::test_path(&path, &process))
        });
        // A missing file says nothing about the disk.
        let probed = probed.filter(|(fault, _)| *fault != PoolFault::Unreachable);
        let failed = node.log.sound().err().map(|error| error.message);
        let detail = failed.or(probed.map(|(_, detail)| detail));
        faults.extend(detail.map(|detail| (Fault::DataDirectory, detail)));
    }
}

impl Probe {
    fn sample(&mut self, test: impl FnOnce() -> Test) -> Option<(PoolFault, String)> {
        self.wait.samples += 1;
        if let Some(finished) = self.running.take_if(|thread| thread.is_finished()) {
            let outcome = finished.join().ok()?;
            self.device = outcome.as_ref().ok().copied().or(self.device);
            self.error = outcome.err();
        }
        if self.running.is_some() {
            let completed = self.device.and_then(PoolDevice::completed_requests);
            if self.wait.is_hanging(completed) {
                return Some((
                    PoolFault::Hanging,
                    "a test read or write does not complete".into(),
                ));
            }
        } else if self.wait.samples >= PROBE_INTERVAL || self.error.is_some() {
            let thread = thread::Builder::new().name("pool-probe".into());
            self.running = thread.spawn(test()).ok();
            self.wait = Wait::default();
        }
        self.error.clone()
    }
}

impl Wait {
    fn is_hanging(&mut self, completed: Option<u64>) -> bool {
        self.progress = completed.map(|count| match self.progress {
            Some((before, samples)) if before == count => (count, samples + 1),
            _ => (count, 0),
        });
        match self.progress {
            Some((_, idle)) => idle >= IDLE_DEVICE_LIMIT || self.samples >= BUSY_DEVICE_LIMIT,
            None => self.samples >= UNKNOWN_DEVICE_LIMIT,
        }
    }
}

/// The pools of the node's replicas, and of the disks of its VMs.
fn used_pools(state: &State, node: NodeId) -> BTreeSet<PoolId> {
    let disks = state
        .guests_on(node)
        .flat_map(|guest| &guest.template.volumes);
    let shared = disks
        .filter_map(|disk| state.volume(disk.volume))
        .filter(|volume| volume.node.is_none() && volume.backup.is_none());
    let volumes = state
        .volumes_on(node)
        .filter(|volume| !volume.erasing)
        .chain(shared);
    volumes.map(|volume| volume.pool).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_hangs_soon_only_if_its_device_makes_no_progress() {
        let hangs_after = |completed: fn(u64) -> Option<u64>| {
            let mut wait = Wait::default();
            (1..100).find(|second| {
                wait.samples += 1;
                wait.is_hanging(completed(*second))
            })
        };
        assert_eq!(hangs_after(|_| Some(5)), Some(7));
        assert_eq!(hangs_after(|_| None), Some(15));
        assert_eq!(hangs_after(|second| Some(second / 4)), Some(60));
    }
}
