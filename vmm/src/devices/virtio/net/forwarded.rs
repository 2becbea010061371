//! The frames that a migration's source has received for the guest. The first receive queue delivers them before those of the
//! tap. Its worker serves it for the first second, also where vhost-net is available.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use vmm_sys_util::eventfd::EventFd;

use super::config::{HEADER_BYTES, MAX_FRAME_BYTES};
use crate::locked;

/// Bounds what a source can make this process keep.
const MAX_BYTES: usize = 2 << 20;

#[derive(Default)]
pub(super) struct Forwarded {
    state: Mutex<State>,
    /// Spares all other frames the lock.
    has_frames: AtomicBool,
}

#[derive(Default)]
struct State {
    frames: VecDeque<Vec<u8>>,
    /// Of all frames so far.
    bytes: usize,
    kick: Option<EventFd>,
}

impl Forwarded {
    /// Sets the doorbell of the worker that delivers the frames.
    pub(super) fn attach(&self, kick: Option<EventFd>) {
        locked(&self.state).kick = kick;
    }

    /// Drops what the worker has left, which would be stale for the next one.
    pub(super) fn detach(&self) {
        let mut state = locked(&self.state);
        (state.kick, state.frames) = (None, VecDeque::new());
    }

    pub(super) fn push(&self, frame: Vec<u8>) {
        let mut state = locked(&self.state);
        state.bytes += frame.len();
        if state.bytes > MAX_BYTES
            || !(1..=MAX_FRAME_BYTES).contains(&frame.len().saturating_sub(HEADER_BYTES))
        {
            return;
        }
        state.frames.push_back(frame);
        self.has_frames.store(true, Ordering::Release);
        if let Some(kick) = &state.kick {
            // A write fails only when the counter is full, and then the worker is awake already.
            let _ = kick.write(1);
        }
    }

    pub(super) fn has_frames(&self) -> bool {
        self.has_frames.load(Ordering::Acquire)
    }

    pub(super) fn pop(&self) -> Option<Vec<u8>> {
        let mut state = self.has_frames().then(|| locked(&self.state))?;
        self.has_frames
            .store(state.frames.len() > 1, Ordering::Release);
        state.frames.pop_front()
    }
}
