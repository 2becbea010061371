//! The blocks that resyncs have overwritten, at the end of the metadata file (REP-32).
//!
//! Records are appended in whole pages, and removed by punching a hole. So there is no index that a crash could damage, and a
//! damaged record does not hide the others.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::UNIX_EPOCH;

use godwit_proto::replica_file::{SAVED_BLOCKS_OFFSET as OFFSET, SAVED_BLOCKS_RETENTION};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{LockedFiles, undo};
use crate::rules::{Change, Medium, SAVED_BLOCKS_FULL, UndoEntry};

const _: () = assert!(OFFSET == undo::ENTRIES_OFFSET + undo::MAX_BYTES);
/// The records may take this much more than the volume. A retained copy would not be smaller, and needs an operator.
const EXTRA_BYTES: u64 = 1 << 30;
/// This much is saved even in a nearly full pool, so that an ordinary failover needs no operator.
const GUARANTEED_BYTES: u64 = 16 << 20;
const RETENTION_MILLIS: u64 = SAVED_BLOCKS_RETENTION.as_secs() * 1000;
const PAGE_BYTES: u64 = 4096;
const MAGIC: u64 = u64::from_le_bytes(*b"GWSAVE01");
const HEADER_BYTES: u64 = 32;

/// What a resync has overwritten in one chunk.
#[derive(Debug, PartialEq, Eq)]
pub struct SavedRecord {
    /// Identifies the resync: the time of its first record, in milliseconds since 1970.
    pub resync: u64,
    /// The changes that restore the old content, one for each block.
    pub changes: Vec<Change>,
}

/// Reads the saved blocks in a replica's metadata file, oldest first. The replica may be in use.
#[derive(Debug)]
pub struct SavedBlocks<'a> {
    file: &'a File,
    left: Range<u64>,
    /// What was skipped so far. A crash can leave an incomplete record, whose blocks were not overwritten.
    pub damaged_bytes: u64,
}

#[allow(clippy::missing_errors_doc)]
impl<'a> SavedBlocks<'a> {
    /// Starts at the oldest record. Like the other methods, it may fail with the disk's error.
    pub fn new(file: &'a File) -> io::Result<Self> {
        let end = file.metadata()?.len().max(OFFSET);
        let start = match seek(file, SeekFrom::Data(OFFSET)) {
            Err(Errno::NXIO) => end,
            found => (found? / PAGE_BYTES * PAGE_BYTES).min(end),
        };
        Ok(Self {
            file,
            left: start..end,
            damaged_bytes: 0,
        })
    }

    /// About how many bytes of records are left.
    #[must_use]
    pub const fn remaining_bytes(&self) -> u64 {
        self.left.end.saturating_sub(self.left.start)
    }

    /// The next intact record.
    pub fn next_record(&mut self) -> io::Result<Option<SavedRecord>> {
        while self.left.start + HEADER_BYTES <= self.left.end {
            let (at, mut header) = (self.left.start, [[0; 8]; 4]);
            self.file.read_exact_at(header.as_flattened_mut(), at)?;
            let [magic, resync, length, checksum] = header.map(u64::from_le_bytes);
            let longest = (self.left.end - at - HEADER_BYTES).min(2 * LockedFiles::CHUNK_BYTES);
            if magic == MAGIC && length <= longest {
                let mut bytes = vec![0; length as usize];
                self.file.read_exact_at(&mut bytes, at + HEADER_BYTES)?;
                if xxh3_64_with_seed(&bytes, at ^ resync) == checksum
                    && let Some(entries) = undo::decode(bytes.into())
                    && entries.iter().all(|entry| is_block(&entry.change.range()))
                {
                    self.left.start += (HEADER_BYTES + length).next_multiple_of(PAGE_BYTES);
                    let changes = entries.into_iter().map(|entry| entry.change).collect();
                    return Ok(Some(SavedRecord { resync, changes }));
                }
            }
            self.damaged_bytes += PAGE_BYTES * u64::from(header != [[0; 8]; 4]);
            self.left.start += PAGE_BYTES;
        }
        Ok(None)
    }

    /// Deletes all records.
    pub fn discard(self) -> io::Result<()> {
        punch(self.file, OFFSET..self.left.end)?;
        self.file.sync_data()
    }

    fn expire(self, now: u64) -> io::Result<()> {
        self.discard_while(&|resync| now.saturating_sub(resync) > RETENTION_MILLIS)
    }

    fn discard_while(mut self, is_due: &dyn Fn(u64) -> bool) -> io::Result<()> {
        let mut end = OFFSET;
        while let Some(record) = self.next_record()?
            && is_due(record.resync)
        {
            end = self.left.start;
        }
        punch(self.file, OFFSET..end)
    }

    fn append(self, resync: u64, changes: Vec<Change>, volume_bytes: u64) -> io::Result<()> {
        let entries = changes
            .into_iter()
            .map(|change| UndoEntry { stamp: 0, change });
        let payload = undo::encode(entries.collect());
        let at = self.left.end.next_multiple_of(PAGE_BYTES);
        let checksum = xxh3_64_with_seed(&payload, at ^ resync);
        let header = [MAGIC, resync, payload.len() as u64, checksum].map(u64::to_le_bytes);
        let mut bytes = [header.as_flattened(), payload.as_slice()].concat();
        bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES as usize), 0);
        if at + bytes.len() as u64 - self.left.start > volume_bytes + EXTRA_BYTES {
            return Err(SAVED_BLOCKS_FULL.into());
        }
        if at - self.left.start > GUARANTEED_BYTES && is_short_of_space(self.file)? {
            return Err(io::Error::other(
                "its pool is too full to save the blocks that its resync overwrites; free up space, or run `godwit volume discard-replica`",
            ));
        }
        self.file.write_all_at(&bytes, at).map_err(|error| {
            let text = format!("cannot save the blocks that its resync overwrites: {error}");
            io::Error::new(error.kind(), text)
        })
    }
}

impl LockedFiles {
    pub(super) fn append_saved(&self, changes: Vec<Change>) -> io::Result<()> {
        let resync = *self.guard.resync.get_or_init(|| {
            let resync = now_millis();
            tracing::warn!(
                resync,
                "saving blocks before a resync overwrites them; see `godwit volume saved-blocks`"
            );
            resync
        });
        let (failures, saved) = (self.metadata_failures(), SavedBlocks::new(self.metadata())?);
        // The blocks of earlier resyncs must not keep this one from restoring the volume's redundancy.
        if saved.remaining_bytes() > GUARANTEED_BYTES && is_short_of_space(self.metadata())? {
            saved.discard_while(&|other| other != resync)?;
        }
        SavedBlocks::new(self.metadata())?.append(resync, changes, self.size())?;
        self.sync_metadata_since(failures)
    }

    /// Frees the old records in a metadata file of `length` bytes.
    pub(super) fn expire_saved(&self, length: u64) {
        if length > OFFSET
            && let Err(error) =
                SavedBlocks::new(self.metadata()).and_then(|saved| saved.expire(now_millis()))
        {
            tracing::warn!(%error, "cannot delete a replica's expired saved blocks");
        }
    }
}

/// Saved blocks must not take the space that running VMs and the cluster's log need.
fn is_short_of_space(file: &File) -> io::Result<bool> {
    let found = rustix::fs::fstatvfs(file)?;
    Ok(found.f_bavail * found.f_frsize < (found.f_blocks * found.f_frsize / 10).min(16 << 30))
}

fn is_block(range: &Range<u64>) -> bool {
    !range.is_empty() && range.end - range.start <= LockedFiles::BLOCK_BYTES
}

fn now_millis() -> u64 {
    UNIX_EPOCH
        .elapsed()
        .map_or(0, |time| time.as_millis() as u64)
}

fn punch(file: &File, range: Range<u64>) -> io::Result<()> {
    if !range.is_empty() {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(file, flags, range.start, range.end - range.start)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_blocks_outlast_a_torn_record_expire_and_are_bounded() {
        let file = tempfile::tempfile().unwrap();
        let open = || SavedBlocks::new(&file).unwrap();
        let changes = || {
            vec![
                Change::Zero(0..512),
                Change::Write(512, vec![7; 4096].into()),
            ]
        };
        let list = || {
            let (mut saved, mut resyncs) = (open(), Vec::new());
            while let Some(record) = saved.next_record().unwrap() {
                assert_eq!(record.changes, changes());
                resyncs.push(record.resync);
            }
            (resyncs, saved.damaged_bytes)
        };
        open().append(1, changes(), 0).unwrap();
        open().append(2, changes(), 0).unwrap();
        file.set_len(open().left.end - 5000).unwrap();
        open().append(3, changes(), 0).unwrap();
        assert_eq!(list(), (vec![1, 3], 4096));
        open().expire(RETENTION_MILLIS + 3).unwrap();
        assert_eq!(list().0, [3]);
        file.set_len(open().left.start + EXTRA_BYTES).unwrap();
        let error = open().append(4, changes(), 0).unwrap_err();
        assert_eq!(error.kind(), SAVED_BLOCKS_FULL);
        open().discard().unwrap();
        open().append(5, changes(), 0).unwrap();
        assert_eq!(list(), (vec![5], 0));
    }
}
