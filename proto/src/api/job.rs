//! Jobs, snapshots, clones and the guest agent.

use serde::{Deserialize, Serialize};

use super::{Failure, Named, Resource, Time, is_false};

keywords! {
    /// How consistent a snapshot, clone or backup is.
    pub enum Consistency {
        /// The disks are as after a power cut.
        Crash = "crash",
        /// The guest agent had frozen the file systems.
        FileSystem = "file-system",
        /// The VM was stopped.
        Stopped = "stopped",
        /// The memory is included.
        Memory = "memory",
    }
}

/// Work on disks or backups, which a node carries out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Job {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The kind and the VM, image or target, such as `backup-web`. It selects the latest job with this name.
    pub name: String,
    /// The revision at which the job last changed.
    pub revision: u64,
    /// When the job was created.
    pub created: Time,
    /// `snapshot`, `rollback`, `clone`, `template`, `backup`, `restore`, `verify`, `boot-test`, `prune` or `repair`.
    pub kind: String,
    /// The existing VM that it concerns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest: Option<Named>,
    /// The node of its last attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Named>,
    /// How far it is.
    pub state: JobState,
    /// When `state` last changed.
    pub since: Time,
    /// How often it has begun.
    pub attempts: u32,
    /// The progress of a running job. Present only when a single job is requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<JobProgress>,
    /// The result of a job that has succeeded, or of a rollback that has switched the disks but could not resume its VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<JobResult>,
    /// The error of a job that has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
}

/// How far a job is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum JobState {
    /// It waits for a migration, a start or other jobs.
    Queued,
    /// A node works on it.
    Running,
    /// It has succeeded.
    Succeeded,
    /// It has failed or was canceled.
    Failed,
}

/// The progress of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct JobProgress {
    /// The current step, for people.
    pub step: String,
    /// The bytes of this step that are done.
    pub done_bytes: u64,
    /// The bytes of this step; 0 if that is unknown.
    pub total_bytes: u64,
}

/// What a job has done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct JobResult {
    /// How consistent the copy is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consistency: Option<Consistency>,
    /// How long the VM was paused, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_us: Option<u64>,
    /// The bytes that were read.
    pub read_bytes: u64,
    /// The bytes that were written or, by a prune, freed.
    pub stored_bytes: u64,
    /// The ID of the new backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// What the user should know.
    pub notes: Vec<String>,
}

/// A copy of a VM's configuration, disks and possibly memory at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Snapshot {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name of the VM, a dot, and the name that the snapshot was given.
    pub name: String,
    /// The revision at which the snapshot last changed.
    pub revision: u64,
    /// The moment that it shows.
    pub created: Time,
    /// The VM.
    pub guest: Named,
    /// How consistent it is.
    pub consistency: Consistency,
    /// The size of its data, without holes and for one replica.
    pub stored_bytes: u64,
    /// The volumes with its disks and its memory.
    pub volumes: Vec<Named>,
    /// The nodes that are up and can read all of it. It cannot be used while there is none.
    pub nodes: Vec<Named>,
    /// Whether it has fewer working replicas than it should.
    pub degraded: bool,
    /// Whether one of its volumes is marked as damaged.
    #[serde(default)]
    pub damaged: bool,
    /// A note for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
}

/// `POST /v1/guests/{guest}/snapshots`: the snapshot to take.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "CreateSnapshot")
)]
#[serde(deny_unknown_fields)]
pub struct NewSnapshot {
    /// The name, unique for the VM.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
    pub name: String,
    /// Whether to include the memory of the running VM.
    #[serde(default, skip_serializing_if = "is_false")]
    pub memory: bool,
    /// A note for people, on one line. Requires feature level 5.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
}

/// `POST /v1/snapshots/{snapshot}/rollback`: returns a VM to a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Rollback {
    /// Must be true: confirms that everything that the VM has written since the snapshot is discarded.
    pub discard_changes: bool,
    /// Whether to start the VM afterwards. By default it starts if it is running, or if the snapshot has memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<bool>,
}

/// `POST /v1/guests/{guest}/clone`: the copy to create. It is stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CloneGuest {
    /// The name of the new VM.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewNameInProject"))]
    pub name: String,
    /// The snapshot to copy instead of the VM's current state, without the VM's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
}

/// `POST /v1/guests/{guest}/template`: the image to create from a disk of the VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateTemplate {
    /// The name of the image.
    pub name: String,
    /// The ID of the disk. The default is the first writable one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
}

/// `PUT /v1/guests/{guest}/agent`: adds or removes the guest agent channel of a stopped VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetGuestAgent {
    /// Whether the VM has the channel.
    pub enabled: bool,
}

/// What `qemu-guest-agent` in a VM reports. The guest can report anything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestAgent {
    /// Whether the agent has responded.
    pub responding: bool,
    /// The guest's network interfaces, without loopback.
    pub interfaces: Vec<GuestInterface>,
}

/// A network interface, as the guest reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestInterface {
    /// Its name in the guest.
    pub name: String,
    /// Its MAC address, or empty.
    pub mac: String,
    /// Its IPv4 and IPv6 addresses.
    pub addresses: Vec<String>,
}

impl Resource for Job {
    const COLLECTION: &str = "jobs";
    const KIND: &str = "job";
    const NOUN: &str = "job";
}

impl Resource for Snapshot {
    const COLLECTION: &str = "snapshots";
    const KIND: &str = "snapshot";
    const NOUN: &str = "snapshot";
}
