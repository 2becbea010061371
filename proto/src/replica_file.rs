//! The metadata file beside a replica's data. `docs/spec/replication.md` has the layout.

use std::os::unix::fs::MetadataExt;
use std::time::UNIX_EPOCH;

use rkyv::{Archive, Deserialize, Serialize};

use crate::cluster::ReplicaId;
use crate::id::NodeId;

/// What follows the volume's ID in the file's name.
pub const SUFFIX: &str = ".replica";
/// The bytes of a volume that one mark stands for.
pub const REGION_BYTES: u64 = 16 << 20;
/// The offset of the marks.
pub const MARKS_OFFSET: u64 = 4096;
/// The largest volume that can have replicas. Its marks take 1 MiB.
pub const MAX_VOLUME_BYTES: u64 = 128 << 40;
/// The seal of a replica that has exactly what the volume's job has written (BAK-22). No term gets this high.
pub const JOB_SEAL: u64 = u64::MAX;
/// The unit in which digests are stored. A disk writes it atomically.
pub const SECTOR_BYTES: usize = 512;
/// The offset of the sector that states which digests are valid (REP-23). Format version 3 overwrites it with zeros: none.
pub const DIGEST_STATE_OFFSET: u64 = 1024;
/// The offset of the digests, after the marks of the largest volume.
pub const DIGESTS_OFFSET: u64 = MARKS_OFFSET + MAX_VOLUME_BYTES / REGION_BYTES / 8;
/// Where the saved blocks begin (REP-32).
pub const SAVED_BLOCKS_OFFSET: u64 = 144 << 20;
/// How long saved blocks are kept.
pub const SAVED_BLOCKS_RETENTION: std::time::Duration = std::time::Duration::from_hours(30 * 24);
/// Between the volume's ID and a number, in the name of the metadata that a removed replica leaves for its saved blocks.
pub const SAVED_BLOCKS_INFIX: &str = ".saved.";

const MAGIC: &[u8; 8] = b"GWREPL01";
/// The size of the header in format version 3, whose processes overwrite the rest with zeros.
const BASE_BYTES: usize = 68;

/// The age of a replica's content (REP-15). A counter rises only when the replicas that it covers have its previous value, so
/// a difference of two shows that one of them has gone back in time.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    serde::Deserialize,
    serde::Serialize,
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
)]
pub struct DataGeneration {
    /// Chosen at random when counting begins, and 0 before. Only the counters of one lineage can be compared.
    pub lineage: u64,
    /// Covers the in-sync replicas.
    pub in_sync: u64,
    /// Covers all replicas, and so does not rise while one is absent.
    pub all: u64,
}

impl DataGeneration {
    /// Whether a replica with this generation lacks writes that one with `other` has.
    #[must_use]
    pub const fn is_older_than(self, other: Self) -> bool {
        self.lineage == other.lineage
            && (other.in_sync.saturating_sub(self.in_sync) > 1
                || other.all.saturating_sub(self.all) > 1)
    }

    /// Whether the marks of two replicas cover all of their differences.
    #[must_use]
    pub const fn shares_marks_with(self, other: Self) -> bool {
        self.lineage == other.lineage && self.all.abs_diff(other.all) <= 1
    }

    /// Whether this is below a generation that the replica is known to have `reached`.
    #[must_use]
    pub const fn is_below(self, reached: Self) -> bool {
        self.lineage == reached.lineage && self.in_sync < reached.in_sync
    }
}

/// Tells a file from its copies. The inode alone would not: new file systems assign the same numbers.
#[must_use]
pub fn file_id(file: &std::fs::Metadata) -> u64 {
    let created = file
        .created()
        .unwrap_or(UNIX_EPOCH)
        .duration_since(UNIX_EPOCH);
    file.ino() ^ created.map_or(0, |since| since.as_nanos() as u64)
}

/// The start of the file. It fits one sector, so it is written atomically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaHeader {
    /// The node that created the file. Two nodes of one machine may see the same directory.
    pub node: NodeId,
    /// The replica.
    pub replica: ReplicaId,
    /// The size of the volume when the replica last grew. The data file is never shorter.
    pub size_bytes: u64,
    /// The inode of the data file; 0 once another program has modified that.
    pub inode: u64,
    /// The highest term of any writer so far.
    pub term: u64,
    /// The term whose final content the replica has, or 0.
    pub seal: u64,
    /// The age of the content.
    pub generation: DataGeneration,
    /// The [`file_id`] of the metadata file itself, or 0.
    pub file_id: u64,
}

impl ReplicaHeader {
    /// Its encoded size.
    pub const BYTES: usize = 104;

    /// The size of the marks.
    #[must_use]
    pub const fn marks_bytes(&self) -> usize {
        self.size_bytes.div_ceil(8 * REGION_BYTES) as usize
    }

    /// Encodes the header alone.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let numbers = [
            self.replica,
            self.size_bytes,
            self.inode,
            self.term,
            self.seal,
        ]
        .map(u64::to_le_bytes);
        let mut bytes = [
            MAGIC.as_slice(),
            self.node.as_bytes(),
            numbers.as_flattened(),
        ]
        .concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        let DataGeneration {
            lineage,
            in_sync,
            all,
        } = self.generation;
        let added = [lineage, in_sync, all, self.file_id].map(u64::to_le_bytes);
        bytes.extend(added.as_flattened());
        bytes.extend(crc32c::crc32c(added.as_flattened()).to_le_bytes());
        bytes
    }

    /// Encodes the whole file.
    #[must_use]
    pub fn encode_file(&self, marks: &[u8]) -> Vec<u8> {
        let mut bytes = self.encode();
        bytes.resize(MARKS_OFFSET as usize, 0);
        bytes.extend(marks);
        bytes
    }

    /// Decodes the start of a file. `None` if it is damaged.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (node, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
        let [replica, size_bytes, inode, term, seal] =
            rest.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        let added = bytes.get(BASE_BYTES..Self::BYTES)?;
        let [lineage, in_sync, all, file_id] =
            added.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        let checked = match added.iter().all(|byte| *byte == 0) {
            true => BASE_BYTES,
            false => Self::BYTES,
        };
        let header = Self {
            node: NodeId::from_bytes(*node),
            replica,
            size_bytes,
            inode,
            term,
            seal,
            generation: DataGeneration {
                lineage,
                in_sync,
                all,
            },
            file_id,
        };
        (size_bytes <= MAX_VOLUME_BYTES && bytes.starts_with(&header.encode()[..checked]))
            .then_some(header)
    }
}
