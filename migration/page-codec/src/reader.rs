//! Splits the bytes of a bulk stream into batches of pages.
//!
//! No I/O: the caller passes in the received bytes, in pieces of any size. The reader keeps at most
//! one batch, and allocates memory for it only after the header has passed every check: 36 bytes,
//! then up to 20 KiB of list and 256 KiB of payload. After an error it returns the same error for
//! ever.

use bytes::{Buf, BufMut};

use super::payload::Payload;
use super::wire::{self, BatchHeader, BatchKind, HEADER_BYTES, MAX_PAGES, Run, WireError};

/// A complete batch. Its lengths, order and pages are checked; its content is not.
#[derive(Debug)]
pub struct Batch<'a> {
    /// The header.
    pub header: BatchHeader,
    /// The pages, rising and within the guest's memory.
    pub runs: &'a [Run],
    pub(crate) list: &'a [u8],
    pub(crate) payload: &'a Payload,
}

impl Batch<'_> {
    /// Bytes on the wire.
    #[must_use]
    pub fn wire_bytes(&self) -> u64 {
        (HEADER_BYTES + self.list.len() + self.payload.len()) as u64
    }
}

/// Reads one bulk stream.
#[derive(Debug)]
pub struct BatchReader {
    version: u16,
    guest_pages: u64,
    sequence: u64,
    round: u32,
    header: Option<BatchHeader>,
    /// The header while it is incomplete, then the list.
    buffer: Vec<u8>,
    payload: Payload,
    runs: Vec<Run>,
    taken: bool,
    failed: Option<WireError>,
}

impl BatchReader {
    /// A reader for a stream of this version, for a guest with `guest_pages` pages.
    #[must_use]
    pub fn new(version: u16, guest_pages: u64) -> Self {
        Self {
            version,
            guest_pages: guest_pages.min(MAX_PAGES),
            sequence: 0,
            round: 0,
            header: None,
            buffer: Vec::new(),
            payload: Payload::default(),
            runs: Vec::new(),
            taken: false,
            failed: None,
        }
    }

    /// Takes bytes from the front of `input` up to the end of a batch, and returns that batch;
    /// `None` when `input` is empty and the batch is not complete. Raw pages are not copied out of
    /// [`Bytes`](bytes::Bytes).
    ///
    /// # Errors
    /// When the bytes are not a valid batch; the stream is then unusable.
    pub fn next<'a>(&'a mut self, input: &mut impl Buf) -> Result<Option<Batch<'a>>, WireError> {
        if let Some(failed) = &self.failed {
            return Err(failed.clone());
        }
        match self.fill(input) {
            Ok(None) => Ok(None),
            Ok(Some(header)) => {
                self.taken = true;
                Ok(Some(Batch {
                    header,
                    runs: &self.runs,
                    list: &self.buffer,
                    payload: &self.payload,
                }))
            }
            Err(error) => {
                (self.buffer, self.runs) = (Vec::new(), Vec::new());
                self.payload = Payload::default();
                self.failed = Some(error.clone());
                Err(error)
            }
        }
    }

    /// Checks the end of the stream; to be called when the stream has ended.
    ///
    /// # Errors
    /// When the stream ended within a batch, or had failed before.
    pub fn finish(self) -> Result<(), WireError> {
        if let Some(failed) = self.failed {
            return Err(failed);
        }
        match self.missing() {
            _ if self.taken || self.header.is_none() && self.buffer.is_empty() => Ok(()),
            missing => Err(WireError::CutOff { missing }),
        }
    }

    /// Bytes that the buffered batch takes, at most about 300 KiB. That excludes the rest of the caller's buffers, of
    /// which it keeps up to 21 alive.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.buffer.capacity()
            + self.payload.memory_bytes()
            + self.runs.capacity() * size_of::<Run>()
    }

    fn fill(&mut self, input: &mut impl Buf) -> Result<Option<BatchHeader>, WireError> {
        if std::mem::take(&mut self.taken) {
            self.header = None;
            self.buffer.clear();
            self.payload.clear();
        }
        if self.header.is_none() {
            self.buffer.put(input.take(self.missing()));
            let Ok(bytes) = self.buffer[..].try_into() else {
                return Ok(None);
            };
            self.header = Some(self.read_header(bytes)?);
            self.buffer.clear();
        }
        let Some(header) = self.header else {
            return Ok(None);
        };
        let list_left = usize::from(header.list_bytes) - self.buffer.len();
        self.buffer.put(input.take(list_left));
        let payload_left = header.payload_bytes as usize - self.payload.len();
        match header.kind {
            BatchKind::Raw => self.payload.take_pages(input, payload_left),
            BatchKind::Direct => self.payload.take(input, payload_left),
            _ => self.payload.copy_from(input, payload_left),
        }
        if self.missing() > 0 {
            return Ok(None);
        }
        wire::read_list(&self.buffer, &header, self.guest_pages, &mut self.runs)?;
        self.sequence += 1;
        self.round = header.round;
        Ok(Some(header))
    }

    fn missing(&self) -> usize {
        let whole = self
            .header
            .map_or(HEADER_BYTES, |header| header.body_bytes());
        whole - self.buffer.len() - self.payload.len()
    }

    fn read_header(&self, bytes: &[u8; HEADER_BYTES]) -> Result<BatchHeader, WireError> {
        let header = BatchHeader::read(bytes, self.version, self.guest_pages)?;
        if header.sequence != self.sequence {
            let (found, expected) = (header.sequence, self.sequence);
            return Err(WireError::Sequence { found, expected });
        }
        if header.round < self.round {
            let (found, last) = (header.round, self.round);
            return Err(WireError::Round { found, last });
        }
        debug_assert!(header.kind != BatchKind::Zeros || header.payload_bytes == 0);
        Ok(header)
    }
}
