//! Takes a descriptor chain off a ring, checks it once, and provides it as two scatter lists.
//!
//! `virtio_queue::DescriptorChain` silently ends where a chain is broken. Here a broken chain is an
//! error, so a device never takes half a request for a whole one. Refused are: a head or next index
//! outside the table, a loop, more descriptors than the ring has entries (2.7.5.3.1), a table or
//! buffer outside memory, a readable descriptor after a writable one (2.7.4.2), a nested indirect
//! table, and 4 GiB or more in total (2.7.5.2).

use virtio_queue::{DescriptorChain, Queue, QueueOwnedT, QueueT};
use vm_memory::{Address, Bytes, GuestAddress, GuestMemory as _, GuestMemoryError, Permissions};

use crate::memory::GuestMemory;
use crate::memory::iovec::Segment;

/// How the driver violated the rules of the ring. The device then needs a reset.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChainError {
    /// The ring itself is invalid.
    #[error("ring: {0}")]
    Ring(#[from] virtio_queue::Error),
    /// The chain ends before its last descriptor: bad index, loop, overlong, unreadable table.
    #[error("descriptor chain {head} is broken after {count} descriptors")]
    Broken {
        /// Index of the chain's first descriptor.
        head: u16,
        /// How many descriptors could be read.
        count: usize,
    },
    /// More descriptors than the ring has entries.
    #[error("descriptor chain {head} has more than {limit} descriptors")]
    Overlong {
        /// Index of the chain's first descriptor.
        head: u16,
        /// The ring's size.
        limit: u16,
    },
    /// A device-readable descriptor follows a device-writable one.
    #[error("descriptor chain {head} has a readable buffer after a writable one")]
    Order {
        /// Index of the chain's first descriptor.
        head: u16,
    },
    /// A buffer is not in guest memory.
    #[error("descriptor chain {head} has a buffer {address:#x}+{len:#x} outside guest memory")]
    OutOfMemory {
        /// Index of the chain's first descriptor.
        head: u16,
        /// The address of the buffer.
        address: u64,
        /// Its length, bytes.
        len: u32,
    },
    /// The chain is too short for the device, or lacks buffers that the device needs.
    #[error("descriptor chain {head} {need}")]
    Shape {
        /// Index of the chain's first descriptor.
        head: u16,
        /// What is wrong, in words.
        need: &'static str,
    },
}

/// A checked chain. It is reused for each request, so that the hot path does not allocate.
#[derive(Debug, Default)]
pub(crate) struct Chain {
    /// Index of the first descriptor, which goes into the used ring.
    pub head: u16,
    /// The buffers that the device may read, in order. No segment is empty.
    pub readable: Vec<Segment>,
    /// The buffers that the device may write, in order. No segment is empty.
    pub writable: Vec<Segment>,
}

impl Chain {
    /// Takes the next chain off `queue` into `self`; `false` when the ring is empty.
    ///
    /// # Errors
    /// [`ChainError`] when the driver violated the rules; the content of `self` is then
    /// meaningless.
    pub(crate) fn pop(
        &mut self,
        queue: &mut Queue,
        memory: &GuestMemory,
    ) -> Result<bool, ChainError> {
        let limit = queue.size();
        match queue.iter(memory)?.next() {
            Some(chain) => self.take(chain, memory, limit).map(|()| true),
            None => Ok(false),
        }
    }

    /// The error for a chain whose buffers are not what the device needs.
    pub(super) fn wrong_shape(&self, need: &'static str) -> ChainError {
        let head = self.head;
        ChainError::Shape { head, need }
    }

    fn take(
        &mut self,
        chain: DescriptorChain<&GuestMemory>,
        memory: &GuestMemory,
        limit: u16,
    ) -> Result<(), ChainError> {
        let head = chain.head_index();
        self.head = head;
        self.readable.clear();
        self.writable.clear();
        let mut count = 0;
        let mut complete = false;
        for descriptor in chain {
            count += 1;
            if count > usize::from(limit) {
                return Err(ChainError::Overlong { head, limit });
            }
            complete = !descriptor.has_next();
            let segment = Segment {
                address: descriptor.addr(),
                len: descriptor.len(),
            };
            let (list, access) = if descriptor.is_write_only() {
                (&mut self.writable, Permissions::Write)
            } else if self.writable.is_empty() {
                (&mut self.readable, Permissions::Read)
            } else {
                return Err(ChainError::Order { head });
            };
            if segment.len == 0 {
                continue;
            }
            if !memory.check_range(segment.address, segment.len as usize, access) {
                return Err(ChainError::OutOfMemory {
                    head,
                    address: segment.address.raw_value(),
                    len: segment.len,
                });
            }
            list.push(segment);
        }
        if complete {
            Ok(())
        } else {
            Err(ChainError::Broken { head, count })
        }
    }
}

/// Total length of `segments`, bytes; less than 4 GiB by the checks of [`Chain::pop`].
pub(crate) fn total_len(segments: &[Segment]) -> u64 {
    segments.iter().map(|s| u64::from(s.len)).sum()
}

/// Removes the first `N` bytes of `segments` and returns them; `None` when there are fewer.
///
/// # Errors
/// The error of guest memory. All segments were checked to be in memory, so the guest cannot cause
/// it.
pub(crate) fn take_front<const N: usize>(
    memory: &GuestMemory,
    segments: &mut Vec<Segment>,
) -> Result<Option<[u8; N]>, GuestMemoryError> {
    if total_len(segments) < N as u64 {
        return Ok(None);
    }
    let mut bytes = [0; N];
    let mut filled = 0;
    let mut emptied = 0;
    for segment in segments.iter_mut() {
        let part = (N - filled).min(segment.len as usize);
        memory.read_slice(&mut bytes[filled..filled + part], segment.address)?;
        filled += part;
        segment.address = segment.address.unchecked_add(part as u64);
        segment.len -= part as u32;
        if segment.len > 0 {
            break;
        }
        emptied += 1;
    }
    segments.drain(..emptied);
    Ok(Some(bytes))
}

/// Removes the last byte of `segments` and returns its address; `None` when there is none.
pub(crate) fn take_last_byte(segments: &mut Vec<Segment>) -> Option<GuestAddress> {
    let last = segments.last_mut()?;
    last.len -= 1;
    let address = last.address.unchecked_add(u64::from(last.len));
    if last.len == 0 {
        segments.pop();
    }
    Some(address)
}

/// Removes the first `len` bytes of `segments` (or all, if there are fewer) and returns them.
pub(crate) fn split_front(segments: &mut Vec<Segment>, mut len: u64) -> Vec<Segment> {
    let mut front = Vec::new();
    let mut emptied = 0;
    for segment in segments.iter_mut() {
        let part = len.min(u64::from(segment.len)) as u32;
        if part > 0 {
            front.push(Segment {
                address: segment.address,
                len: part,
            });
        }
        len -= u64::from(part);
        segment.address = segment.address.unchecked_add(u64::from(part));
        segment.len -= part;
        if segment.len > 0 {
            break;
        }
        emptied += 1;
    }
    segments.drain(..emptied);
    front
}

/// Copies as many of `bytes` as fit into `segments`, from their start; returns the number copied.
///
/// # Errors
/// The error of guest memory. All segments were checked to be in memory, so the guest cannot cause
/// it.
pub(crate) fn scatter(
    memory: &GuestMemory,
    segments: &[Segment],
    bytes: &[u8],
) -> Result<usize, GuestMemoryError> {
    let mut done = 0;
    for segment in segments {
        let part = (bytes.len() - done).min(segment.len as usize);
        memory.write_slice(&bytes[done..done + part], segment.address)?;
        done += part;
    }
    Ok(done)
}

/// Fills as much of `bytes` as `segments` have data for, from their start; returns the number
/// copied.
///
/// # Errors
/// The error of guest memory. All segments were checked to be in memory, so the guest cannot cause
/// it.
pub(crate) fn gather(
    memory: &GuestMemory,
    segments: &[Segment],
    bytes: &mut [u8],
) -> Result<usize, GuestMemoryError> {
    let mut done = 0;
    for segment in segments {
        let part = (bytes.len() - done).min(segment.len as usize);
        memory.read_slice(&mut bytes[done..done + part], segment.address)?;
        done += part;
    }
    Ok(done)
}
