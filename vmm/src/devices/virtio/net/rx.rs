//! Transfers frames from the tap into the guest's receive buffers.
//!
//! Buffers are taken off the ring in advance and returned in order. A frame is read directly into
//! them. The part that does not fit goes into a host buffer, the spill, and is copied into further
//! buffers once the guest adds some. So no frame is lost because its length was not known in
//! advance, and small frames do not cost the preparation of room for large ones.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::sync::Arc;

use virtio_queue::QueueT;
use vm_memory::Bytes;

use super::config::{HEADER_BYTES, MAX_FRAME_BYTES, NUM_BUFFERS_OFFSET};
use super::shared::Shared;
use super::tap::TapQueue;
use crate::devices::virtio::chain::{self, Chain, ChainError};
use crate::devices::virtio::rate_limiter::Account;
use crate::devices::virtio::used::UsedChains;
use crate::devices::virtio::worker::{Handler, Poller, Source};
use crate::devices::virtio::{ActiveQueue, QueuePosition, VirtioInterrupt};
use crate::memory::GuestMemory;
use crate::memory::iovec::{GuestIo, Segment};

const KICK: u64 = 0;
const TAP: u64 = 1;
/// Most frames per call, so that other events are served in between.
const FRAMES_PER_CALL: usize = 128;
/// After this many bytes the driver gets an interrupt, so that it works while further frames are
/// read.
const SIGNAL_BYTES: usize = 256 << 10;
/// Room that is prepared while frames are small, bytes.
const SMALL_ROOM: usize = 4096;
/// Room that is prepared while frames are large, bytes.
const LARGE_ROOM: usize = HEADER_BYTES + MAX_FRAME_BYTES;
/// After this many small frames in a row, the next ones are expected to be small too.
const CALM_FRAMES: u32 = 64;
/// Most segments after which another buffer is still prepared. That buffer adds at most 256, and
/// the kernel accepts 1024 at once, of which the spill is one.
const MAX_SEGMENTS: usize = 1024 - 1 - 256;

/// A receive buffer that was taken off the ring.
#[derive(Debug)]
struct Buffer {
    head: u16,
    room: usize,
    segments: usize,
}

/// A frame that partly waits in the spill for more buffers.
#[derive(Clone, Copy, Debug)]
struct Partial {
    /// Its length, including the header.
    len: usize,
    /// The length of the part that is in the guest's buffers.
    placed: usize,
}

/// Serves one receive queue.
pub(super) struct RxWorker {
    shared: Arc<Shared>,
    tap: Arc<TapQueue>,
    queue: ActiveQueue,
    io: GuestIo,
    interrupt: Arc<dyn VirtioInterrupt>,
    /// `VIRTIO_NET_F_MRG_RXBUF`: a frame may fill several buffers.
    mergeable: bool,
    chain: Chain,
    /// Buffers taken off the ring but not returned, oldest first.
    buffers: VecDeque<Buffer>,
    /// The segments of `buffers`, in order.
    segments: VecDeque<Segment>,
    /// Total length of `buffers`, bytes.
    room: usize,
    /// Length to prepare for a frame, bytes.
    wanted: usize,
    calm: u32,
    spill: Vec<u8>,
    partial: Option<Partial>,
    given: Vec<(u16, u32)>,
    used: UsedChains,
    account: Account,
    unsignalled_bytes: usize,
    starved: bool,
    /// Whether the tap is paused because of the rate limit.
    is_throttled: bool,
}

/// The result of trying to deliver one frame.
enum Step {
    /// A frame was delivered or dropped.
    Frame,
    /// The tap has no frame.
    Empty,
    /// The guest has no buffers.
    Starved,
}

impl RxWorker {
    pub(super) fn new(
        shared: Arc<Shared>,
        tap: Arc<TapQueue>,
        queue: ActiveQueue,
        memory: GuestMemory,
        interrupt: Arc<dyn VirtioInterrupt>,
        mergeable: bool,
        account: Account,
    ) -> Self {
        if queue.index == 0 {
            shared.forwarded.attach(queue.kick.try_clone().ok());
        }
        Self {
            shared,
            tap,
            queue,
            io: GuestIo::new(memory),
            interrupt,
            mergeable,
            chain: Chain::default(),
            buffers: VecDeque::new(),
            segments: VecDeque::new(),
            room: 0,
            wanted: SMALL_ROOM,
            calm: 0,
            spill: vec![0; LARGE_ROOM],
            partial: None,
            given: Vec::new(),
            used: UsedChains::default(),
            account,
            unsignalled_bytes: 0,
            starved: false,
            is_throttled: false,
        }
    }

    /// The position before the buffers that hold no complete frame.
    pub(super) fn position(&self) -> QueuePosition {
        let mut position = self.queue.position();
        position.next_avail = position.next_avail.wrapping_sub(self.buffers.len() as u16);
        position
    }

    /// Returns the queue, with the buffers that hold no frame back on the ring.
    pub(super) fn finish(mut self) -> ActiveQueue {
        if self.queue.index == 0 {
            self.shared.forwarded.detach();
        }
        if self.partial.is_some() {
            self.shared.counters.rx_dropped.add(1);
        }
        let next = self.position().next_avail;
        self.queue.queue.set_next_avail(next);
        self.queue
    }

    fn serve(&mut self, poller: &mut Poller) -> Result<(), RxError> {
        for _ in 0..FRAMES_PER_CALL {
            if poller.stop_requested() {
                break;
            }
            if self.throttle(poller)? {
                return Ok(());
            }
            match self.step()? {
                Step::Frame => {
                    if self.unsignalled_bytes >= SIGNAL_BYTES {
                        self.signal();
                    }
                }
                Step::Empty => return Ok(()),
                Step::Starved => {
                    let memory = self.io.memory();
                    if self.queue.queue.enable_notification(memory)? {
                        self.queue.queue.disable_notification(memory)?;
                        continue;
                    }
                    if !self.starved {
                        self.starved = true;
                        self.shared.counters.rx_starved.add(1);
                        poller.pause(TAP)?;
                    }
                    return Ok(());
                }
            }
        }
        // epoll reports the tap again as long as it has frames; while the guest has no buffers, the
        // tap is paused.
        poller.again(TAP);
        Ok(())
    }

    /// Returns whether the next frame has to stay in the tap, and schedules the next attempt if so.
    fn throttle(&mut self, poller: &mut Poller) -> io::Result<bool> {
        // A partial frame has left the tap and is paid for. A pause would drop it, so it must not wait.
        if self.partial.is_some() {
            return Ok(false);
        }
        let delay = self.account.delay();
        match (self.is_throttled, delay) {
            (false, Some(_)) => poller.pause(TAP)?,
            (true, None) => poller.unpause(TAP)?,
            _ => {}
        }
        if let Some(delay) = delay {
            poller.again_after(TAP, delay);
        }
        self.is_throttled = delay.is_some();
        Ok(self.is_throttled)
    }

    fn step(&mut self) -> Result<Step, RxError> {
        if let Some(partial) = self.partial {
            self.refill(partial.len)?;
            return self.place_rest(partial);
        }
        self.refill(if self.mergeable { self.wanted } else { 1 })?;
        if self.buffers.is_empty() {
            return Ok(Step::Starved);
        }
        let room = self.room_for_frame();
        if self.has_forwarded()
            && let Some(frame) = self.shared.forwarded.pop()
        {
            if !self.shared.link_up() || !self.mergeable && frame.len() > room {
                self.shared.counters.rx_dropped.add(1);
                return Ok(Step::Frame);
            }
            self.spill[..frame.len()].copy_from_slice(&frame);
            self.partial = Some(Partial {
                len: frame.len(),
                placed: 0,
            });
            return self.step();
        }
        let count = if self.mergeable {
            self.segments.len()
        } else {
            self.buffers.front().map_or(0, |b| b.segments)
        };
        let segments = &self.segments.make_contiguous()[..count];
        let len = match self
            .io
            .read_packet(self.tap.as_fd(), segments, &mut self.spill)
        {
            // A read from a tap never returns 0; that from a test's socket does when the other end
            // is closed.
            Ok(0) => return Err(RxError::Tap),
            Ok(len) => len,
            Err(error) => return tap_answer(&error, &self.shared.id),
        };
        if self.account.charge(len.saturating_sub(HEADER_BYTES) as u64) {
            self.shared.counters.rx_throttled.add(1);
        }
        self.expect_after(len);
        if len <= HEADER_BYTES || !self.shared.link_up() {
            self.shared.counters.rx_dropped.add(1);
        } else if len <= room {
            self.deliver(len)?;
        } else if self.mergeable {
            let partial = Partial { len, placed: room };
            self.partial = Some(partial);
            self.refill(len)?;
            return self.place_rest(partial);
        } else {
            self.shared.counters.rx_dropped.add(1);
        }
        Ok(Step::Frame)
    }

    fn has_forwarded(&self) -> bool {
        self.queue.index == 0 && self.shared.forwarded.has_frames()
    }

    fn room_for_frame(&self) -> usize {
        if self.mergeable {
            self.room
        } else {
            self.buffers.front().map_or(0, |b| b.room)
        }
    }

    /// Adapts to the size of frames, so that room for large ones is prepared only while they
    /// arrive.
    fn expect_after(&mut self, len: usize) {
        if len > SMALL_ROOM {
            self.wanted = LARGE_ROOM;
            self.calm = 0;
        } else if self.wanted > SMALL_ROOM {
            self.calm += 1;
            if self.calm >= CALM_FRAMES {
                self.wanted = SMALL_ROOM;
            }
        }
    }

    /// Takes buffers off the ring until they have `wanted` bytes of room or the ring is empty.
    fn refill(&mut self, wanted: usize) -> Result<(), RxError> {
        let memory = self.io.memory();
        while self.room < wanted
            && self.segments.len() < MAX_SEGMENTS
            && self.chain.pop(&mut self.queue.queue, memory)?
        {
            let room = chain::total_len(&self.chain.writable) as usize;
            let wrong_shape = |need| Err(self.chain.wrong_shape(need).into());
            if !self.chain.readable.is_empty() {
                return wrong_shape("is a receive buffer with a readable part");
            }
            if room < HEADER_BYTES {
                return wrong_shape("is a receive buffer with no space for a header");
            }
            self.buffers.push_back(Buffer {
                head: self.chain.head,
                room,
                segments: self.chain.writable.len(),
            });
            self.segments.extend(&self.chain.writable);
            self.room += room;
        }
        Ok(())
    }

    /// Copies the spilled part of a frame into buffers that were added since, if they can hold all
    /// of it.
    fn place_rest(&mut self, partial: Partial) -> Result<Step, RxError> {
        if self.room < partial.len {
            let all = self.buffers.len() >= usize::from(self.queue.queue.size());
            if !all && self.segments.len() < MAX_SEGMENTS {
                return Ok(Step::Starved);
            }
            // The driver cannot add any more buffers, so the frame will never fit.
            self.partial = None;
            self.shared.counters.rx_dropped.add(1);
            return Ok(Step::Frame);
        }
        let mut rest: Vec<Segment> = self.segments.iter().copied().collect();
        chain::split_front(&mut rest, partial.placed as u64);
        let spilled = &self.spill[..partial.len - partial.placed];
        chain::scatter(self.io.memory(), &rest, spilled).map_err(io::Error::other)?;
        self.partial = None;
        self.deliver(partial.len)?;
        Ok(Step::Frame)
    }

    /// Passes the buffers with a frame of `len` bytes, including the header, to the driver.
    fn deliver(&mut self, len: usize) -> Result<(), RxError> {
        let mut rest = len;
        let mut segments = 0;
        self.given.clear();
        while rest > 0 {
            let buffer = self
                .buffers
                .pop_front()
                .expect("the frame fits the buffers");
            let part = rest.min(buffer.room);
            rest -= part;
            self.room -= buffer.room;
            segments += buffer.segments;
            self.given.push((buffer.head, part as u32));
        }
        self.write_num_buffers(self.given.len() as u16)?;
        self.segments.drain(..segments);
        let memory = self.io.memory();
        self.used
            .add_together(&mut self.queue.queue, memory, &self.given)?;
        let counters = &self.shared.counters;
        counters.rx_packets.add(1);
        counters.rx_bytes.add((len - HEADER_BYTES) as u64);
        self.unsignalled_bytes += len;
        Ok(())
    }

    /// Sets `num_buffers`, the only field of the header that the tap does not fill in.
    fn write_num_buffers(&self, count: u16) -> Result<(), RxError> {
        let mut skip = NUM_BUFFERS_OFFSET;
        let mut bytes = count.to_le_bytes().into_iter().peekable();
        for segment in &self.segments {
            while skip < u64::from(segment.len) {
                let Some(byte) = bytes.next() else {
                    return Ok(());
                };
                let at = vm_memory::Address::unchecked_add(&segment.address, skip);
                let written = self.io.memory().write_obj(byte, at);
                written.map_err(io::Error::other)?;
                skip += 1;
            }
            if bytes.peek().is_none() {
                break;
            }
            skip -= u64::from(segment.len);
        }
        Ok(())
    }

    fn signal(&mut self) {
        self.unsignalled_bytes = 0;
        let memory = self.io.memory();
        if self.used.wants_interrupt(&self.queue.queue, memory)
            && let Err(error) = self.interrupt.used(self.queue.index)
        {
            tracing::error!(net = self.shared.id, %error, "cannot raise a receive interrupt");
        }
    }
}

/// Interprets an error of reading from the tap.
fn tap_answer(error: &io::Error, id: &str) -> Result<Step, RxError> {
    match error.raw_os_error() {
        Some(libc::EAGAIN) => Ok(Step::Empty),
        Some(libc::EINTR) => Ok(Step::Frame),
        _ => {
            tracing::error!(net = id, %error, "cannot read from the tap device");
            Err(RxError::Tap)
        }
    }
}

/// Why receiving stops.
#[derive(Debug, thiserror::Error)]
enum RxError {
    #[error(transparent)]
    Chain(#[from] ChainError),
    #[error("ring: {0}")]
    Ring(#[from] virtio_queue::Error),
    #[error("guest memory or events: {0}")]
    Io(#[from] io::Error),
    #[error("the tap device no longer exists")]
    Tap,
}

impl Handler for RxWorker {
    fn sources(&self) -> Vec<Source> {
        vec![
            Source::kick(&self.queue.kick, KICK),
            Source::readable(self.tap.as_ref(), TAP),
        ]
    }

    fn handle(&mut self, token: u64, poller: &mut Poller) -> ControlFlow<()> {
        // New buffers are taken when a frame needs them, so a kick matters only while the guest has
        // run out of them, or for a forwarded frame.
        if token == KICK && !self.starved && !self.has_forwarded() {
            return ControlFlow::Continue(());
        }
        let mut result = Ok(());
        if self.starved {
            self.starved = false;
            result = self.resume(poller);
        }
        let result = result.and_then(|()| self.serve(poller));
        self.signal();
        match &result {
            Ok(()) => {}
            Err(RxError::Tap) => return ControlFlow::Break(()),
            Err(error) => {
                let net = &self.shared.id;
                tracing::warn!(net, %error, "the NIC needs a reset by the guest driver");
            }
        }
        self.interrupt.continue_or_reset(result)
    }
}

impl RxWorker {
    fn resume(&mut self, poller: &mut Poller) -> Result<(), RxError> {
        self.queue.queue.disable_notification(self.io.memory())?;
        poller.unpause(TAP)?;
        Ok(())
    }
}
