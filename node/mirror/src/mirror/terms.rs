//! Starts and ends the terms of a [`Mirror`]: at the daemon's orders, at a handover, and in a move to another pool.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::cluster::{ReplicaProblem, VolumeReplica, VolumeWriter, WriterReport};
use godwit_proto::replica_file::MAX_VOLUME_BYTES;

use super::{Inner, Mirror, Start};
use crate::control::{Order, ReplicaFiles, Status};
use crate::files::{Files, LockedFiles};
use crate::io_threads;
use crate::link::{Link, Network};
use crate::rules::{Replica, Request, Route, Writer};
use crate::watched::WatchedFiles;

/// How long a VM waits for its primary before it boots. The previous writer's data may have to be synced first.
const OPEN_TIMEOUT: Duration = Duration::from_secs(120);
/// How long it then waits for the primary to catch up with the other replicas (REP-19).
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a VM waits for its primary to grow, which includes a sync.
const GROW_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a handover waits for the successor, and the end of a term for its seals.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The background thread's pauses: for a lock, while the writer is busy, and otherwise.
pub(super) const LOCK_RETRY: Duration = Duration::from_millis(1);
const BUSY_TICK: Duration = Duration::from_millis(10);
const IDLE_TICK: Duration = Duration::from_millis(100);

/// What is left of a term that has ended.
pub(super) struct Closing {
    primary: Option<Replica<WatchedFiles>>,
    /// They stay open until the replicas have got their seals.
    links: Vec<Link>,
}

pub(super) fn after(timeout: Duration) -> impl Fn() -> bool {
    let deadline = Instant::now() + timeout;
    move || Instant::now() >= deadline
}

fn configure(writer: &mut Writer<WatchedFiles>, order: &Order) {
    if order.may_detach {
        writer.allow_detach();
    }
    if let Some(digests) = order.digests {
        writer.allow_verification();
        writer.set_recording(digests.idle_time, digests.has_turn);
    }
}

impl Mirror {
    /// Handles an order of the daemon.
    pub fn handle(&self, order: Order, files: Option<ReplicaFiles>) -> Status {
        match self.start_background() {
            Ok(network) => self.handle_watched(network, order, files),
            Err(error) => Status {
                failure: Some(error.to_string()),
                ..Status::default()
            },
        }
    }

    pub(super) fn handle_locked(
        &self,
        network: &Network,
        order: Order,
        files: Option<ReplicaFiles>,
    ) -> Status {
        self.with(|inner, now| {
            if inner.order.as_ref().is_none_or(|known| {
                *known != order && known.replication.version <= order.replication.version
            }) {
                let verifies = order.digests.is_some_and(|digests| digests.verifies_reads);
                self.verifies_reads.store(verifies, Ordering::Relaxed);
                inner.take_order(order, files, now);
                self.wake();
            }
            inner.status(network, now)
        })
    }

    /// Waits until the previous writer has finished with the primary, so that a VM may boot from it.
    ///
    /// # Errors
    /// Why the primary cannot be used.
    pub fn wait_open(&self) -> Result<(), String> {
        let opened = self.wait(&after(OPEN_TIMEOUT), |inner, _| {
            match inner
                .failure
                .clone()
                .or_else(|| Some(inner.problem()?.reason.clone()))
            {
                _ if inner.start == Start::Plain || inner.writer.is_some() => Some(Ok(())),
                None if inner.closed_term == u64::MAX => Some(Err("the VM was stopped".into())),
                reason => reason.map(Err),
            }
        });
        opened.unwrap_or_else(|| {
            Err("another process is still using it, or its disk does not respond".into())
        })?;
        self.wait(&after(CATCH_UP_TIMEOUT), |inner, _| {
            inner
                .writer
                .as_ref()
                .is_none_or(Writer::is_caught_up)
                .then_some(())
        });
        self.with(|inner, now| {
            inner.is_in_use = true;
            if let Some(writer) = &mut inner.writer {
                writer.begin_use(now);
            }
            let failure = inner.failure.clone();
            failure
                .filter(|_| inner.start != Start::Plain)
                .map_or(Ok(()), Err)
        })
    }

    /// Waits until the guest may write up to `size_bytes`, after the volume has grown in the log. The other replicas grow before
    /// they apply such a write, and flushes wait for them as usual (REP-14).
    ///
    /// # Errors
    /// Why the primary has not grown.
    pub fn wait_size(&self, size_bytes: u64) -> Result<(), String> {
        let grown = self.wait(&after(GROW_TIMEOUT), |inner, _| match &inner.writer {
            Some(writer) if writer.size() >= size_bytes => Some(Ok(())),
            None if inner.start == Start::Plain && inner.order.is_none() => Some(Ok(())),
            _ if inner.closed_term == u64::MAX => {
                let failure = inner.failure.as_deref();
                Some(Err(failure.unwrap_or("the VM was stopped").into()))
            }
            _ => None,
        });
        grown.unwrap_or_else(|| {
            Err("its primary replica has not grown; check the pool's disk and free space".into())
        })
    }

    /// At the source of a migration, with the VM paused: starts to check that the target has applied every write. The result waits
    /// for the answer.
    pub fn begin_handover(&self) -> impl FnOnce() -> bool {
        let ticket = self.with(|inner, _| inner.writer.as_mut().map(Writer::begin_handover));
        move || {
            let is_ready =
                |inner: &mut Inner, _| inner.writer.as_ref()?.can_hand_over(ticket?).then_some(());
            self.wait(&after(HANDOVER_TIMEOUT), is_ready).is_some()
        }
    }

    /// At the target of a migration: whether this process has all that it needs to write after the handover, without the daemon.
    #[must_use]
    pub fn wait_ready_to_take_over(&self) -> bool {
        let is_ready = |inner: &mut Inner, _| {
            let next = inner
                .next_term()
                .filter(|next| next.certificate.is_some() && inner.problem().is_none())?;
            let files = inner.files.get(&next.replica)?;
            self.host.as_ref()?.uses(&files.open.data).then_some(())
        };
        self.wait(&after(HANDOVER_TIMEOUT), is_ready).is_some()
    }

    /// Starts the target's term, because the source has handed the VM over.
    pub fn take_over(&self) {
        self.with(|inner, _| inner.start = Start::Boot);
        self.wake();
    }

    /// Ends the current term without waiting for a disk. Writes wait until the log gives this process another one.
    pub fn hand_over(&self) {
        self.with(|inner, _| inner.close());
        self.wake();
    }

    /// Ends the current term for good. The result waits briefly for the seals, which spare the next writer a resync,
    /// and until the log has a failure of the primary, so that the VM restarts on another replica.
    pub fn close(&self) -> impl FnOnce() {
        self.with(|inner, _| {
            inner.close();
            inner.closed_term = u64::MAX;
        });
        self.wake();
        let give_up = after(HANDOVER_TIMEOUT);
        move || {
            self.wait(&give_up, |inner, _| {
                (!inner.is_sealing && !inner.has_unlogged_failure()).then_some(())
            })
            .unwrap_or(());
        }
    }

    /// Whether no flush will complete before the VM has paused or ended.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.with(|inner, _| {
            inner.closed_term == u64::MAX && inner.start != Start::Plain
                || inner
                    .writer
                    .as_ref()
                    .is_some_and(Writer::is_blocked_by_handover)
        })
    }

    fn start_background(&self) -> io::Result<&'static Network> {
        let network = Network::get()?;
        if self.background.get().is_none() {
            if !self.with(|inner, _| matches!(inner.start, Start::Server(_))) {
                io_threads::start()?;
            }
            let mirror = self.me.clone();
            let thread = thread::Builder::new()
                .name("mirror".into())
                .spawn(move || Self::run(&mirror, network))?;
            self.background
                .get_or_init(|| (thread.thread().clone(), network));
        }
        Ok(network)
    }

    fn run(me: &Weak<Self>, network: &Network) {
        let mut primary = None;
        while let Some(mirror) = me.upgrade() {
            let pause = mirror.step(network, &mut primary).unwrap_or_else(|error| {
                mirror.fail(&error.to_string());
                Duration::from_secs(1)
            });
            let pause = mirror.extend_pause(pause);
            drop(mirror);
            if !pause.is_zero() {
                thread::park_timeout(pause);
            }
        }
    }

    /// Does the next piece of background work, and returns how long to pause.
    fn step(&self, network: &Network, primary: &mut Option<LockedFiles>) -> io::Result<Duration> {
        let (closing, is_open, next) = self.with(|inner, _| {
            if inner.writer.is_none()
                && let Some(next) = inner.next_term()
            {
                inner.primary = Some(next.replica);
                // The guest's writes would wait forever.
                if let Some(problem) = inner
                    .problem()
                    .filter(|found| found.is_lost && inner.start == Start::Boot)
                {
                    return Err(io::Error::other(problem.reason.as_str()));
                }
            }
            let next = inner
                .next_term()
                .filter(|_| inner.start != Start::Incoming && inner.problem().is_none());
            let next = next.and_then(|next| Some((next, inner.files.get(&next.replica)?.clone())));
            Ok((inner.closing.take(), inner.writer.is_some(), next))
        })?;
        // An idle server's last check may be seconds old.
        if let Some(ended) = primary.take_if(|_| !is_open)
            && self.with(|inner, _| matches!(inner.start, Start::Server(_)))
        {
            ended.check_unmodified()?;
        }
        if let Some(closing) = closing {
            closing.seal();
            self.with(|inner, _| inner.is_sealing = false);
            return Ok(Duration::ZERO);
        }
        match next {
            Some((next, files)) if !is_open => {
                *primary = self.open(network, next, &files)?;
                return Ok(if primary.is_some() {
                    Duration::ZERO
                } else {
                    LOCK_RETRY
                });
            }
            Some((next, files)) if next.certificate.is_some() && self.switch_pool(&files) => {
                return Ok(Duration::ZERO);
            }
            _ => {}
        }
        if let Some(primary) = primary
            .as_ref()
            .filter(|_| self.with(|inner, _| matches!(inner.start, Start::Server(_))))
        {
            primary.check_unmodified()?;
        }
        self.run_job()
    }

    fn run_job(&self) -> io::Result<Duration> {
        let (job, pause) = self.with(|inner, now| {
            let Some(writer) = &mut inner.writer else {
                return Ok((None, Duration::from_secs(1)));
            };
            if let Some(failure) = writer.failure() {
                return Err(io::Error::other(failure));
            }
            writer.tick(now);
            writer.compare_disks(self.writeback.busy(), now);
            let tick = if writer.is_busy(now) {
                BUSY_TICK
            } else {
                IDLE_TICK
            };
            if Arc::strong_count(&self.bypass) > 1 {
                let job = writer.next_growth(now).or_else(|| writer.next_reading(now));
                return Ok((job, tick));
            }
            let job = writer.next_job(now);
            Ok((
                job,
                writer
                    .next_job_at()
                    .map_or(tick, |at| at.saturating_sub(now).min(tick)),
            ))
        })?;
        let Some(job) = job else { return Ok(pause) };
        let finished = job.run();
        self.with(|inner, now| {
            inner
                .writer
                .as_mut()
                .map(|writer| writer.finish_job(finished, now))
        });
        Ok(Duration::ZERO)
    }

    pub(super) fn check_files(&self, files: &Files) -> io::Result<()> {
        if self
            .host
            .as_ref()
            .is_some_and(|host| !host.uses(&files.open.data))
        {
            return Err(io::Error::other(
                "its file was replaced while the VM was using it",
            ));
        }
        if files.has_failed() {
            return Err(io::Error::other("its disk has lost writes"));
        }
        Ok(())
    }

    /// Starts a term. `None` while the previous writer or connection has the lock.
    fn open(
        &self,
        network: &Network,
        next: VolumeWriter,
        files: &Arc<Files>,
    ) -> io::Result<Option<LockedFiles>> {
        self.check_files(files)?;
        let device = files.open.data.metadata()?.dev();
        let Some(files) = files.try_lock()? else {
            return Ok(None);
        };
        let primary = Replica::open(WatchedFiles::new(files.clone()), next.term)?;
        let seed = u64::from_le_bytes(godwit_system::random::bytes().map_err(io::Error::other)?);
        self.with(|inner, now| {
            let order = inner
                .order
                .as_ref()
                .filter(|_| next.term > inner.closed_term)?;
            let mut writer = Writer::new(
                primary,
                &order.replication,
                network.certificate(),
                seed,
                inner.tickets,
                now,
            )?;
            if !inner.is_in_use {
                writer.allow_catch_up();
            }
            configure(&mut writer, order);
            self.watch_primary(next.term, device, writer.primary().watch.clone());
            writer.set_size(order.size_bytes);
            writer.set_view(&order.replication, order.resync_rate, now);
            (inner.writer, inner.failure) = (Some(writer), None);
            if inner.start == Start::Plain {
                inner.start = Start::Boot;
            }
            inner.wake_waiting();
            Some(())
        });
        Ok(Some(files))
    }

    /// Moves the running VM to its node's replica in another pool (REP-08). Returns whether the current term has ended.
    fn switch_pool(&self, files: &Files) -> bool {
        let may_switch = |inner: &mut Inner, _| {
            inner.is_switching = inner
                .writer
                .as_ref()
                .is_some_and(|writer| writer.can_hand_over(0));
            inner.is_switching
        };
        let Some(host) = self.host.as_ref().filter(|_| self.with(may_switch)) else {
            return false;
        };
        let is_ready = self.begin_handover()();
        self.with(|inner, now| {
            inner.is_switching = false;
            let Some(writer) = &mut inner.writer else {
                return true;
            };
            // Checked again under the lock: no drop of that replica may have been proposed meanwhile.
            let switched = match is_ready && writer.can_hand_over(0) {
                true => files
                    .direct
                    .release(&files.open.guest_data)
                    .and_then(|file| host.switch_to(file)),
                false => Err(io::Error::other("it does not respond")),
            };
            match &switched {
                Ok(()) => inner.close(),
                Err(error) => writer.fail_successor(&error.to_string(), now),
            }
            switched.is_ok()
        })
    }

    fn fail(&self, reason: &str) {
        let is_fatal = self.with(|inner, now| {
            inner.failure = Some(reason.into());
            if let Some(writer) = &mut inner.writer {
                writer.stop(reason, now);
            }
            // A VM that still uses its file directly is not affected.
            let is_fatal = inner.start != Start::Plain;
            if is_fatal {
                inner.close();
                inner.closed_term = u64::MAX;
            }
            is_fatal
        });
        tracing::error!(reason, "cannot use the primary replica");
        if let Some(host) = self.host.as_ref().filter(|_| is_fatal) {
            host.fail(reason);
        }
    }
}

impl Inner {
    fn take_order(&mut self, mut order: Order, files: Option<ReplicaFiles>, now: Duration) {
        if let Some((replica, files)) = order.files.zip(files) {
            self.files
                .entry(replica)
                .or_insert_with(|| Files::new(files));
        }
        for (replica, files) in &self.files {
            let is_wanted = order.direct_io.contains(replica);
            files.direct.set(&files.open.guest_data, is_wanted);
        }
        order.size_bytes = order.size_bytes.min(MAX_VOLUME_BYTES);
        // A copy would lack the end of the file, where the guest must still be able to write.
        if self
            .files
            .values()
            .any(|files| files.is_enlarged(order.size_bytes))
        {
            order.replication.replicas.retain(VolumeReplica::is_in_sync);
        }
        let view = &order.replication;
        self.files
            .retain(|replica, _| view.replica(*replica).is_some());
        if let Some(writer) = &mut self.writer {
            let me = writer.identity();
            configure(writer, &order);
            writer.set_size(order.size_bytes);
            writer.set_view(view, order.resync_rate, now);
            // Without another replica, the open file is the last copy, and a resync can still save it.
            if let Some((_, problem)) = order
                .problems
                .iter()
                .find(|(id, problem)| *id == me.replica && problem.is_lost)
                && view
                    .in_sync()
                    .any(|other| other.id != me.replica && other.is_usable())
            {
                writer.primary_lost(&problem.reason, now);
            }
            if view.writers().all(|writer| writer.term != me.term) {
                self.close();
            }
        }
        self.order = Some(order);
        self.wake_waiting();
    }

    /// The terms that the log has given to this process, and that have not started.
    pub(super) fn own_terms(&self) -> impl Iterator<Item = VolumeWriter> {
        let current = self
            .writer
            .as_ref()
            .map_or(self.closed_term, |writer| writer.identity().term);
        self.order.iter().flat_map(move |order| {
            order.replication.writers().filter(move |writer| {
                let is_own = match self.start {
                    Start::Server(replica) => (writer.replica, writer.epoch) == (replica, None),
                    _ => writer.epoch.is_some() && writer.epoch == order.epoch,
                };
                is_own && writer.term > current
            })
        })
    }

    /// The first of those, if it may start. Only a state with the handover open lists every replica that a successor must wait for.
    fn next_term(&self) -> Option<VolumeWriter> {
        let view = &self.order.as_ref()?.replication;
        self.own_terms()
            .next()
            .filter(|next| *next == view.writer || view.is_handover_open)
    }

    fn has_unlogged_failure(&self) -> bool {
        let logged = self
            .order
            .as_ref()
            .and_then(|order| order.replication.replica(self.primary?));
        self.failure.is_some() && logged.is_some_and(|replica| replica.problem.is_none())
    }

    /// Why the replica of the next term cannot be used.
    pub(super) fn problem(&self) -> Option<&ReplicaProblem> {
        let next = self.own_terms().next()?;
        let problems = &self.order.as_ref()?.problems;
        problems
            .iter()
            .find(|(id, _)| *id == next.replica)
            .map(|(_, problem)| problem)
    }

    fn status(&mut self, network: &Network, now: Duration) -> Status {
        let certificate = network.certificate();
        let unannounced = self
            .own_terms()
            .filter(|next| next.certificate != Some(certificate));
        let mut reports: Vec<_> = unannounced
            .map(|next| (next.term, WriterReport::Announce(certificate)))
            .collect();
        let needed = match self.start {
            Start::Server(replica) => Some(replica),
            _ => self.own_terms().next().map(|next| next.replica),
        };
        let mut is_busy = self.next_term().is_some() && self.failure.is_none();
        if let Some(writer) = &mut self.writer {
            let term = writer.identity().term;
            reports.extend(writer.reports(now).into_iter().map(|report| (term, report)));
            is_busy |= writer.is_busy(now);
        }
        let needs_files = needed.filter(|replica| !self.files.contains_key(replica));
        Status {
            reports,
            needs_files,
            is_busy,
            is_idle: self.activity == super::activity::Activity::Idle,
            failure: self.failure.clone(),
            failed_replica: self.primary.filter(|_| self.failure.is_some()),
            equal_version: self.writer.as_ref().and_then(Writer::equal_version),
            server: None,
            has_generations: true,
            wants_to_record: self.writer.as_ref().map(Writer::wants_to_record),
            stall: None,
            needs_scrub: self.writer.as_mut().is_some_and(Writer::take_scrub_request),
        }
    }

    fn close(&mut self) {
        let Some(writer) = self.writer.take() else {
            return;
        };
        // Only this writer knows what the primary has missed, and the log may not have dropped it yet.
        if let Some(files) = self.files.get(&writer.identity().replica)
            && !writer.reads_primary()
        {
            files.set_failed();
        }
        (self.closed_term, self.tickets) = (writer.identity().term, writer.last_ticket());
        self.route = match writer.is_detached() {
            true => Route::Waiting,
            false => writer.route(),
        };
        let (requests, primary) = writer.close();
        let mut links = std::mem::take(&mut self.links);
        let sealed = requests
            .into_iter()
            .filter(|(_, requests)| !requests.is_empty())
            .filter_map(|(id, requests)| {
                let link = links.remove(&id)?;
                requests.into_iter().for_each(|request| link.send(request));
                Some(link)
            });
        (self.closing, self.is_sealing) = (
            Some(Closing {
                primary,
                links: sealed.collect(),
            }),
            true,
        );
    }
}

impl Closing {
    fn seal(self) {
        let give_up = after(HANDOVER_TIMEOUT);
        if let Some(Err(error)) = self
            .primary
            .map(|mut primary| primary.handle(&Request::Seal))
        {
            tracing::warn!(%error, "cannot seal the primary replica; the next writer will resync it");
        }
        while !self.links.iter().all(Link::is_finished) && !give_up() {
            thread::sleep(LOCK_RETRY);
        }
    }
}
