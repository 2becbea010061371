//! The writer's work beside the guest's: resyncs, scrubs, growth, and clearing marks.

use std::io;
use std::ops::Range;
use std::time::Duration;

use godwit_proto::cluster::SyncState;
use godwit_proto::replica_file::DataGeneration;

use super::audit::Finding;
use super::catch_up::CatchUp;
use super::growth::Extension;
use super::{Change, LinkId, Medium, Pass, Peer, Regions, Request, Stage, Writer};
use crate::rules::backlog::{cost, cost_of};
use crate::rules::compare::{Difference, Span, overlap};
use crate::rules::obsolete::ObsoleteBlocks;

/// A region keeps its mark until it has not been written for this long.
const CLEAR_INTERVAL: Duration = Duration::from_secs(10);
/// During a resync, comparisons have the job slot this many times longer than a round of generations, up to a limit.
const COMPARISON_TURNS: u32 = 8;
const LONGEST_TURN: Duration = Duration::from_secs(4);
/// How far a rate-limited pass may catch up after a delay.
const BURST: Duration = Duration::from_millis(50);
/// The data that one byte of digests covers, with a margin for their framing.
const BYTES_PER_DIGEST_BYTE: u64 = 128;

#[derive(Debug, Default)]
pub(super) struct Background {
    /// The guest's writes since the running job began.
    written: Option<Vec<Range<u64>>>,
    /// The regions that were written since the last attempt to clear marks began.
    pub(super) recent: Regions,
    clearing: Option<Clearing>,
    clear_at: Duration,
    /// Whether another replica may have marks that the primary lacks.
    has_remote_marks: bool,
    /// When the running job began.
    began: Duration,
    /// Until then, a resync is not interrupted by a round.
    turn_end: Duration,
    pub(super) repaired_bytes: u64,
    /// The last region that a resync has checked against its digest.
    pub(super) checked: Option<(LinkId, u64)>,
}

#[derive(Debug)]
struct Clearing {
    ticket: u64,
    keep: Regions,
    is_primary_synced: bool,
    generation: DataGeneration,
}

/// Slow I/O on the primary, which must not block the guest.
#[derive(Debug)]
pub struct Job<M> {
    primary: M,
    term: u64,
    task: Task,
}

#[derive(Debug)]
enum Task {
    Sync {
        ticket: u64,
    },
    Compare {
        link: LinkId,
        span: Span,
        seed: u64,
        limit: u64,
        needs_sums: bool,
    },
    /// With the number of failed syncs before the generation was written.
    Round(DataGeneration, u64),
    Audit(Range<u64>),
    /// With the number of its batch.
    Record(u64, Range<u64>),
    /// Syncs a primary that returns after a hang.
    Return,
    Grow {
        added: Range<u64>,
    },
}

#[derive(Debug)]
enum Outcome {
    Synced,
    Compared(Difference),
    Audited(Finding),
    Extended(Extension),
}

/// A job and its result.
#[derive(Debug)]
pub struct Finished<M>(Job<M>, io::Result<Outcome>);

impl<M: Medium> Job<M> {
    /// Runs the job.
    pub fn run(self) -> Finished<M> {
        let result = match &self.task {
            Task::Sync { .. } | Task::Return => self
                .primary
                .write_out_record(false)
                .and_then(|()| self.primary.sync())
                .map(|()| Outcome::Synced),
            Task::Compare {
                span,
                seed,
                limit,
                needs_sums,
                ..
            } => span
                .compare(&self.primary, *seed, *limit, *needs_sums)
                .map(Outcome::Compared),
            Task::Audit(left) | Task::Record(_, left) => {
                Finding::read(&self.primary, left).map(Outcome::Audited)
            }
            Task::Round(_, failures) => self
                .primary
                .sync_metadata_since(*failures)
                .map(|()| Outcome::Synced),
            Task::Grow { added } => Extension::prepare(&self.primary, added).map(Outcome::Extended),
        };
        Finished(self, result)
    }
}

impl Background {
    pub(super) fn note_write(&mut self, range: &Range<u64>, regions: Range<u64>) {
        if let Some(written) = &mut self.written {
            written.push(range.clone());
        }
        self.recent.insert(regions);
    }

    pub(super) const fn clear_soon(&mut self) {
        (self.has_remote_marks, self.clear_at) = (true, Duration::ZERO);
    }

    pub(super) fn cancel_clearing(&mut self) {
        self.has_remote_marks |= self.clearing.take().is_some();
    }
}

impl<M: Medium> Writer<M> {
    /// The next job, if one is due.
    pub fn next_job(&mut self, now: Duration) -> Option<Job<M>> {
        if let Some(job) = self.next_growth(now) {
            return Some(job);
        }
        self.advance_catch_up(now);
        self.advance_read_repair(now);
        self.advance_vote(now);
        if self.is_detached() {
            return self.advance_return(now).then(|| self.job(Task::Return));
        }
        self.begin_audit(now);
        self.begin_batch(now);
        if self.failure.is_some() || self.catch_up.is_some() || self.peers.is_empty() {
            return self.next_reading(now);
        }
        self.begin_scrubs();
        self.background.began = now;
        let is_copying = self
            .clearing_peers()
            .any(|peer| peer.stage == Stage::Resyncing);
        // Syncs would delay the copy, or the confirmation of the handover.
        if is_copying && now < self.background.turn_end || self.is_before_handover() {
            if self.peers.iter().any(|peer| peer.stage != Stage::Synced) {
                self.background.cancel_clearing();
            }
            let job = self.next_comparison(now).map(|task| self.job(task));
            return job.or_else(|| self.next_reading(now));
        }
        let failures = self.primary.medium().metadata_failures();
        let task = self
            .next_sync(now)
            .or_else(|| {
                self.begin_round(now)
                    .map(|next| Task::Round(next, failures))
            })
            .or_else(|| self.next_comparison(now));
        task.map(|task| self.job(task))
            .or_else(|| self.next_reading(now))
    }

    /// The next job of an audit or a batch of digests, if one is due. It may run during direct writes.
    pub fn next_reading(&mut self, now: Duration) -> Option<Job<M>> {
        if self.is_detached() {
            return None;
        }
        let task = match self.advance_batch(now) {
            Some((number, left)) => Task::Record(number, left),
            None => Task::Audit(self.advance_audit(now)?),
        };
        Some(self.job(task))
    }

    /// The job that grows the volume, if it is due. It may run during direct writes.
    pub fn next_growth(&mut self, now: Duration) -> Option<Job<M>> {
        let added = self.due_growth(now)?;
        Some(self.job(Task::Grow { added }))
    }

    /// When the next comparison or vote is due, unless it waits for a replica.
    #[must_use]
    pub fn next_job_at(&self) -> Option<Duration> {
        if self.is_detached() {
            return self.is_return_due().then_some(Duration::ZERO);
        }
        let is_due = self.is_vote_due()
            || self.is_clearing_urgent()
            || self.read_repairs.is_due()
            || self.catch_up.as_ref().is_some_and(CatchUp::is_due);
        is_due
            .then_some(Duration::ZERO)
            .or_else(|| self.comparable().map(|(peer, _)| peer.next_at))
            .or_else(|| self.next_reading_at())
            .or_else(|| self.next_batch_step_at())
    }

    /// Takes the result of a job.
    pub fn finish_job(&mut self, Finished(job, result): Finished<M>, now: Duration) {
        if job.term != self.me.term {
            return;
        }
        let written = self.background.written.take().unwrap_or_default();
        self.tick_absence(now);
        match (result, &job.task) {
            (Err(error), Task::Round(..)) => self.write_failed(&error, now),
            (Ok(_), Task::Return) => self.note_return_synced(),
            (Err(error), _) if self.is_detached() => self.primary_failed(&error, now),
            // What it has read may lack the guest's latest writes. It is repeated if the primary returns.
            (Ok(_), _) if self.is_detached() => {}
            (Ok(_), Task::Round(generation, _)) => {
                let turn = now.saturating_sub(self.background.began) * COMPARISON_TURNS;
                self.background.turn_end = now + turn.min(LONGEST_TURN);
                self.send_generation(*generation);
                self.note_round();
            }
            (Err(error), Task::Compare { span, .. }) => self.comparison_failed(span, error, now),
            (Ok(Outcome::Audited(finding)), Task::Record(number, left)) => {
                self.take_reading(*number, left, finding, now);
            }
            (Ok(Outcome::Audited(finding)), _) => self.take_finding(finding, now),
            (Err(error), _) => self.primary_failed(&error, now),
            // Sending what was read would undo the guest's write, and skipping a hole would miss it. No write can interfere now.
            (Ok(Outcome::Compared(found)), Task::Compare { span, .. })
                if written
                    .iter()
                    .any(|range| overlap(range, &(span.range.start..found.read.end))) =>
            {
                self.finish_job(job.run(), now);
            }
            (Ok(Outcome::Compared(found)), Task::Compare { link, .. }) => {
                self.repair(*link, found, now);
            }
            (Ok(Outcome::Extended(found)), Task::Grow { added }) => self.grow(added, found, now),
            (Ok(_), task) => {
                if let (Some(clearing), Task::Sync { ticket }) =
                    (&mut self.background.clearing, task)
                {
                    clearing.is_primary_synced |= *ticket >= clearing.ticket;
                    self.flushes.own_synced = *ticket;
                }
            }
        }
    }

    fn job(&self, task: Task) -> Job<M> {
        Job {
            primary: self.primary.medium().clone(),
            term: self.me.term,
            task,
        }
    }

    fn begin_scrubs(&mut self) {
        if self.is_auditing() {
            return;
        }
        for index in 0..self.peers.len() {
            let peer = &mut self.peers[index];
            if self.view.scrub.is_requested
                && peer.stage == Stage::Synced
                && !peer.is_scrubbed
                && peer.pass.is_none()
            {
                peer.conflict_bytes = 0;
                peer.pass = Some(Pass::new(
                    Regions::full(self.primary.regions()),
                    self.primary.size(),
                ));
                self.advance_pass(index);
            }
        }
    }

    fn comparable(&self) -> Option<(&Peer, &Span)> {
        let peers = self.peers.iter().filter(|peer| {
            peer.suspect.is_none()
                && !self.read_repairs.is_active()
                && peer.backlog.admits_repairs()
                && peer.queued.repairs < M::QUEUE_BYTES
        });
        peers
            .filter_map(|peer| Some((peer, peer.pass.as_ref()?.ready()?)))
            .min_by_key(|(peer, _)| peer.next_at)
    }

    fn next_comparison(&mut self, now: Duration) -> Option<Task> {
        let (peer, span) = self.comparable().filter(|(peer, _)| now >= peer.next_at)?;
        let limit = self.resync_rate.map_or(u64::MAX, |rate| rate / 8);
        let task = Task::Compare {
            link: peer.link,
            span: span.clone(),
            seed: self.seed,
            limit,
            needs_sums: self.is_verified_copy(peer),
        };
        self.background.written = Some(Vec::new());
        Some(task)
    }

    fn is_verified_copy(&self, peer: &Peer) -> bool {
        self.verification.is_enabled && peer.stage == Stage::Resyncing && !peer.was_complete()
    }

    fn repair(&mut self, link: LinkId, found: Difference, now: Duration) {
        let Some(index) = self.peers.iter().position(|peer| peer.link == link) else {
            return;
        };
        let can_retain = self.can_retain();
        let spreads_damage = self.would_spread_damage(index, &found.repairs);
        let peer = &mut self.peers[index];
        let Some(pass) = &mut peer.pass else { return };
        let Some((is_hole, was_written)) =
            pass.ready().map(|span| (span.is_hole(), span.was_written))
        else {
            return;
        };
        pass.advance(found.read.end);
        pass.skip_hole(self.primary.medium());
        if pass.is_recording {
            peer.next_at = self.recorder.pace(now);
            for change in &found.repairs {
                self.reject_reading(&change.range());
            }
            return self.advance_pass(index);
        }
        let compared = 0..pass.compared();
        let to_save = match can_retain && peer.was_complete() && !peer.is_legacy {
            true => peer.obsolete.uncovered::<M>(&found.repairs),
            false => Vec::new(),
        };
        // From now on the replica may have the current content there, even if this resync is interrupted.
        peer.obsolete.remove::<M>(&compared);
        let differing: u64 = found
            .repairs
            .iter()
            .map(Change::range)
            .map(|range| range.end - range.start)
            .sum();
        let sent: u64 = found.repairs.iter().map(cost_of::<M>).sum();
        let work = match is_hole {
            true => sent,
            false => sent.max(cost::<M>(found.data_bytes)),
        };
        let ends = found.repairs.first().zip(found.repairs.last());
        match ends.map(|(first, last)| first.range().start..last.range().end) {
            None => {}
            Some(range) if peer.stage == Stage::Synced && !peer.is_legacy => {
                peer.suspect = Some(range);
            }
            Some(_) if peer.stage == Stage::Synced => {
                peer.note_conflict(differing * u64::from(!was_written));
            }
            Some(_)
                if !peer.logged.may_be_overwritten()
                    || spreads_damage
                    || peer.conflict_bytes > 0 && peer.logged.sync != SyncState::New =>
            {
                return self.keep_peer(
                    index,
                    "it needs a resync, but may have the only good version of a block",
                    now,
                );
            }
            Some(_) => {
                if !to_save.is_empty() {
                    peer.send(Request::Save(to_save));
                }
                let before = peer.queued.repairs;
                found
                    .repairs
                    .into_iter()
                    .for_each(|change| peer.send(Request::Repair(change)));
                peer.resync_bytes += peer.queued.repairs - before;
                peer.backlog.recent.repairs += sent;
                peer.request_receipt_if_due(now);
            }
        }
        // The guest's flushes wait for the resync of a member, so it has no limit.
        let rate = self
            .resync_rate
            .filter(|_| peer.stage == Stage::Synced || !peer.is_member());
        let cost = if is_hole {
            differing
        } else if peer.stage == Stage::Resyncing && peer.logged.replaces.is_some() {
            // A migration's limit is for the link, which carries only the digests of equal blocks.
            differing.max(found.data_bytes / BYTES_PER_DIGEST_BYTE)
        } else {
            found.data_bytes.max(differing)
        };
        let cost = peer.share.limited(cost);
        peer.next_at = rate.map_or(now, |rate| {
            peer.next_at.max(now.saturating_sub(BURST))
                + Duration::from_secs_f64(cost as f64 / rate.max(1) as f64)
        });
        let behind_at = rate.map_or(now, |_| peer.next_at + BURST / 2);
        peer.share.note_progress(work, behind_at, now);
        if self.is_verified_copy(&self.peers[index]) {
            self.verify_copy(index, &found.sums);
        }
        self.advance_pass(index);
    }

    /// Requests more digests, or ends the pass.
    pub(super) fn advance_pass(&mut self, index: usize) {
        let peer = &mut self.peers[index];
        while let Some(offset) = peer.pass.as_mut().and_then(Pass::next_request::<M>) {
            peer.send(Request::Digest {
                offset,
                seed: self.seed,
            });
        }
        if let Some(pass) = peer
            .pass
            .take_if(|pass| pass.is_finished() && peer.suspect.is_none())
            && !pass.is_recording
        {
            if !peer.is_legacy {
                peer.send(Request::Generation(self.generations.current));
                peer.send(Request::Flushes(self.primary.record().clone()));
            }
            peer.is_unfinished = false;
            peer.obsolete = ObsoleteBlocks::default();
            let was_scrub = peer.stage == Stage::Synced;
            peer.is_scrubbed = was_scrub && !pass.is_canceled;
            peer.enter(
                if was_scrub {
                    Stage::Joining
                } else {
                    Stage::Draining
                },
                &mut self.tickets,
            );
            if !was_scrub && peer.logged.sync == SyncState::New {
                self.share_digests(index);
            }
        }
    }

    /// Clears marks in two steps: all replicas sync, and then clear what was not written since (REP-06). In between,
    /// the generation rises, so that a replica which later returns to a state without those writes is compared completely.
    fn next_sync(&mut self, now: Duration) -> Option<Task> {
        let are_equal = self
            .clearing_peers()
            .all(|peer| peer.stage == Stage::Synced);
        let (flushed, has_generations) = (self.flushed(), self.has_generations());
        let background = &mut self.background;
        if !are_equal {
            background.cancel_clearing();
        } else if let Some(mut done) = background.clearing.take_if(|found| {
            found.is_primary_synced
                && flushed >= found.ticket
                && (!has_generations || self.generations.have_passed(found.generation))
        }) {
            done.keep.union(&background.recent);
            let clear = self.clear_request(done.keep);
            match self.primary.handle(&clear) {
                Ok(_) => {
                    self.broadcast(&clear);
                    self.note_clearing();
                }
                Err(error) => {
                    // The primary may have forgotten its marks, so they would not cause another attempt.
                    self.background.has_remote_marks = true;
                    self.write_failed(&error, now);
                }
            }
            return None;
        } else if background.clearing.is_none() && now >= background.clear_at {
            background.clear_at = now + CLEAR_INTERVAL;
            let recent = std::mem::take(&mut background.recent);
            let keep = self.marking.retained::<M>(recent, now);
            if std::mem::take(&mut background.has_remote_marks)
                || !self.primary.marks().is_subset(&keep)
            {
                let ticket = self.send_flush();
                self.await_flush(ticket);
                self.background.clearing = Some(Clearing {
                    ticket,
                    keep,
                    is_primary_synced: false,
                    generation: self.generations.current,
                });
                return Some(Task::Sync { ticket });
            }
        }
        None
    }
}
