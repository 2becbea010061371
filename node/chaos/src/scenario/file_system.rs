//! The file systems of a throwaway cluster's nodes.

use std::fmt;
use std::str::FromStr;

use super::{FaultKind, NODE_NAMES, parse};

/// Decides whether the nodes' local pools share blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FileSystem {
    /// No pool does.
    #[default]
    Ext4,
    /// All pools do.
    Xfs,
    /// The nodes alternate between XFS and ext4.
    Mixed,
    /// The nodes are on ext4, and the default pool is an XFS in a file.
    PoolFile,
}

impl FileSystem {
    const NAMES: [(&str, Self); 4] = [
        ("ext4", Self::Ext4),
        ("xfs", Self::Xfs),
        ("mixed", Self::Mixed),
        ("pool-file", Self::PoolFile),
    ];

    pub(crate) fn xfs_nodes(self) -> Vec<String> {
        let names = NODE_NAMES.into_iter().map(String::from);
        match self {
            Self::Ext4 | Self::PoolFile => Vec::new(),
            Self::Xfs => names.collect(),
            Self::Mixed => names.step_by(2).collect(),
        }
    }

    /// Only ext4 fails writes to a file that became immutable while it was open. A pool file has no disk of its own.
    pub(crate) fn supports(self, fault: FaultKind) -> bool {
        match fault {
            FaultKind::FailReplica => self == Self::Ext4,
            _ => self != Self::PoolFile || !fault.needs_pool_disk(),
        }
    }
}

impl fmt::Display for FileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let found = Self::NAMES.iter().find(|(_, kind)| kind == self);
        f.write_str(found.map_or("", |(name, _)| name))
    }
}

impl FromStr for FileSystem {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        parse::choice("file system", name, &Self::NAMES)
    }
}
