//! Buffers input between its source and the receive queue.

use std::collections::VecDeque;
use std::io;
use std::sync::Mutex;

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use crate::devices::terminal::InputPort;
use crate::locked;

/// Most bytes of input that are buffered for the driver.
pub(super) const CAPACITY: usize = 64 << 10;

#[derive(Default)]
struct State {
    bytes: VecDeque<u8>,
    /// Whether input is accepted.
    open: bool,
    /// An offer was not accepted completely.
    wanted: bool,
}

/// A bounded queue of bytes, initially closed.
pub(super) struct Inbox {
    state: Mutex<State>,
    arrived: EventFd,
    space: EventFd,
}

impl Inbox {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            state: Mutex::default(),
            arrived: EventFd::new(EFD_NONBLOCK)?,
            space: EventFd::new(EFD_NONBLOCK)?,
        })
    }

    /// Signalled when input arrives in the empty queue.
    pub(super) fn arrived(&self) -> &EventFd {
        &self.arrived
    }

    /// Accepts input from now on.
    pub(super) fn open(&self) {
        let mut state = locked(&self.state);
        state.open = true;
        if std::mem::take(&mut state.wanted) {
            signal(&self.space);
        }
    }

    /// Stops accepting input; after this call the content can only shrink.
    pub(super) fn close(&self) {
        locked(&self.state).open = false;
    }

    /// Appends all of `bytes` or nothing, even while the queue is closed.
    pub(super) fn push(&self, bytes: &[u8]) -> bool {
        let mut state = locked(&self.state);
        let fits = state.bytes.len() + bytes.len() <= CAPACITY;
        if fits {
            state.bytes.extend(bytes);
            signal(&self.arrived);
        }
        fits
    }

    /// Moves up to `limit` bytes of the content to the end of `into`.
    pub(super) fn take(&self, limit: usize, into: &mut Vec<u8>) {
        let mut state = locked(&self.state);
        let count = limit.min(state.bytes.len());
        into.extend(state.bytes.drain(..count));
        if state.open && count > 0 && std::mem::take(&mut state.wanted) {
            signal(&self.space);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        locked(&self.state).bytes.is_empty()
    }

    /// A copy of the content, oldest first.
    pub(super) fn content(&self) -> Vec<u8> {
        locked(&self.state).bytes.iter().copied().collect()
    }

    /// Replaces the content by at most [`CAPACITY`] bytes.
    pub(super) fn set_content(&self, bytes: Vec<u8>) {
        assert!(bytes.len() <= CAPACITY);
        locked(&self.state).bytes = bytes.into();
        signal(&self.arrived);
    }
}

impl InputPort for Inbox {
    fn offer(&self, bytes: &[u8]) -> usize {
        let mut state = locked(&self.state);
        let room = match state.open {
            true => CAPACITY - state.bytes.len(),
            false => 0,
        };
        let taken = room.min(bytes.len());
        let was_empty = state.bytes.is_empty();
        state.bytes.extend(&bytes[..taken]);
        state.wanted |= taken < bytes.len();
        if was_empty && taken > 0 {
            signal(&self.arrived);
        }
        taken
    }

    fn space(&self) -> &EventFd {
        &self.space
    }
}

/// A write fails only when the counter is full, and then the event is signalled already.
fn signal(event: &EventFd) {
    let _ = event.write(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inbox_takes_what_fits_while_it_is_open_and_says_when_there_is_room() {
        let inbox = Inbox::new().unwrap();
        assert_eq!(inbox.offer(b"x"), 0);
        inbox.open();
        assert_eq!(inbox.space().read().unwrap(), 1);
        assert_eq!(inbox.offer(&vec![7; CAPACITY - 1]), CAPACITY - 1);
        assert_eq!(inbox.offer(b"ab"), 1);
        assert_eq!(inbox.arrived().read().unwrap(), 1);
        assert!(inbox.space().read().is_err());
        let mut taken = Vec::new();
        inbox.take(10, &mut taken);
        assert_eq!(taken, [7; 10]);
        assert_eq!(inbox.space().read().unwrap(), 1);
        inbox.close();
        assert_eq!(inbox.offer(b"c"), 0);
        assert_eq!(inbox.content().len(), CAPACITY - 10);
        assert_eq!(inbox.content().last(), Some(&b'a'));
    }
}
