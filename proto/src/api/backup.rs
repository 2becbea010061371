//! Backups, their targets and their schedules.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Consistency, CreateGuest, CreateRequest, LabelMap, Named, Resource, Time};

/// A restic repository that holds backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupTarget {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the target last changed.
    pub revision: u64,
    /// When the target was created.
    pub created: Time,
    /// An absolute path, which must be the same shared directory on every node, or `s3://BUCKET/PATH`.
    pub location: String,
    /// The URL of an S3 server other than AWS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The S3 region. The default is `us-east-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The ID of the repository.
    pub repository: String,
    /// The damage that jobs have found, until a verification of all backups or a repair finds none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<TargetDamage>,
}

/// The known damage of a backup target. Both lists are empty for the members of projects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TargetDamage {
    /// When the first of it was found.
    pub since: Time,
    /// Up to 32 backups that cannot be restored.
    pub backups: Vec<String>,
    /// Up to 32 files of the repository that need a repair.
    pub files: Vec<String>,
}

/// `POST /v1/backup-targets/{backup-target}/repair`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RepairBackups {
    /// The password for a new key file, if one is lost. Otherwise it is only checked. It is not stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// Give up the backups that remain missing. This ends their problem, and lets prunes delete their data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_loss: bool,
}

impl fmt::Debug for RepairBackups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RepairBackups").finish_non_exhaustive()
    }
}

/// `POST /v1/backup-targets`: the target to create, or the new location and credentials of an existing one.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateBackupTarget {
    /// The name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
    pub name: String,
    /// An absolute path, which must be the same shared directory on every node, or `s3://BUCKET/PATH`.
    pub location: String,
    /// The URL of an S3 server other than AWS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The S3 region. The default is `us-east-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The password of the repository. If the location has none, one is created with it. It is not stored.
    pub password: String,
    /// The ID of the S3 access key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key: Option<String>,
    /// Its secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_key: Option<String>,
    /// The session token of temporary credentials. It requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_token: Option<String>,
}

impl fmt::Debug for CreateBackupTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreateBackupTarget")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// `PUT /v1/backup-targets/{backup-target}/credentials`: the new S3 credentials of a target.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetTargetCredentials {
    /// The ID of the access key.
    pub access_key: String,
    /// Its secret.
    pub secret_key: String,
    /// The session token of temporary credentials. It requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_token: Option<String>,
}

impl fmt::Debug for SetTargetCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SetTargetCredentials")
            .finish_non_exhaustive()
    }
}

/// How many backups of each VM a schedule keeps. A backup stays if any rule keeps it. If all are 0, all backups stay.
#[derive(Clone, Debug, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Retention {
    /// The latest backups.
    #[serde(default)]
    pub last: u32,
    /// The last backup of each of this many hours that have one.
    #[serde(default)]
    pub hourly: u32,
    /// The last backup of each of this many days that have one.
    #[serde(default)]
    pub daily: u32,
    /// The last backup of each of this many weeks that have one.
    #[serde(default)]
    pub weekly: u32,
    /// The last backup of each of this many months that have one.
    #[serde(default)]
    pub monthly: u32,
    /// The last backup of each of this many years that have one.
    #[serde(default)]
    pub yearly: u32,
}

impl Retention {
    /// The names of the rules, in the order of [`Retention::counts`].
    pub const RULES: [&str; 6] = ["last", "hourly", "daily", "weekly", "monthly", "yearly"];

    /// The count of each rule.
    #[must_use]
    pub const fn counts(self) -> [u32; 6] {
        [
            self.last,
            self.hourly,
            self.daily,
            self.weekly,
            self.monthly,
            self.yearly,
        ]
    }
}

impl From<[u32; 6]> for Retention {
    fn from([last, hourly, daily, weekly, monthly, yearly]: [u32; 6]) -> Self {
        Self {
            last,
            hourly,
            daily,
            weekly,
            monthly,
            yearly,
        }
    }
}

/// Backs up VMs at fixed times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupSchedule {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the schedule last changed.
    pub revision: u64,
    /// When the schedule was created.
    pub created: Time,
    /// The target.
    pub target: Named,
    /// The labels that select the VMs; none for all VMs.
    #[serde(default)]
    pub guests: LabelMap,
    /// The times of day, such as `02:00`.
    pub at: Vec<String>,
    /// The days of the week, such as `mon`; none for every day.
    #[serde(default)]
    pub days: Vec<String>,
    /// The IANA name of the time zone.
    pub time_zone: String,
    /// The backups to keep.
    pub keep: Retention,
    /// The number of VMs that it selects now.
    pub selected: u64,
    /// When the next run is due.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_run: Option<Time>,
}

/// `POST /v1/backup-schedules`: the schedule to create, or the new settings of an existing one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateBackupSchedule {
    /// The name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
    pub name: String,
    /// The target, by name or ID.
    pub target: String,
    /// The labels that select the VMs; none for all VMs.
    #[serde(default)]
    pub guests: LabelMap,
    /// The times of day, such as `02:00`.
    pub at: Vec<String>,
    /// The days of the week, such as `mon`; none for every day.
    #[serde(default)]
    pub days: Vec<String>,
    /// The IANA name of the time zone. The default is `UTC`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// The backups to keep.
    #[serde(default)]
    pub keep: Retention,
}

/// `POST /v1/guests/{guest}/backups`: the backup to make.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateBackup {
    /// The target, by name or ID.
    pub target: String,
    /// Whether to read all data, even if the changes are known. Only new data is stored either way.
    #[serde(default)]
    pub full: bool,
}

/// A backup in a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Backup {
    /// The ID of its restic snapshot.
    pub id: String,
    /// The name that the VM had.
    pub vm: String,
    /// The moment that it shows.
    pub time: Time,
    /// How consistent it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consistency: Option<Consistency>,
    /// The size of its disks.
    pub size_bytes: u64,
    /// The size of their data, without holes.
    pub data_bytes: u64,
    /// The schedule that made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// Which VM it is of. Names are not unique in a repository.
    #[serde(default)]
    pub source: BackupSource,
}

/// The VM of a backup. Backups of earlier versions have only `vm_id`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupSource {
    /// The ID that the VM had.
    pub vm_id: String,
    /// Its system UUID, which a restore preserves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    /// The ID of its project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project_id: Option<String>,
    /// Its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Named>,
    /// Whether that is known to be another cluster than this one.
    #[serde(default)]
    pub foreign: bool,
}

/// The backups in a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupList {
    /// The backups, oldest first.
    pub items: Vec<Backup>,
    /// The IDs of the snapshots whose file is damaged.
    pub damaged: Vec<String>,
    /// For a member, how many further backups have the name of one of their projects, but may be from another cluster. Using
    /// them needs a role in the whole cluster.
    #[serde(default)]
    pub withheld: u64,
}

/// Selects one backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupId {
    /// The complete ID of the backup.
    pub backup: String,
}

/// `POST /v1/backup-targets/{backup-target}/verify`: the backups to read. The default is all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VerifyBackups {
    /// Only those of the VM with this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// Only the one with this complete ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
}

/// `POST /v1/backup-targets/{backup-target}/restore`: the stopped VM to create from a backup, or the VM to replace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "RestoreBackup")
)]
#[serde(deny_unknown_fields)]
pub struct RestoreFromBackup {
    /// The complete ID of the backup.
    pub backup: String,
    /// The name of the new VM. The default is the original name. It must be free, unless `replace` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The pool for all disks. The default is the pool with the original name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The network for the NICs whose network does not exist or, if all exist, for all NICs. The default is the network with the original name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The node that writes the disks. By default the scheduler chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The number of replicas in a local pool. The default is the original number, as far as there are nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// Whether to omit the NICs, labels and failover policy, for a test of the backup.
    #[serde(default)]
    pub isolated: bool,
    /// Whether to continue past the parts of the backup that are lost. They become zeros, the volumes are marked as damaged, and the
    /// job's notes list the ranges and the files. Requires feature level 5.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_damaged: bool,
    /// Whether to restore over the existing VM `name`, which discards everything that it has written since the backup. The VM
    /// must be in the backup's project. `pool` then applies only to disks that the VM lacks, and `network`, `node`, `replicas`
    /// and `isolated` are invalid. Requires feature level 5.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
}

/// `POST /v1/backup-targets/{backup-target}/volumes`: a read-only volume that presents a disk of a backup. Requires feature level 5.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateBackupVolume {
    /// The complete ID of the backup.
    pub backup: String,
    /// The ID of the disk. The default is the first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
    /// The name of the volume.
    pub name: String,
    /// A pool that the VM's node has. The volume is listed in it, but takes no space.
    pub pool: String,
}

/// The disk that a volume presents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeBackup {
    /// The ID of the backup.
    pub backup: String,
    /// The ID of the disk.
    pub disk: String,
}

/// `POST /v1/backup-targets/{backup-target}/boot-test`: the backup to boot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BootBackup {
    /// The complete ID of the backup.
    pub backup: String,
    /// The pool for the temporary VM. The default is the pool with the original name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The text to expect on the serial console. The default is `login:`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<String>,
    /// How long the VM may take to come up: 1 to 86400. The default is 300.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u32>,
}

/// The backup status of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupStatus {
    /// The moment that its last good backup shows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_success: Option<Time>,
    /// Why a backup has failed or was missed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// The status in each target. Requires feature level 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<TargetBackupStatus>,
}

/// The backup status of a VM in one target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TargetBackupStatus {
    /// The name of the target.
    pub target: String,
    /// The moment that the last good backup shows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_success: Option<Time>,
    /// Why a backup has failed or was missed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// Whether a schedule should have made a newer backup.
    pub overdue: bool,
}

/// The file `vm.json` of a backup. Every later version must be able to read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmDefinition {
    /// The request that creates the VM.
    pub guest: CreateGuest,
    /// One entry for each of its disks, in order.
    pub disks: Vec<DiskDefinition>,
    /// The ID that the VM had, which is its system UUID unless `guest` has one.
    #[serde(default)]
    pub id: Option<String>,
    /// Whether it could not be deleted.
    #[serde(default)]
    pub delete_protection: bool,
    /// The rules of each security group that selected it, by the group's name without its project.
    #[serde(default)]
    pub security_groups: std::collections::BTreeMap<String, Vec<String>>,
    /// The names of the placement rules that selected it.
    #[serde(default)]
    pub placement_rules: Vec<String>,
    /// Whether it had a change of hardware that was not in effect yet.
    #[serde(default)]
    pub had_pending_change: bool,
    /// Whether it should have a standby. This is not set in `guest`, where earlier versions would reject it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
    /// Its CPU features, if it had the `cluster` CPU model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_baseline: Option<super::CpuBaseline>,
    /// Its newer settings, which earlier versions would reject in `guest`.
    #[serde(default, skip_serializing_if = "super::OtherSettings::is_empty")]
    pub settings: super::OtherSettings,
}

/// A disk in a [`VmDefinition`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DiskDefinition {
    /// The file of the backup that has its content.
    pub file: String,
    /// The name of its pool.
    pub pool: String,
    /// Its number of replicas.
    pub replicas: u8,
    /// Its size.
    pub size_bytes: u64,
    /// The size of its data, without holes.
    pub data_bytes: u64,
    /// The offset of the first damaged byte and the number of damaged bytes, if its volume was marked as damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<(u64, u64)>,
    /// Its volume, or the one that this was restored from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<super::Named>,
}

/// The cluster state, for `godwit cluster backup`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterDump {
    /// The chunks of a Raft snapshot, in Base64.
    pub chunks: Vec<String>,
}

impl Resource for BackupTarget {
    const COLLECTION: &str = "backup-targets";
    const KIND: &str = "backup-target";
    const NOUN: &str = "backup target";
}

impl CreateRequest for CreateBackupTarget {
    type Resource = BackupTarget;
}

impl Resource for BackupSchedule {
    const COLLECTION: &str = "backup-schedules";
    const KIND: &str = "backup-schedule";
    const NOUN: &str = "backup schedule";
}

impl CreateRequest for CreateBackupSchedule {
    type Resource = BackupSchedule;
}
