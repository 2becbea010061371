//! The output of the encoder, in parts to be sent one after the other.
//!
//! Blocks that are sent raw stay in the buffer into which they were read. The buffers are used again
//! and again, so that they stay in the processor's cache and are not cleared for each block.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::wire::MAX_BLOCK_PAGES;
use crate::PAGE_BYTES;

/// The most buffers that a pool keeps while nobody uses them: 8 MiB, as much as QUIC keeps of what was sent.
const MAX_FREE: usize = 32;

/// Encoded bytes, in their order.
#[derive(Debug, Default)]
pub(super) struct Output {
    parts: Vec<Bytes>,
    last: Vec<u8>,
}

impl Output {
    /// The part to which bytes can be appended.
    pub(super) fn last(&mut self) -> &mut Vec<u8> {
        &mut self.last
    }

    /// Appends `part` without a copy.
    pub(super) fn push(&mut self, part: Bytes) {
        self.end_last();
        self.parts.push(part);
    }

    pub(super) fn into_parts(mut self) -> Vec<Bytes> {
        self.end_last();
        self.parts
    }

    fn end_last(&mut self) {
        if !self.last.is_empty() {
            self.parts.push(std::mem::take(&mut self.last).into());
        }
    }
}

/// Buffers of the length of the largest block, shared by the encoders of all streams.
#[derive(Debug, Default)]
pub struct BlockPool(Mutex<Vec<Box<[u8]>>>);

impl BlockPool {
    /// A buffer with any content.
    pub(super) fn take(self: &Arc<Self>) -> Block {
        let free = self.free().pop();
        Block {
            bytes: free.unwrap_or_else(|| vec![0; (MAX_BLOCK_PAGES + 1) * PAGE_BYTES].into()),
            length: 0,
            pool: self.clone(),
        }
    }

    fn free(&self) -> MutexGuard<'_, Vec<Box<[u8]>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A buffer that returns to its pool when it is dropped.
#[derive(Debug)]
pub(super) struct Block {
    bytes: Box<[u8]>,
    length: usize,
    pool: Arc<BlockPool>,
}

impl Block {
    /// The first `length` bytes, to be filled; only they belong to the block.
    pub(super) fn fill(&mut self, length: usize) -> &mut [u8] {
        self.length = length;
        let start = self.start();
        &mut self.bytes[start..][..length]
    }

    /// The first page boundary in the buffer. AMD Zen 3 copies six times slower if the destination is a few bytes further
    /// into its page than the source, which is where the allocator puts large buffers.
    fn start(&self) -> usize {
        self.bytes.as_ptr().addr().wrapping_neg() % PAGE_BYTES
    }
}

impl AsRef<[u8]> for Block {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[self.start()..][..self.length]
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        let mut free = self.pool.free();
        if free.len() < MAX_FREE {
            free.push(std::mem::take(&mut self.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_keep_the_order_in_which_they_were_appended() {
        let mut output = Output::default();
        output.last().extend_from_slice(b"ab");
        output.push(Bytes::from_static(b"cd"));
        output.push(Bytes::from_static(b"ef"));
        output.last().push(b'g');
        assert_eq!(output.into_parts(), [&b"ab"[..], b"cd", b"ef", b"g"]);
    }

    #[test]
    fn a_pool_gets_its_buffers_back_and_keeps_only_some_of_them() {
        let pool = Arc::new(BlockPool::default());
        let mut block = pool.take();
        block.fill(5).copy_from_slice(b"whole");
        let sent = Bytes::from_owner(block);
        let (begin, end) = (sent.slice(..2), sent.slice(2..));
        drop((sent, begin));
        assert_eq!((pool.free().len(), &end[..]), (0, &b"ole"[..]));
        drop(end);
        assert_eq!(pool.free().len(), 1);
        let many: Vec<_> = (0..MAX_FREE * 2).map(|_| pool.take()).collect();
        assert_eq!(pool.free().len(), 0);
        drop(many);
        assert_eq!(pool.free().len(), MAX_FREE);
    }
}
