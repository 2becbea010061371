//! The resize of a volume, which is committed before its file changes (REP-13).

use rkyv::{Archive, Deserialize, Serialize};

use super::Volume;
use crate::codes::CodedError;
use crate::id::{NodeId, Revision, VolumeId};

/// A resize of a volume.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Growth {
    /// The requested size.
    pub size_bytes: u64,
    /// The revision at which it began, which identifies it.
    pub began: Revision,
    /// How far it is.
    pub phase: GrowthPhase,
    /// Why its node cannot access or sync the file, while it is in progress, or why it was abandoned.
    pub error: Option<CodedError>,
}

/// How far a resize is.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum GrowthPhase {
    /// The quota is reserved. The volume has its old size, and its file has either size.
    Extending,
    /// The same, but the resize completes only if the file has already grown: a VM may have written to the new part.
    Canceling,
    /// The volume got the size at this revision.
    Done(Revision),
    /// The file and the volume have kept their size.
    Failed(CodedError),
    /// The operation has ended, but the file has either size, so the quota stays reserved. The node may still be extending it.
    Abandoned(Option<NodeId>),
}

/// What the node with a volume's file has done for a resize.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct GrowthReport {
    /// The volume.
    pub volume: VolumeId,
    /// [`Growth::began`].
    pub began: Revision,
    /// The node.
    pub node: NodeId,
    /// Why the file has not grown; `None` if it is ready for the new size.
    pub error: Option<CodedError>,
    /// Whether the file may have grown despite the error.
    pub may_have_grown: bool,
}

impl Volume {
    /// The resize that is in progress.
    #[must_use]
    pub fn growing(&self) -> Option<&Growth> {
        self.unsettled_growth()
            .filter(|growth| !matches!(growth.phase, GrowthPhase::Abandoned(_)))
    }

    /// The resize, in progress or abandoned, because of which the file may have either size.
    #[must_use]
    pub fn unsettled_growth(&self) -> Option<&Growth> {
        self.growth.as_deref().filter(|growth| {
            !self.erasing && !matches!(growth.phase, GrowthPhase::Done(_) | GrowthPhase::Failed(_))
        })
    }

    /// The size that counts against the quota, which includes an unsettled resize.
    #[must_use]
    pub fn reserved_bytes(&self) -> u64 {
        self.unsettled_growth()
            .map_or(self.size_bytes, |growth| growth.size_bytes)
    }
}
