//! The pages that the standby lacks. The guest stalls while there are too many, which slows it to the speed of the link.

use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_proto::codes::CodedError;

use super::memory_error;
use crate::PageSet;
use crate::ports::DirtyLog;

/// Stops the vCPUs until the result is dropped.
pub type StallGuest = Box<dyn Fn() -> Box<dyn Send> + Send>;

/// A running dirty log.
pub struct DirtyPages {
    log: Arc<dyn DirtyLog>,
    pages: PageSet,
    pub(super) count: u64,
    /// The guest stalls above this count.
    pub(super) limit: u64,
    next_poll: Instant,
    stall_guest: StallGuest,
    stall: Option<Box<dyn Send>>,
}

impl DirtyPages {
    /// The shortest time between two readings of the log. A vCPU can dirty about 10 MiB in it.
    pub const POLL_INTERVAL: Duration = Duration::from_millis(5);

    /// Starts the log of a guest with `pages` pages, which are all dirty.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn start(
        log: Arc<dyn DirtyLog>,
        pages: u64,
        stall_guest: StallGuest,
    ) -> Result<Self, CodedError> {
        let dirty = Self {
            log,
            pages: PageSet::full(pages),
            count: pages,
            limit: u64::MAX,
            next_poll: Instant::now(),
            stall_guest,
            stall: None,
        };
        dirty.log.start().map_err(|error| memory_error(&*error))?;
        Ok(dirty)
    }

    /// Stalls or continues the guest, and returns a recent count.
    pub(super) fn poll(&mut self) -> Result<u64, CodedError> {
        if Instant::now() >= self.next_poll {
            self.collect()?;
        }
        if self.count > self.limit {
            self.stall.get_or_insert_with(&self.stall_guest);
        } else {
            self.stall = None;
        }
        Ok(self.count)
    }

    /// Adds pages that were taken, but not sent.
    pub(super) fn add(&mut self, pages: &PageSet) {
        self.pages.union(pages);
    }

    /// Returns the current count.
    pub(super) fn collect(&mut self) -> Result<u64, CodedError> {
        self.log
            .collect(&mut self.pages)
            .map_err(|error| memory_error(&*error))?;
        self.count = self.pages.count();
        self.next_poll = Instant::now() + Self::POLL_INTERVAL;
        Ok(self.count)
    }

    /// Removes up to `most` pages that are not `hot`, for the caller to read. A stalled guest stays so.
    pub(super) fn take_cold(&mut self, hot: &PageSet, most: u64) -> Result<PageSet, CodedError> {
        self.collect()?;
        let mut taken = self.pages.clone();
        taken.subtract(hot);
        let pages = taken.runs().flat_map(|(first, count)| first..first + count);
        let end = pages.take(most as usize).last().map_or(0, |last| last + 1);
        taken.remove_run(end, u64::MAX);
        self.log
            .arm(&taken)
            .map_err(|error| memory_error(&*error))?;
        self.pages.subtract(&taken);
        Ok(taken)
    }

    /// Removes all pages, for the caller to read. Those in `hot` are not write-protected, so the log may report them again.
    pub(super) fn take(&mut self, hot: &PageSet) -> Result<PageSet, CodedError> {
        self.collect()?;
        let taken = self.pages.clone();
        self.pages.subtract(hot);
        self.log
            .arm(&self.pages)
            .map_err(|error| memory_error(&*error))?;
        self.pages.clear();
        (self.count, self.stall) = (0, None);
        Ok(taken)
    }
}

impl Drop for DirtyPages {
    fn drop(&mut self) {
        self.stall = None;
        if let Err(error) = self.log.stop() {
            tracing::warn!(%error, "cannot stop the dirty log");
        }
    }
}
