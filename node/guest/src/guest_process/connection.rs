//! One end of a connection that carries frames over a Unix socket, each with a time limit.
//!
//! Between two frames the peer may be silent for ever. A peer that stops within a frame is
//! disconnected. A connection keeps at most one frame of the largest size.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::frame::{self, Frame, FrameDecoder, FrameError, FrameKind, Limits};
use godwit_proto::process::MessageError;
use godwit_proto::version::{VersionError, VersionRange};

use godwit_system::wait::{self, Watched};

use super::stuck_exit::has_only_stuck_calls;

/// Limit for receiving a frame, from its first byte to its last, and for sending one.
pub const FRAME_TIME: Duration = Duration::from_secs(10);
/// How often a client that waits for a response checks whether the VM process has exited.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes read at once.
const CHUNK: usize = 16 << 10;

/// Why a connection cannot be used any more.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The socket failed.
    #[error("connection failed")]
    Io(#[from] io::Error),
    /// The peer sent bytes that are not a frame.
    #[error("protocol violation by the peer")]
    Frame(#[from] FrameError),
    /// The peer sent a frame that holds no valid message.
    #[error("protocol violation by the peer")]
    Message(#[from] MessageError),
    /// The peer and this build have no version of the protocol in common.
    #[error("incompatible protocol versions")]
    Version(#[from] VersionError),
    /// The peer sent a message before its hello.
    #[error("expected a hello from the peer, but received a {found:?} frame")]
    NoHello {
        /// The kind of frame that it sent.
        found: FrameKind,
    },
    /// The peer took too long.
    #[error("the peer did not {what} within {} s", .within.as_secs())]
    TooSlow {
        /// The action that the peer did not finish.
        what: &'static str,
        /// The time limit.
        within: Duration,
    },
    /// The peer closed its end.
    #[error("the peer closed the connection")]
    Closed,
}

impl ConnectionError {
    /// The error's code.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Io(_) | Self::Closed => ErrorCode::Other,
            _ => ErrorCode::PeerProtocol,
        }
    }

    /// The error as reported to users and to the peer.
    #[must_use]
    pub fn coded(&self) -> CodedError {
        let coded = CodedError::from_error(self.code(), self);
        match self {
            Self::Version(_) => coded.with_fix("use the same version of godwit on both sides"),
            Self::Io(_) | Self::Closed => {
                coded.with_fix("check that the VM process is still running")
            }
            Self::TooSlow { .. } => coded.with_fix("try again when the host is less busy"),
            _ => coded.with_fix("make sure that only godwit connects to this socket"),
        }
    }
}

/// The result of a wait for a frame.
#[derive(Debug)]
pub(crate) enum Received {
    /// A frame.
    Frame(Frame),
    /// The peer closed the stream between two frames.
    Closed,
    /// The `wake` descriptor became readable.
    Woken,
}

/// A connection that carries frames.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: UnixStream,
    decoder: FrameDecoder,
    /// Bytes that were read from the stream and not yet taken by the decoder.
    unread: Vec<u8>,
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl Connection {
    /// Carries frames over `stream`, those received within `limits`.
    pub(crate) fn new(stream: UnixStream, limits: Limits) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream,
            decoder: FrameDecoder::new(limits),
            unread: Vec::new(),
        })
    }

    /// Sends whole frames.
    pub(crate) fn send(&mut self, mut bytes: &[u8]) -> Result<(), ConnectionError> {
        let deadline = Instant::now() + FRAME_TIME;
        while !bytes.is_empty() {
            match (&self.stream).write(bytes) {
                Ok(0) => return Err(ConnectionError::Closed),
                Ok(written) => bytes = &bytes[written..],
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let [room] = wait::ready([Watched::writable(&self.stream)], Some(deadline))?;
                    if !room {
                        return Err(ConnectionError::TooSlow {
                            what: "read a message",
                            within: FRAME_TIME,
                        });
                    }
                }
                Err(error) if error.kind() == ErrorKind::BrokenPipe => {
                    return Err(ConnectionError::Closed);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Receives the next frame. It may begin any time until `idle`, and must then be complete within
    /// [`FRAME_TIME`]. `wake` ends the wait between two frames.
    pub(crate) fn receive(
        &mut self,
        wake: Option<BorrowedFd<'_>>,
        idle: Option<Duration>,
    ) -> Result<Received, ConnectionError> {
        let began = Instant::now();
        let mut frame_began = None;
        loop {
            if let Some(frame) = self.pop()? {
                return Ok(Received::Frame(frame));
            }
            let within_frame = self.decoder.end().is_err();
            if within_frame {
                frame_began.get_or_insert_with(Instant::now);
            }
            let (what, from, within) = match frame_began {
                Some(from) => ("finish a message", from, Some(FRAME_TIME)),
                None => ("send a message", began, idle),
            };
            // `wake` does not interrupt a frame: the frame has its own time limit.
            let wake = wake.filter(|_| !within_frame);
            let other = wake.unwrap_or(self.stream.as_fd());
            let watched = [Watched::readable(&self.stream), Watched::readable(&other)];
            match wait::ready(watched, within.map(|within| from + within))? {
                [false, true] if wake.is_some() => return Ok(Received::Woken),
                [false, false] => {
                    let within = within.unwrap_or_default();
                    return Err(ConnectionError::TooSlow { what, within });
                }
                // `poll` checks one descriptor after the other, so data that arrives meanwhile shows only
                // at the second.
                [true, _] | [false, true] => {}
            }
            if !self.read()? {
                self.decoder.end()?;
                return Ok(Received::Closed);
            }
        }
    }

    /// As [`Connection::receive`], from a VM process. One that a hanging disk keeps from exiting does not close its sockets.
    pub(crate) fn receive_from_vm(
        &mut self,
        wake: Option<BorrowedFd<'_>>,
        within: Duration,
    ) -> Result<Received, ConnectionError> {
        let began = Instant::now();
        loop {
            let left = within.saturating_sub(began.elapsed());
            match self.receive(wake, Some(left.min(EXIT_CHECK_INTERVAL))) {
                Err(ConnectionError::TooSlow { what, .. }) if self.decoder.end().is_ok() => {
                    let peer = godwit_system::process_ids::peer(&self.stream);
                    if peer.is_ok_and(|pid| has_only_stuck_calls(pid.as_raw_nonzero().get())) {
                        return Ok(Received::Closed);
                    }
                    if left <= EXIT_CHECK_INTERVAL {
                        return Err(ConnectionError::TooSlow { what, within });
                    }
                }
                result => return result,
            }
        }
    }

    /// The stream, for another use, and the bytes that were received after the last frame.
    pub(crate) fn into_stream(self) -> (UnixStream, Vec<u8>) {
        let mut rest = self.decoder.into_rest();
        rest.extend(self.unread);
        (self.stream, rest)
    }

    /// Uses the stream for something other than frames; it blocks meanwhile. The peer must not have sent
    /// anything unasked, because those bytes would already be in the buffer.
    pub(crate) fn aside<T>(
        &mut self,
        act: impl FnOnce(&UnixStream) -> io::Result<T>,
    ) -> io::Result<T> {
        self.stream.set_nonblocking(false)?;
        let done = act(&self.stream);
        self.stream.set_nonblocking(true)?;
        done
    }

    /// Sends the versions that this build speaks.
    pub(crate) fn send_hello(&mut self, versions: VersionRange) -> Result<(), ConnectionError> {
        self.send(&frame::encode_hello(versions))
    }

    /// Waits for the peer's hello and settles on a version.
    pub(crate) fn receive_hello(&mut self, ours: VersionRange) -> Result<u16, ConnectionError> {
        match self.receive(None, Some(FRAME_TIME))? {
            Received::Frame(frame) if frame.kind == FrameKind::Hello => {
                Ok(ours.settle(VersionRange::from_bytes(&frame.payload)?)?)
            }
            Received::Frame(frame) => Err(ConnectionError::NoHello { found: frame.kind }),
            Received::Closed | Received::Woken => Err(ConnectionError::Closed),
        }
    }

    fn pop(&mut self) -> Result<Option<Frame>, ConnectionError> {
        loop {
            if let Some(frame) = self.decoder.pop()? {
                return Ok(Some(frame));
            }
            if self.unread.is_empty() {
                return Ok(None);
            }
            let taken = self.decoder.push(&self.unread);
            self.unread.drain(..taken);
        }
    }

    /// Reads the bytes that are available; false at the end of the stream.
    fn read(&mut self) -> io::Result<bool> {
        let mut chunk = [0; CHUNK];
        match (&self.stream).read(&mut chunk) {
            Ok(0) => Ok(false),
            Ok(length) => {
                self.unread.extend_from_slice(&chunk[..length]);
                Ok(true)
            }
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::Interrupted => Ok(true),
                // The peer closed its end without reading all that was sent.
                ErrorKind::ConnectionReset => Ok(false),
                _ => Err(error),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use godwit_proto::process::{REQUEST_LIMITS, VERSIONS};

    /// The response may arrive at any moment of the wait, also while the kernel checks the
    /// descriptors.
    #[test]
    fn whoever_waits_for_nothing_else_is_not_woken_by_an_answer() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let greet = |stream: UnixStream| {
            let mut connection = Connection::new(stream, REQUEST_LIMITS).unwrap();
            for turn in 0..50_000 {
                connection.send_hello(VERSIONS).unwrap();
                let settled = connection.receive_hello(VERSIONS);
                assert!(settled.is_ok(), "turn {turn}: {settled:?}");
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(|| greet(theirs));
            greet(ours);
        });
    }
}
