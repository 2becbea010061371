//! The traits that a guest implements to be migrated. `godwit-node` implements them over the VMM,
//! the simulation over a fake guest; the engine knows neither.
//!
//! Pages are 4 KiB and numbered from the start of RAM with holes left out, so a page number is also
//! a position in the guest's memory file.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

pub use godwit_page_codec::{GuestMemory, PAGE_BYTES, PortError};
use godwit_proto::codes::CodedError;
use godwit_proto::migrate::{DiskRun, NicFrame};

/// The log of pages that the guest and its devices write.
pub trait DirtyLog: Send + Sync {
    /// Starts logging.
    ///
    /// # Errors
    /// When the kernel refuses.
    fn start(&self) -> Result<(), PortError>;
    /// Adds to `pages` all pages that were written since they were last armed.
    ///
    /// # Errors
    /// When the kernel refuses.
    fn collect(&self, pages: &mut crate::PageSet) -> Result<(), PortError>;
    /// Logs the next write to each of `pages` again. Called after `pages` were collected and before
    /// they are read.
    ///
    /// # Errors
    /// When the kernel refuses.
    fn arm(&self, pages: &crate::PageSet) -> Result<(), PortError>;
    /// About how many of the pages collected since the last call each vCPU wrote, by vCPU number; `None`
    /// if the log cannot tell.
    fn written_by_vcpu(&self) -> Option<Vec<u64>> {
        None
    }
    /// Stops logging.
    ///
    /// # Errors
    /// When the kernel refuses.
    fn stop(&self) -> Result<(), PortError>;
}

/// A guest's disks, and hints about which of their blocks are in its memory (MIG-110). A hint may be wrong.
pub trait GuestDisks: Send + Sync {
    /// `false` only if there are no hints.
    fn has_hints(&self) -> bool;
    /// The hints of `pages` by disk ID, as (page, sector) with rising pages.
    fn hints(&self, pages: Range<u64>) -> Vec<(String, Vec<(u64, u64)>)>;
    /// Adds hints, if the guest has this disk.
    fn add_hints(&self, disk: &str, runs: &[DiskRun]);
    /// `None` if the guest has no such disk, or it must not be read now.
    fn reader(&self, disk: &str) -> Option<DiskReader>;
}

/// Fills a buffer from a byte offset on. A call may never return, so this does not keep the guest or its memory alive.
pub type DiskReader = Box<dyn Fn(u64, &mut [u8]) -> std::io::Result<()> + Send>;

/// A running guest that can be paused.
pub trait Pausable: Send + Sync {
    /// Prepares the disks of a cluster's VM, so that they add at most `budget` to the downtime. Repeated until it succeeds.
    ///
    /// # Errors
    /// Why they are not ready yet.
    fn prepare_pause(&self, _budget: Duration) -> Result<(), CodedError> {
        Ok(())
    }
    /// Stops vCPUs and devices; nothing writes memory afterwards.
    ///
    /// # Errors
    /// When a vCPU does not answer; the guest is then running.
    fn pause(&self) -> Result<(), PortError>;
    /// Resumes the guest.
    ///
    /// # Errors
    /// When the guest cannot be resumed.
    fn resume(&self) -> Result<(), PortError>;
    /// Saves the state of a paused guest, without memory.
    ///
    /// # Errors
    /// When something cannot be saved.
    fn save(&self) -> Result<Vec<u8>, PortError>;
    /// Restores a state into a guest that was built the same and has not run.
    ///
    /// # Errors
    /// When the state does not fit.
    fn restore(&self, state: &[u8]) -> Result<(), PortError>;
    /// Releases what only one running guest can hold (such as locks on disks), so that a paused guest
    /// can run elsewhere; [`Pausable::resume`] takes it back. Does not block.
    ///
    /// # Errors
    /// When the kernel refuses.
    fn relinquish(&self) -> Result<(), PortError>;
    /// Takes the frames that wait for a paused guest, up to about `limit` bytes. Does not block.
    fn take_frames(&self, _limit: usize) -> Vec<NicFrame> {
        Vec::new()
    }
    /// A function that queues such frames for this guest.
    fn frame_sink(&self) -> FrameSink {
        Box::new(drop)
    }
}

/// Does not block, and does not keep the guest alive.
pub type FrameSink = Box<dyn Fn(Vec<NicFrame>) + Send + Sync>;

/// What the memory of a guest in post-copy reports.
#[derive(Debug)]
pub enum Arrival {
    /// A page fault on this page, which has not arrived. Reported again when another thread faults on
    /// it.
    Fault(u64),
    /// Page faults can no longer be handled: threads that wait for a page may wait for ever.
    Failed(PortError),
}

/// The memory of a guest that was built for post-copy and has not run.
pub trait FollowingMemory: Send + Sync {
    /// The number of pages that can only be installed together, aligned; a power of two up to 512.
    fn unit_pages(&self) -> u64;
    /// Discards the contents of `pages`, which will all be passed to
    /// [`FollowingMemory::make_absent`].
    ///
    /// # Errors
    /// When the kernel refuses; the guest must not run then.
    fn give_up(&self, pages: &crate::PageSet) -> Result<(), PortError>;
    /// Makes every access to one of `pages` wait until that page is installed, whatever it holds.
    /// `tell` is called on a thread of its own.
    ///
    /// # Errors
    /// When the kernel refuses; the guest must not run then.
    fn make_absent(
        &self,
        pages: &crate::PageSet,
        tell: Box<dyn FnMut(Arrival) + Send>,
    ) -> Result<Arc<dyn ArrivingMemory>, PortError>;
}

/// Memory in post-copy. Callable from several threads at once. A page that is present keeps its
/// content, because the guest may have written to it. `arrived` is called for each run (first page,
/// pages) that the call made present: for none, or for more pages than were passed.
pub trait ArrivingMemory: Send + Sync {
    /// Installs whole pages from `first` on and wakes the threads that wait for them.
    ///
    /// # Errors
    /// When they are not in memory, or memory is exhausted.
    fn install(
        &self,
        first: u64,
        bytes: &[u8],
        arrived: &mut dyn FnMut(u64, u64),
    ) -> Result<(), PortError>;
    /// As [`ArrivingMemory::install`], for zero pages: they take no memory until they are touched.
    ///
    /// # Errors
    /// As [`ArrivingMemory::install`].
    fn install_zeros(
        &self,
        first: u64,
        count: u64,
        arrived: &mut dyn FnMut(u64, u64),
    ) -> Result<(), PortError>;
}

/// The threads that a migration runs on.
pub trait Threads: Send + Sync + std::fmt::Debug {
    /// The calling thread, which a tokio runtime has started, works for the migration from now on.
    fn enter(&self);
    /// The calling thread ends.
    fn leave(&self);
    /// Whether guests come first where processors are scarce. Has no effect where that could not be taken back.
    fn let_guests_go_first(&self, first: bool);
}
