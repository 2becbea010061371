//! Runs the writers of one volume in this process.
//!
//! ```text
//! guest's I/O thread --> write, flush --.                 .--> links, on the network thread
//! control thread ------> handle --------+--> Writer (lock)+
//! "mirror" thread -----> terms, jobs ---'        ^        '--> completions (eventfd)
//!                                   inbox <-- link events
//! ```
//!
//! The lock is held during writes to the primary. The network thread never waits for it: a slow primary would make the healthy
//! replicas look dead. It leaves its events in the inbox, which whoever holds the lock empties. If the primary hangs,
//! `stall` responds to the daemon without the lock.

mod activity;
mod marks;
mod stall;
mod standby;
mod terms;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use godwit_proto::cluster::ReplicaId;
use rustix::event::{EventfdFlags, eventfd};

use crate::control::Order;
use crate::files::{Files, LockedFiles};
use crate::link::{Link, Network};
use crate::locked;
use crate::rules::{Change, LinkEvent, LinkId, Medium, Route, Writer};
use crate::watched::WatchedFiles;
use crate::writeback::Writeback;

/// How often a waiting thread checks whether to give up.
const WAIT_STEP: Duration = Duration::from_millis(5);

/// How a process gets a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// The volume has no replicas yet. The VM uses its file directly until the daemon sends an order.
    Plain,
    /// The VM boots from a replica.
    Boot,
    /// The VM arrives by a migration, and writes after [`Mirror::take_over`].
    Incoming,
    /// The process is the server of this replica.
    Server(ReplicaId),
}

/// The VM that uses a volume.
pub trait Host: Send + Sync {
    /// Whether the VM reads this very file.
    fn uses(&self, data: &File) -> bool;
    /// Makes the VM read this file, which has the same content.
    ///
    /// # Errors
    /// The VM still reads the old file.
    fn switch_to(&self, data: &File) -> io::Result<()>;
    /// Ends the VM, because its primary has failed. This must not block.
    fn fail(&self, reason: &str);
}

/// One volume in a process.
pub struct Mirror {
    me: Weak<Self>,
    inner: Mutex<Inner>,
    inbox: Mutex<Vec<(LinkId, LinkEvent)>>,
    watchdog: Mutex<stall::Watchdog>,
    host: Option<Box<dyn Host>>,
    began: Instant,
    flushed: AtomicU64,
    verifies_reads: AtomicBool,
    completions: OwnedFd,
    /// Each direct write holds a clone.
    bypass: Arc<()>,
    writeback: Writeback,
    /// Set by the first order.
    background: OnceLock<(Thread, &'static Network)>,
}

struct Inner {
    start: Start,
    activity: activity::Activity,
    order: Option<Order>,
    files: BTreeMap<ReplicaId, Arc<Files>>,
    writer: Option<Writer<WatchedFiles>>,
    /// That of the writer, or of the last one.
    route: Route,
    links: BTreeMap<LinkId, Link>,
    /// A term that has ended, and has yet to be sealed.
    closing: Option<terms::Closing>,
    is_sealing: bool,
    /// Whether a thread is syncing new marks.
    is_marking: bool,
    /// Whether a guest may have read the volume.
    is_in_use: bool,
    /// No term up to this one starts again.
    closed_term: u64,
    tickets: u64,
    /// Whether writes wait for a switch to another pool.
    is_switching: bool,
    failure: Option<String>,
    /// The replica of the latest term that this process has started, or tried to start.
    primary: Option<ReplicaId>,
    waiting: Vec<Thread>,
}

impl Mirror {
    /// The most data in one [`Change::Write`].
    pub const MAX_WRITE_BYTES: u64 = LockedFiles::CHUNK_BYTES;

    /// Creates a mirror. It has no threads until it gets an order.
    ///
    /// # Errors
    /// There are too many open files.
    pub fn new(start: Start, host: Option<Box<dyn Host>>) -> io::Result<Arc<Self>> {
        let completions = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Arc::new_cyclic(|me| Self {
            me: me.clone(),
            inner: Mutex::new(Inner {
                start,
                activity: activity::Activity::Working,
                order: None,
                files: BTreeMap::new(),
                writer: None,
                route: Route::Direct,
                links: BTreeMap::new(),
                closing: None,
                is_sealing: false,
                is_marking: false,
                is_in_use: matches!(start, Start::Plain | Start::Incoming),
                closed_term: 0,
                tickets: 0,
                is_switching: false,
                failure: None,
                primary: None,
                waiting: Vec::new(),
            }),
            inbox: Mutex::default(),
            watchdog: Mutex::default(),
            host,
            began: Instant::now(),
            flushed: AtomicU64::new(0),
            verifies_reads: AtomicBool::new(false),
            completions,
            bypass: Arc::default(),
            writeback: Writeback::default(),
            background: OnceLock::new(),
        }))
    }

    /// Whether the volume has had replicas, and so migrates with them.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.with(|inner, _| inner.start != Start::Plain)
    }

    /// The size of the volume if the migration in progress has added a replica for it, and 0 otherwise.
    #[must_use]
    pub fn migrated_bytes(&self) -> u64 {
        let size = |inner: &mut Inner, _| {
            let view = &inner.order.as_ref()?.replication;
            let source = view.replica(view.successor?.replica)?.replaces?;
            Some(inner.files.get(&source)?.open.data.metadata().ok()?.len())
        };
        self.with(size).unwrap_or(0)
    }

    /// Bounds the primary's unsynced data. The VM starts it, and reports all of its writes and flushes, mirrored or direct.
    #[must_use]
    pub const fn writeback(&self) -> &Writeback {
        &self.writeback
    }

    /// At the source of a migration: see [`Writer::prepare_handover`].
    #[must_use]
    pub fn prepare_handover(&self, budget: Duration) -> bool {
        let is_syncing = self.writeback.is_syncing();
        self.with(|inner, now| {
            let is_syncing = is_syncing && inner.route != Route::Remote;
            let writer = inner.writer.as_mut();
            writer.is_none_or(|writer| writer.prepare_handover(budget, is_syncing, now))
        })
    }

    /// Returns the guest to its full speed after a migration that has failed.
    pub fn cancel_handover(&self) {
        self.writeback.resume();
        self.with(|inner, _| inner.writer.as_mut().map(Writer::cancel_handover));
    }

    /// Allows a direct flush or change of `ranges`, if there is no other replica. The caller keeps the result until that has finished.
    #[must_use]
    pub fn bypass(&self, ranges: &[Range<u64>]) -> Option<Arc<()>> {
        self.with(|inner, _| {
            let is_alone = inner.start == Start::Plain
                || inner
                    .writer
                    .as_mut()
                    .is_some_and(|writer| writer.allow_bypass(ranges));
            is_alone.then(|| self.bypass.clone())
        })
    }

    /// Applies a change to the primary and queues it for the other replicas. `None` if it had to wait until `give_up`.
    pub fn write(&self, change: &Change, give_up: &dyn Fn() -> bool) -> Option<io::Result<()>> {
        let mut left = change.range();
        loop {
            let (result, flushing, has_advanced) = self.wait(give_up, |inner, now| {
                // A VM may boot from a file that its node has extended before the writer has grown.
                let writer = inner
                    .writable(now)
                    .filter(|writer| left.end <= writer.size())?;
                let part = match change {
                    Change::Zero(_) => &Change::Zero(writer.next_zeros(left.clone())),
                    Change::Write(..) => change,
                };
                let before = writer.bytes_since_barrier();
                let result = writer.write(part, now);
                let flushing = writer.expects_flush().then(|| writer.primary().clone());
                writer.failure().is_none().then(|| {
                    left.start = part.range().end;
                    (result, flushing, writer.bytes_since_barrier() > before)
                })
            })?;
            if let Some(primary) = flushing {
                primary.start_record();
            }
            if result.is_err() || left.is_empty() {
                return Some(result);
            }
            // The caller starts over after a pause, so each attempt must discard some data.
            if has_advanced && give_up() {
                return None;
            }
        }
    }

    /// Whether a read of `range` must use [`Mirror::reread`], which then checks it against its digests (DIG-08).
    #[must_use]
    pub fn verifies(&self, range: &Range<u64>) -> bool {
        self.verifies_reads.load(Ordering::Relaxed)
            && self.with(|inner, _| {
                inner
                    .writer
                    .as_ref()
                    .is_some_and(|writer| writer.has_digest(range))
            })
    }

    /// Reads up to the end of the first chunk, with a repair (REP-24) or from another replica (REP-33). `None` if it had to wait until `give_up`.
    pub fn reread(
        &self,
        range: Range<u64>,
        give_up: &dyn Fn() -> bool,
    ) -> Option<io::Result<Vec<u8>>> {
        let chunk_end = (range.start + 1).next_multiple_of(LockedFiles::CHUNK_BYTES);
        let part = range.start..range.end.min(chunk_end);
        let read = self.wait(give_up, |inner, now| match &mut inner.writer {
            Some(writer) if self.verifies_reads.load(Ordering::Relaxed) => {
                let read = writer.read_verified(part.clone(), now);
                if read.is_none() {
                    self.wake();
                }
                read
            }
            Some(writer) => writer.reread(part.clone(), now),
            None if inner.start == Start::Plain => Some(Err(io::ErrorKind::NotFound.into())),
            // The next term begins, or the VM ends.
            None => None,
        });
        Some(read?.map(Vec::from))
    }

    /// Starts a flush of the other replicas, and returns its ticket. `None` if it had to wait until `give_up`.
    pub fn flush(&self, give_up: &dyn Fn() -> bool) -> Option<u64> {
        let (ticket, primary) = self.wait(give_up, |inner, now| {
            let writer = inner.writable(now)?;
            let ticket = writer.flush();
            let is_local = matches!(writer.route(), Route::Direct | Route::Watched);
            Some((ticket, is_local.then(|| writer.primary().clone())))
        })?;
        // This overlaps with the other replicas' work, and precedes the caller's sync.
        if let Some(Err(error)) = primary.map(|primary| primary.write_out_record(false)) {
            if error.kind() != io::ErrorKind::TimedOut {
                tracing::warn!(%error, "cannot record a flush on the primary replica");
            }
            self.with(|inner, now| {
                inner
                    .writer
                    .as_mut()
                    .map(|writer| writer.write_failed(&error, now))
            });
            self.wake();
        }
        Some(ticket)
    }

    /// Records that the caller has synced the primary for this flush.
    pub fn primary_synced(&self, ticket: u64) {
        self.with(|inner, _| {
            inner
                .writer
                .as_mut()
                .map(|writer| writer.primary_synced(ticket))
        });
    }

    /// Records that the caller could not read or sync the primary. Returns whether the VM continues or restarts on another
    /// replica; the guest must not see the error then.
    pub fn primary_failed(&self, error: &io::Error) -> bool {
        self.with(|inner, now| {
            let Some(writer) = &mut inner.writer else {
                return false;
            };
            let primary = inner.files.get(&writer.identity().replica);
            primary.inspect(|files| files.drop_cache());
            writer.primary_failed(error, now);
            self.wake();
            writer.failure().is_some() || writer.is_detached()
        })
    }

    /// The highest ticket that the other replicas have synced.
    #[must_use]
    pub fn flushed(&self) -> u64 {
        self.flushed.load(Ordering::Acquire)
    }

    /// Signals an edge whenever [`Mirror::flushed`] has increased, or a batch of marks has ended.
    #[must_use]
    pub fn completions(&self) -> BorrowedFd<'_> {
        self.completions.as_fd()
    }

    pub(crate) fn files(&self, replica: ReplicaId) -> Option<Arc<Files>> {
        self.with(|inner, _| inner.files.get(&replica).cloned())
    }

    #[cfg(test)]
    pub(crate) fn primary_files(&self) -> Option<LockedFiles> {
        self.with(|inner, _| Some(inner.writer.as_ref()?.primary().files.clone()))
    }

    /// Repeats `attempt` until it has a result.
    fn wait<T>(
        &self,
        give_up: &dyn Fn() -> bool,
        mut attempt: impl FnMut(&mut Inner, Duration) -> Option<T>,
    ) -> Option<T> {
        loop {
            let result = self.with(|inner, now| {
                let result = attempt(inner, now);
                if result.is_none()
                    && inner
                        .waiting
                        .iter()
                        .all(|known| known.id() != thread::current().id())
                {
                    inner.waiting.push(thread::current());
                }
                result
            });
            if result.is_some() || give_up() {
                return result;
            }
            thread::park_timeout(WAIT_STEP);
        }
    }

    fn with<T>(&self, action: impl FnOnce(&mut Inner, Duration) -> T) -> T {
        let mut inner = locked(&self.inner);
        if self.background.get().is_none() {
            return action(&mut inner, Duration::ZERO);
        }
        let now = self.began.elapsed();
        inner.tick_if_idle(now);
        self.deliver(&mut inner, now);
        let result = action(&mut inner, now);
        self.release(inner);
        result
    }

    /// Carries out the writer's decisions, and unlocks it without leaving events in the inbox.
    fn release<'a>(&'a self, mut inner: MutexGuard<'a, Inner>) {
        loop {
            self.dispatch(&mut inner);
            self.note_activity(&mut inner);
            self.update_watchdog(&mut inner);
            drop(inner);
            if locked(&self.inbox).is_empty() {
                return;
            }
            let Ok(again) = self.inner.try_lock() else {
                return;
            };
            inner = again;
            self.deliver(&mut inner, self.began.elapsed());
        }
    }

    fn deliver(&self, inner: &mut Inner, now: Duration) {
        let events = std::mem::take(&mut *locked(&self.inbox));
        let Some(writer) = inner.writer.as_mut().filter(|_| !events.is_empty()) else {
            return;
        };
        let mut is_due = false;
        for (link, event) in events {
            is_due |= matches!(event, LinkEvent::Broken(_));
            writer.handle(link, event, now);
        }
        if is_due || writer.next_job_at().is_some() {
            self.wake();
        }
        inner.wake_waiting();
    }

    fn dispatch(&self, inner: &mut Inner) {
        let (Some(writer), Some((_, network))) = (&mut inner.writer, self.background.get()) else {
            return;
        };
        inner
            .links
            .retain(|id, _| writer.links().any(|(wanted, ..)| wanted == *id));
        let (is_detached, watch) = (writer.is_detached(), writer.primary().watch.clone());
        for (id, server, requests) in writer.links() {
            let link = inner.links.entry(id).or_insert_with(|| {
                let mirror = self.me.clone();
                let report =
                    move |event| mirror.upgrade().map_or((), |mirror| mirror.post(id, event));
                Link::open(
                    network,
                    server.clone(),
                    id.term,
                    watch.clone(),
                    Arc::new(report),
                )
            });
            link.set_needed(is_detached);
            requests.drain(..).for_each(|request| link.send(request));
        }
        let flushed = writer.flushed();
        if self.flushed.fetch_max(flushed, Ordering::AcqRel) < flushed {
            self.signal_completions();
        }
    }

    fn signal_completions(&self) {
        // The counter is never read, and cannot overflow in the life of a process.
        let _ = rustix::io::write(&self.completions, &1u64.to_ne_bytes());
    }

    fn post(&self, link: LinkId, event: LinkEvent) {
        if self.note_probe(link, &event) {
            return;
        }
        locked(&self.inbox).push((link, event));
        if let Ok(mut inner) = self.inner.try_lock() {
            self.deliver(&mut inner, self.began.elapsed());
            self.release(inner);
        }
    }

    fn wake(&self) {
        if let Some((thread, _)) = self.background.get() {
            thread.unpark();
        }
    }
}

impl Inner {
    fn writable(&mut self, now: Duration) -> Option<&mut Writer<WatchedFiles>> {
        self.writer
            .as_mut()
            .filter(|writer| !self.is_switching && writer.is_writable(now))
    }

    fn wake_waiting(&mut self) {
        self.waiting.drain(..).for_each(|thread| thread.unpark());
    }
}
