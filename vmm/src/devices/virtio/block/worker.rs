//! The worker of a disk: takes requests off its queues in batches and completes them.
//!
//! ```text
//! kick ---> take (until no queue has any or the engine is full) -> submit --+
//! ring fd -> answer what is finished <--------------------------------------+
//!                 \-> one interrupt per batch, if the driver wants one (EVENT_IDX)
//! ```

mod completion;
mod deferred;
mod mirrored;
mod reread;
mod watched;

use std::any::Any;
use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use super::DiskRoute;
use super::config::QUEUE_SIZE;
use super::counters::BlockCounters;
use super::disk::Disk;
use super::engine::{Engine, Progress};
use super::frontend::{Frontend, Origin, Request};
use super::request::{Action, Refusal, Status};
use super::space_wait::SpaceWait;
use super::storage_errors::Outage;
use crate::devices::Pause;
use crate::devices::virtio::chain::{self, Chain};
use crate::devices::virtio::rate_limiter::Account;
use crate::devices::virtio::ring::RingError;
use crate::devices::virtio::worker::{Handler, Poller, Source};
use crate::fence::{self, Fence};
use crate::memory::GuestMemory;
use crate::memory::disk_hints::HintRecorder;
use crate::memory::iovec::Segment;

const KICK: u64 = 0;
const FINISHED: u64 = 1;
const MIRRORED: u64 = 2;

/// After this many requests in a row that come one at a time, the worker expects the next ones to do
/// so too.
const LONELY_REQUESTS: u32 = 32;

/// The pause before a request is retried for which the host had no space.
const SPACE_RETRY: Duration = Duration::from_millis(100);

/// How often a pause checks the requests on the mirror's threads.
const WATCHED_POLL: Duration = Duration::from_micros(200);

/// The type of a finished request, for the counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
    Flush,
    Answered,
    Discard,
    WriteZeroes,
}

/// A request that the engine is processing.
#[derive(Debug)]
pub(super) struct Pending {
    origin: Origin,
    is_durable: bool,
    kind: Kind,
    offset: u64,
    bytes: u64,
    /// The flush of the other replicas that it waits for.
    ticket: Option<u64>,
    /// Present while it may go directly to the file of a mirrored disk.
    bypass: Option<Arc<()>>,
    /// Whether it was announced to the mirror as a sync.
    is_sync: bool,
    /// The destination of a read that a mirror may have to repeat.
    buffers: Vec<Segment>,
    /// How many pieces of the change the mirror had taken when a pause interrupted it.
    mirrored_pieces: Option<usize>,
}

impl Pending {
    const fn new(request: &Request) -> Self {
        Self {
            origin: request.origin,
            is_durable: request.is_durable,
            kind: Kind::Answered,
            offset: 0,
            bytes: 0,
            ticket: None,
            bypass: None,
            is_sync: false,
            buffers: Vec::new(),
            mirrored_pieces: None,
        }
    }
}

/// The state that the worker shares with the device.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) id: String,
    pub(super) disk: Arc<Disk>,
    pub(super) counters: Arc<BlockCounters>,
    /// No request is started while it is closed.
    pub(super) fence: Arc<Fence>,
    /// The driver's choice (`writeback` in the configuration space).
    pub(super) write_cache: Arc<AtomicBool>,
    pub(super) history: Arc<super::DiskHistory>,
    pub(super) mirror: Option<Arc<dyn super::DiskMirror>>,
    pub(super) account: Account,
    pub(super) hints: Option<HintRecorder>,
}

impl Shared {
    /// Counts and logs an invalid request.
    pub(super) fn reject(&self, refusal: Refusal) -> Refusal {
        self.counters.rejected.add(1);
        tracing::warn!(disk = self.id, %refusal, "rejected a request from the guest driver");
        refusal
    }

    /// Remembers which pages of memory a read or a write at byte `offset` makes equal to the disk.
    pub(super) fn record_hints(&self, mut offset: u64, segments: &[Segment]) {
        let Some(hints) = &self.hints else { return };
        for segment in segments {
            hints.record_transfer(segment.address.0, segment.len.into(), offset);
            offset += u64::from(segment.len);
        }
    }
}

/// Serves all queues of a disk. They share one thread and one engine, so that the mirror, a bounce buffer and a wait for
/// space see a single order of requests, and a pause waits for at most [`QUEUE_SIZE`] of them.
pub(super) struct BlockWorker {
    shared: Shared,
    frontend: Box<dyn Frontend>,
    /// See [`Frontend::capacity`].
    capacity: usize,
    memory: GuestMemory,
    engine: Engine<Pending>,
    chain: Chain,
    unsignalled_bytes: u64,
    /// Counts down to 0 while requests come one at a time.
    crowd: u32,
    /// Number of requests taken since the worker woke up.
    taken: u32,
    /// Present from a request that found no space until its retry is completed.
    space_wait: Option<SpaceWait>,
    outage: Outage,
    /// The flushes that were taken and not answered, at most.
    open_flushes: u32,
    /// Whether requests stay in their queues until the mirror's disk has caught up.
    is_paced: bool,
    /// Requests that wait for the mirror. A full pause puts them back into the ring.
    held: Vec<Pending>,
    /// Requests that the mirror is not ready for. A full pause or a wait for space puts them back too.
    deferred: VecDeque<deferred::Deferred>,
    /// Reads and syncs on the mirror's threads.
    watched: Vec<watched::Watched>,
}

impl BlockWorker {
    pub(super) fn new(
        shared: Shared,
        frontend: Box<dyn Frontend>,
        memory: GuestMemory,
        asynchronous: bool,
    ) -> Self {
        let capacity = frontend.capacity();
        let depth = capacity.min(QUEUE_SIZE.into()) as u16;
        Self {
            engine: Engine::new(shared.disk.clone(), memory.clone(), depth, asynchronous),
            shared,
            frontend,
            capacity,
            memory,
            chain: Chain::default(),
            unsignalled_bytes: 0,
            crowd: LONELY_REQUESTS,
            taken: 0,
            space_wait: None,
            outage: Outage::default(),
            open_flushes: 0,
            is_paced: false,
            held: Vec::new(),
            deferred: VecDeque::new(),
            watched: Vec::new(),
        }
    }

    /// Completes all requests in flight and returns the front end. Requests that wait for space stay in it.
    pub(super) fn finish<F: Frontend>(mut self) -> F {
        self.drain();
        let frontend: Box<dyn Any> = self.frontend;
        *frontend
            .downcast()
            .expect("a device knows the type of its front end")
    }

    /// Prepares a parked worker for saving. Returns its front end, and the requests that it keeps, oldest first.
    pub(super) fn pause<F: Frontend>(&mut self, pause: Pause) -> (&F, Vec<Origin>) {
        if pause == Pause::Full {
            self.drain();
        } else if self.must_wait(pause) || self.lacks_space() {
            self.await_engine(pause);
            if self.lacks_space() {
                let settled = self.settle();
                self.log_requeue(settled);
            }
            // The thread would have been woken by these completions. A write fails only if the event is signaled already.
            let _ = self.frontend.kicks()[0].write(1);
        }
        let deferred = self.deferred.iter().map(|one| &one.pending);
        let watched = self.watched.iter().map(|one| &one.pending);
        let kept = self
            .engine
            .syncs()
            .chain(&self.held)
            .chain(deferred)
            .chain(watched);
        let mut unfinished: Vec<_> = kept.map(|pending| pending.origin).collect();
        unfinished.sort_unstable();
        let frontend: &dyn Any = &*self.frontend;
        let frontend = frontend
            .downcast_ref()
            .expect("a device knows the type of its front end");
        (frontend, unfinished)
    }

    /// Completes or requeues every request. A second call accesses no guest memory, which may be another process's by then.
    fn drain(&mut self) {
        let drained = self.settle().and_then(|()| self.requeue_held());
        self.log_requeue(drained);
        (self.space_wait, self.is_paced) = (None, false);
        self.note_unanswered();
    }

    fn log_requeue(&self, result: io::Result<()>) {
        if let Err(error) = result {
            tracing::error!(disk = self.shared.id, %error, "cannot requeue unfinished requests");
        }
    }

    /// Waits for all requests in flight, and requeues those that found no space.
    fn settle(&mut self) -> io::Result<()> {
        self.await_engine(Pause::Full);
        match &mut self.space_wait {
            Some(wait) => wait.requeue(&mut *self.frontend),
            None => Ok(()),
        }
    }

    fn must_wait(&self, pause: Pause) -> bool {
        self.awaits_engine(pause) || self.awaits_watched(pause)
    }

    fn awaits_engine(&self, pause: Pause) -> bool {
        match pause {
            Pause::Light => self.engine.in_flight() > self.engine.syncs().count(),
            Pause::Full => self.engine.in_flight() > 0,
        }
    }

    fn await_engine(&mut self, pause: Pause) {
        while self.must_wait(pause) {
            let step = self.engine.submit().and_then(|()| self.answer_finished());
            let step = step.and_then(|()| {
                if self.awaits_engine(pause) {
                    return self.engine.wait();
                }
                if self.awaits_watched(pause) {
                    std::thread::sleep(WATCHED_POLL);
                }
                Ok(())
            });
            if let Err(error) = step {
                // Requests in flight must end before the ring can be saved, so keep waiting.
                tracing::error!(disk = self.shared.id, %error, "cannot wait for disk I/O; retrying");
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        self.signal();
    }

    /// Whether a request has just found no space. No later one may be started before its retry.
    fn lacks_space(&self) -> bool {
        self.space_wait.as_ref().is_some_and(SpaceWait::has_failed)
    }

    /// Requeues the requests that found no space, and retries them after a pause.
    fn retry_later(&mut self, poller: &mut Poller) -> io::Result<()> {
        self.settle()?;
        let mut until = Instant::now() + SPACE_RETRY;
        while !poller.stop_requested() {
            if Instant::now() >= until {
                if self
                    .shared
                    .mirror
                    .as_ref()
                    .is_none_or(|one| one.may_have_space())
                {
                    break;
                }
                until += SPACE_RETRY;
            }
            std::thread::park_timeout(fence::LOOK);
        }
        poller.again(KICK);
        Ok(())
    }

    /// Takes requests and completes finished ones, until there are none left of either.
    fn serve(&mut self, poller: &mut Poller) -> Result<(), ServeError> {
        self.answer_finished()?;
        self.resume_deferred(poller)?;
        (self.taken, self.is_paced) = (0, false);
        let mut budget = QUEUE_SIZE;
        let mut last_queue = None;
        loop {
            let mut is_throttled = false;
            while budget > 0
                && !self.lacks_space()
                && self.wait_for_fence(poller)
                && self.has_room()
            {
                // A retry for lack of space is paid for already, and the vCPUs are stalled until it completes.
                if self.space_wait.is_none()
                    && let Some(delay) = self.delay()
                {
                    is_throttled = self.frontend.has_requests();
                    if is_throttled {
                        let mirror = self.shared.mirror.as_ref();
                        self.is_paced = mirror.is_some_and(|one| one.delay().is_some());
                        poller.again_after(KICK, delay);
                    }
                    break;
                }
                let Some(request) = self.frontend.take(&mut self.chain)? else {
                    break;
                };
                // One queue's interrupt must not wait for another queue's batch.
                if last_queue
                    .replace(request.origin.queue)
                    .is_some_and(|last| last != request.origin.queue)
                {
                    self.signal();
                }
                budget -= 1;
                self.taken += 1;
                self.begin(request, poller)?;
            }
            if let Err(error) = self.engine.submit() {
                tracing::warn!(disk = self.shared.id, %error, "the kernel is not accepting disk I/O");
                std::thread::sleep(Duration::from_millis(1));
            }
            self.answer_finished()?;
            self.repeat_failed_reads(&|| poller.stop_requested())?;
            // No event announces a request that the kernel rejected or completed only in part, or one
            // that is left in a queue.
            if budget == 0 || self.engine.has_queued() || self.has_failed_read() {
                poller.again(KICK);
            }
            if self.lacks_space() {
                return Ok(self.retry_later(poller)?);
            }
            // While the engine is full, notifications stay disabled: finished requests wake the
            // worker.
            if budget == 0
                || is_throttled
                || poller.stop_requested()
                || !self.has_room()
                || !self.frontend.enable_notifications()?
            {
                return Ok(());
            }
        }
    }

    fn wait_for_fence(&self, poller: &Poller) -> bool {
        if self.shared.fence.is_closed() {
            self.note_waiting(false);
        }
        self.shared.fence.wait_open(|| poller.stop_requested())
    }

    /// Starts the request in `self.chain`.
    fn begin(&mut self, request: Request, poller: &Poller) -> Result<(), ServeError> {
        self.charge(&request.action);
        self.shared.counters.answer_wait.set(true);
        match request.action {
            Action::Read { offset } => self.shared.record_hints(offset, &self.chain.writable),
            Action::Write { offset } => self.shared.record_hints(offset, &self.chain.readable),
            Action::Flush => {
                self.open_flushes = self.open_flushes.saturating_add(1);
                self.shared.counters.flush_wait.set(true);
            }
            _ => {}
        }
        let pending = Pending::new(&request);
        self.start_or_defer(request.action, pending, poller)
    }

    fn start(
        &mut self,
        action: Action,
        pending: Pending,
        poller: &Poller,
    ) -> Result<(), ServeError> {
        let started = self.start_on_disk(action, pending, poller);
        self.note_waiting(self.engine.in_flight() > 0);
        started
    }

    fn start_on_disk(
        &mut self,
        mut action: Action,
        mut pending: Pending,
        poller: &Poller,
    ) -> Result<(), ServeError> {
        self.record(&mut action);
        if let Some(mirror) = self.mirror_for(&action, &mut pending) {
            self.note_waiting(false);
            return Ok(self.begin_mirrored(&*mirror, action, pending, &|| poller.stop_requested())?);
        }
        self.note_waiting(true);
        let progress = match action {
            Action::Read { offset } => {
                pending.kind = Kind::Read;
                pending.offset = offset;
                pending.bytes = chain::total_len(&self.chain.writable);
                if self.shared.mirror.is_some() {
                    pending.buffers.clone_from(&self.chain.writable);
                }
                let range = offset..offset + pending.bytes;
                if pending.bytes > 0
                    && self
                        .shared
                        .mirror
                        .as_ref()
                        .is_some_and(|one| one.verifies(range))
                {
                    // `repeat_failed_reads` takes it from here.
                    pending.ticket = mirrored::NEVER;
                    self.held.push(pending);
                    self.note_waiting(self.engine.in_flight() > 0);
                    return Ok(());
                }
                if pending.bytes > 0 && self.route() != DiskRoute::Direct {
                    return Ok(self.start_watched_read(pending)?);
                }
                let alone = self.alone();
                self.engine
                    .read(offset, &self.chain.writable, alone, pending)
            }
            Action::Write { offset } => {
                pending.kind = Kind::Write;
                pending.offset = offset;
                pending.bytes = chain::total_len(&self.chain.readable);
                let durable = pending.is_durable;
                // A retry is synchronous, so that nothing overtakes it.
                let alone = self.alone() || self.space_wait.is_some();
                self.engine
                    .write(offset, &self.chain.readable, durable, alone, pending)
            }
            Action::Flush => {
                pending.kind = Kind::Flush;
                self.engine.sync(pending)
            }
            Action::Answered { status, written } => {
                return Ok(self.answer(&pending, status, written)?);
            }
            Action::Discard(ranges) => {
                pending.kind = Kind::Discard;
                let disk = &self.shared.disk;
                let result = ranges
                    .iter()
                    .try_for_each(|r| disk.discard(r.offset, r.len));
                Progress::Done(pending, result)
            }
            Action::WriteZeroes(ranges) => {
                pending.kind = Kind::WriteZeroes;
                let result = ranges
                    .iter()
                    .try_for_each(|r| self.engine.write_zeroes(r.offset, r.len, r.unmap));
                let (disk, durable) = (&self.shared.disk, pending.is_durable);
                let result = result.and_then(|()| if durable { disk.sync() } else { Ok(()) });
                Progress::Done(pending, result)
            }
        };
        if let Progress::Done(pending, result) = progress {
            self.conclude_or_hold(pending, result)?;
        }
        Ok(())
    }

    /// Tells the disk's history what the request in `self.chain` will change.
    fn record(&self, action: &mut Action) {
        let (history, disk) = (&self.shared.history, &self.shared.disk);
        if !self.route().is_local() {
            history.fail_readers_of_stale_file();
        }
        let mirror = self.shared.mirror.as_deref();
        match action {
            Action::Write { offset } => history.before_write(
                disk,
                *offset..*offset + chain::total_len(&self.chain.readable),
                mirror,
            ),
            Action::WriteZeroes(ranges) => ranges
                .iter()
                .for_each(|r| history.before_write(disk, r.offset..r.offset + r.len, mirror)),
            Action::Discard(ranges) => {
                ranges.retain(|r| history.may_discard(r.offset..r.offset + r.len));
            }
            Action::Read { .. } | Action::Flush | Action::Answered { .. } => {}
        }
    }

    /// Counts the request in `self.chain` against the rate limits, unless it is a retry.
    fn charge(&self, action: &Action) {
        let bytes = match action {
            Action::Read { .. } => chain::total_len(&self.chain.writable),
            Action::Write { .. } => chain::total_len(&self.chain.readable),
            // Firmware probes hundreds of SCSI targets.
            Action::Answered {
                status: Status::Ok,
                written: 0,
            } => return,
            _ => 0,
        };
        if self.space_wait.is_none() && self.shared.account.charge(bytes) {
            self.shared.counters.throttled.add(1);
        }
    }

    /// Whether the driver seems to send one request at a time. A request that arrives while another
    /// is in progress disproves it, and only [`LONELY_REQUESTS`] single requests in a row restore
    /// the assumption.
    fn alone(&mut self) -> bool {
        if self.engine.in_flight() > 0 || self.taken > 1 || self.frontend.has_requests() {
            self.crowd = LONELY_REQUESTS;
            return false;
        }
        self.crowd = self.crowd.saturating_sub(1);
        self.crowd == 0
    }

    fn answer_finished(&mut self) -> io::Result<()> {
        while let Some((pending, result)) = self.engine.next_done() {
            self.note_waiting(false);
            self.note_waiting(self.engine.in_flight() > 0);
            self.conclude_or_hold(pending, result)?;
        }
        self.advance_watched()?;
        self.release_held()?;
        // The worker may block before it stops serving.
        self.note_unanswered();
        Ok(())
    }

    /// Raises an interrupt for the requests completed since the last one, if the driver wants it.
    fn signal(&mut self) {
        self.unsignalled_bytes = 0;
        self.frontend.signal();
    }
}

/// Why the worker stops serving: the driver violated a rule, or an invariant was broken.
#[derive(Debug, thiserror::Error)]
enum ServeError {
    #[error(transparent)]
    Queue(#[from] RingError),
    #[error("guest memory: {0}")]
    Memory(#[from] io::Error),
}

struct Fd(RawFd);

impl AsRawFd for Fd {
    fn as_raw_fd(&self) -> RawFd {
        self.0
    }
}

impl Handler for BlockWorker {
    fn sources(&self) -> Vec<Source> {
        let kicks = self.frontend.kicks().into_iter();
        let mut sources: Vec<_> = kicks.map(|kick| Source::kick(kick, KICK)).collect();
        if let Some(fd) = self.engine.completion_fd() {
            sources.push(Source::readable(&Fd(fd), FINISHED));
        }
        if let Some(mirror) = &self.shared.mirror {
            sources.push(Source::readable_edge(&mirror.completions(), MIRRORED));
        }
        sources
    }

    fn handle(&mut self, _token: u64, poller: &mut Poller) -> ControlFlow<()> {
        let served = self.serve(poller);
        self.signal();
        self.note_unanswered();
        self.note_waiting(self.engine.in_flight() > 0);
        match served.and_then(|()| Ok(self.frontend.serve_control()?)) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                tracing::warn!(disk = self.shared.id, %error, "the disk needs a reset by the guest driver");
                // The driver can only do that while the vCPUs run.
                self.space_wait = None;
                self.shared.counters.answer_wait.set(false);
                self.shared.counters.flush_wait.set(false);
                self.note_waiting(false);
                self.frontend.fail(&error.to_string());
                ControlFlow::Break(())
            }
        }
    }
}

#[cfg(test)]
mod tests;
