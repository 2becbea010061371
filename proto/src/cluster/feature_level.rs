//! The feature level: which records the members of a cluster can read, and so which the leader may write.

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::NodeId;
use crate::record;
use crate::record::{Kind, RecordError};

/// A set of records and behaviors. Each level includes all lower ones.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeatureLevel(pub u16);

impl FeatureLevel {
    /// Release `0126b1b`, and a cluster that has not committed a level.
    pub const INITIAL: Self = Self(1);
    /// Release `249b1025`: images, migration of local volumes, nodes without KVM, reserved failover capacity. It is the
    /// highest level that a node supports without reporting one.
    pub const IMAGES: Self = Self(2);
    /// The lowest level that can be committed: nodes below it cannot read [`RaiseLevel`].
    pub const COMMITTED: Self = Self(3);
    /// Confirmed removal of replicas, data generations, scrub conflicts, replicas of jobs, and the release of fenced VMs.
    pub const OPERATIONS: Self = Self(4);
    /// The conditions of nodes, evacuation, and the HA pause.
    pub const HEALTH: Self = Self(5);
    /// The highest level that this version supports.
    pub const SUPPORTED: Self = Self::HEALTH;

    /// Checks that this version may go on reading a log or a snapshot that has reached this level.
    ///
    /// # Errors
    /// [`RecordError::FeatureLevel`].
    pub fn check_supported(self) -> Result<(), RecordError> {
        match self <= Self::SUPPORTED {
            true => Ok(()),
            false => Err(RecordError::FeatureLevel {
                found: self.0,
                supported: Self::SUPPORTED.0,
            }),
        }
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The leader's command that raises the cluster's level.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RaiseLevel {
    /// The new level.
    pub level: FeatureLevel,
    /// The nodes that support it. The command is rejected if the cluster has any other member.
    pub supporters: Vec<NodeId>,
}
record!(RaiseLevel, Kind::RaiseLevel, version = 1);

/// The cluster's level in a snapshot. It is mandatory, so that a node below the level rejects the snapshot.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommittedLevel {
    /// The level.
    pub level: FeatureLevel,
}
record!(CommittedLevel, Kind::CommittedLevel, version = 1);

/// The level that the sender of a proposal supports. It is optional, and never written to the log.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposerLevel {
    /// The level.
    pub level: FeatureLevel,
}
record!(ProposerLevel, Kind::ProposerLevel, version = 1);
