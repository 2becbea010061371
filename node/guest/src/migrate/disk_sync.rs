//! Makes the disk content that arrives at the target durable before the handover (MIG-25).
//!
//! The kernel reports a failed writeback to one `fdatasync` only, and later calls succeed although the data is lost. So syncs
//! are serialized and the first failure is final. For the same reason nothing is synced unless the migration has written:
//! once the VM runs here, such an error belongs to the guest's own flush.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use godwit_migration::ports::{PortError, StorageError};
use godwit_proto::codes::{CodedError, ErrorCode};

/// The pause between background syncs, which keep the storage busy while a round is in progress.
const SYNC_INTERVAL: Duration = Duration::from_millis(300);

/// The unsynced bytes with which a round may be acknowledged. If every round waited for a sync, the source would take the
/// storage's latency for the link's, and on slow storage it would never find a switch short enough.
const MAX_BACKLOG_BYTES: u64 = 4 << 20;

/// Tracks how much of the received disk content is durable.
pub(super) struct DiskSync {
    sync: Box<dyn Fn() -> io::Result<()> + Send + Sync>,
    written_bytes: AtomicU64,
    durable_bytes: AtomicU64,
    /// Held during a sync, and until its result is recorded.
    syncing: Mutex<()>,
    failure: OnceLock<io::Error>,
}

impl DiskSync {
    /// `sync` makes all completed writes to the disks durable.
    pub(super) fn new(sync: impl Fn() -> io::Result<()> + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            sync: Box::new(sync),
            written_bytes: AtomicU64::new(0),
            durable_bytes: AtomicU64::new(0),
            syncing: Mutex::new(()),
            failure: OnceLock::new(),
        })
    }

    /// Syncs periodically, until this is dropped or a sync fails.
    pub(super) fn run_in_background(self: &Arc<Self>) -> io::Result<()> {
        let weak = Arc::downgrade(self);
        let run = move || {
            while weak.upgrade().is_some_and(|disks| disks.sync_all().is_ok()) {
                thread::sleep(SYNC_INTERVAL);
            }
        };
        thread::Builder::new().name("disk-sync".into()).spawn(run)?;
        Ok(())
    }

    /// Records a completed write. Fails if a sync has failed, so that the migration ends early.
    pub(super) fn note_written(&self, bytes: u64) -> Result<(), PortError> {
        self.written_bytes.fetch_add(bytes, Ordering::SeqCst);
        self.check()
    }

    /// Syncs if so much is unsynced that it would lengthen the downtime noticeably.
    pub(super) fn flush_backlog(&self) -> Result<(), PortError> {
        let durable = self.durable_bytes.load(Ordering::SeqCst);
        match self.written_bytes.load(Ordering::SeqCst) - durable {
            ..=MAX_BACKLOG_BYTES => self.check(),
            _ => self.sync_all(),
        }
    }

    /// Returns when all recorded writes are durable.
    pub(super) fn sync_all(&self) -> Result<(), PortError> {
        let _syncing = self.syncing.lock().unwrap_or_else(PoisonError::into_inner);
        self.check()?;
        let written = self.written_bytes.load(Ordering::SeqCst);
        if written > self.durable_bytes.load(Ordering::SeqCst) {
            match (self.sync)() {
                Ok(()) => self.durable_bytes.store(written, Ordering::SeqCst),
                Err(error) => drop(self.failure.set(error)),
            }
        }
        self.check()
    }

    fn check(&self) -> Result<(), PortError> {
        let failure = self.failure.get();
        failure.map_or(Ok(()), |error| Err(storage_error("sync", error)))
    }
}

/// The error for the user when `operation` on an arriving disk has failed.
pub(super) fn storage_error(operation: &str, error: &io::Error) -> PortError {
    let fix = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "free up space in the target node's pool and migrate again, or choose another target"
        }
        _ => "check the target node's pool storage and kernel log, or choose another target",
    };
    let text = format!("the target cannot {operation} its copy of the VM's disks: {error}");
    StorageError(CodedError::new(ErrorCode::Disk, text).with_fix(fix)).into()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn only_unsynced_writes_cause_a_sync_and_only_a_large_backlog_delays_a_round() {
        let syncs = Arc::new(AtomicU64::new(0));
        let counter = syncs.clone();
        let disks = DiskSync::new(move || {
            counter.fetch_add(1, Ordering::SeqCst);
            Ok(())
        });
        let syncs_after = |result: Result<(), PortError>| {
            result.unwrap();
            syncs.load(Ordering::SeqCst)
        };
        assert_eq!(syncs_after(disks.sync_all()), 0);
        disks.note_written(MAX_BACKLOG_BYTES).unwrap();
        assert_eq!(syncs_after(disks.flush_backlog()), 0);
        disks.note_written(1).unwrap();
        assert_eq!(syncs_after(disks.flush_backlog()), 1);
        disks.note_written(1).unwrap();
        assert_eq!(syncs_after(disks.sync_all()), 2);
        assert_eq!(syncs_after(disks.sync_all()), 2);
    }

    #[test]
    fn an_error_that_only_the_background_sync_got_fails_the_final_one() {
        let (began, has_begun) = mpsc::channel();
        let is_reported = AtomicU64::new(0);
        // As the kernel does, only the first call reports the error. It is slow to return.
        let disks = DiskSync::new(move || {
            if is_reported.swap(1, Ordering::SeqCst) == 1 {
                return Ok(());
            }
            began.send(()).unwrap();
            thread::sleep(Duration::from_millis(50));
            Err(io::ErrorKind::StorageFull.into())
        });
        disks.note_written(4096).unwrap();
        disks.run_in_background().unwrap();
        has_begun.recv().unwrap();
        let error = disks.sync_all().unwrap_err();
        let StorageError(error) = error.downcast_ref().unwrap();
        assert_eq!(error.code(), ErrorCode::Disk);
        assert!(format!("{error:?}").contains("free up space"), "{error:?}");
        assert!(disks.sync_all().is_err() && disks.flush_backlog().is_err());
        assert!(disks.note_written(4096).is_err());
    }
}
