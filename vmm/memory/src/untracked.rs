//! Controls writers of guest memory that bypass the dirty log, such as vhost-net.
//!
//! They may run only while no [`Suspension`] exists. The dirty log holds one while it is on. So does memory with
//! missing pages, because a kernel thread that waits for a page cannot be stopped.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use crate::locked;

/// A writer that bypasses the dirty log.
pub trait UntrackedWriter: Send + Sync {
    /// Returns after the last write. It must take the lock under which the writer checks
    /// [`UntrackedWriters::are_allowed`] and starts.
    fn suspend(&self);
    /// Called when the last suspension has ended. Must not block.
    fn allow(&self);
}

/// The untracked writers of one VM's memory.
#[derive(Default)]
pub struct UntrackedWriters {
    suspensions: AtomicUsize,
    writers: Mutex<Vec<Weak<dyn UntrackedWriter>>>,
}

/// Keeps vhost-net away from guest memory until it is dropped.
#[must_use]
pub struct Suspension(Arc<UntrackedWriters>);

impl UntrackedWriters {
    /// Adds a writer that has not started yet.
    pub fn register(&self, writer: Weak<dyn UntrackedWriter>) {
        locked(&self.writers).push(writer);
    }

    /// Whether no suspension is in effect.
    pub fn are_allowed(&self) -> bool {
        self.suspensions.load(Ordering::SeqCst) == 0
    }

    /// Stops all writers and waits for them.
    pub fn suspend(self: &Arc<Self>) -> Suspension {
        self.suspensions.fetch_add(1, Ordering::SeqCst);
        // Even if there is another suspension: its thread may still be waiting for them.
        self.writers().iter().for_each(|writer| writer.suspend());
        Suspension(self.clone())
    }

    fn writers(&self) -> Vec<Arc<dyn UntrackedWriter>> {
        locked(&self.writers)
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }
}

impl Drop for Suspension {
    fn drop(&mut self) {
        if self.0.suspensions.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.writers().iter().for_each(|writer| writer.allow());
        }
    }
}

/// A suspension that begins and ends through a shared reference.
#[derive(Default)]
pub struct SuspensionSlot(Mutex<Option<Suspension>>);

impl SuspensionSlot {
    /// Suspends `writers` until [`Self::end`].
    pub fn begin(&self, writers: &Arc<UntrackedWriters>) {
        *locked(&self.0) = Some(writers.suspend());
    }

    /// Ends the suspension, if there is one.
    pub fn end(&self) {
        *locked(&self.0) = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::missing::MissingMemory;
    use crate::{GuestRam, HugePages};

    #[test]
    fn vhost_is_suspended_while_pages_are_missing() {
        let ram = Arc::new(GuestRam::allocate(16 << 20, HugePages::None).unwrap());
        let writers = ram.untracked_writers();
        let missing = match MissingMemory::register(ram.clone()) {
            Ok(missing) => missing,
            Err(error) => return godwit_testkit::skipped!("no userfaultfd: {error}"),
        };
        assert!(!writers.are_allowed());
        missing.release();
        assert!(writers.are_allowed());
    }
}
