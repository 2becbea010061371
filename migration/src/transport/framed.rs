//! Frames on a bidirectional stream: the control stream and the fault stream.

use std::sync::Arc;
use std::time::Duration;

use godwit_proto::frame::{self, Frame, FrameDecoder, FrameKind, Limits};
use godwit_proto::version::VersionRange;
use quinn::{Chunk, RecvStream, SendStream};
use tokio::time::timeout;

use super::connections::Shared;
use super::error::{CloseCode, Phase, TransportError};
use super::timeouts::within;

/// The most bytes to take from the stream at once.
const READ_BYTES: usize = 64 << 10;

/// The two directions of a framed stream, which can be used independently.
#[derive(Debug)]
pub struct Framed {
    /// To the peer.
    pub sender: FrameSender,
    /// From the peer.
    pub receiver: FrameReceiver,
}

impl Framed {
    pub(super) fn new(
        phase: Phase,
        (send, receive): (SendStream, RecvStream),
        limits: Limits,
        shared: &Arc<Shared>,
    ) -> Self {
        Self {
            sender: FrameSender {
                phase,
                stream: send,
                max_payload_bytes: limits.max_payload_bytes,
                broken: false,
                shared: Arc::clone(shared),
            },
            receiver: FrameReceiver {
                phase,
                stream: receive,
                decoder: FrameDecoder::new(limits),
                rest: None,
                shared: Arc::clone(shared),
            },
        }
    }
}

/// Sends frames.
#[derive(Debug)]
pub struct FrameSender {
    phase: Phase,
    stream: SendStream,
    max_payload_bytes: u32,
    /// Whether a frame was interrupted half way, so that no other can follow.
    broken: bool,
    shared: Arc<Shared>,
}

impl FrameSender {
    /// Sends one frame. Returns when QUIC has accepted all of it, not when it has arrived.
    ///
    /// If the returned future is dropped before its end, the sender is broken.
    ///
    /// # Errors
    /// [`TransportError::Frame`] if the payload is too long; then nothing was sent. After any other
    /// error the stream is unusable.
    pub async fn send(
        &mut self,
        kind: FrameKind,
        version: u16,
        payload: &[u8],
    ) -> Result<(), TransportError> {
        let phase = self.phase;
        let bytes = frame::encode(kind, version, payload, self.max_payload_bytes)
            .map_err(|source| TransportError::Frame { phase, source })?;
        self.write(&bytes).await
    }

    /// Sends the hello, which begins the negotiation of a version.
    ///
    /// # Errors
    /// As [`FrameSender::send`].
    pub async fn send_hello(&mut self, versions: VersionRange) -> Result<(), TransportError> {
        self.write(&frame::encode_hello(versions)).await
    }

    /// Ends the stream: no frame follows.
    pub fn finish(&mut self) {
        // An error means that the stream or the connection has already ended.
        let _ = self.stream.finish();
    }

    /// Ends the stream, and waits for at most `wait` until the peer's QUIC has received all frames;
    /// returns whether it has.
    pub async fn finish_within(&mut self, wait: Duration) -> bool {
        self.finish();
        let stopped = timeout(wait, self.stream.stopped()).await;
        matches!(stopped, Ok(Ok(None)))
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), TransportError> {
        let phase = self.phase;
        if self.broken {
            return Err(TransportError::Broken { phase });
        }
        self.broken = true;
        let waited = self.shared.timeouts.stall();
        timeout(waited, self.stream.write_all(bytes))
            .await
            .map_err(|_| TransportError::Stalled { phase, waited })?
            .map_err(|error| self.shared.explain(TransportError::write(phase, error)))?;
        if let Some(cap) = &self.shared.cap {
            cap.book(bytes.len());
        }
        self.broken = false;
        Ok(())
    }
}

/// Receives frames.
#[derive(Debug)]
pub struct FrameReceiver {
    phase: Phase,
    stream: RecvStream,
    decoder: FrameDecoder,
    /// A chunk for which the decoder had no room, and the number of its bytes that are already
    /// decoded.
    rest: Option<(Chunk, usize)>,
    shared: Arc<Shared>,
}

impl FrameReceiver {
    /// The next frame, if it arrives within `wait`. A time-out or a dropped future loses nothing.
    ///
    /// # Errors
    /// [`TransportError::Stalled`] after `wait`; then the call can be repeated.
    /// [`TransportError::StreamEnded`] if the stream ended between two frames. All other errors are
    /// final.
    pub async fn receive(&mut self, wait: Duration) -> Result<Frame, TransportError> {
        within(self.phase, wait, self.next()).await
    }

    /// The next frame, however long it takes. Only the death of the peer bounds the wait.
    ///
    /// # Errors
    /// As [`FrameReceiver::receive`].
    pub async fn next(&mut self) -> Result<Frame, TransportError> {
        let phase = self.phase;
        let refused = |source| TransportError::Frame { phase, source };
        loop {
            if let Some(frame) = self.decoder.pop().map_err(refused)? {
                return Ok(frame);
            }
            if let Some((chunk, taken)) = &mut self.rest {
                *taken += self.decoder.push(&chunk.bytes[*taken..]);
                if *taken == chunk.bytes.len() {
                    self.rest = None;
                }
                continue;
            }
            let read = self.stream.read_chunk(READ_BYTES, true).await;
            match read.map_err(|error| self.shared.explain(TransportError::read(phase, error)))? {
                Some(chunk) => self.rest = Some((chunk, 0)),
                None => {
                    self.decoder.end().map_err(refused)?;
                    let code = CloseCode::Done;
                    return Err(TransportError::StreamEnded { phase, code });
                }
            }
        }
    }
}
