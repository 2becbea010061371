//! The problems of a cluster.

use serde::{Deserialize, Serialize};

use super::ObjectName;
use crate::cluster::FeatureLevel;

/// `GET /v1/problems`: the current problems, as the responding node sees them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Problems {
    /// One entry for each kind of problem, the most severe first.
    pub items: Vec<Problem>,
}

/// A problem, with all objects that have it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Problem {
    /// What is wrong.
    pub kind: ProblemKind,
    /// How urgent it is.
    pub severity: Severity,
    /// A headline, such as `Node alpha is lost`.
    pub title: String,
    /// The details and a suggested fix.
    pub message: String,
    /// The number of affected objects.
    pub count: u64,
    /// The affected objects, by name. Only `GET /v1/problems` always lists all of them.
    pub affected: Vec<Affected>,
}

/// An object that has a problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Affected {
    /// The object.
    pub object: ObjectName,
    /// Its name, with the node or the backup target if the problem is limited to one.
    pub name: String,
    /// The cause, if known. It is hidden from members of projects.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// The urgency of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Something is down or damaged.
    Critical,
    /// Something is at risk.
    Warning,
}

// It is stored, so a new variant goes last, before `Unknown`, which never is.
/// The kind of a problem. Later versions may add kinds.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ProblemKind {
    /// A node cannot write the cluster state.
    StoreFailed,
    /// The responding node is not a member.
    NotMember,
    /// The responding node cannot reach a majority of the voters.
    NoQuorum,
    /// The responding node is leaving the cluster.
    Leaving,
    /// A node's lease has expired.
    NodeLost,
    /// A VM has failed, or should be running and is not.
    VmDown,
    /// A VM is waiting for space, for its memory or for a disk, or its process does not respond.
    VmStalled,
    /// A VM was restarted on another node.
    Failover,
    /// An HA VM would not survive the loss of its node.
    VmUnprotected,
    /// The VMs of a node would not fit on the others.
    NoFailoverCapacity,
    /// A drain cannot move a VM or a replica.
    DrainBlocked,
    /// A volume has no usable replica.
    VolumeUnavailable,
    /// A scrub found damage that no replica could repair.
    VolumeDamaged,
    /// The replicas of a volume differ, without a majority.
    ReplicasDiffer,
    /// The file of a replica is damaged, missing or cannot be written.
    ReplicaDamaged,
    /// A volume has fewer in-sync replicas than requested.
    VolumeDegraded,
    /// A pool has little free space.
    PoolFilling,
    /// A node cannot create, mount or grow a pool.
    PoolFailed,
    /// A backup repository is damaged.
    RepositoryDamaged,
    /// A snapshot or key file of a backup repository is lost or was deleted by another program, or its catalog is unwritable.
    RepositoryFileMissing,
    /// A VM's last good backup on a target is too old.
    BackupOld,
    /// A VM's last backup to a target failed.
    BackupFailed,
    /// The last verification, prune or boot test failed.
    BackupMaintenanceFailed,
    /// A certificate expires soon, or has expired.
    CertificateExpiring,
    /// Notifications cannot be delivered.
    ReceiverFailing,
    /// A VM has lost its last security group, and nobody has confirmed that.
    VmOpen,
    /// A running VM that should have a standby has no armed one.
    StandbyMissing,
    /// Backups are gone from a target, although this cluster did not delete them.
    BackupLost,
    /// A pool hangs, fails, is read-only or is unreachable on a node.
    PoolUnavailable,
    /// The bridge of a VM network is down, or has no carrier, on a node.
    NetworkDown,
    /// A running VM is cut off from its network or its storage.
    VmUnreachable,
    /// A node loses packets to other nodes, or its VM network drops large frames.
    NetworkDegraded,
    /// A node's CPU lacks features of the cluster's baseline.
    CpuBelowBaseline,
    /// A node's clock differs from those of the other nodes.
    ClockSkew,
    /// A node does not respond during an HA pause.
    NodeSilent,
    /// HA is paused.
    HaPaused,
    /// A VM runs where a required placement rule forbids it.
    RuleBroken,
    /// An API token or an OpenID Connect identity expires within 7 days, or has expired in the last 7.
    IdentityExpiring,
    /// A VM has got I/O errors from its storage in the last 24 hours, and has not been restarted since.
    VmDiskErrors,
    /// A VM cannot read a backup that is attached to it.
    VmBackupUnreadable,
    /// A route, a firewall or another server of a host is in the way of a NAT network.
    NatImpaired,
    /// A published port or the LAN address of a VM does not work, or the VM has too many connections.
    VmNetwork,
    /// A kind that this version does not know.
    #[serde(other)]
    Unknown,
}

impl ProblemKind {
    /// The feature level from which it is listed. A node below that level could not read an alert of this kind.
    #[must_use]
    pub fn level(self) -> FeatureLevel {
        match self > Self::BackupLost {
            true => FeatureLevel::HEALTH,
            false => FeatureLevel::INITIAL,
        }
    }
}
