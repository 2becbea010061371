//! The standby's end of the bulk stream. After seeding, memory changes only by whole checkpoints.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use godwit_proto::codes::CodedError;
use godwit_proto::migrate::Offer;

use super::{
    COMMIT, HEADER_BYTES, MAX_CHECKPOINT_BYTES, PAGES, SEED, STATE_BYTES, STATE_PAGES,
    disk_requests, parse_header, violation,
};
use crate::disk_pages::Filler;
use crate::driver::digest_seed;
use crate::locked;
use crate::page::{BatchReader, DigestTable, PAGE_VERSIONS, PageDecoder};
use crate::ports::{GuestDisks, GuestMemory, PAGE_BYTES, PortError};
use crate::transport::{BulkReceiver, Framed};

/// The part of the buffer that stays allocated between checkpoints.
const KEPT_BYTES: usize = 32 << 20;

/// Receives a VM's memory and checkpoints. After an error, its copy of the VM is unusable.
pub struct CheckpointReceiver {
    input: Input,
    image: Image,
    batches: BatchReader,
    decoder: PageDecoder,
    digests: Arc<DigestTable>,
    /// Present in the first round of seeding.
    filler: Arc<Mutex<Option<Filler>>>,
    is_seeding: bool,
    buffer: Vec<u8>,
    buffered_state_bytes: usize,
    state_bytes: usize,
}

impl CheckpointReceiver {
    /// A receiver that writes the VM of `offer` to `memory`.
    #[must_use]
    pub fn new(offer: &Offer, memory: Arc<dyn GuestMemory>, bulk: BulkReceiver) -> Self {
        let image = Image {
            memory,
            state: Mutex::new(vec![0; STATE_BYTES]),
        };
        let digests = Arc::new(DigestTable::new(image.pages(), digest_seed(offer)));
        Self {
            input: Input {
                bulk,
                chunk: [Bytes::new()],
            },
            batches: BatchReader::new(PAGE_VERSIONS.newest(), image.pages()),
            decoder: PageDecoder::new(digests.clone()),
            digests,
            filler: Arc::default(),
            image,
            is_seeding: true,
            buffer: Vec::new(),
            buffered_state_bytes: 0,
            state_bytes: 0,
        }
    }

    /// Reads from `disks` what the primary asks for on `stream`, during the first round. The result must be run as a task.
    pub fn read_disks(
        &self,
        disks: Arc<dyn GuestDisks>,
        stream: Framed,
    ) -> impl Future<Output = ()> + use<> {
        let (answer, answers) = tokio::sync::mpsc::unbounded_channel();
        let (memory, digests) = (self.image.memory.clone(), self.digests.clone());
        *locked(&self.filler) = Some(Filler::new(memory, digests, disks, move |found| {
            drop(answer.send(found));
        }));
        let serving = disk_requests::serve(stream, self.filler.clone(), answers);
        async move { _ = serving.await }
    }

    /// Buffers the next checkpoint, and returns the number that it claims. `None` if the stream ends first.
    ///
    /// # Errors
    /// The stream is invalid, or memory cannot be written.
    pub async fn receive(&mut self) -> Result<Option<u64>, CodedError> {
        while let Some((kind, length, number)) = self.input.header().await {
            self.is_seeding &= kind == SEED;
            if !self.is_seeding {
                *locked(&self.filler) = None;
            }
            match kind {
                SEED if !self.is_seeding => return Err(violation("pages outside a checkpoint")),
                SEED | PAGES if length <= MAX_CHECKPOINT_BYTES - self.buffer.len() => {}
                COMMIT if length <= STATE_BYTES => {
                    self.buffered_state_bytes = length;
                    return Ok(Some(number));
                }
                _ => return Err(violation("a segment is unknown or too large")),
            }
            if self.input.append(length, &mut self.buffer).await.is_none() {
                break;
            }
            if self.is_seeding {
                self.apply()?;
            }
        }
        Ok(None)
    }

    /// Applies the checkpoint that [`Self::receive`] has just returned.
    ///
    /// # Errors
    /// It is damaged, or memory cannot be written.
    pub fn apply(&mut self) -> Result<(), CodedError> {
        let mut rest = &self.buffer[..];
        while !rest.is_empty() {
            let batch = self.batches.next(&mut rest);
            let batch = batch.map_err(|error| CodedError::from_error(error.code(), &error))?;
            let batch = batch.ok_or_else(|| violation("a batch of pages is truncated"))?;
            if batch.header.round > 0 && self.is_seeding {
                // It may have the pages of unanswered requests (MIG-112).
                *locked(&self.filler) = None;
            }
            let applied = self.decoder.apply(&batch, &self.image);
            applied.map_err(|error| CodedError::from_error(error.code(), &error))?;
        }
        self.state_bytes = self.buffered_state_bytes;
        self.buffer.clear();
        self.buffer.shrink_to(KEPT_BYTES);
        Ok(())
    }

    /// The device state of the last checkpoint that was applied.
    #[must_use]
    pub fn state(&self) -> Vec<u8> {
        locked(&self.image.state)[..self.state_bytes].to_vec()
    }
}

impl Drop for CheckpointReceiver {
    fn drop(&mut self) {
        *locked(&self.filler) = None;
    }
}

/// Its methods return `None` at the end of the stream. The control connection reports the reason.
struct Input {
    bulk: BulkReceiver,
    chunk: [Bytes; 1],
}

impl Input {
    async fn header(&mut self) -> Option<(u32, usize, u64)> {
        let mut bytes = Vec::new();
        self.append(HEADER_BYTES, &mut bytes).await?;
        bytes.try_into().ok().map(parse_header)
    }

    async fn append(&mut self, mut length: usize, to: &mut Vec<u8>) -> Option<()> {
        while length > 0 {
            if self.chunk[0].is_empty() && self.bulk.read_chunks(&mut self.chunk).await.ok()? == 0 {
                return None;
            }
            let taken = length.min(self.chunk[0].len());
            to.extend_from_slice(&self.chunk[0].split_to(taken));
            length -= taken;
        }
        Some(())
    }
}

/// The memory, followed by the device state. No valid run of pages is in both.
struct Image {
    memory: Arc<dyn GuestMemory>,
    state: Mutex<Vec<u8>>,
}

impl Image {
    fn with_state(
        &self,
        page: u64,
        length: usize,
        act: impl FnOnce(&mut [u8]),
    ) -> Result<(), PortError> {
        let mut state = locked(&self.state);
        let from = page as usize * PAGE_BYTES;
        act(state
            .get_mut(from..from + length)
            .ok_or("they are outside the device state")?);
        Ok(())
    }
}

impl GuestMemory for Image {
    fn pages(&self) -> u64 {
        self.memory.pages() + STATE_PAGES
    }

    fn read(&self, first: u64, bytes: &mut [u8]) -> Result<(), PortError> {
        match first.checked_sub(self.memory.pages()) {
            Some(page) => self.with_state(page, bytes.len(), |state| bytes.copy_from_slice(state)),
            None => self.memory.read(first, bytes),
        }
    }

    fn write(&self, first: u64, bytes: &[u8]) -> Result<(), PortError> {
        match first.checked_sub(self.memory.pages()) {
            Some(page) => self.with_state(page, bytes.len(), |state| state.copy_from_slice(bytes)),
            None => self.memory.write(first, bytes),
        }
    }

    fn write_zeros(&self, first: u64, count: u64) -> Result<(), PortError> {
        match first.checked_sub(self.memory.pages()) {
            Some(page) => self.with_state(page, count as usize * PAGE_BYTES, |state| state.fill(0)),
            None => self.memory.write_zeros(first, count),
        }
    }

    fn is_untouched(&self, first: u64, count: u64) -> bool {
        first + count <= self.memory.pages() && self.memory.is_untouched(first, count)
    }
}
