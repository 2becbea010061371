//! Reads the record of an operation, or derives it from the operation's subject if the cluster has none.
//!
//! There is none below feature level 4, on a daemon of release `2aef8829`, or after the cluster has forgotten it.

use godwit_proto::api::{
    Guest, GuestState, Intent, Job, JobState, Migration, MigrationPhase, MoveState, Node,
    Operation, OperationRecord, OperationState, OperationStatus, PendingStatus, Rebalance, Restore,
    ReturnState, SkippedVm, Time, Volume,
};
use godwit_proto::cluster::{OperationType, SkipReason, project_name};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;

use super::Follower;
use crate::{Client, Document, parse};

type Record = Document<OperationRecord>;
/// `None` while the operation is in progress.
type Outcome = Option<Result<(), CodedError>>;

/// The operation to follow.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// Any operation, by the name or ID of its record. Unlike the others, this requires feature level 4.
    Record(&'a str),
    /// A migration or the upgrade of a VM, by ID.
    Migration(&'a str),
    /// A job, by ID.
    Job(&'a str),
    /// A drain, by ID.
    Drain(&'a str),
    /// A rebalance, by ID.
    Rebalance(&'a str),
    /// The move of a volume to the pool with this ID.
    VolumeMove(&'a Volume, &'a str),
    /// The scrub of a volume, which was read before the scrub was requested.
    Scrub(&'a Volume),
    /// The reboot of a VM, which has been requested.
    Reboot(&'a Guest),
    /// The change of a VM's hardware, which has been requested.
    HardwareChange(&'a Guest),
    /// The restore of a drained node. Without a record, one that was canceled is not found.
    NodeRestore(&'a Node),
}

pub(super) struct Reader<'a> {
    follower: &'a Follower,
    client: Client,
    subject: Subject<'a>,
    /// The name or ID of the record, unless it has turned out to be missing.
    record: Option<String>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(follower: &'a Follower, subject: Subject<'a>) -> Self {
        let name = |kind: OperationType, object: &str| {
            let (project, name) = project_name::split(object);
            project_name::join(project, &format!("{}-{name}", kind.name()))
        };
        let record = match subject {
            Subject::Record(id)
            | Subject::Migration(id)
            | Subject::Job(id)
            | Subject::Drain(id)
            | Subject::Rebalance(id) => id.into(),
            Subject::VolumeMove(volume, _) => name(OperationType::VolumeMove, &volume.name),
            Subject::Scrub(volume) => name(OperationType::Scrub, &volume.name),
            Subject::Reboot(vm) => name(OperationType::Reboot, &vm.name),
            Subject::HardwareChange(vm) => name(OperationType::HardwareChange, &vm.name),
            Subject::NodeRestore(node) => {
                format!("{}-{}", OperationType::NodeRestore.name(), node.name)
            }
        };
        Self {
            follower,
            // A verification or a prune is a job of `default`, whatever the current project, and a node has none.
            client: match subject {
                Subject::Job(_) | Subject::NodeRestore(_) => follower.client.with_project(None),
                _ => follower.client.clone(),
            },
            subject,
            record: Some(record),
        }
    }

    pub(super) fn read(&mut self) -> Result<Record, CodedError> {
        let Some(name) = self.record.take() else {
            return self.derive();
        };
        let show = self.client.show::<OperationRecord>(&name).document();
        match (self.follower.read(&show), self.subject) {
            // The name has selected an earlier operation, or this one is over already.
            (Ok(record), subject)
                if !matches!(subject, Subject::Record(_))
                    && record.id != name
                    && !record.is_running() =>
            {
                self.derive()
            }
            (Ok(record), _) => {
                // The name may pass to a later operation.
                self.record = Some(record.id.clone());
                Ok(record)
            }
            (Err(error), Subject::Record(_)) => Err(error),
            (Err(error), _) => match error.code() {
                // A dry run has no records, and calls the request invalid.
                ErrorCode::NotFound | ErrorCode::FeatureLevel | ErrorCode::RequestInvalid => {
                    self.derive()
                }
                _ => Err(error),
            },
        }
    }

    fn derive(&self) -> Result<Record, CodedError> {
        let (follower, client) = (self.follower, &self.client);
        let record = match self.subject {
            Subject::Record(name) => return follower.read(&client.show(name).document()),
            Subject::Migration(id) => of_migration(follower.read(&client.show(id))?),
            Subject::Job(id) => of_job(follower.read(&client.show(id))?),
            Subject::Drain(id) => of_drain(follower.read(&client.show(id))?),
            Subject::Rebalance(id) => of_rebalance(follower.read(&client.show(id))?),
            Subject::VolumeMove(volume, pool) => {
                of_move(follower.read(&client.show(&volume.id))?, pool)
            }
            Subject::Scrub(before) => of_scrub(follower.read(&client.show(&before.id))?, before),
            Subject::Reboot(vm) => of_reboot(follower.read(&client.show(&vm.id))?),
            Subject::HardwareChange(vm) => of_hardware_change(follower.read(&client.show(&vm.id))?),
            Subject::NodeRestore(node) => {
                let restore = follower.read(&client.restore_status(&node.id))?;
                let migrations = follower.read(&client.list::<Migration>().stale(true))?;
                of_restore(node, &restore, &migrations.items)
            }
        };
        Ok(parse(json!(record))?)
    }
}

/// A record with what all subjects have. It names no objects and no requester.
fn record(
    (id, name, revision, created): (String, String, u64, Time),
    kind: &str,
    phase: &str,
    outcome: Outcome,
) -> OperationRecord {
    let state = match &outcome {
        None => OperationStatus::Running,
        Some(Ok(())) => OperationStatus::Succeeded,
        Some(Err(error)) if error.code() == ErrorCode::Cancelled => OperationStatus::Canceled,
        Some(Err(_)) => OperationStatus::Failed,
    };
    OperationRecord {
        id,
        name,
        revision,
        created,
        kind: kind.into(),
        state,
        ended: None,
        phase: outcome.is_none().then(|| phase.into()),
        failure: outcome.and_then(Result::err).as_ref().map(Into::into),
        skipped_vms: Vec::new(),
        skipped_total: None,
        objects: Vec::new(),
        parent: None,
        requester: String::new(),
        percent: None,
        progress: None,
        waits_for: Vec::new(),
        cancelable: false,
    }
}

fn failed(code: ErrorCode, message: &str) -> Outcome {
    Some(Err(CodedError::new(code, message)))
}

fn of_migration(found: Migration) -> OperationRecord {
    let phase = match found.phase {
        MigrationPhase::Prepared if found.offline || found.disk_copy.is_some() => "copying-disks",
        MigrationPhase::Prepared => "copying-memory",
        MigrationPhase::WindowOpen => "handover",
        MigrationPhase::Completed | MigrationPhase::Aborted => "post-copy",
    };
    let outcome = match (found.phase, found.failure) {
        (phase, _) if !phase.is_finished() || found.memory_follows => None,
        (MigrationPhase::Completed, _) => Some(Ok(())),
        (_, Some(failure)) => Some(Err(failure.into())),
        (_, None) => failed(ErrorCode::Other, "the migration was aborted"),
    };
    let head = (found.id, found.name, found.revision, found.created);
    record(head, OperationType::Migration.name(), phase, outcome)
}

fn of_job(job: Job) -> OperationRecord {
    let phase = match job.state {
        JobState::Queued => "queued",
        _ => "running",
    };
    let failure = job.failure.map(|failure| Err(failure.into()));
    let outcome = failure.or(job.result.map(|_| Ok(())));
    let head = (job.id, job.name, job.revision, job.created);
    OperationRecord {
        progress: job.progress,
        ..record(head, &job.kind, phase, outcome)
    }
}

fn of_reboot(vm: Guest) -> OperationRecord {
    // A node also reports a VM as paused while it has no lease to run it.
    let stays_paused = vm.pause_requested || vm.stall.is_some();
    let outcome = match (vm.failure, vm.state) {
        (Some(failure), _) => Some(Err(failure.into())),
        _ if vm.intent == Intent::Stopped => failed(ErrorCode::Cancelled, "the VM was stopped"),
        _ if vm.rebooting => None,
        (_, GuestState::Running) => Some(Ok(())),
        (_, GuestState::Paused) if stays_paused => Some(Ok(())),
        _ => None,
    };
    let phase = match vm.rebooting {
        true => "shutting-down",
        false => "starting",
    };
    let head = (vm.id, vm.name, vm.revision, vm.created);
    record(head, OperationType::Reboot.name(), phase, outcome)
}

fn of_hardware_change(vm: Guest) -> OperationRecord {
    let outcome = match vm.pending.map(|pending| (pending.status, pending.reason)) {
        Some((PendingStatus::Applying, _)) => None,
        Some((PendingStatus::Failed, reason)) => failed(ErrorCode::WrongState, &reason),
        _ => Some(Ok(())),
    };
    let head = (vm.id, vm.name, vm.revision, vm.created);
    record(
        head,
        OperationType::HardwareChange.name(),
        "applying",
        outcome,
    )
}

/// The phase and the outcome of a drain or a rebalance.
fn of_state(state: OperationState) -> (&'static str, Outcome) {
    match state {
        OperationState::Running => ("migrating", None),
        OperationState::Paused => ("paused", None),
        OperationState::Done => ("", Some(Ok(()))),
        OperationState::Aborted => (
            "",
            failed(ErrorCode::Cancelled, "the operation was canceled"),
        ),
    }
}

fn of_drain(drain: Operation) -> OperationRecord {
    let (phase, outcome) = of_state(drain.state);
    let head = (drain.id, drain.name, drain.revision, drain.created);
    record(head, OperationType::Drain.name(), phase, outcome)
}

fn of_restore(node: &Node, restore: &Restore, migrations: &[Migration]) -> OperationRecord {
    let mut states = restore.guests.iter().map(|one| one.state);
    let mut arrived = migrations.iter().filter(|one| one.target.id == node.id);
    let is_running = states.any(|state| state.is_under_way() || state == ReturnState::Held)
        || arrived.any(|one| one.memory_follows);
    let outcome = (!is_running).then_some(Ok(()));
    let head = (
        node.id.clone(),
        node.name.clone(),
        restore.revision,
        node.created,
    );
    let skipped = restore.guests.iter();
    let skipped = skipped.filter(|one| !is_running && one.state == ReturnState::Elsewhere);
    let skipped_vms = Vec::from_iter(skipped.map(|one| SkippedVm {
        guest: one.guest.clone(),
        reason: one.skip_reason.unwrap_or(SkipReason::Changed),
    }));
    OperationRecord {
        skipped_total: Some(skipped_vms.len() as u64).filter(|total| *total > 0),
        skipped_vms,
        ..record(
            head,
            OperationType::NodeRestore.name(),
            "migrating",
            outcome,
        )
    }
}

fn of_rebalance(found: Rebalance) -> OperationRecord {
    let (phase, mut outcome) = of_state(found.state);
    let mut moves = found.moves.iter();
    if found.state == OperationState::Done && moves.any(|one| one.state != MoveState::Migrated) {
        outcome = failed(ErrorCode::WrongState, "not all VMs were migrated");
    }
    let head = (found.id, found.name, found.revision, found.created);
    record(head, OperationType::Rebalance.name(), phase, outcome)
}

fn of_move(volume: Volume, pool: &str) -> OperationRecord {
    let target = volume.replication.and_then(|found| found.moving_to);
    let outcome = match target {
        Some(target) if target.id == pool => None,
        _ if volume.pool.id == pool => Some(Ok(())),
        _ => failed(
            ErrorCode::Cancelled,
            "the volume no longer moves to that pool",
        ),
    };
    let head = (volume.id, volume.name, volume.revision, volume.created);
    record(head, OperationType::VolumeMove.name(), "copying", outcome)
}

/// What the scrub has found is only in the volume.
fn of_scrub(volume: Volume, before: &Volume) -> OperationRecord {
    let scrubs = before.replication.as_ref().map(|found| found.scrubs);
    let outcome = match volume.replication {
        Some(found) if found.scrubbing => None,
        Some(found) if Some(found.scrubs) != scrubs => Some(Ok(())),
        _ => failed(
            ErrorCode::Cancelled,
            "the scrub ended before it had compared the replicas",
        ),
    };
    let head = (volume.id, volume.name, volume.revision, volume.created);
    record(head, OperationType::Scrub.name(), "comparing", outcome)
}
