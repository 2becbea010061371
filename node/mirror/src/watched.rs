//! A primary whose calls can be abandoned when its disk hangs (REP-33).
//!
//! An abandoned call owns its buffers, and keeps the replica's lock. So it can neither touch guest memory, nor change a replica
//! that another writer has opened.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use godwit_proto::replica_file::SECTOR_BYTES;

use crate::control::Stall;
use crate::files::LockedFiles;
use crate::rules::{Change, FlushRecord, Medium, Metadata};
use crate::{idle, io_threads, locked};

/// After this time without progress, the daemon is told.
pub(crate) const NOTICE_TIME: Duration = Duration::from_millis(500);
/// How often a caller checks whether to stop waiting.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The calls in progress on one primary.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    calls: Mutex<Calls>,
    /// Whether calls run on other threads. That costs time, so it is done only while another replica could take over.
    pub(crate) is_armed: AtomicBool,
    /// Whether the log has dropped the primary. Until then, a call may take any time.
    pub(crate) may_abandon: AtomicBool,
    is_abandoned: AtomicBool,
    /// The errors that no caller has taken.
    unseen_errors: AtomicU64,
}

#[derive(Debug, Default)]
struct Calls {
    began: BTreeMap<u64, Instant>,
    count: u64,
    /// When a read or a sync of the guest last ended. Other calls may end in the page cache.
    progress_at: Option<Instant>,
}

/// A call in progress.
#[derive(Debug)]
pub(crate) struct Call(Arc<Watch>, u64);

impl Call {
    /// Ends a call that has needed the disk.
    pub(crate) fn end_with_progress(self) {
        locked(&self.0.calls).progress_at = Some(Instant::now());
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        locked(&self.0.calls).began.remove(&self.1);
    }
}

impl Watch {
    pub(crate) fn begin(self: &Arc<Self>) -> Call {
        let mut calls = locked(&self.calls);
        calls.count += 1;
        let id = calls.count;
        calls.began.insert(id, Instant::now());
        Call(self.clone(), id)
    }

    /// How long the disk has made no progress. `None` without a call.
    pub(crate) fn stalled_for(&self) -> Option<Duration> {
        let calls = locked(&self.calls);
        let oldest = *calls.began.first_key_value()?.1;
        let progress = calls
            .progress_at
            .filter(|_| oldest.elapsed() < Stall::LIMIT);
        Some(progress.map_or(oldest, |at| at.max(oldest)).elapsed())
    }

    /// Whether the disk may be hanging.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled_for() >= Some(NOTICE_TIME)
    }

    fn is_abandoned(&self) -> bool {
        if self.may_abandon.load(Ordering::Acquire) && self.stalled_for() >= Some(Stall::HANG_TIME)
        {
            self.is_abandoned.store(true, Ordering::Release);
        }
        self.is_abandoned.load(Ordering::Acquire)
    }

    fn call<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let abandoned = || io::Error::new(io::ErrorKind::TimedOut, "its disk does not respond");
        if self.is_abandoned() {
            return Err(abandoned());
        }
        let (call, (sender, receiver)) = (self.begin(), sync_channel(1));
        io_threads::submit(move || {
            let result = work();
            call.0
                .unseen_errors
                .fetch_add(result.is_err().into(), Ordering::AcqRel);
            drop(call);
            // The caller may have stopped waiting.
            let _ = sender.send(result);
        });
        let mut has_notified = false;
        loop {
            match receiver.recv_timeout(CHECK_INTERVAL) {
                Ok(result) => {
                    self.unseen_errors
                        .fetch_sub(result.is_err().into(), Ordering::AcqRel);
                    return result;
                }
                Err(RecvTimeoutError::Timeout) if !self.is_abandoned() => {}
                Err(_) => return Err(abandoned()),
            }
            // The daemon does not poll a volume that was idle before this call.
            if !has_notified && self.is_stalled() {
                has_notified = true;
                idle::notify();
            }
        }
    }
}

/// The files of a primary.
#[derive(Clone, Debug)]
pub(crate) struct WatchedFiles {
    pub(crate) files: LockedFiles,
    pub(crate) watch: Arc<Watch>,
}

impl WatchedFiles {
    pub(crate) fn new(files: LockedFiles) -> Self {
        Self {
            files,
            watch: Arc::default(),
        }
    }

    /// See [`LockedFiles::start_record`].
    pub(crate) fn start_record(&self) {
        // This is only a hint.
        let _ = self.call(|files| {
            files.start_record();
            Ok(())
        });
    }

    fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&LockedFiles) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if !self.watch.is_armed.load(Ordering::Acquire) {
            return work(&self.files);
        }
        let files = self.files.clone();
        self.watch.call(move || work(&files))
    }
}

impl Medium for WatchedFiles {
    fn size(&self) -> u64 {
        self.files.size()
    }

    fn length(&self) -> io::Result<u64> {
        self.call(Medium::length)
    }

    fn allocated_bytes(&self) -> u64 {
        let bytes = self.call(|files| Ok(files.allocated_bytes()));
        bytes.unwrap_or(u64::MAX)
    }

    fn grow(&self, size: u64) -> io::Result<()> {
        self.call(move |files| files.grow(size))
    }

    fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.call(|files| files.read(range))
    }

    fn apply(&self, change: &Change) -> io::Result<()> {
        let change = change.clone();
        self.call(move |files| files.apply(&change))
    }

    fn save(&self, blocks: Vec<Change>) -> io::Result<()> {
        self.call(|files| files.save(blocks))
    }

    fn next_data(&self, offset: u64) -> u64 {
        let found = self.call(move |files| Ok(files.next_data(offset)));
        found.unwrap_or(offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.call(Medium::sync)
    }

    fn load(&self) -> io::Result<Metadata> {
        self.call(Medium::load)
    }

    fn store_marks(&self, offset: usize, marks: &[u8]) -> io::Result<()> {
        let marks = marks.to_vec();
        self.call(move |files| files.store_marks(offset, &marks))
    }

    fn store(&self, metadata: &Metadata, is_durable: bool) -> io::Result<()> {
        let metadata = metadata.clone();
        self.call(move |files| files.store(&metadata, is_durable))
    }

    fn store_record(&self, record: &FlushRecord) -> io::Result<()> {
        let record = record.clone();
        self.call(move |files| files.store_record(&record))
    }

    fn write_out_record(&self, with_data: bool) -> io::Result<()> {
        self.call(move |files| files.write_out_record(with_data))
    }

    fn expire(&self) {
        // The next clearing of marks tries again.
        let _ = self.call(|files| {
            files.expire();
            Ok(())
        });
    }

    fn read_sector(&self, offset: u64) -> io::Result<[u8; SECTOR_BYTES]> {
        self.call(move |files| files.read_sector(offset))
    }

    fn write_sector(&self, offset: u64, sector: &[u8; SECTOR_BYTES]) -> io::Result<()> {
        let sector = *sector;
        self.call(move |files| files.write_sector(offset, &sector))
    }

    fn modified(&self) -> io::Result<u64> {
        self.call(Medium::modified)
    }

    fn clock(&self) -> u64 {
        self.files.clock()
    }

    fn sync_metadata(&self) -> io::Result<()> {
        self.call(Medium::sync_metadata)
    }

    fn metadata_failures(&self) -> u64 {
        self.files.metadata_failures()
    }

    fn sync_metadata_since(&self, failures: u64) -> io::Result<()> {
        self.call(move |files| files.sync_metadata_since(failures))
    }

    fn is_stalled(&self) -> bool {
        self.watch.is_stalled()
    }

    fn is_abandoned(&self) -> bool {
        self.watch.is_abandoned()
    }

    fn resume(&self) -> io::Result<bool> {
        if self.watch.stalled_for().is_some() {
            return Ok(false);
        }
        if self.watch.unseen_errors.load(Ordering::Acquire) > 0 || self.files.has_failed() {
            return Err(io::Error::other("its disk has lost writes"));
        }
        self.watch.is_abandoned.store(false, Ordering::Release);
        Ok(true)
    }
}
