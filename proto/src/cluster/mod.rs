//! The data on which the control plane agrees: the objects of the cluster, the commands that change
//! them, the entries of the log, and snapshots.
//!
//! Every object has an id, a name, a [`Revision`](crate::id::Revision) (the revision of the state
//! at which the object last changed) and a [`Generation`](crate::id::Generation) (how often its
//! *desired* state changed). The ownership of a guest has an [`Epoch`](crate::id::Epoch). All three
//! only grow.
//!
//! | module | holds |
//! |---|---|
//! | `object` | the definition of each kind of object, and references to objects |
//! | `meta` | name, labels, revision and generation of an object |
//! | `node`, `cpu` | members: their resources, pools, networks and CPU features |
//! | `admission` | machines that were admitted and may become members |
//! | `guest`, `ownership` | the desired state of a guest, the nodes that may run it, its last reported state |
//! | `migration`, `operation`, `event` | migrations, long operations, and events |
//! | `drain_plan` | where the guests of a drained node go, and whether they come back |
//! | `resource` | pools, volumes, networks |
//! | `replication` | the replicas of a local volume, and the commands about them |
//! | `image` | disk images from which volumes are made, and the commands about them |
//! | `rule` | rules for the placement of guests, relative to nodes and to one another |
//! | `lease` | a node's right to run guests; the record of a disk lease |
//! | `settings` | settings of the whole cluster |
//! | `feature_level` | which records the members can read |
//! | `guest_note` | an event that a node raises about a VM |
//! | `guest_options` | a VM's published ports and image name |
//! | `guest_tuning` | a VM's limits, start priority and pinning |
//! | `roll` | rolls and in-place upgrades, and the commands about them |
//! | `rebalance` | migrations that improve the placement of VMs, and the commands about them |
//! | `backup`, `job` | snapshots, backup targets and schedules; the jobs that copy disks |
//! | `released` | the formats below feature level 3 |
//! | `agent` | messages between a node and the leader; a node's ledger |
//! | `command`, `migration_command`, `entry` | commands, and their entries in the log |
//! | `response` | the result of an entry |
//! | `snapshot` | the records of a snapshot other than its objects |
//!
//! This module does not check what the values mean: the state machine of the control plane does,
//! and refuses invalid commands with an error code and a fix. It also enforces the [`limits`] on
//! sizes.
//!
//! # Versions
//! An object, or a family of commands, is one record. [`crate::field`] describes how it gains a field.

mod access;
mod admission;
mod agent;
mod arch_capabilities;
mod backup;
mod backup_disk;
mod backup_record;
mod certificate;
mod command;
mod cpu;
mod drain_plan;
mod entry;
mod event;
mod feature_level;
mod growth;
mod guest;
mod guest_control;
mod guest_edit;
mod guest_note;
mod guest_options;
mod guest_preferences;
mod guest_tuning;
mod health;
mod image;
mod inbound_rule;
mod job;
mod lease;
pub mod limits;
mod lost_backup;
mod meta;
mod migration;
mod migration_command;
mod nat;
mod node;
mod notify;
mod object;
mod operation;
mod operation_record;
mod ownership;
mod pool_options;
mod port_mapping;
mod preparation;
pub mod project_name;
mod rbd;
mod rebalance;
mod released;
pub mod released_text;
mod replication;
mod resource;
mod response;
mod retained;
mod roll;
mod rule;
mod security_group;
mod settings;
mod snapshot;
mod standby;
mod target_damage;
mod version_1;

pub use access::{
    AccessCommand, AccessRole, Credential, Grant, Identity, OidcUser, Project, Quota, Resources,
};
pub use admission::AdmittedMachine;
pub use agent::{
    DesiredGuest, DesiredState, GuestMachine, Heartbeat, HeartbeatAnswer, LeaseAnswer, Ledger,
    MachineCpu, MachineDisk, MachineNet, Move, Pledge, Role,
};
pub use arch_capabilities::ArchCapabilities;
pub use backup::{
    BackupCommand, BackupSchedule, BackupTarget, GuestBackups, SchedulePlan, TargetAccess,
    TargetBackups, Tracking, VmSnapshot,
};
pub use backup_disk::{BackupDisk, NewBackupVolume};
pub use backup_record::{BackupRecord, BackupRef, BackupStatus};
pub use certificate::{
    CaReplacement, CertificateCommand, CertificateReport, ClusterCa, NodeCertificate,
};
pub use command::{
    ClusterCommand, Command, GuestCommand, GuestReport, NewGuest, NodeCommand, NodeReport,
    ResourceCommand,
};
pub use cpu::{
    BootCpu, CpuBaseline, CpuDetails, CpuFeatures, CpuGrouping, CpuLevel, HostTsc, NodeCpu,
    NodeProcessor, XsaveComponent,
};
pub use drain_plan::{Departure, DrainPlan, DrainWay, PlannedMove, RestoreList, SkipReason};
pub use entry::{Entry, EntryError, EntryHeader, MAX_ENTRY_BYTES};
pub use event::{Event, EventKind};
pub use feature_level::{CommittedLevel, FeatureLevel, ProposerLevel, RaiseLevel};
pub use growth::{Growth, GrowthPhase, GrowthReport};
pub use guest::{
    CpuChoice, FailoverPolicy, Guest, GuestTemplate, NetworkAttachment, NicFilter, Observed,
    ObservedState, RunIntent, VolumeAttachment,
};
pub use guest_control::{
    ChangeStatus, DesiredControls, GuestControl, GuestControls, HardwareChange, HardwareReport,
    HardwareTarget, Parked, Rescue, RescueBoot,
};
pub use guest_edit::{GuestDetails, GuestEdit};
pub use guest_note::{Forced, GuestFact, GuestNote, GuestStall};
pub use guest_options::{GuestOptions, Protocol, PublishedPort};
pub use guest_preferences::GuestPreferences;
pub use guest_tuning::{GuestTuning, ResourceLimits};
pub use health::{
    Condition, Fault, HaPause, HaPausePhase, HealthCommand, HostFaultPolicy, LeaderReport,
    LeaseExtension, NetworkFault, PoolFault, VmNetworkFault,
};
pub use image::{Image, ImageCommand};
pub use inbound_rule::InboundRuleError;
pub use job::{
    BootTest, ImageContent, InPlaceRestore, Job, JobPhase, JobResult, JobSource, PlannedVolume,
    Restoration, RestoreDetails, StoppedBy, Task,
};
pub use lease::{DiskLease, DiskOwner, DiskRequest, Lease, LeaseProfile, LeaseState};
pub use lost_backup::{LastBackup, LastBackupChange, LostBackup};
pub use meta::{Labels, Meta};
pub use migration::{Migration, MigrationPhase, MigrationReason, MigrationResize, NewSize};
pub use migration_command::{AbortCause, MigrationCommand};
pub use nat::{AddressRange, NatOptions, NatScope};
pub use node::{Capacity, CordonCause, KeyAccess, Node, NodeState, OwnCordon, Scheduling};
pub use notify::{Alert, HostFinding, NotifyCommand, ProblemKey, Receiver, SealedEndpoint};
pub use object::{Object, ObjectRef};
pub use operation::{Blocker, Operation, OperationKind, OperationState, VolumeBlocker};
pub use operation_record::{OperationRecord, OperationType, SkippedVms};
pub use ownership::{Handoff, Owner, Ownership, Window};
pub use pool_options::{PoolChange, PoolOptions, PoolStatus};
pub use port_mapping::{PortHost, PortMapping};
pub use preparation::{
    MemoryCopy, Preparation, PreparationChange, PreparationEnd, PreparedMemory, PreparedVm,
};
pub use rbd::RbdPool;
pub use rebalance::{MoveOutcome, MoveReason, Rebalance, RebalanceCommand, RebalanceMove};
pub use released::{Released, RoomForNodeLoss};
pub use replication::{
    CertificateDigest, CopyDamage, DesiredVolume, DigestCheck, ReplicaChange, ReplicaCommand,
    ReplicaId, ReplicaProblem, ReplicaServer, Replication, Rewind, Scrub, SyncState, VolumeDamage,
    VolumeOrigin, VolumeReplica, VolumeWriter, WriterReport,
};
pub use resource::*;
pub use response::{Applied, Response};
pub use retained::{RetainedCopy, RetentionChange, RetentionPhase};
pub use roll::{
    DriverReport, HostCommand, PendingOutage, Roll, RollChange, RollCommand, RollDecision,
    RollNode, RollOptions, RollStep, VmUpgradeStep,
};
pub use rule::{PlacementRule, RuleKind, Scope, Strength};
pub use security_group::{
    InboundRule, SecurityGroup, SecurityGroupCommand, Traffic, TrafficSource,
};
pub use settings::{
    BootSettings, Desired, NatTunnel, Overcommit, RebalanceMode, RebalanceSettings,
    ReplicationSettings, Settings, Strategy,
};
pub use snapshot::{Change, DoneRequest, FormerNode, Reign, StateHeader};
pub use standby::{Standby, StandbyChange, StandbyCommand, StandbyLoss, StandbyState, Switchover};
pub use target_damage::{TargetDamage, TargetFindings};
