//! The JSON documents of the HTTP API: one type for each document. The paths are in
//! `docs/spec/api.md`.
//!
//! A request with an unknown field or a value of the wrong type is refused. A response may have
//! fields that an older client does not know; the client skips them. Ids are text (8-4-4-4-12
//! hexadecimal digits), times are RFC 3339 in UTC, other numbers have their unit in their name.
//! Only the form is checked here: the state machine of the control plane checks the meaning.
//!
//! | module | holds |
//! |---|---|
//! | `error` | errors |
//! | `guest`, `nic`, `tuning`, `placement` | VMs, their NICs and limits, and the choice of a node for them |
//! | `hardware` | optional hardware, pending changes, and everyday operations on VMs |
//! | `settings` | all settings of a VM, and the declarations of settings |
//! | `node`, `cluster` | nodes, and the cluster as a whole |
//! | `migration`, `operation`, `rebalance` | migrations, drains and rebalances |
//! | `resource`, `rule` | pools, volumes, networks, placement rules |
//! | `security_group` | the inbound traffic that VMs accept |
//! | `replication` | the replicas of local volumes |
//! | `image` | disk images, and what cloud-init reads |
//! | `job`, `backup` | jobs, snapshots and clones; backups, their targets and schedules |
//! | `access`, `audit` | identities, projects and quotas; the audit log |
//! | `event` | events, and the lines of a watch |
//! | `page` | lists |
//! | `usage` | what all nodes and guests use |
//! | `time` | times |
//! | `schema` | schemas of single values, with the feature `schema` |

mod access;
mod assessment;
mod audit;
mod backup;
mod backup_files;
mod certificate;
mod cluster;
mod collection;
mod drain;
mod dry_run;
mod error;
mod event;
mod guest;
mod guest_access;
mod guest_conversions;
mod hardware;
mod health;
mod history;
mod image;
mod image_pull;
mod job;
mod migration;
mod network;
mod nic;
mod node;
mod operation;
mod operation_record;
mod page;
mod pc;
mod placement;
mod preparation;
mod problem;
mod provisioning;
mod rbd;
mod rebalance;
mod receiver;
mod released;
mod replication;
mod resource;
mod retained;
mod roll;
mod rule;
#[cfg(feature = "schema")]
mod schema;
mod security_group;
mod settings;
mod space;
mod stall;
mod standby;
mod time;
mod tuning;
mod usage;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cluster::Labels;

pub use access::*;
pub use assessment::{Assessment, AssessmentOutcome, Unconfirmed};
pub use audit::*;
pub use backup::*;
pub use backup_files::*;
pub use certificate::*;
pub use cluster::{
    Admitted, ClusterStatus, Configure, Counts, CpuBaseline, CpuGroup, Lease, OFFERS, Overcommit,
    Settings, SlowLink, Standing, Strategy, Voter,
};
pub use collection::{CreateRequest, Resource};
pub use drain::{
    DrainEffect, DrainPlan, DrainStep, DrainVolume, MoveForecast, Restore, ReturnState, Returning,
    StartDrain, StartRestore, Survival,
};
pub use dry_run::DryRun;
pub use error::Failure;
pub use event::{Event, EventName, ObjectName, WatchLine};
pub use guest::{
    Boot, Cpu, CreateGuest, Disk, Failover, Guest, GuestState, GuestStop, HugePages, Intent,
    MigrateAndResize, MigrateGuest, Moving, NewDisk, Placed, SetPolicy, SetSize, StartGuest,
};
pub use guest_access::*;
pub use hardware::*;
pub use health::{ConditionKind, HaPause, HaStatus, HostReport, NodeCondition, PauseHa, ResumeHa};
pub use history::*;
pub use image::{Image, Seed, Startup};
pub use image_pull::{CatalogImage, ImageCatalog, ImagePull, ImagePulls, PullImage, PullPhase};
pub use job::*;
pub use migration::{Migration, MigrationPhase, Reason, RepairCause};
pub use network::*;
pub use nic::{NetworkCard, NewNetworkCard, SetNic};
pub use node::{
    Cordon, LeaseState, NatPath, Node, NodeState, NodeUsage, PoolRoom, Processor, ReplaceLabels,
    Scheduling,
};
pub use operation::{Blocker, Departure, Operation, OperationState, VolumeBlocker};
pub use operation_record::{OperationObject, OperationRecord, OperationStatus, SkippedVm};
pub use page::{Page, Read, Written};
pub use pc::Pc;
pub use placement::{Explanation, Score, Verdict, VerdictKind};
pub use preparation::{DrainPreparation, PreparationState, PrepareDrain, VmPreparation};
pub use problem::{Affected, Problem, ProblemKind, Problems, Severity};
pub use provisioning::{Provisioner, Provisioning};
pub use rbd::{CephAccess, ResizeVolume};
pub use rebalance::{
    MoveState, Rebalance, RebalanceMove, RebalancePlan, RequestedMove, StartRebalance,
    SuggestedMove,
};
pub use receiver::{ChangeReceiver, CreateReceiver, Notification, Receiver, ReceiverType};
pub use released::*;
pub use replication::*;
pub use resource::*;
pub use retained::{RestoreRetainedCopy, RetainedCopy, RetentionReason};
pub use roll::{ReportRoll, Roll, RollGuest, RollNode, RollReport, StartRoll};
pub use rule::{CreateRule, Rule, RuleKind, Scope, Strength};
pub use security_group::{CreateSecurityGroup, SecurityGroup, SetSecurityGroup};
pub use settings::{GuestSettings, OtherSettings, SettingDeclarations};
pub use space::{DataUsage, DataUsageList, NodeDataUsage, NodePoolUsage, PoolUsage, PoolUsageList};
pub use stall::{Stall, StallReason};
pub use standby::{GuestStandby, StandbyCondition, StandbyUsage};
pub use time::Time;
pub use tuning::Tuning;
pub use usage::{GuestLoad, GuestUsage, HostLoad, HostSpace, HostUsage, PoolSpace, Usage};

/// The header with an idempotency key, by which a request that is sent twice is carried out once: 1
/// to 255 printable characters.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// The header that confines a request to one project, in which names without a project are then looked up.
pub const PROJECT: &str = "godwit-project";
/// The header that lets a request take the last security group from a VM, if it is `true` or absent. Only `true` confirms that the VM
/// is meant to be open.
pub const ALLOW_OPEN: &str = "godwit-allow-open";
/// The header with the feature level whose fields the client knows. Without it, VMs and volumes have only the top-level
/// fields of level 3, because `godwit apply` rejects an exported document with a field that it does not know.
pub const FEATURE_LEVEL: &str = "godwit-feature-level";
/// The response header with the revision at which the data was read.
pub const REVISION: &str = "godwit-revision";
/// The header of a response whose data may be older than the request.
pub const STALE: &str = "godwit-stale";
/// The protocol to which a connection is upgraded for a guest's console.
pub const CONSOLE_PROTOCOL: &str = "godwit-console";
/// In the stream of `GET /v1/volumes/{volume}/export`, the length that announces an error instead of data.
pub const EXPORT_FAILED: u32 = u32::MAX;
/// The longest request body, in bytes.
pub const MAX_BODY_BYTES: usize = 64 << 10;

/// A reference to an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Named {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "schema::Id"))]
    pub id: String,
    /// The object's name, or its ID if the object was deleted.
    pub name: String,
}

/// Labels in JSON.
pub type LabelMap = BTreeMap<String, String>;

/// Converts a map to labels.
#[must_use]
pub fn labels(map: &LabelMap) -> Labels {
    map.iter().collect()
}

/// Converts labels to a map.
#[must_use]
pub fn label_map(labels: &Labels) -> LabelMap {
    let labels = labels.iter();
    labels
        .map(|(key, value)| (key.into(), value.into()))
        .collect()
}

/// The default for fields that are on unless the request turns them off.
const fn yes() -> bool {
    true
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
const fn is_false(value: &bool) -> bool {
    !*value
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
const fn is_zero(value: &u64) -> bool {
    *value == 0
}
