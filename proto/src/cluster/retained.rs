//! Copies of volumes that were replaced, and stay recoverable for a while (`docs/spec/retention.md`).

use rkyv::{Archive, Deserialize, Serialize};

use super::{FeatureLevel, Meta, Object, ObjectRef, ReplicaId, VolumeDamage, limits};
use crate::api::{self, RetentionReason};
use crate::field::{self, Required};
use crate::id::{NodeId, PoolId, RetainedCopyId, Timestamp, VolumeId};
use crate::record;
use crate::record::Kind;

const RETENTION_MS: u64 = 24 * 60 * 60 * 1000;

/// One file that no volume uses any more. It is not a volume, so quotas, drains and repairs ignore it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RetainedCopy {
    /// Its ID.
    pub id: RetainedCopyId,
    /// Name and age.
    pub meta: Meta,
    /// The public ID of the volume that it belonged to.
    pub volume: VolumeId,
    /// The ID in the name of its file.
    pub file: VolumeId,
    /// The replica that it was, unless it was the primary or the only copy.
    pub replica: Option<ReplicaId>,
    /// Its pool.
    pub pool: PoolId,
    /// Its node, if the pool is local.
    pub node: Option<NodeId>,
    /// The size that the volume had.
    pub size_bytes: u64,
    /// Why it was replaced.
    pub reason: RetentionReason,
    /// What its node should do with it.
    pub phase: RetentionPhase,
    /// The damage that its volume was marked with (REP-28), or that a scrub has found since.
    #[rkyv(with = Required<{ field::name("retained.damage") }, 4>)]
    pub damage: Option<VolumeDamage>,
}
record!(RetainedCopy, Kind::RetainedCopy, version = 1);

/// What should happen to a retained copy.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetentionPhase {
    /// It stays.
    Kept,
    /// It becomes the file of this volume.
    Restoring(VolumeId),
    /// It is deleted.
    Deleting,
}

/// A change of a retained copy.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum RetentionChange {
    /// Turn it into a new volume with this ID and name.
    Restore(VolumeId, String),
    /// Delete it, with the volume of an unfinished restore.
    Delete,
    /// From its node: delete it if it has expired by the log's clock too.
    Expire,
    /// From its node: the file now belongs to the new volume.
    Restored,
    /// From its node: the file no longer exists.
    Gone,
    /// From its node: the file fails its digests (DIG-09). Requires feature level 5.
    Damaged(super::CopyDamage),
}

impl RetainedCopy {
    /// When it expires. A disputed copy never does.
    #[must_use]
    pub fn expires(&self) -> Option<Timestamp> {
        let at = self.meta.created.as_millis().saturating_add(RETENTION_MS);
        (self.reason != RetentionReason::Disputed).then_some(Timestamp::from_millis(at))
    }
}

impl Object for RetainedCopy {
    type Id = RetainedCopyId;
    type Document = api::RetainedCopy;
    const REFERENCE: fn(RetainedCopyId) -> ObjectRef = ObjectRef::RetainedCopy;
    const PLURAL: &str = "retained copies";
    const IN_PROJECT: bool = true;
    const MAX: usize = limits::MAX_VOLUMES;
    const REQUIRES: Option<(FeatureLevel, &str)> =
        Some((FeatureLevel::OPERATIONS, "retaining copies of volumes"));

    fn id(&self) -> RetainedCopyId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}
