//! Finds what is in progress on a VM. It reads the subjects, because records exist only from feature level 4.

use godwit_proto::cluster::{
    Guest, Job, JobPhase, Migration, MigrationReason, ObjectRef, OperationType, Owner, Task,
};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::{GuestId, JobId};
use godwit_proto::migrate::Terms;

use super::conflicts::{Activity, Rule, VmAction, rule};
use super::lifecycle::migration_type;
use crate::state::{Refusal, State};

/// An operation that is in the way of an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// What it is doing to the VM.
    pub activity: Activity,
    /// Its type.
    pub kind: OperationType,
    /// Its subject.
    pub subject: ObjectRef,
}

impl VmAction {
    const fn changes_template(self) -> bool {
        matches!(
            self,
            Self::Edit
                | Self::ChangeHardware
                | Self::ResizeMigrated
                | Self::QueueRollback
                | Self::ReplaceDisks
        )
    }

    pub(crate) fn of_migration(guest: &Guest, reason: &MigrationReason, terms: &Terms) -> Self {
        match reason {
            MigrationReason::Asked => Self::Migrate,
            MigrationReason::Drain(_) => Self::of_drain(guest, Some(terms)),
            MigrationReason::Rebalance | MigrationReason::PlacementRule => Self::Rebalance,
            MigrationReason::HostFault => Self::Evacuate,
        }
    }

    pub(crate) fn of_drain(guest: &Guest, terms: Option<&Terms>) -> Self {
        match (
            terms.is_some_and(|terms| terms.urgent),
            guest.ownership.owner,
        ) {
            (false, _) => Self::Drain,
            // A rollback may have stopped the VM, which would stay off if the rollback failed now.
            (true, Owner::Nobody) => Self::Migrate,
            (true, _) => Self::Evacuate,
        }
    }

    /// The actions of queueing and of beginning a task, if it uses the current disks of a VM.
    pub(in crate::state) const fn of_task(task: &Task) -> Option<(Self, Self)> {
        match task {
            Task::Snapshot { .. }
            | Task::Clone { snapshot: None, .. }
            | Task::Backup { .. }
            | Task::Template { .. } => Some((Self::QueueRead, Self::Read)),
            Task::Rollback { .. } | Task::RestoreInPlace { .. } => {
                Some((Self::QueueRollback, Self::BeginRollback))
            }
            Task::Clone {
                snapshot: Some(_), ..
            }
            | Task::Restore { .. }
            | Task::Verify { .. }
            | Task::Repair { .. }
            | Task::Prune { .. }
            | Task::BootTest(_) => None,
        }
    }
}

impl State {
    /// The operation for which a planner postpones `action`. Plans are not replayed, so the whole table applies at any level.
    #[must_use]
    pub fn conflict(&self, guest: &Guest, action: VmAction) -> Option<Conflict> {
        self.first_conflict(guest, action, true)
    }

    /// Checks that no operation is in the way of `action`.
    ///
    /// # Errors
    /// [`Refusal::Busy`], which names that operation.
    pub fn check_conflicts(&self, guest: &Guest, action: VmAction) -> Result<(), Refusal> {
        if action.changes_template() {
            crate::state::rescue::check_not_in_rescue(guest)?;
        }
        let found = self.first_conflict(guest, action, self.has_level_4());
        found.map_or(Ok(()), |conflict| {
            Err(self.rejection(guest, action, conflict))
        })
    }

    pub(crate) fn rejection(&self, guest: &Guest, action: VmAction, conflict: Conflict) -> Refusal {
        let found = match conflict.activity {
            Activity::Migration | Activity::OfflineMigration => "is being migrated".into(),
            Activity::PostCopy => "is still receiving its memory".into(),
            Activity::Reboot => "is rebooting".into(),
            Activity::HardwareChange => "is changing its hardware".into(),
            Activity::VolumeMove => format!(
                "uses {}, which is moving to another pool",
                self.called(conflict.subject)
            ),
            _ => format!("has an unfinished {}", conflict.kind.name()),
        };
        let (operation, fix) = match self.open_record(conflict.subject, conflict.kind) {
            Some(record) => (
                format!(" (operation {})", record.meta.name),
                format!(
                    "wait for it with `godwit operation wait {}`, then try again",
                    record.id
                ),
            ),
            None => (
                match conflict.subject {
                    ObjectRef::Guest(_) | ObjectRef::Volume(_) => String::new(),
                    subject => format!(" ({})", self.called(subject)),
                },
                "wait for it to finish, then try again".into(),
            ),
        };
        Refusal::Busy {
            // Scripts rely on the exit codes of the released versions.
            code: match action {
                VmAction::QueueRead | VmAction::QueueRollback => ErrorCode::InUse,
                _ => ErrorCode::WrongState,
            },
            message: format!("VM {} {found}{operation}", guest.meta.name),
            fix,
        }
    }

    /// The queued and running jobs of a VM, by ID.
    pub fn jobs_of(&self, guest: GuestId) -> impl Iterator<Item = &Job> {
        let all = (guest, JobId::from_bytes([0; 16]))..=(guest, JobId::from_bytes([0xff; 16]));
        self.index
            .jobs
            .range(all)
            .filter_map(|(_, id)| self.object::<Job>(*id))
    }

    fn first_conflict(
        &self,
        guest: &Guest,
        action: VmAction,
        has_level_4: bool,
    ) -> Option<Conflict> {
        self.activities(guest)
            .find(|found| match rule(action, found.activity) {
                Rule::Allow | Rule::Interrupt => false,
                Rule::Exclude => true,
                Rule::ExcludeFromLevel4 => has_level_4,
            })
    }

    pub(crate) fn activities<'a>(&'a self, guest: &'a Guest) -> impl Iterator<Item = Conflict> {
        let new = |activity, kind, subject| Conflict {
            activity,
            kind,
            subject,
        };
        let migrates = |activity, found: &Migration| {
            new(
                activity,
                migration_type(found),
                ObjectRef::Migration(found.id),
            )
        };
        let (vm, controls) = (ObjectRef::Guest(guest.id), &guest.controls);
        let own = [
            self.migration_of(guest).map(|found| match found.offline {
                true => migrates(Activity::OfflineMigration, found),
                false => migrates(Activity::Migration, found),
            }),
            self.follows(guest.id)
                .map(|found| migrates(Activity::PostCopy, found)),
            controls
                .is_rebooting
                .then(|| new(Activity::Reboot, OperationType::Reboot, vm)),
            controls
                .is_changing()
                .then(|| new(Activity::HardwareChange, OperationType::HardwareChange, vm)),
        ];
        let moves = self
            .replicated_volumes(guest)
            .filter(|(_, found)| found.is_moving())
            .map(move |(volume, _)| {
                new(
                    Activity::VolumeMove,
                    OperationType::VolumeMove,
                    ObjectRef::Volume(volume.id),
                )
            });
        let resizes = self
            .volumes_of(&guest.template)
            .filter(|volume| volume.growing().is_some())
            .map(move |volume| {
                new(
                    Activity::Resize,
                    OperationType::Resize,
                    ObjectRef::Volume(volume.id),
                )
            });
        let jobs = self
            .jobs_of(guest.id)
            .map(move |job| new(activity_of(job), (&job.task).into(), ObjectRef::Job(job.id)));
        own.into_iter()
            .flatten()
            .chain(moves)
            .chain(resizes)
            .chain(jobs)
    }
}

fn activity_of(job: &Job) -> Activity {
    let is_running = job.phase == JobPhase::Running;
    match job.task {
        Task::Rollback { .. } | Task::RestoreInPlace { .. } if is_running => Activity::Rollback,
        Task::Rollback { .. } | Task::RestoreInPlace { .. } => Activity::QueuedRollback,
        Task::Clone {
            snapshot: Some(_), ..
        } => Activity::SnapshotClone,
        _ if !is_running || job.is_written => Activity::PendingRead,
        Task::Backup { .. } => Activity::Backup,
        Task::Snapshot { memory: true, .. } => Activity::MemorySnapshot,
        _ => Activity::Copy,
    }
}
