//! Tells the daemon that the primary's disk hangs (REP-33). The stuck call may hold the writer's lock, so nothing here needs it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use super::{Inner, Mirror};
use crate::control::{Order, ReplicaFiles, Stall, Status};
use crate::link::{Network, Prober};
use crate::rules::{LinkEvent, LinkId, PROBE, Response, Route, Writer};
use crate::watched::{CHECK_INTERVAL, NOTICE_TIME, Watch};
use crate::{io_threads, locked};

/// How long an order waits for the lock during a stall. An abandoned call releases it within that time.
const LOCK_TIMEOUT: Duration = Duration::from_millis(60);
/// How long a probe shows that a replica's disk works. Less than [`Stall::HANG_TIME`], so it was answered during the stall.
const PROBE_VALIDITY: Duration = Duration::from_secs(1);
/// The daemon polls quickly for this long.
const URGENT_TIME: Duration = Duration::from_secs(5);

/// What the writer has left for the time in which it may be stuck.
#[derive(Default)]
pub(super) struct Watchdog {
    route: Route,
    is_idle: bool,
    primary: Option<Primary>,
    spares: Vec<Spare>,
    /// An order that is waiting for the lock.
    pending: Option<Receiver<Status>>,
}

#[derive(Clone)]
struct Primary {
    term: u64,
    device: u64,
    watch: Arc<Watch>,
}

struct Spare {
    link: LinkId,
    prober: Prober,
    is_asked: bool,
    answered_at: Option<Instant>,
}

impl Mirror {
    /// Where the guest's reads and syncs go. For a flush, this must be asked after [`Mirror::flush`]. A change signals
    /// [`Mirror::completions`].
    #[must_use]
    pub fn route(&self) -> Route {
        locked(&self.watchdog).route
    }

    /// Runs a read or a sync of the primary on another thread, and then signals [`Mirror::completions`]. It may never end, so it
    /// must not access guest memory. The route must have been [`Route::Watched`] before.
    pub fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        let (call, is_idle) = {
            let watchdog = locked(&self.watchdog);
            let primary = watchdog.primary.as_ref();
            (primary.map(|found| found.watch.begin()), watchdog.is_idle)
        };
        if is_idle {
            self.wake();
        }
        let me = self.me.clone();
        io_threads::submit(move || {
            work();
            if let Some(call) = call {
                call.end_with_progress();
            }
            if let Some(mirror) = me.upgrade() {
                mirror.signal_completions();
            }
        });
    }

    /// Starts [`Mirror::writeback`]. Its syncs count as calls that may hang.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn start_writeback(
        &self,
        sync: impl Fn() -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let me = self.me.clone();
        self.writeback.start(move || {
            let primary = me
                .upgrade()
                .and_then(|me| locked(&me.watchdog).primary.clone());
            let _call = primary.map(|primary| primary.watch.begin());
            let result = sync();
            // The next flush may be long away, and no resync may copy the loss meanwhile.
            let is_hidden = |error| {
                me.upgrade()
                    .is_some_and(|me| me.route() != Route::Direct && me.primary_failed(error))
            };
            if result.as_ref().is_err_and(is_hidden) {
                Ok(())
            } else {
                result
            }
        })
    }

    pub(super) fn watch_primary(&self, term: u64, device: u64, watch: Arc<Watch>) {
        locked(&self.watchdog).primary = Some(Primary {
            term,
            device,
            watch,
        });
    }

    /// Runs before each release of the lock.
    pub(super) fn update_watchdog(&self, inner: &mut Inner) {
        let mut watchdog = locked(&self.watchdog);
        watchdog.is_idle = inner.activity == super::activity::Activity::Idle;
        if let Some(writer) = &inner.writer {
            inner.route = writer.route();
            let is_armed = &writer.primary().watch.is_armed;
            is_armed.store(inner.route != Route::Direct, Ordering::Release);
        }
        let wanted = || inner.writer.iter().flat_map(Writer::spares);
        if !wanted().eq(watchdog.spares.iter().map(|spare| spare.link)) {
            let spare = |link| {
                Some(Spare {
                    link,
                    prober: inner.links.get(&link)?.prober(),
                    is_asked: false,
                    answered_at: None,
                })
            };
            watchdog.spares = wanted().filter_map(spare).collect();
        }
        if std::mem::replace(&mut watchdog.route, inner.route) != inner.route {
            drop(watchdog);
            inner.wake_waiting();
            self.signal_completions();
        }
    }

    /// Looks at an event before the writer does. Returns whether it was only for the watchdog.
    pub(super) fn note_probe(&self, link: LinkId, event: &LinkEvent) -> bool {
        let answered_at = match event {
            LinkEvent::Received(Response::Flushed(PROBE)) => Some(Instant::now()),
            LinkEvent::Broken(_) | LinkEvent::Received(Response::Failed(_)) => None,
            _ => return false,
        };
        let spares = &mut locked(&self.watchdog).spares;
        if let Some(spare) = spares.iter_mut().find(|spare| spare.link == link) {
            (spare.is_asked, spare.answered_at) = (answered_at.is_none(), answered_at);
        }
        answered_at.is_some()
    }

    /// Handles an order on another thread if the primary may hang, and responds without it if it does.
    pub(super) fn handle_watched(
        &self,
        network: &'static Network,
        order: Order,
        files: Option<ReplicaFiles>,
    ) -> Status {
        let (primary, pending) = {
            let mut watchdog = locked(&self.watchdog);
            let primary = watchdog.primary.clone();
            let primary = primary.filter(|_| watchdog.route != Route::Direct);
            (primary, watchdog.pending.take())
        };
        let Some((primary, me)) = primary.zip(self.me.upgrade()) else {
            return self.handle_locked(network, order, files);
        };
        let (view, watch) = (&order.replication, &primary.watch);
        let is_current = view.writer.term == primary.term;
        let is_dropped = view.is_detached();
        if is_current {
            watch.may_abandon.store(is_dropped, Ordering::Release);
        }
        let is_free = pending.is_none_or(|earlier| self.await_status(earlier, watch).is_some());
        let status = is_free.then(|| {
            let (sender, receiver) = sync_channel(1);
            // The daemon repeats an order whose status it has not got.
            io_threads::submit(move || drop(sender.send(me.handle_locked(network, order, files))));
            self.await_status(receiver, watch)
        });
        let mut status = status.flatten().unwrap_or_else(|| Status {
            has_generations: true,
            is_busy: is_dropped,
            ..Status::default()
        });
        if let Some(time) = watch.stalled_for().filter(|time| *time >= NOTICE_TIME)
            && is_current
            && !is_dropped
        {
            status.is_idle = false;
            status.is_busy |= time < URGENT_TIME;
            status.stall = Some(Stall {
                term: primary.term,
                device: primary.device,
                time,
                has_spare: self.probe_spares(),
            });
        }
        status
    }

    fn await_status(&self, receiver: Receiver<Status>, watch: &Watch) -> Option<Status> {
        let began = Instant::now();
        loop {
            match receiver.recv_timeout(CHECK_INTERVAL) {
                Ok(status) => return Some(status),
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) => {}
            }
            if began.elapsed() >= LOCK_TIMEOUT && watch.is_stalled() {
                locked(&self.watchdog).pending = Some(receiver);
                return None;
            }
        }
    }

    /// Asks the other replicas to write and sync. Returns whether one has just done so.
    fn probe_spares(&self) -> bool {
        let spares = &mut locked(&self.watchdog).spares;
        let is_within =
            |spare: &Spare, time| spare.answered_at.is_some_and(|at| at.elapsed() < time);
        for spare in spares.iter_mut() {
            if !is_within(spare, PROBE_VALIDITY / 2)
                && !std::mem::replace(&mut spare.is_asked, true)
            {
                spare.prober.probe();
            }
        }
        spares.iter().any(|spare| is_within(spare, PROBE_VALIDITY))
    }
}
