//! Decodes frames from a stream that arrives in pieces of any size.

use super::{Frame, FrameError, HEADER_BYTES, Limits};

/// Collects bytes and returns frames. Buffers at most one frame of the largest size.
///
/// ```ignore
#[doc = include_str!("../../tests/wire/examples/frame_decoder.rs")]
/// ```
#[derive(Debug)]
pub struct FrameDecoder {
    limits: Limits,
    buffer: Vec<u8>,
    /// Bytes at the start of `buffer` that are already decoded.
    taken: usize,
    /// The error after which nothing more can be read.
    failed: Option<FrameError>,
}

impl FrameDecoder {
    /// A decoder for the start of a stream.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            buffer: Vec::new(),
            taken: 0,
            failed: None,
        }
    }

    /// Takes bytes from the front of `bytes`, as many as fit, and returns their number.
    ///
    /// After [`FrameDecoder::pop`] has returned `Ok(None)`, at least one byte of a nonempty slice
    /// is taken. After an error all bytes are taken and dropped.
    pub fn push(&mut self, bytes: &[u8]) -> usize {
        if self.failed.is_some() {
            return bytes.len();
        }
        self.buffer.drain(..self.taken);
        self.taken = 0;
        let capacity = HEADER_BYTES + self.limits.max_payload_bytes as usize;
        let fitting = bytes.len().min(capacity - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..fitting]);
        fitting
    }

    /// The next frame; `None` if more bytes are needed. Unknown optional frames are skipped.
    ///
    /// # Errors
    /// Any [`FrameError`] except [`FrameError::Truncated`]; all later calls return the same error.
    pub fn pop(&mut self) -> Result<Option<Frame>, FrameError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        loop {
            match super::decode(&self.buffer[self.taken..], &self.limits) {
                Ok((frame, length)) => {
                    self.taken += length;
                    if frame.is_some() {
                        return Ok(frame);
                    }
                }
                Err(FrameError::Truncated { .. }) => return Ok(None),
                Err(error) => {
                    self.buffer = Vec::new();
                    self.taken = 0;
                    self.failed = Some(error.clone());
                    return Err(error);
                }
            }
        }
    }

    /// Checks the end of the stream; to be called when the stream has ended and every frame was
    /// popped.
    ///
    /// # Errors
    /// [`FrameError::Truncated`] if the stream ended within a frame, or an earlier error.
    pub fn end(&self) -> Result<(), FrameError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let rest = &self.buffer[self.taken..];
        if rest.is_empty() {
            Ok(())
        } else {
            super::decode(rest, &self.limits).map(drop)
        }
    }

    /// Ends the framing and returns the bytes that belong to no frame: for a stream that changes
    /// its protocol after a frame, as for a console.
    #[must_use]
    pub fn into_rest(mut self) -> Vec<u8> {
        self.buffer.drain(..self.taken);
        self.buffer
    }
}
