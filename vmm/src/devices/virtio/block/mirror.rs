//! The interface through which a disk's writes reach its other replicas. Reads go to the disk's own file while it works.

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

const ROUTE_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Where the reads and syncs of a mirrored disk go (REP-33).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskRoute {
    /// To the file.
    Direct,
    /// To the file, through [`DiskMirror::offload`] if they may block.
    Watched,
    /// The file has failed. Reads use [`DiskMirror::reread`], and flushes wait.
    Waiting,
    /// The file is out of date. Reads use [`DiskMirror::reread`], and a flush needs no sync of it.
    Remote,
}

impl DiskRoute {
    /// Whether the file has the disk's content.
    #[must_use]
    pub const fn is_local(self) -> bool {
        matches!(self, Self::Direct | Self::Watched)
    }
}

/// Mirrors a disk. A method with `give_up` may block, and returns `None` without success once that function returns true.
pub trait DiskMirror: Debug + Send + Sync {
    /// Allows a flush, or changes of `ranges`, directly on the file, if there is no other replica. The caller keeps the result
    /// until that has finished.
    fn bypass(&self, ranges: &[Range<u64>]) -> Option<Arc<()>>;
    /// The current route. For a flush, it must be asked after [`DiskMirror::flush`]. A change signals [`DiskMirror::completions`].
    fn route(&self) -> DiskRoute {
        DiskRoute::Direct
    }
    /// Runs a read or a sync of the file on another thread, and then signals [`DiskMirror::completions`].
    fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
    /// Waits for the background syncs before [`DiskMirror::end_sync`].
    ///
    /// # Errors
    /// One has failed. Unlike `end_sync`, this leaves it to the caller whether the guest gets the error.
    fn take_sync_error(&self) -> io::Result<()> {
        Ok(())
    }
    /// Counts a write to the page cache, mirrored or direct, against the limit for unsynced data (REP-20).
    fn note_write(&self, _range: Range<u64>) {}
    /// How long to wait before the next request, if those writes are ahead of the host's disk.
    fn delay(&self) -> Option<Duration> {
        None
    }
    /// Announces a sync of the file. [`DiskMirror::end_sync`] must follow.
    fn begin_sync(&self) {}
    /// Reports that a sync of the file has ended.
    ///
    /// # Errors
    /// A background sync has got an error, which the kernel would have reported to this one. The mirror has then set
    /// [`DiskMirror::lost_writes`].
    fn end_sync(&self) -> io::Result<()> {
        Ok(())
    }
    /// A flag for the device to keep set while it has a write error that the guest has yet to get.
    fn lost_writes(&self) -> Option<&AtomicBool> {
        None
    }
    /// The most bytes for one [`DiskMirror::write`].
    fn max_write_bytes(&self) -> u64;
    /// Whether a change of `range` can start without delaying other requests. If not, the mirror prepares it in the background,
    /// and then signals [`DiskMirror::completions`].
    fn prepare_write(&self, _range: Range<u64>) -> bool {
        true
    }
    /// Writes to the file, and queues the same bytes for the other replicas.
    fn write(
        &self,
        offset: u64,
        data: Vec<u8>,
        give_up: &dyn Fn() -> bool,
    ) -> Option<io::Result<()>>;
    /// As [`DiskMirror::write`], for zeros.
    fn zero(&self, range: Range<u64>, give_up: &dyn Fn() -> bool) -> Option<io::Result<()>>;
    /// Whether a read of `range` must use [`DiskMirror::reread`], which then checks the data.
    fn verifies(&self, _range: Range<u64>) -> bool {
        false
    }
    /// Whether a write that has failed for lack of space should be tried again now.
    fn may_have_space(&self) -> bool {
        true
    }
    /// Reads what the file cannot deliver from another replica, and repairs the file if possible. Returns the start of `range`, at least one byte.
    /// [`io::ErrorKind::InvalidData`] means that the data is damaged on every replica.
    fn reread(&self, range: Range<u64>, give_up: &dyn Fn() -> bool) -> Option<io::Result<Vec<u8>>>;
    /// Starts a flush of the other replicas, and returns its ticket. The caller syncs the file.
    fn flush(&self, give_up: &dyn Fn() -> bool) -> Option<u64>;
    /// Reports that the file was synced for this ticket.
    fn synced(&self, ticket: u64);
    /// The highest ticket that the other replicas have synced.
    fn flushed(&self) -> u64;
    /// Signals an edge whenever [`DiskMirror::flushed`] has increased.
    fn completions(&self) -> BorrowedFd<'_>;
    /// Reports that the file could not be read or synced. Returns whether the VM continues or restarts on another replica; the
    /// guest must not see the error then.
    fn failed(&self, error: &io::Error) -> bool;
    /// Whether no flush will complete before the VM has paused or ended. A vCPU must stop waiting then.
    fn is_blocked(&self) -> bool;
}

/// Runs `work`, which uses the disk's file, and waits for it. `None` if the mirror leaves that file first.
pub(super) fn run_watched<T: Send + 'static>(
    mirror: Option<&dyn DiskMirror>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let Some(mirror) = mirror.filter(|mirror| mirror.route() != DiskRoute::Direct) else {
        return Some(work());
    };
    mirror.route().is_local().then_some(())?;
    let (sender, receiver) = sync_channel(1);
    // The caller may have stopped waiting.
    mirror.offload(Box::new(move || drop(sender.send(work()))));
    loop {
        match receiver.recv_timeout(ROUTE_CHECK_INTERVAL) {
            Ok(result) => return Some(result),
            Err(RecvTimeoutError::Timeout) if mirror.route().is_local() => {}
            Err(_) => return None,
        }
    }
}
