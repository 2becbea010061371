//! Records when the guest sent its first frame since the card became active. For the guest's peers,
//! a migration ends at that moment.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crate::locked;

/// The time of the first frame, if there was one.
#[derive(Debug, Default)]
pub(super) struct FirstFrame {
    /// Whether `at` is set. All later frames check only this.
    seen: AtomicBool,
    at: Mutex<Option<Instant>>,
}

impl FirstFrame {
    /// Clears the time; the next frame is the first.
    pub(super) fn reset(&self) {
        *locked(&self.at) = None;
        self.seen.store(false, Ordering::Release);
    }

    /// Records that a frame of the guest was sent. Returns whether it was the first.
    pub(super) fn sent(&self) -> bool {
        let is_first = !self.seen.load(Ordering::Acquire);
        if is_first {
            locked(&self.at).get_or_insert_with(Instant::now);
            self.seen.store(true, Ordering::Release);
        }
        is_first
    }

    /// The time of the first frame.
    pub(super) fn at(&self) -> Option<Instant> {
        *locked(&self.at)
    }
}
