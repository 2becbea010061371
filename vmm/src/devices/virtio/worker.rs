//! The worker of a device: a named thread that sleeps in epoll until one of its sources is ready.
//!
//! ```text
//! Worker::spawn(name, handler) -> waiting <--> handler.handle(token) -> stop() gives the handler back
//! ```
//!
//! The handler owns everything that the hot path uses (queues, files). Stopping wakes the thread through
//! an eventfd, joins it, and returns the handler with its queues in their current state. Parking only
//! borrows the handler between two calls, and does not wake an idle thread. The thread never spins.
//!
//! A handler limits its work per call: it stops early when [`Poller::stop_requested`] is set, and
//! requests another call with [`Poller::again`] when work is left.

use std::cell::Cell;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, Builder, JoinHandle};
use std::time::{Duration, Instant};

use vmm_sys_util::epoll::{ControlOperation, Epoll, EpollEvent, EventSet};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::{ActivateError, DeviceType};
use crate::jail::calls::{Part, confine_thread};

/// The token of the stop event; handlers may use every other value.
const STOP: u64 = u64::MAX;
/// How many ready sources one wait returns. The next wait returns the rest.
const BATCH: usize = 16;

/// The part of a device that runs on a [`Worker`].
pub(crate) trait Handler: Send + 'static {
    /// The sources to wait for. Called once, when the worker starts. Each descriptor must stay open as
    /// long as the handler lives, and may appear only once.
    fn sources(&self) -> Vec<Source>;
    /// Serves the source with `token`. `Break` ends the thread: no source is served afterwards, and
    /// the handler waits until [`Worker::stop`] takes it back.
    fn handle(&mut self, token: u64, poller: &mut Poller) -> ControlFlow<()>;
}

/// A file descriptor to wait for, and the token with which [`Handler::handle`] is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    fd: RawFd,
    token: u64,
    events: EventSet,
}

impl Source {
    fn new(fd: &impl AsRawFd, token: u64, events: EventSet) -> Self {
        let fd = fd.as_raw_fd();
        Self { fd, token, events }
    }

    /// A doorbell or another eventfd that is **never read**: each write to it, and a nonzero count at
    /// the start, calls the handler once. Not reading it saves a system call per doorbell.
    pub(crate) fn kick(event: &EventFd, token: u64) -> Self {
        Self::readable_edge(event, token)
    }

    /// Calls the handler as long as `fd` is readable (or has hung up). A handler that cannot accept
    /// the data must [`Poller::pause`] the source, or the worker spins.
    pub(crate) fn readable(fd: &impl AsRawFd, token: u64) -> Self {
        Self::new(fd, token, EventSet::IN)
    }

    /// Calls the handler as long as `fd` is writable; pause the source while there is nothing to
    /// write.
    pub(crate) fn writable(fd: &impl AsRawFd, token: u64) -> Self {
        Self::new(fd, token, EventSet::OUT)
    }

    /// Calls the handler once each time `fd` becomes readable. The handler then has to read until
    /// `WouldBlock`, or return to the rest by itself.
    pub(crate) fn readable_edge(fd: &impl AsRawFd, token: u64) -> Self {
        Self::new(fd, token, EventSet::IN | EventSet::EDGE_TRIGGERED)
    }
}

/// What the owner of a worker wants of its thread.
#[derive(Debug, Default)]
struct Requested {
    stop: AtomicBool,
    park: AtomicBool,
}

/// The controls of a worker that its handler can use.
pub(crate) struct Poller {
    epoll: Epoll,
    sources: Vec<Source>,
    requested: Arc<Requested>,
    /// Whether the handler was told to return early in its current call.
    is_interrupted: Cell<bool>,
    again: Vec<u64>,
    /// The deadlines of [`Poller::again_after`], at most one per token.
    timers: Vec<(u64, Instant)>,
}

impl Poller {
    fn new(
        sources: Vec<Source>,
        stop_event: &EventFd,
        requested: Arc<Requested>,
    ) -> io::Result<Self> {
        let epoll = Epoll::new()?;
        let add = |fd, events, token| {
            epoll.ctl(ControlOperation::Add, fd, EpollEvent::new(events, token))
        };
        add(stop_event.as_raw_fd(), EventSet::IN, STOP)?;
        for source in &sources {
            assert_ne!(source.token, STOP, "the stop token is reserved");
            add(source.fd, source.events, source.token)?;
        }
        Ok(Self {
            epoll,
            sources,
            requested,
            is_interrupted: Cell::new(false),
            again: Vec::new(),
            timers: Vec::new(),
        })
    }

    /// True once the worker is being stopped or parked: the handler should return soon, and leave the rest in
    /// the queue. After parking, it is called with the same token again.
    pub(crate) fn stop_requested(&self) -> bool {
        let Requested { stop, park } = &*self.requested;
        if stop.load(Ordering::Relaxed) || park.load(Ordering::Relaxed) {
            self.is_interrupted.set(true);
        }
        self.is_interrupted.get()
    }

    /// Calls the handler with `token` once more, after the other ready sources have been served.
    pub(crate) fn again(&mut self, token: u64) {
        if !self.again.contains(&token) {
            self.again.push(token);
        }
    }

    /// Calls the handler with `token` once more after `delay`, rounded up to milliseconds. Replaces an earlier delay
    /// for that token. Stopping the worker does not wait for it.
    pub(crate) fn again_after(&mut self, token: u64, delay: Duration) {
        self.timers.retain(|(other, _)| *other != token);
        self.timers.push((token, Instant::now() + delay));
    }

    /// Stops waiting for the source `token` until [`Poller::unpause`].
    ///
    /// # Errors
    /// The kernel's error, for instance when the fd was closed.
    pub(crate) fn pause(&mut self, token: u64) -> io::Result<()> {
        self.modify(token, false)
    }

    /// Waits for the source `token` again. An edge source that is ready already is reported at once.
    ///
    /// # Errors
    /// The kernel's error, for instance when the fd was closed.
    pub(crate) fn unpause(&mut self, token: u64) -> io::Result<()> {
        self.modify(token, true)
    }

    /// Adds a source.
    ///
    /// # Errors
    /// The kernel's error; `AlreadyExists` when the token or the descriptor is in use already.
    pub(crate) fn add(&mut self, source: Source) -> io::Result<()> {
        assert_ne!(source.token, STOP, "the stop token is reserved");
        if self.sources.iter().any(|s| s.token == source.token) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let event = EpollEvent::new(source.events, source.token);
        self.epoll.ctl(ControlOperation::Add, source.fd, event)?;
        self.sources.push(source);
        Ok(())
    }

    /// Removes the source `token`. Call it before the descriptor is closed.
    pub(crate) fn remove(&mut self, token: u64) {
        // An error means that the source is paused or closed, and so out of epoll already.
        let _ = self.pause(token);
        self.sources.retain(|source| source.token != token);
        self.again.retain(|again| *again != token);
        self.timers.retain(|(other, _)| *other != token);
    }

    fn modify(&mut self, token: u64, wait: bool) -> io::Result<()> {
        let source = self.sources.iter().find(|s| s.token == token);
        let source = source.ok_or(io::ErrorKind::NotFound)?;
        // epoll reports errors and hang-ups even for an empty event set, so a paused source is removed
        // from epoll.
        let (operation, tolerated) = if wait {
            (ControlOperation::Add, io::ErrorKind::AlreadyExists)
        } else {
            (ControlOperation::Delete, io::ErrorKind::NotFound)
        };
        let event = EpollEvent::new(source.events, token);
        match self.epoll.ctl(operation, source.fd, event) {
            Err(error) if error.kind() != tolerated => Err(error),
            _ => Ok(()),
        }
    }

    /// Moves expired timers to `again`. Returns the epoll timeout for the others, and reads no clock if there are none.
    fn expire_timers(&mut self) -> i32 {
        if self.timers.is_empty() {
            return -1;
        }
        let now = Instant::now();
        while let Some(index) = self.timers.iter().position(|(_, at)| *at <= now) {
            let (token, _) = self.timers.swap_remove(index);
            self.again(token);
        }
        let next = self.timers.iter().map(|(_, at)| *at - now).min();
        next.map_or(-1, |wait| {
            i32::try_from(wait.as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX)
        })
    }

    /// Waits while the worker is parked. `None` if it is stopped.
    fn acquire<'a, H>(&self, handler: &'a Mutex<H>) -> Option<MutexGuard<'a, H>> {
        while !self.requested.stop.load(Ordering::Acquire) {
            let handler = handler.lock().ok()?;
            if !self.requested.park.load(Ordering::Acquire) {
                return Some(handler);
            }
            drop(handler);
            thread::park();
        }
        None
    }

    /// Runs `handler` until the worker is stopped or the handler breaks.
    fn run(&mut self, handler: &Mutex<impl Handler>) -> io::Result<()> {
        let mut ready = [EpollEvent::default(); BATCH];
        loop {
            let next_timer_ms = self.expire_timers();
            let again = std::mem::take(&mut self.again);
            let timeout = if again.is_empty() { next_timer_ms } else { 0 };
            let count = match self.epoll.wait(timeout, &mut ready) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
                other => other?,
            };
            let tokens = ready.iter().take(count).map(EpollEvent::data);
            for token in tokens.chain(again) {
                let Some(mut handler) = self.acquire(handler).filter(|_| token != STOP) else {
                    return Ok(());
                };
                if handler.handle(token, self).is_break() {
                    return Ok(());
                }
                if self.is_interrupted.take() {
                    self.again(token);
                }
            }
        }
    }
}

/// A running worker thread. Dropping it ends the thread, and the handler with it.
#[derive(Debug)]
pub(crate) struct Worker<H> {
    requested: Arc<Requested>,
    stop_event: EventFd,
    /// `None` only after [`Worker::stop`].
    thread: Option<JoinHandle<()>>,
    /// The thread locks it for each call.
    handler: Arc<Mutex<H>>,
}

impl<H: Handler> Worker<H> {
    /// Starts a thread with the name `name` (the kernel shows the first 15 bytes) that runs `handler`.
    ///
    /// # Errors
    /// The kernel's error when no thread or descriptor can be created; `handler` is then dropped.
    pub(crate) fn spawn(name: &str, handler: H) -> io::Result<Self> {
        let requested = Arc::new(Requested::default());
        let stop_event = EventFd::new(EFD_NONBLOCK)?;
        let mut poller = Poller::new(handler.sources(), &stop_event, requested.clone())?;
        let handler = Arc::new(Mutex::new(handler));
        let shared = handler.clone();
        let shown = name.to_owned();
        let thread = Builder::new().name(shown.clone()).spawn(move || {
            confine_thread(Part::Device);
            if let Err(error) = poller.run(&shared) {
                tracing::error!(worker = shown, %error, "device worker cannot wait for events; stopping it");
            }
        })?;
        Ok(Self {
            requested,
            stop_event,
            thread: Some(thread),
            handler,
        })
    }

    /// As [`Worker::spawn`], for the activation of a `device`.
    pub(super) fn start(device: DeviceType, name: &str, handler: H) -> Result<Self, ActivateError> {
        Self::spawn(name, handler).map_err(|source| ActivateError::Worker { device, source })
    }

    /// Ends the thread, waits for it and returns the handler.
    ///
    /// # Panics
    /// When the handler panicked: the panic continues here, and the handler's queues are lost.
    pub(crate) fn stop(mut self) -> H {
        self.request_stop();
        let thread = self.thread.take().expect("only this function takes it");
        if let Err(panic) = thread.join() {
            std::panic::resume_unwind(panic);
        }
        let handler = self.handler.clone();
        drop(self);
        let handler = Arc::into_inner(handler).expect("the thread has ended");
        handler.into_inner().expect("the handler has not panicked")
    }
}

/// What the owner of a [`Worker`] can ask of it, whatever its handler is.
pub(crate) trait WorkerControl {
    /// Continues after [`Worker::park`].
    fn unpark(&self);
    /// Tells the thread to end without waiting for it, so that several threads can end at the same
    /// time.
    fn request_stop(&self);
}

impl<H> Worker<H> {
    /// Interrupts the handler and lends it. It is not called again before [`WorkerControl::unpark`]; no event or timer is lost.
    ///
    /// # Panics
    /// When the handler panicked.
    pub(crate) fn park(&self) -> MutexGuard<'_, H> {
        self.requested.park.store(true, Ordering::Release);
        self.wake();
        self.handler.lock().expect("the handler has not panicked")
    }

    /// Also ends a handler's own [`thread::park_timeout`], such as a wait for a mirror.
    fn wake(&self) {
        if let Some(handle) = &self.thread {
            handle.thread().unpark();
        }
    }
}

impl<H> WorkerControl for Worker<H> {
    fn unpark(&self) {
        self.requested.park.store(false, Ordering::Release);
        self.wake();
    }

    fn request_stop(&self) {
        self.requested.stop.store(true, Ordering::Release);
        self.wake();
        // A write fails only when the counter is full, and then the thread is awake already.
        let _ = self.stop_event.write(1);
    }
}

impl<H> Drop for Worker<H> {
    fn drop(&mut self) {
        // Waking a parked thread needs its handle.
        self.request_stop();
        if let Some(thread) = self.thread.take() {
            // The thread has reported a panic of the handler itself.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use std::sync::mpsc::{Receiver, Sender, channel};

    const PATIENCE: Duration = Duration::from_secs(10);

    struct Probe {
        kick: EventFd,
        stream: UnixStream,
        seen: Sender<u64>,
        repeat: u32,
        break_on: Option<u64>,
    }

    impl Handler for Probe {
        fn sources(&self) -> Vec<Source> {
            vec![
                Source::kick(&self.kick, 1),
                Source::readable(&self.stream, 2),
            ]
        }
        fn handle(&mut self, token: u64, poller: &mut Poller) -> ControlFlow<()> {
            self.seen.send(token).unwrap();
            if token == 2 {
                let mut byte = [0];
                if self.stream.read(&mut byte).unwrap() == 0 || byte[0] == b'p' {
                    poller.pause(2).unwrap();
                }
            }
            if token == 1 && self.repeat > 0 {
                self.repeat -= 1;
                poller.again(1);
                poller.unpause(2).unwrap();
            }
            match self.break_on {
                Some(t) if t == token => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            }
        }
    }

    fn probe() -> (Probe, EventFd, UnixStream, Receiver<u64>) {
        let kick = EventFd::new(EFD_NONBLOCK).unwrap();
        let (near, far) = UnixStream::pair().unwrap();
        let (seen, receiver) = channel();
        let bell = kick.try_clone().unwrap();
        let probe = Probe {
            kick,
            stream: near,
            seen,
            repeat: 0,
            break_on: None,
        };
        (probe, bell, far, receiver)
    }

    #[test]
    fn each_kick_calls_the_handler_though_the_eventfd_is_never_read() {
        let (probe, bell, _far, seen) = probe();
        let worker = Worker::spawn("test-worker", probe).unwrap();
        for _ in 0..100 {
            bell.write(1).unwrap();
            assert_eq!(seen.recv_timeout(PATIENCE), Ok(1));
        }
        worker.stop();
        assert!(seen.try_recv().is_err());
    }

    #[test]
    fn a_kick_before_the_start_is_not_lost_and_one_after_the_stop_waits_for_the_next_start() {
        let (probe, bell, _far, seen) = probe();
        bell.write(1).unwrap();
        let worker = Worker::spawn("test-worker", probe).unwrap();
        assert_eq!(seen.recv_timeout(PATIENCE), Ok(1));
        let probe = worker.stop();
        bell.write(1).unwrap();
        assert!(seen.try_recv().is_err());
        let worker = Worker::spawn("test-worker", probe).unwrap();
        assert_eq!(seen.recv_timeout(PATIENCE), Ok(1));
        worker.stop();
    }

    #[test]
    fn a_parked_worker_keeps_its_events_and_can_be_stopped() {
        let (probe, bell, _far, seen) = probe();
        let worker = Worker::spawn("test-worker", probe).unwrap();
        let kick_parked = || {
            drop(worker.park());
            bell.write(1).unwrap();
            assert!(seen.recv_timeout(Duration::from_millis(20)).is_err());
        };
        kick_parked();
        worker.unpark();
        assert_eq!(seen.recv_timeout(PATIENCE), Ok(1));
        kick_parked();
        worker.stop();
        assert!(seen.try_recv().is_err());
    }

    #[test]
    fn a_paused_source_is_silent_until_it_is_unpaused() {
        let (mut probe, bell, mut far, seen) = probe();
        probe.repeat = 1;
        let worker = Worker::spawn("test-worker", probe).unwrap();
        far.write_all(b"pab").unwrap();
        assert_eq!(seen.recv_timeout(PATIENCE), Ok(2));
        assert!(seen.recv_timeout(Duration::from_millis(20)).is_err());
        // The kick unpauses the source and requests another call: both bytes and the repeated call
        // arrive.
        bell.write(1).unwrap();
        let mut tokens: Vec<u64> = (0..4)
            .map(|_| seen.recv_timeout(PATIENCE).unwrap())
            .collect();
        tokens.sort_unstable();
        assert_eq!(tokens, [1, 1, 2, 2]);
        // A hang-up is reported only once, since the handler pauses the source.
        drop(far);
        assert_eq!(seen.recv_timeout(PATIENCE), Ok(2));
        assert!(seen.recv_timeout(Duration::from_millis(20)).is_err());
        worker.stop();
    }

    #[test]
    fn a_handler_that_breaks_is_still_given_back() {
        let (mut probe, bell, _far, seen) = probe();
        probe.break_on = Some(1);
        let worker = Worker::spawn("test-worker", probe).unwrap();
        bell.write(1).unwrap();
        assert_eq!(seen.recv_timeout(PATIENCE), Ok(1));
        bell.write(1).unwrap();
        worker.request_stop();
        let probe = worker.stop();
        assert_eq!(probe.break_on, Some(1));
        assert!(seen.try_recv().is_err());
    }

    #[test]
    fn spawning_fails_without_a_thread_when_a_source_is_named_twice() {
        #[derive(Debug)]
        struct Twice(EventFd);
        impl Handler for Twice {
            fn sources(&self) -> Vec<Source> {
                vec![Source::kick(&self.0, 1), Source::kick(&self.0, 2)]
            }
            fn handle(&mut self, _: u64, _: &mut Poller) -> ControlFlow<()> {
                ControlFlow::Break(())
            }
        }
        let twice = Twice(EventFd::new(EFD_NONBLOCK).unwrap());
        let error = Worker::spawn("test-worker", twice).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
    }
}
