//! The commands that both simulations propose, with the options that neither of them varies.

use godwit_control_plane::state::State;
use godwit_control_plane::workload::{Size, Workload};
use godwit_proto::cluster::{
    AbortCause, BackupCommand, Command, FailoverPolicy, Guest, GuestCommand, GuestControl,
    GuestTemplate, ImageContent, InPlaceRestore, Job, JobResult, Labels, MigrationCommand,
    NewGuest, NodeCommand, PlannedVolume, TargetAccess, Task,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, JobId, MigrationId, NodeId, PoolId, TargetId};

pub(super) const TARGET: TargetId = TargetId::from_bytes([1; 16]);

/// A cluster without nodes and VMs.
pub(super) fn empty_cluster() -> Workload {
    let size = Size {
        nodes: 0,
        guests: 0,
        services: 0,
    };
    Workload::new(size, 1)
}

pub(super) fn put_target(name: &str) -> Command {
    let access = Box::new(TargetAccess {
        location: "/backups".into(),
        endpoint: None,
        region: None,
        repository: "1".into(),
        secret_digest: [0; 32],
    });
    Command::Backup(BackupCommand::PutTarget {
        id: TARGET,
        name: name.into(),
        access,
        expected: None,
    })
}

/// A VM without failover.
pub(super) fn new_guest(id: [u8; 16], name: String, template: GuestTemplate) -> NewGuest {
    NewGuest {
        id: GuestId::from_bytes(id),
        name,
        labels: Labels::none(),
        template,
        failover: FailoverPolicy::Never,
        options: Default::default(),
        tuning: Default::default(),
        details: Default::default(),
    }
}

pub(super) const fn start(guest: GuestId, node: NodeId) -> Command {
    Command::Guest(GuestCommand::Start {
        guest,
        node,
        expected: None,
        use_reserve: false,
    })
}

pub(super) const fn stop(guest: GuestId) -> Command {
    Command::Guest(GuestCommand::Stop {
        guest,
        expected: None,
    })
}

pub(super) fn control(guest: GuestId, control: GuestControl) -> Command {
    Command::Guest(GuestCommand::Control {
        guest,
        control: Box::new(control),
        expected: None,
    })
}

pub(super) fn abort(migration: MigrationId, cause: AbortCause) -> Command {
    Command::Migration(MigrationCommand::Abort {
        migration,
        cause,
        error: CodedError::new(ErrorCode::Cancelled, "cancelled"),
    })
}

/// Every other drain shuts down the VMs that it cannot migrate.
pub(super) fn stop_blocked_s(state: &State) -> Option<u32> {
    (state.has_level_4() && state.revision().get().is_multiple_of(2)).then_some(5)
}

pub(super) const fn uncordon(node: NodeId) -> Command {
    Command::Node(NodeCommand::Uncordon { node, plan: None })
}

pub(super) fn create_job(id: [u8; 16], task: Task) -> Command {
    Command::Backup(BackupCommand::CreateJob(
        JobId::from_bytes(id),
        Box::new(task),
    ))
}

pub(super) const fn planned_volume(pool: PoolId) -> PlannedVolume {
    PlannedVolume {
        pool,
        size_bytes: 1 << 30,
        data_bytes: 0,
        replicas: 1,
    }
}

pub(super) const fn create_test_vm(job: &Job, sizes: Vec<u64>) -> Command {
    Command::Backup(BackupCommand::CreateTestVm {
        job: job.id,
        attempt: job.attempt,
        sizes,
    })
}

pub(super) fn finish_job(job: &Job, sizes: Vec<u64>, result: JobResult) -> Command {
    Command::Backup(BackupCommand::FinishJob {
        job: job.id,
        attempt: job.attempt,
        sizes,
        result: Box::new(result),
    })
}

pub(super) fn finish_template(job: &Job, size_bytes: u64) -> Command {
    let image = Box::new(ImageContent {
        size_bytes,
        digest: [0; 32],
        startup: None,
        provisioning: Default::default(),
    });
    Command::Backup(BackupCommand::FinishTemplate {
        job: job.id,
        attempt: job.attempt,
        result: Box::default(),
        image,
    })
}

pub(super) fn fail_job(job: &Job, error: CodedError, is_transient: bool) -> Command {
    Command::Backup(BackupCommand::FailJob {
        job: job.id,
        attempt: job.attempt,
        error: Box::new(error),
        is_transient,
    })
}

/// Restores a backup that has the disks and the hardware that `vm` has now.
pub(super) fn restore_in_place(state: &State, vm: &Guest) -> Task {
    let volumes = vm
        .template
        .volumes
        .iter()
        .filter_map(|disk| state.volume(disk.volume));
    let disks = volumes.map(|volume| PlannedVolume {
        size_bytes: volume.size_bytes,
        ..planned_volume(volume.pool)
    });
    let restore = InPlaceRestore {
        target: TARGET,
        backup: "1".into(),
        template: vm.template.clone(),
        disks: disks.collect(),
        details: Default::default(),
    };
    Task::RestoreInPlace {
        guest: vm.id,
        restore: Box::new(restore),
    }
}
