//! Where a job can run, and whether what it has read is valid.

use godwit_proto::cluster::{
    Guest, Job, JobPhase, JobSource, Node, ObservedState, Owner, Restoration, Scheduling, Task,
    VmSnapshot, Volume,
};
use godwit_proto::id::{GuestId, JobId, NodeId, PoolId};

use super::derive_id;
use crate::scheduler::Purpose;
use crate::state::{Refusal, State, VmAction};

/// The most backups, verifications and prunes that a node runs concurrently.
const BACKGROUND_JOBS_PER_NODE: usize = 2;
/// The same for the jobs that a user is waiting for.
const INTERACTIVE_JOBS_PER_NODE: usize = 4;

/// Where a job can run now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobPlace {
    /// On this node.
    On(NodeId),
    /// Nowhere until a migration, a start or another job has finished.
    Later,
    /// Nowhere, for this reason.
    Nowhere(String),
}

/// How a volume can be exported. What was read is valid only while this stays the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeSource {
    /// Its VM, and the state of that.
    pub guest: Option<(GuestId, JobSource)>,
    generation: u64,
    writer: Option<(PoolId, u64)>,
}

impl State {
    /// The volumes that a task copies, in the order of its disks.
    #[must_use]
    pub fn volumes_read_by(&self, task: &Task) -> Vec<&Volume> {
        let template = match (task.snapshot(), task.source_guest()) {
            (Some(snapshot), _) => self
                .object::<VmSnapshot>(snapshot)
                .map(|snapshot| &snapshot.template),
            (None, guest) => guest
                .and_then(|guest| self.guest(guest))
                .map(|guest| &guest.template),
        };
        template
            .into_iter()
            .flat_map(|template| self.volumes_of(template))
            .collect()
    }

    /// Where a queued job can begin now.
    #[must_use]
    pub fn place_of(&self, job: &Job) -> JobPlace {
        let place = self.place_of_task(job.id, &job.task);
        let JobPlace::On(node) = place else {
            return place;
        };
        let guest = job.task.guest().and_then(|guest| self.guest(guest));
        if let Some((guest, (_, action))) = guest.zip(VmAction::of_task(&job.task))
            && self.check_conflicts(guest, action).is_err()
        {
            return JobPlace::Later;
        }
        let is_background = |task: &Task| {
            matches!(
                task,
                Task::Backup { .. }
                    | Task::Verify { .. }
                    | Task::Repair { .. }
                    | Task::Prune { .. }
                    | Task::BootTest(_)
            )
        };
        let mut slots = if is_background(&job.task) {
            BACKGROUND_JOBS_PER_NODE
        } else {
            INTERACTIVE_JOBS_PER_NODE
        };
        // A boot test that has its VM only watches a console.
        let competes = |other: &&Job| other.id != job.id && self.test_vm_of(other).is_none();
        for other in self.unfinished_jobs().filter(competes) {
            let is_running = other.phase == JobPhase::Running;
            let shares_target =
                job.task.target().is_some() && job.task.target() == other.task.target();
            let must_wait = match (&job.task, &other.task) {
                (_, Task::Prune { .. }) => shares_target && is_running,
                (Task::Prune { .. }, _) => shares_target,
                (Task::Backup { guest, .. }, Task::Backup { guest: same, .. }) => {
                    guest == same && is_running
                }
                _ => false,
            };
            slots -= usize::from(
                is_running
                    && other.node == Some(node)
                    && is_background(&other.task) == is_background(&job.task),
            );
            if must_wait || slots == 0 {
                return JobPlace::Later;
            }
        }
        place
    }

    /// As [`State::place_of`], without regard to other jobs.
    #[must_use]
    pub fn place_of_task(&self, id: JobId, task: &Task) -> JobPlace {
        let guest = task.guest().and_then(|guest| self.guest(guest));
        match (
            task.restoration(),
            task.snapshot()
                .and_then(|snapshot| self.object::<VmSnapshot>(snapshot)),
            guest,
        ) {
            (Some(restored @ Restoration { node: None, .. }), _, Some(guest)) => {
                self.place_in_place(id, guest, restored)
            }
            (
                Some(Restoration {
                    node: Some(node),
                    disks,
                    ..
                }),
                ..,
            ) => {
                let has_pools =
                    |node: &Node| disks.iter().all(|disk| node.pools.contains(&disk.pool));
                match self
                    .node(node)
                    .is_some_and(|node| !node.is_witness() && has_pools(node))
                    && self.holds_lease(node)
                {
                    true => JobPlace::On(node),
                    false => JobPlace::Nowhere(format!(
                        "{} is down or lacks one of the pools",
                        self.name_of(node)
                    )),
                }
            }
            (_, Some(snapshot), _) => {
                let volumes: Vec<_> = snapshot
                    .volumes()
                    .filter_map(|id| self.volume(id))
                    .collect();
                let replaced = guest.filter(|_| matches!(task, Task::Rollback { .. }));
                if let Some(reason) = replaced.and_then(|guest| self.why_lost(guest)) {
                    return JobPlace::Nowhere(reason);
                }
                // A rollback starts the VM on the job's node.
                let fitting = || {
                    let readers = || self.readers_of(&volumes).map(|node| node.id);
                    // The job's result erases the VM's disks, so a worker's word that it has the pool is the last resort.
                    let only_workers = readers().all(NodeId::is_worker);
                    let mut trusted = readers().filter(|node| only_workers || !node.is_worker());
                    trusted.find(|node| {
                        replaced.is_some_and(|guest| {
                            self.check_fits(guest, *node, Purpose::Start).is_ok()
                        })
                    })
                };
                let home = guest.and_then(|guest| self.home_of(guest)).or_else(fitting);
                match (self.reader_of(&volumes, home, id.as_bytes()), task) {
                    (JobPlace::On(node), Task::Rollback { start: true, .. })
                        if self.has_level_4() =>
                    {
                        self.place_of_restart(snapshot, node)
                    }
                    (place, _) => place,
                }
            }
            (_, None, Some(guest)) => self.place_of_guest(guest, id.as_bytes()),
            (_, None, None) => self.reader_of(&[], None, id.as_bytes()),
        }
    }

    /// Where a volume can be read now.
    #[must_use]
    pub fn place_of_volume(&self, volume: &Volume) -> JobPlace {
        match volume.attached.and_then(|guest| self.guest(guest)) {
            _ if volume.backup.is_some() => JobPlace::Nowhere(
                "it presents a backup; restore that, and export the new volume".into(),
            ),
            Some(guest) => self.place_of_guest(guest, volume.id.as_bytes()),
            None => self.reader_of(&[volume], None, volume.id.as_bytes()),
        }
    }

    /// Why the cluster cannot tell whether the VM is running, if so.
    pub(super) fn why_lost(&self, guest: &Guest) -> Option<String> {
        let name = &guest.meta.name;
        match guest.ownership.owner {
            Owner::Node { node, .. } if !self.holds_lease(node) => {
                Some(format!("the node of VM {name} is down"))
            }
            Owner::Nobody if guest.ownership.lingers => {
                Some(format!("VM {name} may still be running on a lost node"))
            }
            _ => None,
        }
    }

    fn place_of_guest(&self, guest: &Guest, seed: &[u8]) -> JobPlace {
        if let Some(reason) = self.why_lost(guest) {
            return JobPlace::Nowhere(reason);
        }
        let name = &guest.meta.name;
        match guest.ownership.owner {
            _ if self.has_unconverted_volumes(guest) => JobPlace::Nowhere(format!(
                "VM {name} has not been restarted or migrated since the upgrade"
            )),
            _ if self.check_conflicts(guest, VmAction::Read).is_err() => JobPlace::Later,
            Owner::Node { node, .. }
                if matches!(
                    guest.observed.state,
                    ObservedState::Running | ObservedState::Paused
                ) =>
            {
                JobPlace::On(node)
            }
            Owner::Node { .. } | Owner::Moving(_) => JobPlace::Later,
            Owner::Nobody => {
                let volumes: Vec<_> = self.volumes_of(&guest.template).collect();
                self.reader_of(&volumes, None, seed)
            }
        }
    }

    /// A node that can read all `volumes`. `seed` spreads the work.
    fn reader_of(&self, volumes: &[&Volume], preferred: Option<NodeId>, seed: &[u8]) -> JobPlace {
        let best = self.readers_of(volumes).min_by_key(|node| {
            (
                Some(node.id) != preferred,
                // A worker's word that it has a shared pool must not bring it the jobs of other nodes' VMs.
                node.id.is_worker(),
                node.scheduling != Scheduling::Enabled,
                derive_id(&[seed, node.id.as_bytes()]),
            )
        });
        let names: Vec<&str> = volumes
            .iter()
            .map(|volume| volume.meta.name.as_str())
            .collect();
        best.map_or_else(
            || {
                JobPlace::Nowhere(format!(
                    "no node that is up can read the volumes: {}",
                    names.join(", ")
                ))
            },
            |node| JobPlace::On(node.id),
        )
    }

    /// The nodes that are up and can read all `volumes`.
    pub fn readers_of<'a>(&'a self, volumes: &'a [&Volume]) -> impl Iterator<Item = &'a Node> {
        self.hosts().filter(|node| {
            self.holds_lease(node.id)
                && volumes
                    .iter()
                    .all(|volume| self.pool_for_reading(volume, node.id).is_some())
        })
    }

    /// The pool in which `node` has the current content of a volume. After a crash, only the primary's counts; the volumes
    /// of a snapshot are the same everywhere.
    #[must_use]
    pub fn pool_for_reading(&self, volume: &Volume, node: NodeId) -> Option<PoolId> {
        let pool = match (volume.node, volume.mirrored()) {
            (None, _) => volume.pool,
            (Some(home), None) => (home == node).then_some(volume.pool)?,
            (Some(_), Some(found)) => {
                let replica = if volume.holder.is_some() {
                    found.on(node)
                } else {
                    found.primary()
                };
                replica
                    .filter(|replica| replica.node == node && replica.is_usable())?
                    .pool
            }
        };
        self.node(node)?.pools.contains(&pool).then_some(pool)
    }

    /// The state of a VM's disks; `None` while two processes may write to them.
    #[must_use]
    pub fn source_of(&self, guest: &Guest) -> Option<JobSource> {
        let runners: Vec<_> = guest.ownership.runners().collect();
        let volumes = self.volumes_of(&guest.template);
        let (epoch, writers) = match runners[..] {
            [(_, epoch)] => (epoch, Vec::new()),
            [] if !guest.ownership.lingers => {
                (guest.ownership.highest, volumes.map(writer).collect())
            }
            _ => return None,
        };
        Some(JobSource {
            epoch,
            is_running: !runners.is_empty(),
            template: guest.template.clone(),
            baseline: guest.baseline,
            writers,
        })
    }

    /// Whether nothing but the job's own source can have written to the disks since the attempt began (BAK-03).
    #[must_use]
    pub fn is_source_intact(&self, job: &Job) -> bool {
        let now = || self.source_of(self.guest(job.task.guest()?)?);
        job.is_written
            || job
                .source
                .as_ref()
                .is_none_or(|source| now().as_ref() == Some(source))
    }

    pub(super) fn check_source(&self, job: &Job) -> Result<(), Refusal> {
        match self.is_source_intact(job) {
            true => Ok(()),
            false => Err(Refusal::Unavailable {
                task: job.task.name(),
                reason: "the VM was started, stopped, changed or migrated meanwhile".into(),
            }),
        }
    }

    /// As [`State::source_of`], for one volume.
    #[must_use]
    pub fn source_of_volume(&self, volume: &Volume) -> Option<VolumeSource> {
        let guest = match volume.attached {
            Some(id) => Some((id, self.source_of(self.guest(id)?)?)),
            None => None,
        };
        let writer = (guest.is_none() && volume.holder.is_none()).then(|| writer(volume));
        (!volume.erasing).then(|| VolumeSource {
            guest,
            generation: volume.meta.generation.get(),
            writer,
        })
    }
}

/// Changes when another replica becomes the primary, whose content may then overwrite the one that was read.
fn writer(volume: &Volume) -> (PoolId, u64) {
    (
        volume.pool,
        volume
            .replication
            .as_ref()
            .map_or(0, |found| found.writer.term),
    )
}
