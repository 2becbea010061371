//! Jobs: work on the content of disks, which one node carries out (`docs/spec/backup.md`).

use rkyv::{Archive, Deserialize, Serialize};

use super::{GuestTemplate, Meta, NewGuest};
use crate::api::{Consistency, Provisioning, Startup};
use crate::codes::CodedError;
use crate::field::{self, Required};
use crate::id::{
    BaselineId, Epoch, GuestId, JobId, NodeId, PoolId, ScheduleId, SnapshotId, TargetId, Timestamp,
    VolumeId,
};
use crate::record;
use crate::record::Kind;

/// A job.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// Its ID.
    pub id: JobId,
    /// Name and age.
    pub meta: Meta,
    /// What it does.
    pub task: Task,
    /// How far it is.
    pub phase: JobPhase,
    /// How often it has begun.
    pub attempt: u32,
    /// The node of its last attempt.
    pub node: Option<NodeId>,
    /// When `phase` last changed.
    pub since: Timestamp,
    /// The VM that the attempt reads.
    pub source: Option<Box<JobSource>>,
    /// The volumes that the attempt writes. They are deleted unless it succeeds.
    pub volumes: Vec<VolumeId>,
    /// Whether those are complete, and are getting their replicas (BAK-20).
    #[rkyv(with = Required<{ field::name("job.written") }, 4>)]
    pub is_written: bool,
    /// Who last stopped the VM during a rollback.
    #[rkyv(with = Required<{ field::name("job.stopped-by") }, 4>)]
    pub stopped_by: Option<StoppedBy>,
}

record!(Job, Kind::Job, version = 1);

/// Who has stopped the VM of a rollback.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoppedBy {
    /// The rollback. The VM starts again if it fails.
    Job,
    /// A user. The VM stays off.
    User,
}

/// How far a job is.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum JobPhase {
    /// It waits for its node.
    Queued,
    /// Its node works on it.
    Running,
    /// It has succeeded.
    Succeeded(Box<JobResult>),
    /// It has failed or was canceled.
    Failed(Box<CodedError>),
}

impl JobPhase {
    /// Whether the job has succeeded or failed.
    #[must_use]
    pub const fn is_finished(&self) -> bool {
        matches!(self, Self::Succeeded(_) | Self::Failed(_))
    }
}

/// What a job does.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// Take a snapshot.
    Snapshot {
        /// The VM.
        guest: GuestId,
        /// The snapshot's name, without that of the VM.
        name: String,
        /// Whether to include the memory.
        memory: bool,
        /// A note for people.
        #[rkyv(with = Required<{ field::name("task.description") }, 5>)]
        description: String,
    },
    /// Replace the disks of a VM with copies of a snapshot's.
    Rollback {
        /// The VM.
        guest: GuestId,
        /// The snapshot.
        snapshot: SnapshotId,
        /// Whether to start the VM afterwards.
        start: bool,
    },
    /// Create a VM with copies of another one's disks.
    Clone {
        /// The other VM.
        guest: GuestId,
        /// Its snapshot to copy instead.
        snapshot: Option<SnapshotId>,
        /// The new VM, whose disks name the volumes to copy.
        new: Box<NewGuest>,
    },
    /// Back up a VM.
    Backup {
        /// The VM.
        guest: GuestId,
        /// The target.
        target: TargetId,
        /// The schedule whose retention applies.
        schedule: Option<ScheduleId>,
        /// Whether to read all data, even if the changes are known.
        full: bool,
    },
    /// Create a VM from a backup.
    Restore {
        /// The target.
        target: TargetId,
        /// The backup's ID.
        backup: String,
        /// The new VM, whose disks have no volumes yet.
        new: Box<NewGuest>,
        /// The volume for each disk.
        disks: Vec<PlannedVolume>,
        /// The node that writes them.
        node: NodeId,
        /// What `new` and `disks` cannot express.
        #[rkyv(with = Required<{ field::name("restore.details") }, 4>)]
        details: Option<Box<RestoreDetails>>,
    },
    /// Read backups back.
    Verify {
        /// The target.
        target: TargetId,
        /// Only the backups of the VM with this name.
        vm: Option<String>,
        /// Only the backup with this ID.
        backup: Option<String>,
    },
    /// Free the space of deleted backups.
    Prune {
        /// The target.
        target: TargetId,
        /// Whether to free it even if lost backups may need it (BAK-15).
        #[rkyv(with = Required<{ field::name("prune.forced") }, 4>)]
        is_forced: bool,
    },
    /// Create an image from a disk of a VM. The image gets the job's ID.
    Template {
        /// The VM.
        guest: GuestId,
        /// The ID of the disk.
        disk: String,
        /// The name of the image.
        image: String,
    },
    /// Restore a backup as a temporary VM, boot it, and delete it again (BAK-19).
    BootTest(Box<BootTest>),
    /// Verify a repository, and rebuild what can be rebuilt. Requires feature level 4.
    Repair {
        /// The target.
        target: TargetId,
        /// Whether to give up the backups that remain lost (BAK-39).
        #[rkyv(with = Required<{ field::name("repair.accepts") }, 4>)]
        accepts_loss: bool,
    },
    /// Replace the disks of a VM with those of a backup, as a rollback does (BAK-44). Requires feature level 5.
    RestoreInPlace {
        /// The VM.
        guest: GuestId,
        /// What it gets.
        restore: Box<InPlaceRestore>,
    },
}

/// The parameters of [`Task::RestoreInPlace`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct InPlaceRestore {
    /// The target.
    pub target: TargetId,
    /// The backup's ID.
    pub backup: String,
    /// The backup's hardware with the VM's NICs. Its disks have no volumes yet.
    pub template: GuestTemplate,
    /// The volume for each disk.
    pub disks: Vec<PlannedVolume>,
    /// What `template` and `disks` cannot express.
    pub details: RestoreDetails,
}

/// A part of [`Task::Restore`] and of [`InPlaceRestore`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreDetails {
    /// Whether the new VM cannot be deleted.
    pub is_protected: bool,
    /// The damage that each disk was marked with.
    pub damage: Vec<Option<super::VolumeDamage>>,
    /// The volume that each disk stands for. Empty unless the VM takes the place of the original.
    pub originals: Vec<Option<super::OriginalVolume>>,
    /// How the new VM differs from the one in the backup.
    pub warnings: Vec<String>,
    /// Whether to continue past the parts of the backup that are lost (BAK-42).
    #[rkyv(with = Required<{ field::name("restore.skips") }, 5>)]
    pub skips_damage: bool,
    /// The name for the volume of each disk, unless that is `VM-DISK` or the name of the volume that it replaces.
    #[rkyv(with = Required<{ field::name("restore.names") }, 5>)]
    pub volume_names: Vec<Option<String>>,
}

impl RestoreDetails {
    /// The most warnings.
    pub const MAX_WARNINGS: usize = 32;
}

/// The parameters of [`Task::BootTest`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BootTest {
    /// The target.
    pub target: TargetId,
    /// The backup's ID.
    pub backup: String,
    /// The name that the backup's VM had.
    pub vm: String,
    /// The temporary VM, whose disks have no volumes yet.
    pub new: NewGuest,
    /// The volume for each disk.
    pub disks: Vec<PlannedVolume>,
    /// The node that writes them and runs the VM.
    pub node: NodeId,
    /// The text on the serial console that shows that the VM has come up.
    pub expect: String,
    /// How long that may take.
    pub timeout_seconds: u32,
}

/// The part of a task that writes the disks of a backup.
#[derive(Clone, Copy, Debug)]
pub struct Restoration<'a> {
    /// The target.
    pub target: TargetId,
    /// The backup's ID.
    pub backup: &'a str,
    /// The VM's configuration.
    pub template: &'a GuestTemplate,
    /// The volume for each disk.
    pub disks: &'a [PlannedVolume],
    /// The node that writes them, unless that depends on where the VM is.
    pub node: Option<NodeId>,
    /// What `template` and `disks` cannot express.
    pub details: Option<&'a RestoreDetails>,
}

/// What the job of a template has found out about its image.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    Clone,
    Debug,
    PartialEq,
    Eq,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct ImageContent {
    /// Its size.
    pub size_bytes: u64,
    /// Its SHA-256.
    pub digest: [u8; 32],
    /// How VMs boot from it, if no Linux kernel can be extracted.
    pub startup: Option<Startup>,
    /// How its system configures itself.
    pub provisioning: Provisioning,
}

impl Task {
    /// Its name in the API.
    #[must_use]
    pub fn name(&self) -> &'static str {
        super::OperationType::from(self).name()
    }

    /// The existing VM that it concerns.
    #[must_use]
    pub const fn guest(&self) -> Option<GuestId> {
        match self {
            Self::Snapshot { guest, .. }
            | Self::Rollback { guest, .. }
            | Self::Clone { guest, .. }
            | Self::Backup { guest, .. }
            | Self::Template { guest, .. }
            | Self::RestoreInPlace { guest, .. } => Some(*guest),
            Self::Restore { .. }
            | Self::Verify { .. }
            | Self::Repair { .. }
            | Self::Prune { .. }
            | Self::BootTest(_) => None,
        }
    }

    /// The VM whose disks it replaces.
    #[must_use]
    pub const fn replaced_guest(&self) -> Option<GuestId> {
        match self {
            Self::Rollback { guest, .. } | Self::RestoreInPlace { guest, .. } => Some(*guest),
            _ => None,
        }
    }

    /// The VM whose current disks it reads.
    #[must_use]
    pub fn source_guest(&self) -> Option<GuestId> {
        self.guest()
            .filter(|_| self.snapshot().is_none() && self.restoration().is_none())
    }

    /// The VM that it creates.
    #[must_use]
    pub fn new_guest(&self) -> Option<&NewGuest> {
        match self {
            Self::Clone { new, .. } | Self::Restore { new, .. } => Some(new),
            Self::BootTest(test) => Some(&test.new),
            _ => None,
        }
    }

    /// The backup that it restores.
    #[must_use]
    pub fn restoration(&self) -> Option<Restoration<'_>> {
        Some(match self {
            Self::Restore {
                target,
                backup,
                new,
                disks,
                node,
                details,
            } => Restoration {
                target: *target,
                backup,
                template: &new.template,
                disks,
                node: Some(*node),
                details: details.as_deref(),
            },
            Self::BootTest(test) => Restoration {
                target: test.target,
                backup: &test.backup,
                template: &test.new.template,
                disks: &test.disks,
                node: Some(test.node),
                details: None,
            },
            Self::RestoreInPlace { restore, .. } => Restoration {
                target: restore.target,
                backup: &restore.backup,
                template: &restore.template,
                disks: &restore.disks,
                node: None,
                details: Some(&restore.details),
            },
            _ => return None,
        })
    }

    /// The snapshot that it reads.
    #[must_use]
    pub const fn snapshot(&self) -> Option<SnapshotId> {
        match self {
            Self::Rollback { snapshot, .. } => Some(*snapshot),
            Self::Clone { snapshot, .. } => *snapshot,
            _ => None,
        }
    }

    /// The target that it uses.
    #[must_use]
    pub fn target(&self) -> Option<TargetId> {
        match self {
            Self::Backup { target, .. }
            | Self::Restore { target, .. }
            | Self::Verify { target, .. }
            | Self::Repair { target, .. }
            | Self::Prune { target, .. } => Some(*target),
            Self::BootTest(test) => Some(test.target),
            Self::RestoreInPlace { restore, .. } => Some(restore.target),
            Self::Snapshot { .. }
            | Self::Rollback { .. }
            | Self::Clone { .. }
            | Self::Template { .. } => None,
        }
    }
}

/// A volume that a job will create.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedVolume {
    /// Its pool.
    pub pool: PoolId,
    /// Its size.
    pub size_bytes: u64,
    /// The space that its data needs; 0 if that is unknown.
    pub data_bytes: u64,
    /// Its number of replicas, if the pool is local.
    pub replicas: u8,
}

/// The state of a VM when a job began to read it. What was read is valid only while this stays the same (BAK-03).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct JobSource {
    /// The epoch of its process or, if it is stopped, its highest one.
    pub epoch: Epoch,
    /// Whether it has a process.
    pub is_running: bool,
    /// Its configuration.
    pub template: GuestTemplate,
    /// The CPU features that it was promised.
    pub baseline: Option<BaselineId>,
    /// If it is stopped, the pool and the writer's term of each volume.
    pub writers: Vec<(PoolId, u64)>,
}

/// What a job has done.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct JobResult {
    /// The moment that the copy shows, in milliseconds since 1970.
    pub taken_ms: Option<u64>,
    /// How consistent the copy is.
    pub consistency: Option<Consistency>,
    /// How long the VM was paused, in microseconds.
    pub pause_us: Option<u64>,
    /// The bytes that were read.
    pub read_bytes: u64,
    /// The bytes that were written or, by a prune, freed.
    pub stored_bytes: u64,
    /// The ID of the new backup.
    pub backup: Option<String>,
    /// What the user should know.
    pub notes: Vec<String>,
    /// The epoch in which the VM continues from the snapshot's memory. The state sets this.
    pub resumes: Option<Epoch>,
    /// The index of each disk that a restore has filled with zeros where the backup is lost, and where that is.
    #[rkyv(with = Required<{ field::name("result.lost") }, 5>)]
    #[serde(default)]
    pub lost: Vec<(u32, super::CopyDamage)>,
}
