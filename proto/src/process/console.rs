//! Console sessions, which can continue in another VM process (PROC-33).

use rkyv::{Archive, Deserialize, Serialize};

use super::ConsoleKind;

/// A client's connection to a console. Its input is raw bytes, and it receives [`ConsoleEvent`]s.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ConsoleSession {
    /// A random number, by which a process recognizes a client that reconnects.
    pub id: u64,
    /// The console.
    pub which: ConsoleKind,
    /// The content of the last [`ConsoleEvent::HandedOver`]; empty at first.
    pub state: Vec<u8>,
}

/// A message to the client of a session: a type (u8), a number (u64), a length (u32) and that many bytes, in little-endian order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsoleEvent<'a> {
    /// The first event, if the session is new to this process.
    Started,
    /// How many bytes of input this process has accepted in total. It is the first event after a reconnect.
    Accepted(u64),
    /// Output, and its offset in all output of this process.
    Output(u64, &'a [u8]),
    /// The last event: the VM has left, and the session can continue in its next process with this state.
    HandedOver(&'a [u8]),
}

/// An event has an unknown type, or is too long.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the VM process sent an invalid console event")]
pub struct InvalidEvent;

impl<'a> ConsoleEvent<'a> {
    /// The most bytes of output or state in one event.
    pub const MAX_BYTES: usize = 64 << 10;

    /// The event's bytes.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let (kind, number, bytes): (u8, u64, &[u8]) = match self {
            Self::Started => (0, 0, &[]),
            Self::Accepted(total) => (1, total, &[]),
            Self::Output(offset, bytes) => (2, offset, bytes),
            Self::HandedOver(state) => (3, 0, state),
        };
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        [
            &[kind][..],
            &number.to_le_bytes(),
            &length.to_le_bytes(),
            bytes,
        ]
        .concat()
    }

    /// Takes the first event off `input`, if it is complete.
    ///
    /// # Errors
    /// [`InvalidEvent`].
    pub fn decode(input: &mut &'a [u8]) -> Result<Option<Self>, InvalidEvent> {
        let Some((&[kind, number @ .., l0, l1, l2, l3], rest)) = input.split_first_chunk::<13>()
        else {
            return Ok(None);
        };
        let length = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        if length > Self::MAX_BYTES {
            return Err(InvalidEvent);
        }
        let Some((bytes, rest)) = rest.split_at_checked(length) else {
            return Ok(None);
        };
        *input = rest;
        Ok(Some(match kind {
            0 => Self::Started,
            1 => Self::Accepted(u64::from_le_bytes(number)),
            2 => Self::Output(u64::from_le_bytes(number), bytes),
            3 => Self::HandedOver(bytes),
            _ => return Err(InvalidEvent),
        }))
    }
}
