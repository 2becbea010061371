//! The metadata file beside a replica's data. `docs/spec/replication.md` has the layout.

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

const MAGIC: &[u8; 8] = b"GWREPL01";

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
}

impl ReplicaHeader {
    /// Its encoded size.
    pub const BYTES: usize = 68;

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
        let header = Self {
            node: NodeId::from_bytes(*node),
            replica,
            size_bytes,
            inode,
            term,
            seal,
        };
        (size_bytes <= MAX_VOLUME_BYTES && bytes.starts_with(&header.encode())).then_some(header)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_has_the_specified_layout_and_detects_damage() {
        let header = ReplicaHeader {
            node: NodeId::from_bytes([7; 16]),
            replica: 1,
            size_bytes: 2,
            inode: 3,
            term: 4,
            seal: 5,
        };
        let file = header.encode_file(&[9]);
        assert_eq!(&file[..9], b"GWREPL01\x07");
        assert_eq!(
            [24, 32, 40, 48, 56, 4096].map(|at| file[at]),
            [1, 2, 3, 4, 5, 9]
        );
        assert_eq!(ReplicaHeader::decode(&file), Some(header));
        for at in 0..ReplicaHeader::BYTES {
            let mut damaged = file.clone();
            damaged[at] ^= 1;
            assert_eq!(ReplicaHeader::decode(&damaged), None);
            assert_eq!(ReplicaHeader::decode(&file[..at]), None);
        }
    }
}
