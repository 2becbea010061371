//! Lets a device restart the machine's periodic tick, which stops while no device needs it.

use std::sync::atomic::{AtomicBool, Ordering};

/// Wakes the ticking thread at most once for each of its waits, so a guest cannot flood it.
pub(crate) struct TickRequest {
    is_armed: AtomicBool,
    wake: Box<dyn Fn() + Send + Sync>,
}

impl TickRequest {
    pub(crate) fn new(wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self {
            is_armed: AtomicBool::new(false),
            wake: Box::new(wake),
        }
    }

    /// The ticking thread calls this before it asks the devices whether they need ticks.
    pub(crate) fn arm(&self) {
        self.is_armed.store(true, Ordering::SeqCst);
    }

    /// A device calls this after a change that makes it need ticks.
    pub(crate) fn raise(&self) {
        if self.is_armed.swap(false, Ordering::SeqCst) {
            (self.wake)();
        }
    }
}

impl Default for TickRequest {
    /// A request that nobody waits for.
    fn default() -> Self {
        Self::new(|| {})
    }
}
