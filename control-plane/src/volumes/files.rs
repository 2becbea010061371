//! The names of a volume's files, and the operations on them.

use std::collections::BTreeMap;
use std::fmt;

use godwit_proto::id::{MigrationId, NodeId, VolumeId};

/// The size of every volume is a multiple of this.
const SECTOR_BYTES: u64 = 512;

/// What the rules need to know about a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileFacts {
    /// Its length.
    pub size_bytes: u64,
    /// Equal for hard links of the same file.
    pub inode: u64,
}

impl FileFacts {
    /// Whether the file has the handover mark: one byte past the end of the disk, which the target's process appends
    /// before it resumes the VM. The mark is a change of the file's length, so the guest's first flush makes it durable
    /// at no cost in downtime: a copy without the mark has no flushed write that the source lacks.
    #[must_use]
    pub const fn has_handover_mark(self) -> bool {
        self.size_bytes % SECTOR_BYTES == 1
    }
}

/// The direction in which a volume migrates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// To this node. The file is a new copy.
    Arriving,
    /// From this node. The file is a hard link, which proves that the volume's file is this node's: another node of the
    /// same machine may use the same directory.
    Leaving,
}

/// The name of a file that belongs to a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransitName {
    /// The volume.
    pub volume: VolumeId,
    /// The direction.
    pub direction: Direction,
    /// The migration.
    pub migration: MigrationId,
    /// The node that created the file.
    pub node: NodeId,
}

impl TransitName {
    /// Parses a file name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('.');
        let found = Self {
            volume: parts.next()?.parse().ok()?,
            direction: match parts.next()? {
                "arriving" => Direction::Arriving,
                "leaving" => Direction::Leaving,
                _ => return None,
            },
            migration: parts.next()?.parse().ok()?,
            node: parts.next()?.parse().ok()?,
        };
        // Operations use the printed name, so another spelling of the ids is another file.
        (found.to_string() == name).then_some(found)
    }
}

impl fmt::Display for TransitName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let direction = match self.direction {
            Direction::Arriving => "arriving",
            Direction::Leaving => "leaving",
        };
        let (volume, migration, node) = (self.volume, self.migration, self.node);
        write!(f, "{volume}.{direction}.{migration}.{node}")
    }
}

/// One node's files of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeFiles {
    /// The volume.
    pub volume: VolumeId,
    /// The file that is named after the volume.
    pub main: Option<FileFacts>,
    /// The files of migrations.
    pub transit: Vec<(TransitName, FileFacts)>,
}

impl VolumeFiles {
    /// A volume without files.
    #[must_use]
    pub const fn none(volume: VolumeId) -> Self {
        Self {
            volume,
            main: None,
            transit: Vec::new(),
        }
    }

    pub(super) fn of(
        &self,
        direction: Direction,
    ) -> impl Iterator<Item = (TransitName, FileFacts)> {
        let files = self.transit.iter().copied();
        files.filter(move |(name, _)| name.direction == direction)
    }

    /// Whether `link` is a hard link of the main file.
    pub(super) fn is_main(&self, link: FileFacts) -> bool {
        self.main.is_some_and(|main| main.inode == link.inode)
    }
}

/// The directory of a pool, as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// The files of each volume.
    pub volumes: BTreeMap<VolumeId, VolumeFiles>,
    /// All other names, including the transit files of other nodes.
    pub others: Vec<String>,
}

impl Listing {
    /// Groups the files of a directory by volume, for node `me`.
    #[must_use]
    pub fn new(me: NodeId, files: impl IntoIterator<Item = (String, FileFacts)>) -> Self {
        let mut listing = Self::default();
        for (name, facts) in files {
            let volume = name.parse::<VolumeId>().ok();
            if let Some(volume) = volume.filter(|volume| volume.to_string() == name) {
                listing.entry(volume).main = Some(facts);
            } else if let Some(own) = TransitName::parse(&name).filter(|name| name.node == me) {
                listing.entry(own.volume).transit.push((own, facts));
            } else {
                listing.others.push(name);
            }
        }
        listing
    }

    /// The files of one volume.
    #[must_use]
    pub fn into_files(mut self, volume: VolumeId) -> VolumeFiles {
        let files = self.volumes.remove(&volume);
        files.unwrap_or(VolumeFiles::none(volume))
    }

    fn entry(&mut self, volume: VolumeId) -> &mut VolumeFiles {
        let files = self.volumes.entry(volume);
        files.or_insert(VolumeFiles::none(volume))
    }
}

/// A change in a pool's directory. Each must be durable before the next begins, and a failure ends the list. A list that
/// was interrupted is not resumed: the rules are applied again to what it left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileOp {
    /// Create a sparse file, or extend a shorter one.
    Create {
        /// The file.
        name: String,
        /// Its length.
        size_bytes: u64,
    },
    /// Remove the handover mark.
    Truncate {
        /// The file.
        name: String,
        /// Its new length.
        size_bytes: u64,
    },
    /// Rename a file, and fail if the new name is taken.
    Rename {
        /// The file.
        name: String,
        /// Its new name.
        to: String,
    },
    /// Remove a name. Other crates need a [`Permit`](super::Permit) for this.
    #[non_exhaustive]
    Remove {
        /// The file.
        name: String,
    },
}

impl FileOp {
    pub(super) fn remove(name: &impl ToString) -> Self {
        let name = name.to_string();
        Self::Remove { name }
    }

    pub(super) fn rename(name: &impl ToString, to: &impl ToString) -> Self {
        let (name, to) = (name.to_string(), to.to_string());
        Self::Rename { name, to }
    }
}
