//! Asynchronous file I/O directly into and out of guest memory, with io_uring.
//!
//! ```text
//! start(...) -> queued --submit()--> in flight --kernel--> finished --next_done()--> caller
//!                  ^                                          |
//!                  +----- short transfer: the rest -----------+
//! ```
//!
//! Soundness depends on these invariants:
//! - The ring owns a [`GuestMemory`] and the file. Requests in flight point into memory that stays
//!   mapped, because dropping the ring first waits for them. If that wait fails, the mapping is
//!   leaked rather than freed while the kernel uses it.
//! - A slot's pointer list does not change while the slot is in flight.
//! - Pages that the kernel wrote are marked in the dirty bitmap before the caller gets the result. So
//!   once no request is in flight, the bitmap has every page that was written.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use io_uring::types::{Fd, FsyncFlags, SubmitArgs, Timespec};
use io_uring::{IoUring, opcode, squeue};
use vm_memory::Permissions;

use super::GuestMemory;
use super::iovec::{GuestIo, IoVecs, Segment, mark_dirty};
use crate::jail::calls::make_ring;

/// How often one request may be continued after a short transfer or `EAGAIN`.
const MAX_CONTINUATIONS: u32 = 4096;

/// An operation on the ring's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Fills the segments from the file at `offset` bytes.
    Read {
        /// Offset in the file, bytes.
        offset: u64,
    },
    /// Writes the segments to the file at `offset` bytes.
    Write {
        /// Offset in the file, bytes.
        offset: u64,
        /// Whether the request finishes only when the data is on stable storage.
        durable: bool,
    },
    /// Makes all writes durable that finished before this operation started (`fdatasync`).
    Sync,
}

struct Slot<T> {
    vecs: IoVecs,
    segments: Vec<Segment>,
    operation: Operation,
    /// Bytes already transferred.
    done: u64,
    /// Bytes in total.
    len: u64,
    continuations: u32,
    /// The caller's tag; `None` while the slot is free.
    tag: Option<T>,
}

/// An io_uring that serves one file and one guest's memory.
pub(crate) struct IoRing<T> {
    ring: IoUring,
    /// Guest memory, and synchronous I/O on it for requests that the ring cannot do.
    io: GuestIo,
    file: Arc<dyn AsFd + Send + Sync>,
    slots: Vec<Slot<T>>,
    free: Vec<usize>,
    /// Entries on the submission queue that the kernel has not accepted yet.
    queued: usize,
}

impl<T> IoRing<T> {
    /// Creates a ring for up to `depth` requests in flight. It releases `file` when the last one has
    /// finished.
    ///
    /// # Errors
    /// The kernel's error: it is too old (5.11 is needed), or io_uring is forbidden by
    /// `kernel.io_uring_disabled` or seccomp. Use synchronous I/O then.
    pub(crate) fn new(
        depth: u16,
        memory: GuestMemory,
        file: Arc<dyn AsFd + Send + Sync>,
    ) -> io::Result<Self> {
        let ring = make_ring(u32::from(depth.max(1)).next_power_of_two())?;
        let params = ring.params();
        if !(params.is_feature_ext_arg()
            && params.is_feature_nodrop()
            && params.is_feature_submit_stable())
        {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let slots: Vec<Slot<T>> = (0..depth.max(1))
            .map(|_| Slot {
                vecs: IoVecs::default(),
                segments: Vec::new(),
                operation: Operation::Sync,
                done: 0,
                len: 0,
                continuations: 0,
                tag: None,
            })
            .collect();
        Ok(Self {
            ring,
            io: GuestIo::new(memory),
            file,
            free: (0..slots.len()).rev().collect(),
            slots,
            queued: 0,
        })
    }

    /// Whether another request can be started.
    pub(crate) fn has_room(&self) -> bool {
        !self.free.is_empty()
    }

    /// The number of requests that were started and not yet returned by [`IoRing::next_done`].
    pub(crate) fn in_flight(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// The tags of the syncs in flight.
    pub(crate) fn syncs(&self) -> impl Iterator<Item = &T> {
        let used = self
            .slots
            .iter()
            .filter(|slot| slot.tag.is_some())
            .take(self.in_flight());
        used.filter(|slot| slot.operation == Operation::Sync)
            .flat_map(|slot| &slot.tag)
    }

    /// Whether requests wait for [`IoRing::submit`]. [`IoRing::next_done`] queues the rest of a short transfer.
    pub(crate) fn has_queued(&self) -> bool {
        self.queued > 0
    }

    /// Queues a request; [`IoRing::next_done`] will return its `tag`. The next [`IoRing::submit`]
    /// passes it to the kernel.
    ///
    /// # Errors
    /// Returns the tag when a segment is outside guest memory.
    ///
    /// # Panics
    /// When there is no room: check [`IoRing::has_room`] first.
    pub(crate) fn start(
        &mut self,
        operation: Operation,
        segments: &[Segment],
        tag: T,
    ) -> Result<(), (T, io::Error)> {
        let index = self.free.pop().expect("the caller asked has_room()");
        let slot = &mut self.slots[index];
        slot.segments.clear();
        slot.segments.extend_from_slice(segments);
        slot.operation = operation;
        slot.done = 0;
        slot.len = segments.iter().map(|s| u64::from(s.len)).sum();
        slot.continuations = 0;
        match self.queue(index) {
            Ok(()) => {
                self.slots[index].tag = Some(tag);
                Ok(())
            }
            Err(error) => {
                self.free.push(index);
                Err((tag, error))
            }
        }
    }

    /// Puts the rest of a slot's request on the submission queue.
    fn queue(&mut self, index: usize) -> io::Result<()> {
        let slot = &mut self.slots[index];
        let fd = Fd(self.file.as_fd().as_raw_fd());
        let entry = match slot.operation {
            Operation::Read { offset } => {
                let access = Permissions::Write;
                slot.vecs
                    .fill(self.io.memory(), &slot.segments, slot.done, access)?;
                opcode::Readv::new(fd, slot.vecs.as_ptr(), slot.vecs.count() as u32)
                    .offset(offset + slot.done)
                    .build()
            }
            Operation::Write { offset, durable } => {
                let access = Permissions::Read;
                slot.vecs
                    .fill(self.io.memory(), &slot.segments, slot.done, access)?;
                opcode::Writev::new(fd, slot.vecs.as_ptr(), slot.vecs.count() as u32)
                    .offset(offset + slot.done)
                    .rw_flags(if durable { libc::RWF_DSYNC } else { 0 })
                    .build()
            }
            Operation::Sync => opcode::Fsync::new(fd).flags(FsyncFlags::DATASYNC).build(),
        };
        self.push(&entry.user_data(index as u64));
        Ok(())
    }

    fn push(&mut self, entry: &squeue::Entry) {
        // SAFETY: the entry names `self.file`, open as long as `self`, and a slot's pointer list
        // that was filled from `self.memory`. Both outlive the request: `Drop` waits for it, and
        // the list is refilled only after its completion was seen.
        let pushed = unsafe { self.ring.submission().push(entry) };
        pushed.expect("the submission queue has an entry for each slot");
        self.queued += 1;
    }

    /// Passes the queued requests to the kernel.
    ///
    /// # Errors
    /// The kernel's error. Requests that it did not accept stay queued for the next call.
    pub(crate) fn submit(&mut self) -> io::Result<()> {
        while self.queued > 0 {
            match self.ring.submit() {
                Ok(taken) => self.queued = self.queued.saturating_sub(taken),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// A finished request with its dirty pages marked, or `None` when there is none at the moment.
    pub(crate) fn next_done(&mut self) -> Option<(T, io::Result<()>)> {
        loop {
            let completion = self.ring.completion().next()?;
            let index = completion.user_data() as usize;
            if let Some(result) = self.advance(index, completion.result()) {
                self.free.push(index);
                let tag = self.slots[index].tag.take();
                return Some((tag.expect("a slot in flight has a tag"), result));
            }
        }
    }

    /// Processes the kernel's result for a slot; returns `None` when the rest was queued again.
    fn advance(&mut self, index: usize, answer: i32) -> Option<io::Result<()>> {
        // This program cancels no request. The kernel does, when it needs a thread for a request and
        // cannot create one: there are too many, or a signal arrived or the process was stopped at
        // that moment.
        if answer == -libc::ECANCELED {
            return Some(self.do_here(index));
        }
        let slot = &mut self.slots[index];
        let reads = matches!(slot.operation, Operation::Read { .. });
        let retry = match answer {
            n if n >= 0 => {
                let n = n as u64;
                if reads {
                    mark_dirty(self.io.memory(), &slot.segments, slot.done, n);
                }
                slot.done += n;
                if slot.operation == Operation::Sync || slot.done >= slot.len {
                    return Some(Ok(()));
                }
                if n == 0 {
                    return Some(Err(io::ErrorKind::UnexpectedEof.into()));
                }
                None
            }
            n => {
                if reads {
                    // Direct I/O may have filled some pages before it failed.
                    mark_dirty(self.io.memory(), &slot.segments, slot.done, u64::MAX);
                }
                let error = io::Error::from_raw_os_error(-n);
                match error.kind() {
                    io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock => Some(error),
                    _ => return Some(Err(error)),
                }
            }
        };
        slot.continuations += 1;
        if slot.continuations > MAX_CONTINUATIONS {
            let error = retry.unwrap_or_else(|| io::ErrorKind::WriteZero.into());
            return Some(Err(error));
        }
        self.queue(index).err().map(Err)
    }

    /// Performs a slot's request synchronously, from its start.
    fn do_here(&mut self, index: usize) -> io::Result<()> {
        let slot = &self.slots[index];
        let file = self.file.as_fd();
        match slot.operation {
            Operation::Read { offset } => self.io.read_at(file, offset, &slot.segments),
            Operation::Write { offset, durable } => {
                self.io.write_at(file, offset, &slot.segments, durable)
            }
            Operation::Sync => Ok(rustix::fs::fdatasync(file)?),
        }
    }

    /// Waits until a request is finished, at most `timeout`; returns `false` when the time is up.
    ///
    /// # Errors
    /// The kernel's error.
    pub(crate) fn wait(&mut self, timeout: Duration) -> io::Result<bool> {
        let time = Timespec::from(timeout);
        let args = SubmitArgs::new().timespec(&time);
        match self.ring.submitter().submit_with_args(1, &args) {
            Ok(taken) => self.queued = self.queued.saturating_sub(taken),
            Err(error) if error.raw_os_error() == Some(libc::ETIME) => {
                // The kernel may have accepted entries before the time was up.
                self.queued = self.ring.submission().len();
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                self.queued = self.ring.submission().len();
            }
            Err(error) => return Err(error),
        }
        Ok(!self.ring.completion().is_empty())
    }
}

/// The descriptor is readable when a request is finished.
impl<T> AsRawFd for IoRing<T> {
    fn as_raw_fd(&self) -> RawFd {
        self.ring.as_raw_fd()
    }
}

impl<T> Drop for IoRing<T> {
    fn drop(&mut self) {
        while self.in_flight() > 0 {
            while self.next_done().is_some() {}
            if self.in_flight() == 0 {
                break;
            }
            if let Err(error) = self.wait(Duration::from_secs(1)) {
                tracing::error!(%error, "cannot wait for in-flight I/O; its memory stays mapped and its file stays open");
                std::mem::forget((self.io.memory().clone(), self.file.clone()));
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestMemory, segment};
    use std::fs::File;
    use std::os::unix::fs::FileExt;
    use vm_memory::GuestAddress;

    /// A ring on an empty file. `None` skips the test.
    fn ring() -> Option<(IoRing<u32>, GuestMemory, Arc<File>)> {
        let memory = GuestMemory::from_ranges(&[(GuestAddress(0), 0x10000)]).unwrap();
        let file = Arc::new(tempfile::tempfile().unwrap());
        match IoRing::new(4, memory.clone(), file.clone()) {
            Ok(ring) => Some((ring, memory, file)),
            Err(error) => {
                godwit_testkit::skipped!("this kernel gives no io_uring: {error}");
                None
            }
        }
    }

    fn write(offset: u64, durable: bool) -> Operation {
        Operation::Write { offset, durable }
    }

    fn finish(ring: &mut IoRing<u32>, count: usize) -> Vec<(u32, io::Result<()>)> {
        let mut done = Vec::new();
        for _ in 0..100 {
            ring.submit().unwrap();
            done.extend(std::iter::from_fn(|| ring.next_done()));
            if done.len() >= count {
                break;
            }
            ring.wait(Duration::from_secs(10)).unwrap();
        }
        done.sort_by_key(|(tag, _)| *tag);
        done
    }

    #[test]
    fn requests_finish_with_their_tags_and_data() {
        let Some((mut ring, memory, file)) = ring() else {
            return;
        };
        memory.put(0, &[7; 0x3000]);
        let (whole, parts) = ([segment(0, 0x1000)], [segment(0, 1), segment(1, 0xfff)]);
        ring.start(write(0, false), &whole, 1).unwrap();
        ring.start(write(0x1000, true), &parts, 2).unwrap();
        ring.start(Operation::Sync, &[], 3).unwrap();
        let done = finish(&mut ring, 3);
        assert!(done.iter().all(|(_, result)| result.is_ok()));
        assert!(done.iter().map(|(tag, _)| *tag).eq(1..=3));
        let mut seen = [0; 0x2000];
        file.read_exact_at(&mut seen, 0).unwrap();
        assert_eq!(seen, [7; 0x2000]);
    }

    #[test]
    fn a_read_past_the_end_fails_and_marks_what_it_wrote() {
        use vm_memory::bitmap::Bitmap;
        use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};
        let Some((mut ring, memory, file)) = ring() else {
            return;
        };
        file.write_all_at(&[9; 0x1000], 0).unwrap();
        ring.start(Operation::Read { offset: 0 }, &[segment(0x2000, 0x2000)], 5)
            .unwrap();
        let done = finish(&mut ring, 1);
        let error = done[0].1.as_ref().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        let region = memory.iter().next().unwrap();
        assert!(region.bitmap().dirty_at(0x2000));
        assert!(!region.bitmap().dirty_at(0x1000));
        assert_eq!(memory.value_at::<u8>(0x2fff), 9);
    }

    #[test]
    fn a_segment_outside_memory_gives_the_tag_back() {
        let Some((mut ring, ..)) = ring() else { return };
        for _ in 0..20 {
            let (tag, error) = ring
                .start(Operation::Read { offset: 0 }, &[segment(0xffff, 2)], 8)
                .unwrap_err();
            assert_eq!((tag, error.kind()), (8, io::ErrorKind::InvalidInput));
        }
        assert_eq!(ring.in_flight(), 0);
    }

    #[test]
    fn dropping_a_ring_waits_for_what_is_in_flight() {
        let Some((mut ring, memory, file)) = ring() else {
            return;
        };
        memory.put(0, &[3; 0x1000]);
        for i in 0..4 {
            let write = write(u64::from(i) * 0x1000, true);
            ring.start(write, &[segment(0, 0x1000)], i).unwrap();
        }
        assert!(!ring.has_room());
        ring.submit().unwrap();
        drop(ring);
        let mut seen = vec![0; 0x4000];
        file.read_exact_at(&mut seen, 0).unwrap();
        assert!(seen.iter().all(|b| *b == 3));
    }

    #[test]
    fn what_a_ring_is_not_for_is_refused() {
        let Some((mut ring, _, file)) = ring() else {
            return;
        };
        let disabled: io::Result<IoUring> = IoUring::builder().setup_r_disabled().build(1);
        if let Err(error) = disabled {
            godwit_testkit::skipped!("this kernel does not restrict io_uring: {error}");
            return;
        }
        let mut answer = |entry: &squeue::Entry| {
            ring.push(entry);
            ring.ring.submit_and_wait(1).unwrap();
            ring.queued = 0;
            ring.ring.completion().next().unwrap().result()
        };
        assert_eq!(answer(&opcode::Nop::new().build()), -libc::EACCES);
        let file = Fd(file.as_raw_fd());
        let poll = opcode::PollAdd::new(file, libc::POLLIN as u32);
        assert_eq!(answer(&poll.build()), -libc::EACCES);
        assert_eq!(answer(&opcode::Fsync::new(file).build()), 0);
        let error = ring.ring.submitter().register_files(&[0]).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EACCES));
    }

    #[test]
    fn what_the_kernel_gives_up_is_done_all_the_same() {
        let Some((mut ring, memory, file)) = ring() else {
            return;
        };
        memory.put(0, &[5; 0x1000]);
        let write = write(0, true);
        let operations = [write, Operation::Read { offset: 0 }, Operation::Sync];
        for (index, operation) in operations.into_iter().enumerate() {
            // The kernel has not received the requests, so it has not started them.
            let segments = [segment(index as u64 * 0x1000, 0x1000)];
            ring.start(operation, &segments, 0).unwrap();
            let answered = ring.advance(index, -libc::ECANCELED);
            answered.expect("it is finished").unwrap();
        }
        let mut seen = [0; 0x1000];
        file.read_exact_at(&mut seen, 0).unwrap();
        assert_eq!(seen, [5; 0x1000]);
        assert_eq!(memory.bytes_at(0x1000, 0x1000), [5; 0x1000]);
    }
}
