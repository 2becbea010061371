//! Snapshots of VMs, backup targets and schedules, and the commands about them (`docs/spec/backup.md`).

use rkyv::{Archive, Deserialize, Serialize};

use super::{GuestTemplate, ImageContent, JobResult, Labels, Meta, Task};
use crate::codes::CodedError;
use crate::field::{self, Required};
use crate::id::{
    BaselineId, Epoch, GuestId, JobId, NodeId, Revision, ScheduleId, SnapshotId, TargetId,
    Timestamp, VolumeId,
};
use crate::record;
use crate::record::Kind;

/// A copy of a VM at one moment. Its name is `VM.NAME`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct VmSnapshot {
    /// Its ID.
    pub id: SnapshotId,
    /// Name and age.
    pub meta: Meta,
    /// The VM.
    pub guest: GuestId,
    /// The VM's configuration, with the snapshot's own volumes.
    pub template: GuestTemplate,
    /// The volume with the VM's memory and device state.
    pub memory: Option<VolumeId>,
    /// The CPU features that the VM ran with.
    pub baseline: Option<BaselineId>,
    /// What was taken.
    pub result: JobResult,
    /// The CPU vendor of the node that saved the memory.
    #[rkyv(with = Required<{ field::name("snapshot.vendor") }, 4>)]
    pub cpu_vendor: Option<String>,
    /// The other CPU properties that its memory needs.
    #[rkyv(with = Required<{ field::name("snapshot.cpu") }, 5>)]
    pub boot_cpu: Option<super::BootCpu>,
    /// A note for people.
    #[rkyv(with = Required<{ field::name("snapshot.note") }, 5>)]
    pub description: String,
}

record!(VmSnapshot, Kind::VmSnapshot, version = 1);

impl VmSnapshot {
    /// Its disks in order, then its memory.
    pub fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.template
            .volumes
            .iter()
            .map(|disk| disk.volume)
            .chain(self.memory)
    }
}

/// A restic repository. Its key and credentials are not part of the cluster state.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BackupTarget {
    /// Its ID.
    pub id: TargetId,
    /// Name and age.
    pub meta: Meta,
    /// Where it is.
    pub access: TargetAccess,
    /// What jobs have found, until a verification of all backups or a repair finds nothing.
    #[rkyv(with = Required<{ field::name("target.damage") }, 4>)]
    pub damage: Option<super::TargetDamage>,
    /// The first backups that jobs have found missing since the last repair.
    #[rkyv(with = Required<{ field::name("target.lost") }, 4>)]
    pub lost: Vec<super::LostBackup>,
}

record!(BackupTarget, Kind::BackupTarget, version = 1);

/// How nodes reach a repository.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct TargetAccess {
    /// An absolute path, or `s3://BUCKET/PATH`.
    pub location: String,
    /// The URL of an S3 server other than AWS.
    pub endpoint: Option<String>,
    /// The S3 region.
    pub region: Option<String>,
    /// The ID in the repository's config file.
    pub repository: String,
    /// The SHA-256 of the key and the credentials, with which a node verifies what it receives.
    pub secret_digest: [u8; 32],
}

/// Backs up VMs at fixed times.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BackupSchedule {
    /// Its ID.
    pub id: ScheduleId,
    /// Name and age.
    pub meta: Meta,
    /// What it does.
    pub plan: SchedulePlan,
    /// The time of its last run, or of its last change. No run is due until after it.
    pub last_due: Timestamp,
}

record!(BackupSchedule, Kind::BackupSchedule, version = 1);

/// What a schedule does.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SchedulePlan {
    /// The target.
    pub target: TargetId,
    /// The labels that select the VMs; none for all VMs.
    pub guests: Labels,
    /// The times of day, in minutes after midnight.
    pub minutes: Vec<u16>,
    /// One bit for each day of the week, Monday first.
    pub weekdays: u8,
    /// The IANA name of the time zone.
    pub time_zone: String,
    /// How many latest, hourly, daily, weekly, monthly and yearly backups to keep. If all are 0, all are kept.
    pub keep: [u32; 6],
}

/// The backup status of a VM.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct GuestBackups {
    /// The moment that its last good backup shows.
    pub last_success: Option<Timestamp>,
    /// Why a backup has failed or was missed since.
    pub last_error: Option<String>,
    /// `None` if its disks may have changed in ways that no process has recorded.
    pub tracking: Option<Tracking>,
    /// Its status in each target. `last_error` is set while one of them has an error.
    #[rkyv(with = Required<{ field::name("backups.targets") }, 4>)]
    pub targets: Vec<TargetBackups>,
}

/// The backup status of a VM in one target.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct TargetBackups {
    /// The target.
    pub target: TargetId,
    /// The moment that the last good backup shows.
    pub last_success: Option<Timestamp>,
    /// Why a backup has failed or was missed since.
    pub last_error: Option<String>,
    /// Unused, but snapshots may contain it.
    #[rkyv(with = Required<{ field::name("backups.last") }, 4>)]
    pub last: Option<super::LastBackup>,
    /// Unused, but snapshots may contain it.
    #[rkyv(with = Required<{ field::name("backups.deleted") }, 4>)]
    pub deleted: Vec<Timestamp>,
}

/// The processes whose records together cover all writes to a VM's disks (BAK-08).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Tracking {
    /// The job with which it began. A backup can only count from another one with the same value.
    pub chain: JobId,
    /// The lowest epoch from which on `runs` is complete.
    pub complete_from: Epoch,
    /// The node and epoch of each process that may have written, in order.
    pub runs: Vec<(NodeId, Epoch)>,
}

/// Commands about snapshots, backups and their jobs. They require feature level 3.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum BackupCommand {
    /// Register a target, or replace the location and secret of the one with this name.
    PutTarget {
        /// Its ID, if it is new.
        id: TargetId,
        /// Its name.
        name: String,
        /// How to reach it. The repository must stay the same.
        access: Box<TargetAccess>,
        /// If set, the target with this ID must exist, at this revision.
        #[rkyv(with = Required<{ field::name("target.expected") }, 4>)]
        expected: Option<Revision>,
    },
    /// Forget a target. Its backups stay.
    DeleteTarget(TargetId),
    /// Create a schedule, or replace the plan of the one with this name.
    PutSchedule {
        /// Its ID, if it is new.
        id: ScheduleId,
        /// Its name.
        name: String,
        /// What it does.
        plan: Box<SchedulePlan>,
    },
    /// Delete a schedule. Its backups stay.
    DeleteSchedule(ScheduleId),
    /// From the leader: queue the jobs of a schedule, unless it has run at or after this time.
    Trigger {
        /// The schedule.
        schedule: ScheduleId,
        /// When the run was due.
        due: Timestamp,
        /// When the first run was due that did not start in time.
        missed: Option<Timestamp>,
    },
    /// Delete a snapshot and its volumes.
    DeleteSnapshot(SnapshotId),
    /// Queue a job.
    CreateJob(JobId, Box<Task>),
    /// From a node: it runs this job now.
    BeginJob(JobId, NodeId),
    /// From the job's node: this attempt has succeeded, and its volumes are durable.
    FinishJob {
        /// The job.
        job: JobId,
        /// The attempt.
        attempt: u32,
        /// The size of each of its volumes.
        sizes: Vec<u64>,
        /// What it has done.
        result: Box<JobResult>,
    },
    /// From the job's node, or from the leader: this attempt has failed.
    FailJob {
        /// The job.
        job: JobId,
        /// The attempt.
        attempt: u32,
        /// The cause.
        error: Box<CodedError>,
        /// Whether another attempt may succeed.
        is_transient: bool,
    },
    /// Cancel a job.
    CancelJob(JobId),
    /// As [`BackupCommand::FinishJob`], for a template whose image is durable on the job's node.
    FinishTemplate {
        /// The job.
        job: JobId,
        /// The attempt.
        attempt: u32,
        /// What it has done.
        result: Box<JobResult>,
        /// The image.
        image: Box<ImageContent>,
    },
    /// From the node of a boot test: its volumes are durable, so create its VM.
    CreateTestVm {
        /// The job.
        job: JobId,
        /// The attempt.
        attempt: u32,
        /// The size of each of its volumes.
        sizes: Vec<u64>,
    },
    /// From the leader: delete the stopped VM of a boot test that has ended, with its volumes.
    DeleteTestVm(JobId),
    /// From the node of a snapshot or a rollback: its volumes are durable, so give them replicas. Requires feature level 4.
    ReplicateJob {
        /// The job.
        job: JobId,
        /// The attempt.
        attempt: u32,
        /// The size of each of its volumes.
        sizes: Vec<u64>,
        /// The nodes that have a clone of a volume (BAK-21).
        #[rkyv(with = Required<{ field::name("job.clones") }, 4>)]
        clones: Vec<(VolumeId, NodeId)>,
    },
    /// From the node of a rollback or a restore in place: stop its VM if the job can finish. A failure of the job undoes that. Requires feature level 4.
    StopForRollback {
        /// The job.
        job: JobId,
        /// The attempt.
        attempt: u32,
    },
    /// From the job's node: what it has found in its target. Requires feature level 4.
    ReportFindings {
        /// The job.
        job: JobId,
        /// The attempt.
        attempt: u32,
        /// The damage, if any.
        findings: Box<super::TargetFindings>,
    },
    /// From the job's node: backups are gone from its target. Requires feature level 4.
    ReportLost {
        /// The job.
        job: JobId,
        /// The attempt.
        attempt: u32,
        /// The backups.
        backups: Vec<super::LostBackup>,
    },
    /// Has no effect, but logs may contain it.
    ReportFound {
        /// The job.
        job: JobId,
        /// The attempt.
        attempt: u32,
        /// The ID.
        backup: String,
    },
    /// Has no effect, but logs may contain it.
    ChangeLastBackup(Box<super::LastBackupChange>),
    /// From the job's node: its target has these backups. Requires feature level 4.
    ReportBackups {
        /// The job.
        job: JobId,
        /// The attempt.
        attempt: u32,
        /// The backups.
        backups: Vec<super::BackupRef>,
        /// Whether the job is about to delete them.
        are_expired: bool,
    },
    /// A user is about to delete a backup, or has done so. Requires feature level 4.
    AnnounceDeletion {
        /// The target.
        target: TargetId,
        /// The backup.
        backup: Box<super::BackupRef>,
        /// Withdraws the announcement, because the backup is still there.
        has_failed: bool,
    },
}

record!(BackupCommand, Kind::BackupCommand, version = 1);
