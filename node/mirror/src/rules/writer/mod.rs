//! The writer of a volume, for one term.
//!
//! The caller serializes all calls. After each, it opens and closes connections to match [`Writer::links`], and sends their
//! requests. It calls [`Writer::tick`] regularly, runs one [`Job`] at a time without blocking other calls, and proposes
//! [`Writer::reports`] to the log until [`Writer::set_view`] shows their effect.

mod audit;
mod background;
mod barriers;
mod catch_up;
mod copy_marks;
mod detach;
mod equality;
mod flow;
mod flushes;
mod generation;
mod growth;
mod idle;
mod marks;
mod membership;
mod prediction;
mod read_repair;
mod recorder;
mod remote_reads;
mod verification;
mod vote;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::Duration;

use godwit_proto::cluster::{
    CertificateDigest, ReplicaServer, Replication, SyncState, VolumeWriter,
};
use godwit_proto::replica_file::JOB_SEAL;

pub use self::background::{Finished, Job};
pub use self::barriers::FlushClock;
pub use self::detach::{HANG_REASON, Route};
pub use self::marks::MarkBatch;
use super::backlog::cost_of;
use super::compare::Pass;
use super::peer::{Peer, Stage};
use super::{Change, LinkEvent, LinkId, Medium, RECEIPT, Regions, Replica, Request, Response};

/// How long the first write waits for sealed replicas to connect, which then need no resync.
const SEAL_WAIT: Duration = Duration::from_millis(500);

/// Mirrors changes from the primary to the other replicas, and decides which of them are in sync.
#[derive(Debug)]
pub struct Writer<M> {
    primary: Replica<M>,
    me: VolumeWriter,
    view: Replication,
    peers: Vec<Peer>,
    seed: u64,
    resync_rate: Option<u64>,
    opened_at: Duration,
    /// The primary's seal, until its content changes.
    seal: u64,
    /// The last ticket. A ticket stands for all writes before it.
    tickets: u64,
    /// The highest ticket of a guest's flush that the primary has finished.
    synced: u64,
    background: background::Background,
    barriers: Option<barriers::Barriers>,
    detachment: detach::Detachment,
    flow: flow::Flow,
    flushes: flushes::Flushes,
    growth: growth::Growth,
    marking: marks::Marking,
    generations: generation::Generations,
    vote: Option<vote::Vote>,
    audit: audit::Audit,
    /// The first offset and the size of the damage that an unfinished scrub has found in a single replica.
    early_damage: Option<(u64, u64)>,
    read_repairs: read_repair::ReadRepairs,
    recorder: recorder::Recorder,
    verification: verification::Verification,
    catch_up: Option<catch_up::CatchUp>,
    /// Whether a guest may have read the primary.
    is_in_use: bool,
    /// Whether the primary may have had direct writes since the last clearing. Only the marks of new replicas cover those.
    has_unmarked_writes: bool,
    /// Whether the primary has lacked space since the last round.
    is_primary_full: bool,
    /// Whether only its own admissions can be in flight. A server restarts within its term.
    knows_proposals: bool,
    prediction: prediction::Prediction,
    /// Why the primary cannot be used any more.
    failure: Option<String>,
}

impl<M: Medium> Writer<M> {
    /// Starts the term for which `primary` was opened. `None` if `view` has no such writer.
    ///
    /// `tickets` is the [last ticket](Self::last_ticket) of this process's previous writer, whose flushes may still be waiting.
    #[must_use]
    pub fn new(
        primary: Replica<M>,
        view: &Replication,
        certificate: CertificateDigest,
        seed: u64,
        tickets: u64,
        now: Duration,
    ) -> Option<Self> {
        let me = view
            .writers()
            .find(|writer| writer.term == primary.term())?;
        let mut writer = Self {
            seal: primary.seal(),
            generations: generation::Generations::new(primary.generation()),
            vote: None,
            audit: audit::Audit::Idle,
            early_damage: None,
            read_repairs: read_repair::ReadRepairs::default(),
            recorder: recorder::Recorder::default(),
            verification: verification::Verification::default(),
            catch_up: None,
            is_in_use: true,
            has_unmarked_writes: view
                .replicas
                .iter()
                .all(|one| one.id == me.replica || one.sync == SyncState::New),
            is_primary_full: false,
            knows_proposals: me.epoch.is_some(),
            primary,
            me: VolumeWriter {
                certificate: Some(certificate),
                ..me
            },
            view: view.clone(),
            peers: Vec::new(),
            seed,
            resync_rate: None,
            opened_at: now,
            tickets,
            synced: tickets,
            background: background::Background::default(),
            barriers: None,
            detachment: detach::Detachment::default(),
            flow: flow::Flow::default(),
            flushes: flushes::Flushes::default(),
            growth: growth::Growth::default(),
            marking: marks::Marking::default(),
            prediction: prediction::Prediction::default(),
            failure: None,
        };
        writer.continue_from(writer.primary.record().clone());
        writer.set_view(view, None, now);
        // Only the writer that has detached a primary knows what it lacks.
        if writer.is_detached() {
            writer.stop("its replica on this node is out of sync", now);
        }
        writer.check_for_restore();
        Some(writer)
    }

    /// The writer's term, replica and certificate.
    #[must_use]
    pub const fn identity(&self) -> VolumeWriter {
        self.me
    }

    /// The last ticket that was issued.
    #[must_use]
    pub const fn last_ticket(&self) -> u64 {
        self.tickets
    }

    /// Whether the caller may write to `ranges` directly, because there is no other replica. Such writes must have finished
    /// before the next call of [`Writer::next_job`].
    pub fn allow_bypass(&mut self, ranges: &[Range<u64>]) -> bool {
        let is_alone = self.peers.is_empty() && self.failure.is_none();
        if is_alone {
            (self.has_unmarked_writes, self.recorder.was_written) = (true, true);
            (self.seal, self.prediction.ticket) = (0, None);
        }
        is_alone && self.note_direct_writes(ranges)
    }

    /// Whether the next write or flush may start.
    #[must_use]
    pub fn is_writable(&self, now: Duration) -> bool {
        let awaits_seals = self.seal != 0 && now < self.opened_at + SEAL_WAIT;
        let blocks = |peer: &Peer| {
            self.is_paced_by(peer, now)
                || awaits_seals && peer.is_member() && peer.stage <= Stage::Opening
        };
        let awaits_checkpoint = self
            .barriers
            .as_ref()
            .is_some_and(barriers::Barriers::is_full::<M>);
        self.failure.is_none()
            && !self.is_leaving()
            && !self.peers.iter().any(blocks)
            && !awaits_checkpoint
    }

    /// Applies a change to the primary, and queues it for the other replicas.
    ///
    /// # Errors
    /// The primary's disk is full, or it has failed and the guest cannot continue without it.
    pub fn write(&mut self, change: &Change, now: Duration) -> io::Result<()> {
        let range = change.range();
        self.primary.check(&range)?;
        if self.writes_primary()
            && let Err(error) = self.primary.mark(&range)
        {
            self.write_failed(&error, now);
            if self.writes_primary() {
                return Err(error);
            }
        }
        (self.marking.has_failed, self.recorder.was_written) = (false, true);
        self.seal = 0;
        self.background
            .note_write(&range, Replica::<M>::regions_of(&range));
        self.generations.note_write();
        self.flushes.changes += 1;
        self.note_added(change);
        self.note_undo(change);
        let expects_flush = self.prediction.note_write();
        if self.writes_primary()
            && let Err(error) = self.primary.medium().apply(change)
        {
            self.write_failed(&error, now);
            if self.writes_primary() {
                self.mirror_remains(range, now);
                return Err(error);
            }
        }
        self.note_missed(&range);
        for peer in &mut self.peers {
            if !peer.is_sent::<M>(&range) && peer.was_complete() {
                peer.obsolete.insert::<M>(&range);
            }
        }
        self.mirror(change);
        self.pace(change, now);
        if expects_flush {
            self.prediction.ticket = Some(self.send_flush());
        }
        Ok(())
    }

    /// Records that the primary's disk has failed. The guest gets the error only if no other replica can take over.
    pub fn primary_failed(&mut self, error: &io::Error, now: Duration) {
        if self.leave_primary(error, now) {
            self.tick_absence(now);
        } else {
            self.stop(&error.to_string(), now);
        }
    }

    /// Records that the primary's files were deleted or replaced.
    pub fn primary_lost(&mut self, reason: &str, now: Duration) {
        match self.is_detached() {
            true => self.give_up_primary(reason, now),
            false => self.stop(reason, now),
        }
    }

    /// Ends all connections. If another replica is in sync, the writer fails, so that the VM restarts there.
    pub fn stop(&mut self, reason: &str, now: Duration) {
        let has_spare = self
            .peers
            .iter()
            .any(|peer| peer.is_member() && peer.logged.problem.is_none());
        if has_spare || self.me.epoch.is_none() || self.is_detached() {
            self.failure.get_or_insert_with(|| reason.into());
        }
        self.seal = 0;
        self.background.cancel_clearing();
        self.cancel_audit();
        for peer in &mut self.peers {
            peer.disconnect(now, &format!("the primary's disk failed: {reason}"), true);
        }
    }

    /// Why the writer has stopped for good. Its process must exit, so that the VM restarts on another replica.
    #[must_use]
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Starts to check that the successor has applied every write (REP-08). Nothing may be written until the handover.
    pub fn begin_handover(&mut self) -> u64 {
        self.tickets += 1;
        self.broadcast(&Request::Ping(self.tickets));
        self.tickets
    }

    /// Whether the successor may take over, after [`Writer::begin_handover`] has returned `ticket`.
    #[must_use]
    pub fn can_hand_over(&self, ticket: u64) -> bool {
        let next = self
            .view
            .successor
            .filter(|_| self.view.is_handover_open && self.failure.is_none() && !self.is_leaving());
        // In an in-place migration, the successor opens the primary itself, once this writer has released its lock.
        if next.is_some_and(|next| next.replica == self.me.replica && next.term > self.me.term) {
            return !self.is_detached();
        }
        let peer = next.and_then(|next| {
            self.peers
                .iter()
                .find(|peer| peer.logged.id == next.replica)
        });
        peer.is_some_and(|peer| {
            peer.logged.is_in_sync()
                && peer.stage >= Stage::Draining
                && peer.applied >= ticket
                && peer.dropping.is_none()
        })
    }

    /// Whether flushes wait for a migration's target that has failed, and that cannot be dropped before the migration ends.
    #[must_use]
    pub fn is_blocked_by_handover(&self) -> bool {
        let next = self
            .view
            .successor
            .filter(|next| self.view.is_handover_open && next.epoch != self.me.epoch);
        next.is_some_and(|next| {
            self.peers
                .iter()
                .any(|peer| peer.logged.id == next.replica && peer.dropping.is_some())
        })
    }

    /// Ends the term. Returns the last requests, and the primary, on which the caller runs [`Request::Seal`] too.
    #[must_use]
    pub fn close(mut self) -> (BTreeMap<LinkId, Vec<Request>>, Option<Replica<M>>) {
        self.broadcast(&Request::Seal);
        let is_current = self.failure.is_none() && !self.is_detached();
        let requests = self
            .peers
            .into_iter()
            .map(|peer| (peer.link, peer.outbox))
            .collect();
        (requests, is_current.then_some(self.primary))
    }

    /// The connections that should exist, each with the requests to take and send.
    pub fn links(&mut self) -> impl Iterator<Item = (LinkId, &ReplicaServer, &mut Vec<Request>)> {
        let peers = self
            .peers
            .iter_mut()
            .filter(|peer| peer.stage > Stage::Down);
        peers.filter_map(|peer| Some((peer.link, peer.logged.server.as_ref()?, &mut peer.outbox)))
    }

    /// Handles an event of a connection. Those of earlier connections are ignored.
    pub fn handle(&mut self, link: LinkId, event: LinkEvent, now: Duration) {
        let Some(index) = self
            .peers
            .iter()
            .position(|peer| peer.link == link && peer.stage > Stage::Down)
        else {
            return;
        };
        let peer = &mut self.peers[index];
        if let LinkEvent::Received(response) = &event {
            peer.heard_at = now;
            // A heartbeat is no progress.
            if let Response::Working(busy) = response {
                peer.busy = *busy;
                return;
            }
        }
        // Responses must not hide that the replica reads no more requests.
        if matches!(event, LinkEvent::Sent(_)) || !Self::is_full(peer) {
            peer.active_at = now;
        }
        match event {
            LinkEvent::Sent(weight) => {
                peer.queued.repairs -= weight.repairs;
                peer.queued.others -= weight.others;
            }
            LinkEvent::Broken(reason) => peer.disconnect(now, &reason, false),
            LinkEvent::Received(Response::SavedBlocksFull) => {
                let reason = "its resync would overwrite more blocks than it can save";
                self.keep_peer(index, reason, now);
            }
            LinkEvent::Received(Response::Failed(reason)) => self.fail_peer(index, &reason, now),
            LinkEvent::Received(Response::Opened {
                generation: Some(found),
                ..
            }) if peer.stage == Stage::Opening
                && let Some(age) = self.generations.mismatch(peer, found) =>
            {
                self.reject_peer(index, age, now);
            }
            LinkEvent::Received(response) => match self.receive(index, response, now) {
                Some(()) => self.advance_pass(index),
                None => self.fail_peer(index, "it sent an unexpected response", now),
            },
        }
    }

    fn receive(&mut self, index: usize, response: Response, now: Duration) -> Option<()> {
        if let Some(catch_up) = &mut self.catch_up {
            return catch_up.receive::<M>(response);
        }
        let peer = &mut self.peers[index];
        let is_valid = |ticket| peer.stage >= Stage::Draining && ticket <= self.tickets;
        match response {
            Response::Opened {
                seal,
                size,
                mut marks,
                generation,
                flushes,
            } if peer.stage == Stage::Opening => {
                peer.is_unfinished = generation.is_some_and(|found| found.lineage == 0)
                    && marks.covers(&Replica::<M>::regions_of(&(0..size)));
                marks.union(self.primary.marks());
                let is_clone = seal == JOB_SEAL && self.seal == JOB_SEAL;
                // A copy that another primary has made may have that one's damage, but would get this one's vote (REP-16).
                let mut regions = if peer.logged.sync == SyncState::New && !is_clone {
                    Regions::full(self.primary.regions())
                } else if seal != 0 && seal == self.seal {
                    Regions::default()
                } else if generation
                    .is_some_and(|found| !found.shares_marks_with(self.generations.current))
                {
                    Regions::full(self.primary.regions())
                } else {
                    marks
                };
                let own_size = self.primary.size();
                peer.was_compared |= regions == Regions::default();
                if regions != Regions::default() && self.should_catch_up(index, &flushes) {
                    self.begin_catch_up(index, flushes, regions, size.min(own_size), now);
                    return Some(());
                }
                if !self.check_flushes(index, &flushes, now) {
                    return Some(());
                }
                self.forget_lost_regions();
                let peer = &mut self.peers[index];
                if size < own_size {
                    regions.insert(Replica::<M>::regions_of(&(size..own_size)));
                }
                (peer.is_legacy, peer.divergence) = (generation.is_none(), None);
                peer.send(Request::Size(own_size));
                peer.pass = Some(Pass::new(regions, own_size));
                (peer.stage, peer.resync_bytes) = (Stage::Resyncing, 0);
                (peer.since, peer.next_at, peer.progress_at) = (now, now, now);
                self.share_marks(index);
            }
            Response::Flushed(ticket) if is_valid(ticket) => {
                (peer.flushed, peer.applied) = (peer.flushed.max(ticket), peer.applied.max(ticket));
                match peer.stage {
                    _ if ticket < peer.stage_ticket => {}
                    Stage::Draining => peer.enter(Stage::Joining, &mut self.tickets),
                    Stage::Joining => {
                        peer.stage = Stage::Synced;
                        self.background.clear_soon();
                        self.await_clearing(index, now);
                    }
                    _ => {}
                }
            }
            Response::Pong(RECEIPT) => peer.backlog.receive(now)?,
            Response::Pong(ticket) if is_valid(ticket) => peer.applied = peer.applied.max(ticket),
            Response::UndoLost(ticket, loss) if is_valid(ticket) => {
                peer.applied = peer.applied.max(ticket);
                if let Some(barriers) = &mut self.barriers {
                    barriers.note_loss(peer.link, ticket, loss);
                }
            }
            Response::Data(data) if peer.is_reading => match self.read_repairs.awaited(peer.link) {
                Some(response) => (*response, peer.is_reading) = (Some(data), false),
                None => match self.vote.as_mut().filter(|vote| vote.awaits(peer.link)) {
                    Some(vote) => peer.is_reading = vote.receive(peer.link, data)?,
                    // The repair that has asked for it was given up with the primary.
                    None => peer.is_reading = false,
                },
            },
            Response::Data(data) => self.receive_fetched(index, data)?,
            Response::Recalled(digest) if peer.is_reading => {
                self.vote.as_mut()?.receive_digest(peer.link, digest)?;
            }
            response => {
                if let Response::Digests(digests) = &response {
                    peer.resync_bytes += size_of_val(digests.as_slice()) as u64;
                }
                peer.pass.as_mut()?.receive::<M>(response)?;
            }
        }
        Some(())
    }

    fn mirror(&mut self, change: &Change) {
        self.read_repairs.note_write(&change.range());
        if let Some(vote) = &mut self.vote {
            vote.note_write(&change.range());
        }
        let range = change.range();
        for peer in self
            .peers
            .iter_mut()
            .filter(|peer| peer.is_sent::<M>(&range))
        {
            if let Some(pass) = &mut peer.pass {
                pass.note_write(&range);
            }
            peer.obsolete.remove::<M>(&range);
            peer.backlog.recent.others += cost_of::<M>(change);
            peer.send(Request::Change(change.clone()));
        }
    }

    /// Mirrors whatever a failed change has left on the primary.
    fn mirror_remains(&mut self, range: Range<u64>, now: Duration) {
        let is_small = range.end - range.start <= M::CHUNK_BYTES;
        match is_small.then(|| self.primary.medium().read(range.clone())) {
            Some(Ok(data)) => self.mirror(&Change::Write(range.start, data)),
            _ => self
                .peers
                .iter_mut()
                .for_each(|peer| peer.disconnect(now, "a write to the primary failed", false)),
        }
    }

    /// A VM waits for free space, as it does without replicas.
    pub(crate) fn write_failed(&mut self, error: &io::Error, now: Duration) {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                self.is_primary_full = true;
                self.pause_return(now);
            }
            _ => self.primary_failed(error, now),
        }
    }

    /// Sends a request to the replicas that equal the primary at this point of their streams.
    fn broadcast(&mut self, request: &Request) {
        self.peers
            .iter_mut()
            .filter(|peer| peer.stage >= Stage::Draining)
            .for_each(|peer| peer.send(request.clone()));
    }

    const fn is_full(peer: &Peer) -> bool {
        peer.queued.others >= M::QUEUE_BYTES
    }
}
