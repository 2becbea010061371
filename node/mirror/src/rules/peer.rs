//! What a writer knows about one of the other replicas.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use godwit_proto::cluster::{SyncState, VolumeReplica, WriterReport};

use super::backlog::Backlog;
use super::compare::Pass;
use super::obsolete::ObsoleteBlocks;
use super::share::CopyShare;
use super::{LinkId, Medium, RECEIPT, Request, Weight};

/// The first and the longest pause before the next connection: after a broken one, and after the replica has failed.
const RECONNECT: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(500));
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(16));

/// How far a connection has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Down,
    /// Waiting for the first response.
    Opening,
    /// From here on, the replica gets the guest's writes.
    Resyncing,
    /// All differences are sent, and the replica syncs them. From here on, it gets the guest's flushes.
    Draining,
    /// From here on, the guest's flushes wait for the replica. It has yet to confirm those that did not.
    Joining,
    /// It has every flushed write.
    Synced,
}

/// The marks that a first copy has left (REP-30). After the given time, their clearing is overdue.
#[derive(Clone, Copy, Debug)]
pub(super) enum CopyMarks {
    Set(Duration),
    /// They are cleared, but a power cut may bring them back.
    Unsynced(Duration),
    /// They no longer delay the admission once the replica has applied this ticket.
    Cleared(u64),
}

#[derive(Debug)]
pub(super) struct Peer {
    /// The replica in the log.
    pub(super) logged: VolumeReplica,
    pub(super) link: LinkId,
    pub(super) stage: Stage,
    pub(super) copy_marks: CopyMarks,
    /// Whether it is known to be fully marked and without a generation, because its first copy has not ended.
    pub(super) is_unfinished: bool,
    /// When the last connection was opened or lost.
    pub(super) since: Duration,
    /// When to connect again, or to compare the next chunk.
    pub(super) next_at: Duration,
    /// Why there is no connection.
    pub(super) last_error: String,
    /// Connections that failed since the last one that lasted.
    pub(super) failures: u32,
    pub(super) outbox: Vec<Request>,
    /// The requests in the outbox or in the connection's queue.
    pub(super) queued: Weight,
    /// When the connection last made progress, or had nothing to do.
    pub(super) active_at: Duration,
    /// The time of its last response or heartbeat.
    pub(super) heard_at: Duration,
    pub(super) backlog: Backlog,
    pub(super) share: CopyShare,
    /// The time that it has spent in syncs on this connection: so far, and when the replicas were last compared.
    pub(super) busy: Duration,
    pub(super) busy_before: Option<Duration>,
    /// The highest ticket that it has synced, with all writes before it.
    pub(super) flushed: u64,
    /// The highest ticket that it has applied on this connection.
    pub(super) applied: u64,
    /// The ticket that ends the current stage.
    pub(super) stage_ticket: u64,
    /// The first ticket after its last resync.
    pub(super) resync_ticket: u64,
    /// A flush that only this replica has not finished, and since when.
    pub(super) overdue: Option<(u64, Duration)>,
    /// The resync or scrub in progress.
    pub(super) pass: Option<Pass>,
    pub(super) resync_bytes: u64,
    pub(super) obsolete: ObsoleteBlocks,
    pub(super) progress_at: Duration,
    pub(super) is_scrubbed: bool,
    /// Where its scrub has found a difference. The scrub continues after the vote.
    pub(super) suspect: Option<Range<u64>>,
    /// The bytes in which its scrub has found no majority.
    pub(super) conflict_bytes: u64,
    /// The most of those that a pass has found since the log's last scrub result.
    pub(super) unreported_bytes: u64,
    /// Whether a read is waiting for its response.
    pub(super) is_reading: bool,
    /// The number and the time of each read that follows that one, while the primary is detached.
    pub(super) fetches: VecDeque<(u64, Duration)>,
    /// Whether it has equaled the primary before the guest started.
    pub(super) was_compared: bool,
    /// Whether its server has format version 3.
    pub(super) is_legacy: bool,
    /// What to report if its last resync was stopped, to keep data that only it has.
    pub(super) divergence: Option<WriterReport>,
    /// Whether its admission was proposed for the current version, and may be committed at any time.
    pub(super) is_proposed: bool,
    /// The reason for a drop that is proposed for the current version.
    pub(super) dropping: Option<String>,
}

impl Peer {
    pub(super) fn new(term: u64, logged: VolumeReplica, now: Duration) -> Self {
        Self {
            link: LinkId {
                term,
                replica: logged.id,
                attempt: 0,
            },
            is_unfinished: !logged.is_created,
            logged,
            stage: Stage::Down,
            copy_marks: CopyMarks::Cleared(0),
            since: now,
            next_at: now,
            last_error: "it does not respond".into(),
            failures: 0,
            outbox: Vec::new(),
            queued: Weight::default(),
            active_at: now,
            heard_at: now,
            backlog: Backlog::default(),
            share: CopyShare::default(),
            busy: Duration::ZERO,
            busy_before: None,
            flushed: 0,
            applied: 0,
            stage_ticket: 0,
            resync_ticket: 0,
            overdue: None,
            pass: None,
            resync_bytes: 0,
            obsolete: ObsoleteBlocks::default(),
            progress_at: now,
            is_scrubbed: false,
            suspect: None,
            conflict_bytes: 0,
            unreported_bytes: 0,
            is_reading: false,
            fetches: VecDeque::new(),
            was_compared: false,
            is_legacy: false,
            divergence: None,
            is_proposed: false,
            dropping: None,
        }
    }

    /// Whether the log has it in the in-sync set, or may have it there.
    pub(super) fn is_member(&self) -> bool {
        self.logged.is_in_sync() || self.is_proposed
    }

    /// Whether its first copy has ended, so that it may have the only good version of a block.
    pub(super) fn was_complete(&self) -> bool {
        self.logged.sync != SyncState::New || self.is_proposed
    }

    /// Whether flushes wait for it (REP-04).
    pub(super) fn is_required(&self) -> bool {
        self.is_member() || self.stage >= Stage::Joining
    }

    /// Whether this writer must finish a comparison of all blocks before it proposes the admission (REP-07).
    pub(super) fn needs_first_copy(&self) -> bool {
        self.logged.sync == SyncState::New && !self.is_proposed && self.stage < Stage::Draining
    }

    /// Whether its admission must wait (REP-30).
    pub(super) const fn has_copy_marks(&self) -> bool {
        !matches!(self.copy_marks, CopyMarks::Cleared(ticket) if self.applied >= ticket)
    }

    /// Whether a change of `range` is sent now, instead of being left to a resync.
    pub(super) fn is_sent<M: Medium>(&self, range: &Range<u64>) -> bool {
        match (&self.pass, self.stage) {
            (Some(pass), Stage::Resyncing) => !pass.will_cover::<M>(range),
            (_, stage) => stage >= Stage::Resyncing,
        }
    }

    pub(super) fn send(&mut self, request: Request) {
        self.queued.add(&request);
        self.outbox.push(request);
    }

    pub(super) fn request_receipt_if_due(&mut self, now: Duration) {
        if self.backlog.request_receipt(now) {
            self.send(Request::Ping(RECEIPT));
        }
    }

    /// Enters a stage that ends when the replica has synced everything so far.
    pub(super) fn enter(&mut self, stage: Stage, tickets: &mut u64) {
        *tickets += 1;
        (self.stage, self.stage_ticket) = (stage, *tickets);
        if stage == Stage::Draining {
            self.resync_ticket = *tickets;
        }
        self.send(Request::Flush(*tickets));
    }

    /// Ends the connection. The replica may have lost unsynced writes, so the next one starts with a resync.
    pub(super) fn disconnect(&mut self, now: Duration, reason: &str, has_failed: bool) {
        if self.stage > Stage::Opening {
            if now > self.since + RETRY.1 * 4 {
                self.failures = 0;
            }
            self.since = now;
        }
        let (first, longest) = if has_failed { RETRY } else { RECONNECT };
        self.next_at = now + (first * (1 << self.failures.min(10))).min(longest);
        self.failures = self.failures.saturating_add(1);
        self.last_error = reason
            .chars()
            .take(200)
            .map(|c| if c.is_control() { ' ' } else { c })
            .collect();
        self.link.attempt += 1;
        self.outbox.clear();
        self.fetches.clear();
        self.copy_marks = CopyMarks::Cleared(0);
        (self.backlog, self.share, self.busy, self.busy_before) = Default::default();
        (self.stage, self.queued, self.applied, self.pass) =
            (Stage::Down, Weight::default(), 0, None);
        (self.is_scrubbed, self.suspect, self.is_reading) = (false, None, false);
    }

    pub(super) fn note_conflict(&mut self, bytes: u64) {
        self.conflict_bytes += bytes;
        self.unreported_bytes = self.unreported_bytes.max(self.conflict_bytes);
    }
}
