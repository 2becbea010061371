//! The tasks of jobs, for tests.

use godwit_proto::cluster::Task;
use godwit_proto::id::{GuestId, SnapshotId, TargetId};

use super::replicated::VM;

pub(crate) fn snapshot(guest: GuestId, name: &str, memory: bool) -> Task {
    Task::Snapshot {
        guest,
        name: name.into(),
        memory,
        description: String::new(),
    }
}

pub(crate) const fn rollback(guest: GuestId, snapshot: SnapshotId, start: bool) -> Task {
    Task::Rollback {
        guest,
        snapshot,
        start,
    }
}

pub(crate) fn template(guest: GuestId, disk: &str, image: &str) -> Task {
    Task::Template {
        guest,
        disk: disk.into(),
        image: image.into(),
    }
}

/// A backup of [`VM`] that no schedule has started.
pub(crate) const fn backup(target: TargetId, full: bool) -> Task {
    Task::Backup {
        guest: VM,
        target,
        schedule: None,
        full,
    }
}

pub(crate) fn verify(target: TargetId, vm: Option<&str>) -> Task {
    Task::Verify {
        target,
        vm: vm.map(Into::into),
        backup: None,
    }
}

pub(crate) const fn prune(target: TargetId) -> Task {
    Task::Prune {
        target,
        is_forced: false,
    }
}

pub(crate) const fn repair(target: TargetId, accepts_loss: bool) -> Task {
    Task::Repair {
        target,
        accepts_loss,
    }
}
