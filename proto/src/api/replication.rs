//! The replicas of local volumes.

use serde::{Deserialize, Serialize};

use super::{Assessment, Named, Time};

/// The replicas of a volume in a local pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Replication {
    /// The number of replicas that the volume should have.
    pub wanted: u8,
    /// The state of the volume as a whole.
    pub state: ReplicationState,
    /// When `state` was last confirmed, if not recently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed_since: Option<Time>,
    /// The pool that the volume is moving to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving_to: Option<Named>,
    /// Whether a scrub is waiting or in progress.
    pub scrubbing: bool,
    /// The number of finished scrubs.
    pub scrubs: u64,
    /// When the last scrub finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrubbed: Option<Time>,
    /// The bytes that the last scrub repaired.
    pub scrub_repaired_bytes: u64,
    /// The bytes that differed in the last scrub without a majority. Each replica has kept its version.
    #[serde(default)]
    pub scrub_conflict_bytes: u64,
    /// The bytes that matched the digests of an earlier scrub. Regions that were written in between have none.
    #[serde(default)]
    pub scrub_verified_bytes: u64,
    /// Whether the last scrub could not store the primary's digests, for example in a full pool.
    #[serde(default)]
    pub scrub_digests_unsaved: bool,
    /// The size of the 16 MiB regions in which a scrub found damage that no replica could repair. It stays until it is cleared.
    #[serde(default)]
    pub scrub_damaged_bytes: u64,
    /// The offset of the first of those regions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_damage_offset: Option<u64>,
    /// When a scrub last found that damage. Scrubs cannot check a region once it has been written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_damage_found: Option<Time>,
    /// The replicas. There are more than `wanted` while one is being replaced.
    pub replicas: Vec<Replica>,
}

/// The state of a volume's replicas as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ReplicationState {
    /// The wanted number of replicas is in sync, on nodes that are ready.
    InSync,
    /// Too few replicas are in sync, and another one is being copied.
    Resyncing,
    /// Too few replicas are in sync, and none is being copied.
    Degraded,
    /// No in-sync replica is usable, so a VM cannot start from the volume.
    Unavailable,
}

/// One copy of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Replica {
    /// The node that stores it.
    pub node: Named,
    /// The pool that contains it.
    pub pool: Named,
    /// Whether the VM reads from this replica, and the others are copied from it.
    pub primary: bool,
    /// Its state.
    pub state: ReplicaState,
    /// When `state` was last confirmed, if not recently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed_since: Option<Time>,
    /// When it was added, or last joined or left the in-sync set. A stale replica lacks the writes since then.
    pub since: Time,
    /// The progress of a resync that has been running for a second or more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_percent: Option<u8>,
    /// The bytes that its current or last resync transferred, before compression.
    pub resync_bytes: u64,
    /// Why it is not in sync, or cannot be used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// Whether it exists only for a prepared drain.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prepared: bool,
    /// Whether it takes its full space, because it has yet to share its blocks with related disks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sharing_pending: bool,
    /// Why the last attempt to share them has failed. Its node keeps trying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sharing_error: Option<String>,
}

/// The state of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaState {
    /// It has every flushed write.
    InSync,
    /// It is being copied from the primary.
    Resyncing,
    /// It lacks recent writes.
    Stale,
    /// Its node is not ready.
    Offline,
    /// Its files are unusable, or its first copy failed.
    Failed,
}

/// What would happen to a VM if its node failed now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Protection {
    /// Whether another node could restart the VM with every flushed write. False if that is unknown.
    pub survives_node_loss: bool,
    /// Why not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The result in words: `yes`, `no` or `unknown`. Absent from older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub summary: Option<Assessment>,
}

impl From<Assessment> for Protection {
    fn from(summary: Assessment) -> Self {
        let survives_node_loss = summary.outcome == super::AssessmentOutcome::Ok;
        Self {
            survives_node_loss,
            reason: (!survives_node_loss).then(|| summary.detail.clone()),
            summary: Some(summary),
        }
    }
}

/// The progress of a migration that is copying local disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DiskCopy {
    /// The progress of all disks, weighted by their size.
    pub percent: u8,
    /// The bytes transferred so far, before compression.
    pub sent_bytes: u64,
}

/// `PUT /v1/volumes/{volume}/replicas`: sets the number of replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetReplicas {
    /// The number of replicas, 1 to 3.
    pub replicas: u8,
}

/// `POST /v1/volumes/{volume}/move`: moves a volume to another local pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct MoveVolume {
    /// The pool, by name or ID.
    pub pool: String,
}

/// `POST /v1/volumes/{volume}/discard-replica`: deletes a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct DiscardReplica {
    /// The replica's node, by name or ID.
    pub node: String,
}

/// `POST /v1/volumes/{volume}/recover`: makes a stale replica the current one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RecoverVolume {
    /// The replica's node, by name or ID.
    pub node: String,
    /// Accept the loss of all newer writes. Otherwise the request fails, and reports the age of the replica's data.
    #[serde(default)]
    pub force: bool,
}

impl Replication {
    /// The number of nodes with a usable in-sync replica. A node has two replicas while the volume moves to another pool.
    #[must_use]
    pub fn in_sync_nodes(&self) -> usize {
        let in_sync = self
            .replicas
            .iter()
            .filter(|replica| replica.state == ReplicaState::InSync);
        let nodes: std::collections::BTreeSet<_> =
            in_sync.map(|replica| &replica.node.id).collect();
        nodes.len()
    }

    /// The progress of the resync that is furthest behind, if any is running.
    #[must_use]
    pub fn resync_percent(&self) -> Option<u8> {
        let resyncing = self
            .replicas
            .iter()
            .filter(|replica| replica.state == ReplicaState::Resyncing);
        resyncing
            .map(|replica| replica.resync_percent.unwrap_or(0))
            .min()
    }
}

impl ReplicationState {
    /// All states.
    pub const ALL: [Self; 4] = [
        Self::InSync,
        Self::Resyncing,
        Self::Degraded,
        Self::Unavailable,
    ];

    /// The name of the state, as in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::InSync => "in-sync",
            Self::Resyncing => "resyncing",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}
