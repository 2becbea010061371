//! The payload of a batch that is being received.
//!
//! Uncompressed pages stay in the buffers in which they were decrypted. Everything else is copied: pages that straddle two
//! buffers and need a digest, and payloads that must be contiguous.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};

use crate::PAGE_BYTES;

/// The shortest part that is kept instead of copied. It holds on to its whole buffer, so this also bounds the memory.
const MIN_SHARED_BYTES: usize = 3 * PAGE_BYTES;

/// Bytes of a payload, in order.
#[derive(Debug, Default)]
pub(crate) struct Payload {
    copied: Vec<u8>,
    /// Each with the length that `copied` had when it arrived.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
}

impl Payload {
    pub(super) fn len(&self) -> usize {
        self.copied.len() + self.shared_bytes
    }

    pub(super) fn clear(&mut self) {
        self.copied.clear();
        self.shared.clear();
        self.shared_bytes = 0;
    }

    /// Copies up to `limit` bytes from `input`.
    pub(super) fn copy_from(&mut self, input: &mut impl Buf, limit: usize) {
        self.copied.put(input.take(limit));
    }

    /// Takes up to `limit` bytes from `input`, and copies them only if they are few.
    pub(super) fn take(&mut self, input: &mut impl Buf, limit: usize) {
        let length = limit.min(input.remaining());
        if length < MIN_SHARED_BYTES {
            return self.copy_from(input, length);
        }
        self.shared
            .push((self.copied.len(), input.copy_to_bytes(length)));
        self.shared_bytes += length;
    }

    /// Takes up to `limit` bytes of raw pages from `input`.
    pub(super) fn take_pages(&mut self, input: &mut impl Buf, limit: usize) {
        let end = self.len() + limit.min(input.remaining());
        let boundary = self.len().next_multiple_of(PAGE_BYTES).min(end);
        self.copy_from(input, boundary - self.len());
        let whole = (end - boundary) / PAGE_BYTES * PAGE_BYTES;
        self.take(input, whole);
        self.copy_from(input, end - self.len());
    }

    /// The payload, if [`Payload::copy_from`] took all of it.
    pub(crate) fn contiguous(&self) -> &[u8] {
        debug_assert!(self.shared.is_empty());
        &self.copied
    }

    /// The payload in parts. Those of a complete batch of raw pages are whole pages.
    pub(crate) fn parts(&self) -> Vec<&[u8]> {
        let mut parts = Vec::with_capacity(2 * self.shared.len() + 1);
        let mut from = 0;
        for (to, shared) in &self.shared {
            parts.extend([&self.copied[from..*to], shared]);
            from = *to;
        }
        parts.push(&self.copied[from..]);
        parts.retain(|part| !part.is_empty());
        parts
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.copied.capacity() + self.shared_bytes
    }
}

/// The bytes in `range` of the concatenation of `parts`.
pub(super) fn slice<'a>(parts: &[&'a [u8]], range: Range<usize>) -> Vec<&'a [u8]> {
    let mut start = 0;
    let within = parts.iter().filter_map(|part| {
        let from = range.start.saturating_sub(start);
        let to = range.end.saturating_sub(start).min(part.len());
        start += part.len();
        (from < to).then(|| &part[from..to])
    });
    within.collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn numbered(length: usize) -> Bytes {
        (0..length).map(|at| (at % 251) as u8).collect()
    }

    #[test]
    fn only_pages_that_straddle_two_buffers_are_copied() {
        let all = numbered(20 * PAGE_BYTES);
        let mut payload = Payload::default();
        for range in [0..41_000, 41_000..all.len()] {
            payload.take_pages(&mut all.slice(range), all.len() - payload.len());
        }
        let in_place = |part: &&[u8]| all.as_ptr_range().contains(&part.as_ptr());
        let parts = payload.parts();
        let found = parts
            .iter()
            .map(|part| (part.len() / PAGE_BYTES, in_place(part)));
        assert!(found.eq([(10, true), (1, false), (9, true)]));
    }

    proptest! {
        #[test]
        fn any_chunks_become_whole_pages_in_order(
            pages in 1..=64usize,
            chunks in prop::collection::vec(1..70_000usize, 1..8),
            cuts in (0..=64 * PAGE_BYTES, 0..=64 * PAGE_BYTES),
        ) {
            let length = pages * PAGE_BYTES;
            // The last chunk may reach into the next batch.
            let all = numbered(length + 70_000);
            let (mut payload, mut at) = (Payload::default(), 0);
            for chunk in chunks.iter().cycle() {
                let mut input = all.slice(at..at + chunk);
                payload.take_pages(&mut input, length - at);
                at += chunk - input.len();
                if at == length {
                    break;
                }
                prop_assert!(input.is_empty());
            }
            let parts = payload.parts();
            prop_assert!(parts.iter().all(|part| part.len() % PAGE_BYTES == 0));
            prop_assert!(parts.concat() == all[..length]);
            let range = cuts.0.min(cuts.1).min(length)..cuts.0.max(cuts.1).min(length);
            prop_assert!(slice(&parts, range.clone()).concat() == all[range]);
        }
    }
}
