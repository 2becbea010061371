//! The format of a commit in a log file.
//!
//! ```text
//! offset  bytes  field (little-endian)
//!  0       4     length of what follows the head
//!  4       4     CRC-32C of the owner, of bytes 0..4 and of all from 8 on
//!  8       8     number of the commit, one more than that of the previous commit
//! 16       8     index of the first entry; existing entries from there on are dropped
//! 24       8     how often the database had recorded the log's files
//! 32             records, each after its length (4 bytes): the marks, then the entries
//! ```
//! A commit starts at a multiple of eight bytes. The gap before the next one is filled with zeros.

use godwit_proto::raft::StoreIdentity;

/// Bytes before the records.
const HEAD_BYTES: usize = 32;
const ALIGNMENT: usize = 8;

/// The initial value for the checksums of an owner's frames. Frames of another owner are therefore
/// invalid.
pub(super) fn seed(owner: &StoreIdentity) -> u32 {
    let cluster = crc32c::crc32c(owner.cluster.as_bytes());
    crc32c::crc32c_append(cluster, owner.node.as_bytes())
}

/// The head of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    /// The number of the commit.
    pub(super) commit: u64,
    /// The index of the first entry.
    pub(super) from: u64,
    /// How often the database had recorded the log's files.
    pub(super) written: u64,
}

/// A commit under construction.
#[derive(Debug)]
pub(super) struct FrameBuilder(Vec<u8>);

impl FrameBuilder {
    pub(super) fn new() -> Self {
        Self(vec![0; HEAD_BYTES])
    }

    /// Adds a record and returns its offset in the frame.
    pub(super) fn push(&mut self, record: &[u8]) -> usize {
        self.0.extend_from_slice(&length(record).to_le_bytes());
        let offset = self.0.len();
        self.0.extend_from_slice(record);
        offset
    }

    /// The size of the frame in a file, in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.0.len().next_multiple_of(ALIGNMENT)
    }

    /// The complete frame.
    pub(super) fn finish(self, seed: u32, head: Head) -> Vec<u8> {
        let bytes = self.bytes();
        let Self(mut frame) = self;
        let content = length(&frame[HEAD_BYTES..]);
        frame[..4].copy_from_slice(&content.to_le_bytes());
        frame[8..16].copy_from_slice(&head.commit.to_le_bytes());
        frame[16..24].copy_from_slice(&head.from.to_le_bytes());
        frame[24..32].copy_from_slice(&head.written.to_le_bytes());
        let checksum = checksum(seed, &frame);
        frame[4..8].copy_from_slice(&checksum.to_le_bytes());
        frame.resize(bytes, 0);
        frame
    }
}

/// A commit that was read from a file.
#[derive(Debug)]
pub(super) struct Frame<'a> {
    pub(super) head: Head,
    records: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Reads the commit with this number at the start of `bytes`, if it is there and complete.
    pub(super) fn read(seed: u32, commit: u64, bytes: &'a [u8]) -> Option<Self> {
        let frame = whole(seed, bytes, |found| found == commit)?;
        Some(Self {
            head: Head {
                commit,
                from: u64_at(frame, 16)?,
                written: u64_at(frame, 24)?,
            },
            records: &frame[HEAD_BYTES..],
        })
    }

    /// Whether `bytes` contain a commit with a higher number.
    pub(super) fn is_followed(seed: u32, commit: u64, bytes: &[u8]) -> bool {
        // A number further ahead than the file has room for is not a real commit.
        let later = |found: u64| found > commit && found - commit <= bytes.len() as u64;
        let mut places = (0..used(bytes)).step_by(ALIGNMENT);
        places.any(|at| whole(seed, &bytes[at..], later).is_some())
    }

    /// The size of the frame in a file, in bytes.
    pub(super) const fn bytes(&self) -> usize {
        (HEAD_BYTES + self.records.len()).next_multiple_of(ALIGNMENT)
    }

    /// The records, each with its offset in the frame.
    pub(super) fn records(&self) -> impl Iterator<Item = (usize, &'a [u8])> {
        let all = self.records;
        let mut at = 0;
        std::iter::from_fn(move || {
            let length = usize::try_from(u32_at(all, at)?).ok()?;
            let start = at + 4;
            at = start.checked_add(length)?;
            Some((HEAD_BYTES + start, all.get(start..at)?))
        })
    }
}

/// The length of `bytes` without the zeros at the end.
pub(super) fn used(bytes: &[u8]) -> usize {
    const ZEROS: [u8; 4096] = [0; 4096];
    // Compared in pieces because files are long and mostly zeros.
    let is_used = |piece: &[u8]| piece != &ZEROS[..piece.len()];
    let Some(piece) = bytes.chunks(ZEROS.len()).rposition(is_used) else {
        return 0;
    };
    let end = bytes.len().min((piece + 1) * ZEROS.len());
    let last = bytes[..end].iter().rposition(|byte| *byte != 0);
    last.map_or(0, |last| last + 1)
}

/// The frame at the start of `bytes` without its padding, if its number and checksum are right.
fn whole(seed: u32, bytes: &[u8], is_right: impl Fn(u64) -> bool) -> Option<&[u8]> {
    if !u64_at(bytes, 8).is_some_and(is_right) {
        return None;
    }
    let length = usize::try_from(u32_at(bytes, 0)?).ok()?;
    let frame = bytes.get(..HEAD_BYTES.checked_add(length)?)?;
    (u32_at(frame, 4)? == checksum(seed, frame)).then_some(frame)
}

fn checksum(seed: u32, frame: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(seed, &frame[..4]), &frame[8..])
}

/// Cannot fail: commits are limited to far less than 4 GiB.
fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("a commit is no longer than records may be")
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let found = bytes.get(at..)?.first_chunk()?;
    Some(u32::from_le_bytes(*found))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    let found = bytes.get(at..)?.first_chunk()?;
    Some(u64::from_le_bytes(*found))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(commit: u64, records: &[&[u8]]) -> Vec<u8> {
        let mut builder = FrameBuilder::new();
        for record in records {
            builder.push(record);
        }
        let bytes = builder.bytes();
        let head = Head {
            commit,
            from: 70,
            written: 3,
        };
        let frame = builder.finish(5, head);
        assert_eq!(frame.len(), bytes);
        frame
    }

    #[test]
    fn a_frame_is_read_as_it_was_written_and_nothing_else_is() {
        let bytes = frame(9, &[b"marks", b"", b"entry"]);
        let found = Frame::read(5, 9, &bytes).unwrap();
        assert_eq!((found.head.from, found.head.written), (70, 3));
        assert_eq!(found.bytes(), bytes.len());
        let records: Vec<_> = found.records().collect();
        assert_eq!(records, [(36, &b"marks"[..]), (45, b""), (49, b"entry")]);
        assert!(records.iter().all(|(at, r)| bytes[*at..].starts_with(r)));
        assert!(Frame::read(5, 8, &bytes).is_none(), "another commit");
        assert!(Frame::read(6, 9, &bytes).is_none(), "another owner");
        for at in 0..found.bytes() - 2 {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert!(Frame::read(5, 9, &damaged).is_none(), "byte {at}");
            assert!(Frame::read(5, 9, &bytes[..at]).is_none(), "cut at {at}");
        }
    }

    #[test]
    fn what_is_used_ends_at_the_last_byte_that_is_not_zero() {
        for length in [0, 1, 4095, 4096, 4097, 10_000] {
            let mut bytes = vec![0; 10_000];
            bytes[..length].fill(1);
            assert_eq!(used(&bytes), length);
        }
    }

    #[test]
    fn a_later_frame_is_found_wherever_it_stands() {
        let bytes = [frame(3, &[b"one"]), frame(4, &[b"two"]), vec![0; 64]].concat();
        assert!(Frame::is_followed(5, 2, &bytes));
        assert!(Frame::is_followed(5, 3, &bytes[8..]));
        assert!(!Frame::is_followed(5, 4, &bytes), "the last one");
        assert!(!Frame::is_followed(6, 2, &bytes), "another owner's");
    }
}
