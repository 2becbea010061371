//! Transfers a disk's data: with io_uring if the kernel has it, otherwise with system calls.
//!
//! Requests that direct I/O cannot take because of their alignment (of a buffer or an offset) go
//! through a bounce buffer. Nothing else is in flight while a block is read, patched and written back,
//! so no concurrent write to the same block can be lost.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use super::disk::{AlignedBuffer, Disk};
use crate::devices::virtio::chain;
use crate::memory::GuestMemory;
use crate::memory::io_ring::{IoRing, Operation};
use crate::memory::iovec::{GuestIo, Segment};

/// How long to wait for I/O in flight before the wait is logged and repeated.
const PATIENCE: Duration = Duration::from_secs(5);
/// The largest part of a request that is copied through a bounce buffer at once, bytes.
const BOUNCE_BYTES: u64 = 1 << 20;

/// The state of a request after it was passed to an engine.
#[derive(Debug)]
pub(super) enum Progress<T> {
    /// The request is in flight; [`Engine::next_done`] will return it.
    Started,
    /// The request is finished.
    Done(T, io::Result<()>),
}

/// Moves data between a disk and guest memory. `T` is the caller's tag of a request.
pub(super) struct Engine<T> {
    disk: Arc<Disk>,
    io: GuestIo,
    /// `None` if io_uring is not available.
    ring: Option<IoRing<T>>,
    /// Finished requests that [`Engine::settle`] took off the ring.
    finished: VecDeque<(T, io::Result<()>)>,
}

impl<T> Engine<T> {
    /// An engine with up to `depth` requests in flight. `asynchronous` selects io_uring, if available.
    pub(super) fn new(
        disk: Arc<Disk>,
        memory: GuestMemory,
        depth: u16,
        asynchronous: bool,
    ) -> Self {
        let ring = asynchronous
            .then(|| IoRing::new(depth, memory.clone(), disk.clone()))
            .and_then(|ring| {
                ring.inspect_err(|error| {
                    tracing::warn!(%error, "io_uring is unavailable; using synchronous disk I/O");
                })
                .ok()
            });
        Self {
            disk,
            io: GuestIo::new(memory),
            ring,
            finished: VecDeque::new(),
        }
    }

    /// A descriptor that is readable when a request is finished; `None` when all requests finish at
    /// once.
    pub(super) fn completion_fd(&self) -> Option<RawFd> {
        self.ring.as_ref().map(AsRawFd::as_raw_fd)
    }

    /// Whether another request can be started.
    pub(super) fn has_room(&self) -> bool {
        self.ring.as_ref().is_none_or(IoRing::has_room)
    }

    /// Starts to fill `segments` from the disk. `alone` means that no other request would have to wait
    /// for this one; it is then performed synchronously, which saves a round through epoll.
    pub(super) fn read(
        &mut self,
        offset: u64,
        segments: &[Segment],
        alone: bool,
        tag: T,
    ) -> Progress<T> {
        if !self.suits(offset, segments) {
            let result = self
                .settle()
                .and_then(|()| self.bounce_read(offset, segments));
            return Progress::Done(tag, result);
        }
        let file = self.disk.file().as_fd();
        let Some(ring) = self.ring.as_mut().filter(|_| !alone) else {
            return Progress::Done(tag, self.io.read_at(file, offset, segments));
        };
        // Data in the page cache is available at once, at a fraction of the cost of io_uring.
        if self.disk.direct().is_none() && self.io.read_cached(file, offset, segments).is_ok() {
            return Progress::Done(tag, Ok(()));
        }
        begin(ring, Operation::Read { offset }, segments, tag)
    }

    /// Fills `segments` if the page cache has all of their data. Returns whether it has.
    pub(super) fn read_cached(&mut self, offset: u64, segments: &[Segment]) -> bool {
        let file = self.disk.file().as_fd();
        self.disk.direct().is_none() && self.io.read_cached(file, offset, segments).is_ok()
    }

    /// Starts to write `segments` to the disk. A `durable` write is on stable storage when it
    /// finishes. `alone` is as for [`Engine::read`].
    pub(super) fn write(
        &mut self,
        offset: u64,
        segments: &[Segment],
        durable: bool,
        alone: bool,
        tag: T,
    ) -> Progress<T> {
        if !self.suits(offset, segments) {
            let result = self
                .settle()
                .and_then(|()| self.bounce_write(offset, segments, durable));
            return Progress::Done(tag, result);
        }
        // A write into the page cache is a copy. On most filesystems it may block, so io_uring would
        // pass it to a kernel thread, one at a time per file, which is slower than writing here.
        let waits = !alone && (durable || self.disk.direct().is_some());
        match &mut self.ring {
            Some(ring) if waits => begin(ring, Operation::Write { offset, durable }, segments, tag),
            _ => {
                let file = self.disk.file().as_fd();
                let result = self.io.write_at(file, offset, segments, durable);
                Progress::Done(tag, result)
            }
        }
    }

    /// Starts to make every completed write durable.
    pub(super) fn sync(&mut self, tag: T) -> Progress<T> {
        match &mut self.ring {
            Some(ring) => begin(ring, Operation::Sync, &[], tag),
            None => Progress::Done(tag, self.disk.sync()),
        }
    }

    /// Zeroes a range, in bytes; see [`Disk::write_zeroes`].
    pub(super) fn write_zeroes(&mut self, offset: u64, len: u64, unmap: bool) -> io::Result<()> {
        let block = self.disk.direct().map_or(1, |d| u64::from(d.offset));
        if !offset.is_multiple_of(block) || !len.is_multiple_of(block) {
            self.settle()?;
        }
        self.disk.write_zeroes(offset, len, unmap)
    }

    /// Whether requests wait for [`Engine::submit`].
    pub(super) fn has_queued(&self) -> bool {
        self.ring.as_ref().is_some_and(IoRing::has_queued)
    }

    /// Submits the started requests to the kernel.
    ///
    /// # Errors
    /// The kernel lacks a resource; call again later.
    pub(super) fn submit(&mut self) -> io::Result<()> {
        self.ring.as_mut().map_or(Ok(()), IoRing::submit)
    }

    /// The next finished request, if there is one, with its pages marked dirty.
    pub(super) fn next_done(&mut self) -> Option<(T, io::Result<()>)> {
        self.finished
            .pop_front()
            .or_else(|| self.ring.as_mut()?.next_done())
    }

    /// The number of requests that were started and not yet returned by [`Engine::next_done`].
    pub(super) fn in_flight(&self) -> usize {
        self.finished.len() + self.ring.as_ref().map_or(0, IoRing::in_flight)
    }

    /// The requests in flight that access neither guest memory nor the disk's content.
    pub(super) fn syncs(&self) -> impl Iterator<Item = &T> {
        self.ring.iter().flat_map(IoRing::syncs)
    }

    /// Waits until a request is finished. Returns after [`PATIENCE`] too, with a log message.
    ///
    /// # Errors
    /// The kernel's error.
    pub(super) fn wait(&mut self) -> io::Result<()> {
        let Some(ring) = &mut self.ring else {
            return Ok(());
        };
        if self.finished.is_empty() && !ring.wait(PATIENCE)? {
            let requests = ring.in_flight();
            tracing::warn!(requests, "still waiting for in-flight disk I/O");
        }
        Ok(())
    }

    /// Waits until all requests in flight are finished; [`Engine::next_done`] still returns them.
    fn settle(&mut self) -> io::Result<()> {
        while let Some(ring) = &mut self.ring
            && ring.in_flight() > 0
        {
            ring.submit()?;
            match ring.next_done() {
                Some(done) => self.finished.push_back(done),
                None => self.wait()?,
            }
        }
        Ok(())
    }

    /// Whether the kernel can use the guest's buffers directly.
    fn suits(&self, offset: u64, segments: &[Segment]) -> bool {
        let direct = self.disk.direct();
        direct.is_none_or(|direct| !self.disk.has_checksums && direct.allows(offset, segments))
    }

    fn bounce_read(&self, offset: u64, segments: &[Segment]) -> io::Result<()> {
        self.bounce(offset, segments, |buffer, span, pieces| {
            self.disk
                .file()
                .read_exact_at(buffer.bytes_mut(), span.start)?;
            let memory = self.io.memory();
            chain::scatter(memory, pieces, &buffer.bytes()[span.head..])
                .map_err(io::Error::other)?;
            Ok(())
        })
    }

    fn bounce_write(&self, offset: u64, segments: &[Segment], durable: bool) -> io::Result<()> {
        self.bounce(offset, segments, |buffer, span, pieces| {
            let file = self.disk.file();
            if span.partial {
                file.read_exact_at(buffer.bytes_mut(), span.start)?;
            }
            let end = span.head + span.len;
            let memory = self.io.memory();
            chain::gather(memory, pieces, &mut buffer.bytes_mut()[span.head..end])
                .map_err(io::Error::other)?;
            file.write_all_at(buffer.bytes(), span.start)
        })?;
        if durable { self.disk.sync() } else { Ok(()) }
    }

    /// Splits a request into spans of whole blocks, of at most [`BOUNCE_BYTES`], and calls `each` for
    /// them.
    fn bounce(
        &self,
        offset: u64,
        segments: &[Segment],
        mut each: impl FnMut(&mut AlignedBuffer, &Span, &[Segment]) -> io::Result<()>,
    ) -> io::Result<()> {
        let block = self.disk.direct().map_or(512, |d| u64::from(d.offset));
        let mut rest = segments.to_vec();
        let mut at = offset;
        let end = offset + chain::total_len(segments);
        while at < end {
            let len = (end - at).min(BOUNCE_BYTES);
            let start = at - at % block;
            // The disk consists of whole blocks, so the span stays inside it.
            let stop = (at + len).next_multiple_of(block);
            let span = Span {
                start,
                head: (at - start) as usize,
                len: len as usize,
                partial: start != at || stop != at + len,
            };
            let mut buffer = AlignedBuffer::new((stop - start) as usize);
            let pieces = chain::split_front(&mut rest, len);
            each(&mut buffer, &span, &pieces)?;
            at += len;
        }
        Ok(())
    }
}

/// A part of a request, extended to whole blocks.
struct Span {
    /// Offset of the first block, bytes.
    start: u64,
    /// The offset of the request's data in the first block, bytes.
    head: usize,
    /// The length of the request's data in this span, bytes.
    len: usize,
    /// Whether the request covers a block only partly.
    partial: bool,
}

fn begin<T>(
    ring: &mut IoRing<T>,
    operation: Operation,
    segments: &[Segment],
    tag: T,
) -> Progress<T> {
    match ring.start(operation, segments, tag) {
        Ok(()) => Progress::Started,
        Err((tag, error)) => Progress::Done(tag, Err(error)),
    }
}
