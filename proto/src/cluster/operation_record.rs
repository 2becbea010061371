//! The record that every long-running operation has (`docs/spec/operations.md`).

use rkyv::{Archive, Deserialize, Serialize};

use super::{FeatureLevel, Meta, Object, ObjectRef, SkipReason, Task, limits, project_name};
use crate::codes::CodedError;
use crate::field::{self, Required};
use crate::id::{GuestId, OperationId, Timestamp};
use crate::record::Kind;
use crate::{api, record};

/// A long-running operation of any type. Its phase and progress are not copied here: they follow from its subject.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct OperationRecord {
    /// Its ID, which a migration, a job, a drain or a rebalance shares.
    pub id: OperationId,
    /// Name and age.
    pub meta: Meta,
    /// What it does.
    pub kind: OperationType,
    /// The object that has its parameters and its state.
    pub subject: ObjectRef,
    /// The VMs, volumes, nodes and other objects that it concerns, the main one first.
    pub objects: Vec<ObjectRef>,
    /// Whether it belongs to the project in its name, and not to the cluster.
    pub is_in_project: bool,
    /// The operation that started it.
    pub parent: Option<OperationId>,
    /// The user or component that requested it. Empty if it began below feature level 4.
    pub requester: String,
    /// When it ended.
    pub ended: Option<Timestamp>,
    /// Why it failed, or that it was canceled.
    pub error: Option<Box<CodedError>>,
    /// The VMs that a node's restore had not brought back when it succeeded.
    #[rkyv(with = Required<{ field::name("record.skipped") }, 5>)]
    pub skipped: Option<Box<SkippedVms>>,
}
record!(OperationRecord, Kind::OperationRecord, version = 1);

/// The VMs that a node's restore has skipped.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SkippedVms {
    /// Their number.
    pub total: u64,
    /// The first [`limits::MAX_BLOCKERS`] of them.
    pub first: Vec<(GuestId, SkipReason)>,
}

macro_rules! types {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// What an operation does. It is stored, so a new variant goes last.
        #[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum OperationType {
            $($(#[$doc])* $variant,)*
        }

        impl OperationType {
            /// Every type.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Its name in the API.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

types! {
    /// A VM migrates to another node, live or stopped.
    Migration = "migration",
    /// A running VM moves to a new process on its node.
    VmUpgrade = "vm-upgrade",
    /// A VM of a lost node starts on another one.
    Failover = "failover",
    /// A VM shuts down and starts again.
    Reboot = "reboot",
    /// A running VM gains or loses hardware.
    HardwareChange = "hardware-change",
    /// A snapshot is taken.
    Snapshot = "snapshot",
    /// A VM returns to a snapshot.
    Rollback = "rollback",
    /// A VM is copied.
    Clone = "clone",
    /// A disk becomes an image.
    Template = "template",
    /// A VM is backed up.
    Backup = "backup",
    /// A VM is created from a backup, or gets the disks of one.
    Restore = "restore",
    /// Backups are read back.
    Verify = "verify",
    /// A backup is booted in a temporary VM.
    BootTest = "boot-test",
    /// The space of deleted backups is freed.
    Prune = "prune",
    /// A volume grows.
    Resize = "resize",
    /// A volume moves to another pool.
    VolumeMove = "volume-move",
    /// The replicas of a volume are compared.
    Scrub = "scrub",
    /// All VMs leave a node.
    Drain = "drain",
    /// VMs migrate to balance the load.
    Rebalance = "rebalance",
    /// The nodes are maintained in turn.
    Roll = "roll",
    /// The daemons and VM processes are upgraded in place.
    Upgrade = "upgrade",
    /// The files of a backup target are rebuilt.
    Repair = "repair",
    /// New or stale replicas of a volume catch up. From feature level 5.
    Resync = "resync",
    /// A new standby receives a VM's memory. From feature level 5.
    StandbySeeding = "standby-seeding",
    /// The cluster's CA is replaced. From feature level 5.
    CaReplacement = "ca-replacement",
    /// The VMs of a drained node migrate back. From feature level 5.
    NodeRestore = "node-restore",
    /// The VMs of a node are copied ahead of its drain, and the copies are kept until then. From feature level 5.
    DrainPreparation = "drain-preparation",
}

impl OperationType {
    /// Whether the cluster begins it by itself, for many objects at once, whenever a node restarts.
    #[must_use]
    pub const fn is_routine(self) -> bool {
        matches!(self, Self::Resync | Self::StandbySeeding)
    }
}

impl From<&Task> for OperationType {
    fn from(task: &Task) -> Self {
        match task {
            Task::Snapshot { .. } => Self::Snapshot,
            Task::Rollback { .. } => Self::Rollback,
            Task::Clone { .. } => Self::Clone,
            Task::Backup { .. } => Self::Backup,
            Task::Restore { .. } | Task::RestoreInPlace { .. } => Self::Restore,
            Task::Verify { .. } => Self::Verify,
            Task::Prune { .. } => Self::Prune,
            Task::Repair { .. } => Self::Repair,
            Task::Template { .. } => Self::Template,
            Task::BootTest(_) => Self::BootTest,
        }
    }
}

impl Object for OperationRecord {
    type Id = OperationId;
    type Document = api::OperationRecord;
    const REFERENCE: fn(OperationId) -> ObjectRef = ObjectRef::OperationRecord;
    const PLURAL: &str = "operations";
    const IN_PROJECT: bool = true;
    /// The limits of the subjects keep the number below this.
    const MAX: usize = 5 * (limits::MAX_GUESTS + limits::MAX_VOLUMES);
    const REQUIRES: Option<(FeatureLevel, &str)> =
        Some((FeatureLevel::OPERATIONS, "listing all operations"));
    const UNIQUE_NAMES: bool = false;

    fn id(&self) -> OperationId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn project(&self) -> Option<&str> {
        self.is_in_project
            .then(|| project_name::project(&self.meta.name))
    }
}
