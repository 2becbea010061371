//! Changes of the pointer on their way from a viewer to the worker.

use std::io;
use std::sync::Mutex;

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::waiting::{Event, Pointer, Waiting};
use crate::locked;

#[derive(Default)]
struct State {
    has_driver: bool,
    waiting: Waiting,
}

/// A bounded queue, which accepts changes while there is a driver.
pub(super) struct Inbox {
    state: Mutex<State>,
    arrived: EventFd,
}

impl Inbox {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            state: Mutex::default(),
            arrived: EventFd::new(EFD_NONBLOCK)?,
        })
    }

    /// Signalled when a change arrives in the empty queue.
    pub(super) fn arrived(&self) -> &EventFd {
        &self.arrived
    }

    /// Accepts changes from now on, also while the guest is paused.
    pub(super) fn open(&self) {
        locked(&self.state).has_driver = true;
    }

    /// Returns to the state without a driver.
    pub(super) fn reset(&self) {
        *locked(&self.state) = State::default();
    }

    pub(super) fn has_driver(&self) -> bool {
        locked(&self.state).has_driver
    }

    pub(super) fn push(&self, pointer: Pointer) {
        let mut state = locked(&self.state);
        if !state.has_driver {
            return;
        }
        let was_empty = state.waiting.changes.is_empty();
        state.waiting.push(pointer);
        if was_empty {
            self.signal();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        locked(&self.state).waiting.changes.is_empty()
    }

    pub(super) fn take(&self) -> Option<Event> {
        locked(&self.state).waiting.take()
    }

    pub(super) fn content(&self) -> Waiting {
        locked(&self.state).waiting.clone()
    }

    pub(super) fn set_content(&self, waiting: Waiting) {
        locked(&self.state).waiting = waiting;
        self.signal();
    }

    /// A write fails only when the counter is full, and then the event is signalled already.
    fn signal(&self) {
        let _ = self.arrived.write(1);
    }
}
