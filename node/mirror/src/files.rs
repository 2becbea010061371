//! The data and metadata files of a replica.

pub(crate) mod saved;
mod undo;

use std::fs::{File, TryLockError};
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use godwit_holes::HoleProbe;
use godwit_proto::replica_file::{
    DIGEST_STATE_OFFSET, MARKS_OFFSET, MAX_VOLUME_BYTES, ReplicaHeader, SECTOR_BYTES, file_id,
};
use godwit_system::{extents, write_out};
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::{Errno, ReadWriteFlags, preadv2, retry_on_intr};

use crate::control::ReplicaFiles;
use crate::direct::DirectWrites;
use crate::locked;
use crate::rules::{Change, FlushRecord, Medium, Metadata, Regions, UndoLog};

/// `RWF_DONTCACHE` (Linux 6.14): a resync or a scrub leaves the page cache as it was.
const DONT_CACHE: ReadWriteFlags = ReadWriteFlags::from_bits_retain(0x80);
/// While a file is extended, its new modification time may be visible before its new length.
const EXTENSION_GRACE: Duration = Duration::from_millis(100);

/// The files of a replica, which another process may be using.
#[derive(Debug)]
pub(crate) struct Files {
    pub(crate) open: ReplicaFiles,
    pub(crate) direct: DirectWrites,
    holes: HoleProbe,
    /// The length of the data file when it was opened, if that exceeded the size in the metadata.
    excess_length: Option<u64>,
    /// Whether a sync of the data covers metadata that was written out before.
    is_in_place: bool,
    /// Whether the flush record was written to a block that a copy of the file shares. That moves the block, which needs a sync.
    has_moved_record: AtomicBool,
    /// A file lock does not exclude the other users of the same descriptor.
    is_locked: AtomicBool,
    /// Whether writes may have been lost. The kernel reports that only once, so a later sync proves nothing.
    has_failed: AtomicBool,
    /// Only a server fills it.
    undo: Mutex<UndoLog>,
}

/// The locked files. The lock is released with the last clone.
#[derive(Clone, Debug)]
pub(crate) struct LockedFiles {
    guard: Arc<Guard>,
}

#[derive(Debug)]
struct Guard {
    files: Arc<Files>,
    /// The size in the metadata.
    size: AtomicU64,
    /// The data file's modification time at the last check, unless this process has changed it since.
    modified: Mutex<Option<SystemTime>>,
    metadata_failures: AtomicU64,
    /// The last of those. Locked during a sync, because the kernel reports an error to only one of several.
    metadata_error: Mutex<Option<io::ErrorKind>>,
    /// Locked while the flush record is written out, which can take a sync's error too. A flush must not wait for a sync.
    writing_record: Mutex<()>,
    /// The ID under which blocks are saved.
    resync: OnceLock<u64>,
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Err(error) = self.files.open.metadata.unlock() {
            tracing::warn!(%error, "cannot unlock a replica");
        }
        self.files.is_locked.store(false, Ordering::Release);
    }
}

impl Files {
    pub(crate) fn new(open: ReplicaFiles) -> Arc<Self> {
        let mut files = Self {
            is_in_place: write_out::is_covered_by_sync(&open.metadata, &open.data),
            holes: HoleProbe::of(&open.data),
            open,
            direct: DirectWrites::default(),
            excess_length: None,
            has_moved_record: AtomicBool::new(false),
            is_locked: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            undo: Mutex::default(),
        };
        if let (Ok(header), Ok(data)) = (files.header(), files.open.data.metadata()) {
            files.excess_length = Some(data.len()).filter(|length| *length > header.size_bytes);
        }
        Arc::new(files)
    }

    /// Whether an operator has made the data file larger than a volume of `size` bytes.
    pub(crate) fn is_enlarged(&self, size: u64) -> bool {
        self.excess_length.is_some_and(|length| length > size)
    }

    /// Takes the lock (REP-03). `None` if another writer or connection has it.
    pub(crate) fn try_lock(self: &Arc<Self>) -> io::Result<Option<LockedFiles>> {
        if self.is_locked.swap(true, Ordering::Acquire) {
            return Ok(None);
        }
        let guard = Arc::new(Guard {
            files: self.clone(),
            size: AtomicU64::new(0),
            modified: Mutex::default(),
            metadata_failures: AtomicU64::new(0),
            metadata_error: Mutex::default(),
            writing_record: Mutex::default(),
            resync: OnceLock::new(),
        });
        match self.open.metadata.try_lock() {
            Ok(()) => {
                guard
                    .size
                    .store(self.header()?.size_bytes, Ordering::Release);
                Ok(Some(LockedFiles { guard }))
            }
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// After a failed sync, the page cache has data that the disk lacks, and would pass a comparison.
    pub(crate) fn drop_cache(&self) {
        self.set_failed();
        if let Err(error) = fadvise(&self.open.data, 0, None, Advice::DontNeed) {
            tracing::warn!(%error, "cannot drop the cache of a replica that has failed");
        }
    }

    /// The file lacks writes that have completed, so this process begins no further term on it.
    pub(crate) fn set_failed(&self) {
        self.has_failed.store(true, Ordering::Release);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    fn header(&self) -> io::Result<ReplicaHeader> {
        let mut bytes = [0; ReplicaHeader::BYTES];
        self.open.metadata.read_exact_at(&mut bytes, 0)?;
        let header = ReplicaHeader::decode(&bytes).filter(|header| header.inode != 0);
        header.ok_or_else(|| io::Error::other("its files were modified by another program"))
    }
}

impl LockedFiles {
    /// Frees the cache of a synced range, so that a copy does not displace the data of running VMs.
    pub(crate) fn evict(&self, range: &Range<u64>) {
        write_out::evict(self.data(), range);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.guard.files.has_failed()
    }

    /// Blocks [`Medium::apply`] until the result is dropped.
    #[cfg(test)]
    pub(crate) fn hang_writes(&self) -> impl Drop {
        locked(&self.guard.modified)
    }

    /// Shortens the next [`Medium::write_out_record`].
    pub(crate) fn start_record(&self) {
        if self.guard.files.is_in_place {
            write_out::start(self.metadata(), MARKS_OFFSET);
        }
    }

    /// Invalidates the replica if another program has written to it since the last call, while this process has not.
    pub(crate) fn check_unmodified(&self) -> io::Result<()> {
        let found = self.data().metadata()?.modified()?;
        let known = locked(&self.guard.modified).replace(found);
        if known.is_some_and(|known| known != found) && !self.is_being_extended()? {
            let header = ReplicaHeader {
                inode: 0,
                ..self.guard.files.header()?
            };
            self.metadata().write_all_at(&header.encode(), 0)?;
            self.metadata().sync_data()?;
        }
        self.guard.files.header().map(drop)
    }

    /// Whether the file is longer than its size. The daemon extends it when the volume grows, and rejects any other length.
    fn is_being_extended(&self) -> io::Result<bool> {
        if self.length()? <= self.size() {
            std::thread::sleep(EXTENSION_GRACE);
        }
        Ok(self.length()? > self.size())
    }

    fn data(&self) -> &File {
        &self.guard.files.open.data
    }

    fn metadata(&self) -> &File {
        &self.guard.files.open.metadata
    }

    fn zero(&self, range: &Range<u64>) -> io::Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match retry_on_intr(|| fallocate(self.data(), flags, range.start, range.end - range.start))
        {
            Err(Errno::OPNOTSUPP) => {
                let zeros = vec![0; Self::CHUNK_BYTES as usize];
                range.clone().step_by(zeros.len()).try_for_each(|at| {
                    self.data().write_all_at(
                        &zeros[..(range.end - at).min(Self::CHUNK_BYTES) as usize],
                        at,
                    )
                })
            }
            result => Ok(result?),
        }
    }
}

impl Medium for LockedFiles {
    fn size(&self) -> u64 {
        self.guard.size.load(Ordering::Acquire)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.data().metadata()?.len())
    }

    fn allocated_bytes(&self) -> u64 {
        let file = self.data().metadata();
        file.map_or(u64::MAX, |file| file.blocks() * 512)
    }

    fn grow(&self, size: u64) -> io::Result<()> {
        if size > MAX_VOLUME_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let header = ReplicaHeader {
            size_bytes: size,
            ..self.guard.files.header()?
        };
        self.metadata().write_all_at(&header.encode(), 0)?;
        self.sync_metadata()?;
        self.guard.size.store(size, Ordering::Release);
        *locked(&self.guard.modified) = None;
        Ok(())
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        let length = (range.end - range.start) as usize;
        let mut data = vec![0; length];
        // Older kernels and some file systems reject the flag. The second read reports any other error.
        let read = preadv2(
            self.data(),
            &mut [IoSliceMut::new(&mut data)],
            range.start,
            DONT_CACHE,
        )
        .unwrap_or(0);
        self.data()
            .read_exact_at(&mut data[read..], range.start + read as u64)
            .map_err(|error| match error.kind() {
                kind @ io::ErrorKind::UnexpectedEof => {
                    io::Error::new(kind, "its file is too short")
                }
                _ => error,
            })?;
        Ok(data.into())
    }

    fn apply(&self, change: &Change) -> io::Result<()> {
        *locked(&self.guard.modified) = None;
        match change {
            Change::Write(offset, data) => {
                let files = &self.guard.files;
                let written = files.direct.write(&files.open.guest_data, data, *offset);
                written.unwrap_or_else(|| self.data().write_all_at(data, *offset))
            }
            Change::Zero(range) => self.zero(range),
        }
    }

    fn save(&self, blocks: Vec<Change>) -> io::Result<()> {
        self.append_saved(blocks)
    }

    fn next_data(&self, offset: u64) -> u64 {
        let found = self.guard.files.holes.next_data(self.data(), offset);
        // The missing end of a truncated file is not a hole.
        found.unwrap_or_else(|| {
            (self.data().metadata()).map_or(offset, |file| file.len().max(offset))
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.data()
            .sync_data()
            .inspect_err(|_| self.guard.files.drop_cache())
    }

    fn load(&self) -> io::Result<Metadata> {
        let header = self.guard.files.header()?;
        let mut marks = vec![0; header.marks_bytes()];
        self.metadata().read_exact_at(&mut marks, MARKS_OFFSET)?;
        let mut record = [0; FlushRecord::BYTES];
        self.metadata()
            .read_exact_at(&mut record, FlushRecord::OFFSET)?;
        Ok(Metadata {
            flushes: FlushRecord::decode(&record),
            term: header.term,
            seal: header.seal,
            marks: Regions(marks),
            generation: header.generation,
        })
    }

    fn store_record(&self, record: &FlushRecord) -> io::Result<()> {
        self.metadata()
            .write_all_at(&record.encode(), FlushRecord::OFFSET)?;
        let files = &self.guard.files;
        if files.is_in_place && extents::may_share_first_block(self.metadata()) {
            files.has_moved_record.store(true, Ordering::Release);
        }
        // No sync follows, and a crash of all nodes that loses this record can cost a full copy.
        if record.is_complete() {
            self.start_record();
        }
        Ok(())
    }

    fn write_out_record(&self, with_data: bool) -> io::Result<()> {
        let files = &self.guard.files;
        if !files.is_in_place || files.has_moved_record.load(Ordering::Acquire) {
            self.sync_metadata()?;
            files.has_moved_record.store(false, Ordering::Release);
            return Ok(());
        }
        if with_data {
            self.start_record();
            write_out::start(self.data(), 0);
        }
        let _writing = locked(&self.guard.writing_record);
        write_out::finish(self.metadata(), MARKS_OFFSET).inspect_err(|_| {
            self.guard.metadata_failures.fetch_add(1, Ordering::AcqRel);
        })
    }

    fn read_sector(&self, offset: u64) -> io::Result<[u8; SECTOR_BYTES]> {
        let mut sector = [0; SECTOR_BYTES];
        self.metadata().read_exact_at(&mut sector, offset)?;
        Ok(sector)
    }

    fn write_sector(&self, offset: u64, sector: &[u8; SECTOR_BYTES]) -> io::Result<()> {
        self.metadata().write_all_at(sector, offset)
    }

    fn modified(&self) -> io::Result<u64> {
        Ok(godwit_digests::stored::modified(&self.data().metadata()?))
    }

    fn expire(&self) {
        self.expire_saved(self.metadata().metadata().map_or(0, |file| file.len()));
    }

    fn clock(&self) -> u64 {
        std::time::UNIX_EPOCH
            .elapsed()
            .map_or(0, |time| time.as_secs() << 30)
    }

    fn sync_metadata(&self) -> io::Result<()> {
        self.sync_metadata_since(self.metadata_failures())
    }

    fn metadata_failures(&self) -> u64 {
        self.guard.metadata_failures.load(Ordering::Acquire)
    }

    fn sync_metadata_since(&self, failures: u64) -> io::Result<()> {
        let mut last = locked(&self.guard.metadata_error);
        self.metadata().sync_data().inspect_err(|error| {
            *last = Some(error.kind());
            self.guard.metadata_failures.fetch_add(1, Ordering::AcqRel);
        })?;
        drop(locked(&self.guard.writing_record));
        if self.metadata_failures() != failures {
            let kind = last.unwrap_or(io::ErrorKind::Other);
            return Err(io::Error::new(kind, "a sync of its metadata has failed"));
        }
        Ok(())
    }

    fn store_marks(&self, offset: usize, marks: &[u8]) -> io::Result<()> {
        self.metadata()
            .write_all_at(marks, MARKS_OFFSET + offset as u64)
    }

    fn store(&self, metadata: &Metadata, is_durable: bool) -> io::Result<()> {
        let found = self.guard.files.header()?;
        let file = self.metadata().metadata()?;
        // Always written: after a failed sync, the cached header may not be the one on the disk.
        let header = ReplicaHeader {
            term: metadata.term,
            seal: if self.guard.files.has_failed() {
                0
            } else {
                metadata.seal
            },
            generation: metadata.generation,
            file_id: file_id(&file),
            ..found
        };
        let mut bytes = header.encode_file(&[]);
        bytes.truncate(DIGEST_STATE_OFFSET as usize);
        bytes[FlushRecord::OFFSET as usize..][..FlushRecord::BYTES]
            .copy_from_slice(&metadata.flushes.encode());
        self.metadata().write_all_at(&bytes, 0)?;
        if is_durable {
            // An undo log outlives a connection, and so must its reservation.
            if !crate::locked(&self.guard.files.undo).is_active() {
                self.free_undo(file.len());
            }
            self.expire_saved(file.len());
            self.metadata().sync_data()
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests;
