//! Finds replicas whose pool has gone back in time (REP-15).
//!
//! Marks cannot show that: they go back with the data. So the writer counts rounds in every replica's metadata. A round stores the
//! next generation on the primary, then on the others, and begins only when they have confirmed the previous one.

use std::time::Duration;

use godwit_proto::cluster::{SyncState, WriterReport};
use godwit_proto::replica_file::DataGeneration;

use super::{Medium, Peer, Request, Stage, Writer};

/// The shortest time between two rounds. Each costs every replica a sync of its metadata.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// After this many rounds, every earlier state of a replica is recognized, even that of one which was a round ahead.
const ROUNDS: u64 = 3;
/// The shortest time between two generations in the log, while the replicas stay the same.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// The pause before a report that has not reached the log is repeated.
const REPORT_RETRY: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Generations {
    /// What the primary has durably, and the others were sent.
    pub(super) current: DataGeneration,
    /// The ticket that confirms it; 0 before the first round.
    ticket: u64,
    /// The last generation that the in-sync replicas have confirmed.
    confirmed: Option<DataGeneration>,
    rounds_due: u64,
    next_at: Duration,
    /// The version, content and time of the last report.
    reported: (u64, DataGeneration, Duration),
}

/// The age of a replica's data, relative to the primary's.
#[derive(Clone, Copy, Debug)]
pub(super) enum Age {
    Older,
    Newer,
}

impl Generations {
    pub(super) const fn new(current: DataGeneration) -> Self {
        Self {
            current,
            ticket: 0,
            confirmed: None,
            rounds_due: ROUNDS,
            next_at: Duration::ZERO,
            reported: (0, current, Duration::ZERO),
        }
    }

    pub(super) const fn note_write(&mut self) {
        self.rounds_due = ROUNDS;
    }

    /// Lets another round begin without the usual pause.
    pub(super) fn hurry(&mut self) {
        (self.next_at, self.rounds_due) = (Duration::ZERO, self.rounds_due.max(1));
    }

    /// Whether every state from the time of generation `then` is recognized as old. If not, more rounds follow.
    pub(super) fn have_passed(&mut self, then: DataGeneration) -> bool {
        let have_passed = self.current.all >= then.all.saturating_add(ROUNDS);
        self.rounds_due = self.rounds_due.max((!have_passed).into());
        have_passed
    }

    /// Why a replica that has connected with the generation `found` must not be resynced now.
    pub(super) fn mismatch(&self, peer: &Peer, found: DataGeneration) -> Option<Age> {
        if self.current.is_older_than(found) && peer.logged.sync != SyncState::New {
            return Some(Age::Newer);
        }
        (found.is_older_than(self.current) && peer.is_member()).then_some(Age::Older)
    }
}

impl<M: Medium> Writer<M> {
    pub(super) fn reject_peer(&mut self, index: usize, age: Age, now: Duration) {
        match age {
            // It is resynced once it has left the in-sync set, so that no failover uses it meanwhile.
            Age::Older => {
                self.fail_peer(index, "its files were rolled back to an older state", now);
            }
            // No flush has completed without it. After a round, its claim would contradict its own confirmation.
            Age::Newer if self.peers[index].is_member() && self.generations.ticket == 0 => {
                let reason =
                    "its files were rolled back to an older state; another replica has newer data";
                self.failure = Some(reason.into());
                self.stop(reason, now);
            }
            Age::Newer => self.keep_peer(
                index,
                "it has newer data than the primary, whose files were rolled back",
                now,
            ),
        }
    }

    /// Stops a resync that would destroy the only copy of some data. The log then has that replica set aside.
    pub(super) fn keep_peer(&mut self, index: usize, reason: &str, now: Duration) {
        self.fail_peer(index, reason, now);
        let peer = &mut self.peers[index];
        peer.divergence = Some(WriterReport::Diverged(peer.logged.id));
    }

    /// Whether all replicas can store a generation.
    pub(super) fn has_generations(&self) -> bool {
        self.peers.iter().all(|peer| !peer.is_legacy)
    }

    /// Whether all replicas are ready for the round after [`Generations::hurry`].
    pub(super) fn is_hurried_round_due(&self) -> bool {
        let rounds = &self.generations;
        let is_ready = |peer: &Peer| peer.stage == Stage::Synced && peer.applied >= rounds.ticket;
        rounds.next_at.is_zero() && self.has_generations() && self.clearing_peers().all(is_ready)
    }

    /// Begins a round if one is due. The caller syncs the primary's metadata, and then calls [`Self::send_generation`].
    pub(super) fn begin_round(&mut self, now: Duration) -> Option<DataGeneration> {
        let Generations {
            current, ticket, ..
        } = self.generations;
        let has_current = |peer: &Peer| peer.stage == Stage::Synced && peer.applied >= ticket;
        let is_required = |peer: &&Peer| peer.is_required() || !self.knows_proposals;
        if !self.has_generations() || !self.clearing_peers().filter(is_required).all(has_current) {
            return None;
        }
        self.generations.confirmed = Some(current);
        // A sync on the target could add to the downtime.
        if self.generations.rounds_due == 0
            || now < self.generations.next_at
            || self.view.is_handover_open
        {
            return None;
        }
        self.generations.next_at = now + ROUND_INTERVAL;
        let next = DataGeneration {
            lineage: match current.lineage {
                // The seed itself must stay unknown to guests.
                0 => xxhash_rust::xxh3::xxh3_64(&self.seed.to_le_bytes()) >> 16 | 1,
                lineage => lineage,
            },
            in_sync: current.in_sync.saturating_add(1),
            all: current
                .all
                .saturating_add(self.clearing_peers().all(has_current).into()),
        };
        let stored = self.primary.set_generation(next);
        stored
            .map_err(|error| self.write_failed(&error, now))
            .ok()?;
        Some(next)
    }

    pub(super) fn send_generation(&mut self, generation: DataGeneration) {
        self.primary.digests.confirm();
        self.tickets += 1;
        (self.generations.current, self.generations.ticket) = (generation, self.tickets);
        self.generations.rounds_due = self.generations.rounds_due.saturating_sub(1);
        for peer in self
            .peers
            .iter_mut()
            .filter(|peer| peer.stage >= Stage::Draining && !peer.is_legacy)
        {
            peer.send(Request::Generation(generation));
            peer.send(Request::Ping(self.tickets));
        }
    }

    /// With a generation in the log, a node recognizes its old files without another replica.
    pub(super) fn report_generation(&mut self, now: Duration) -> Option<WriterReport> {
        let (version, last, at) = self.generations.reported;
        let due = at
            + if last == self.view.generation {
                REPORT_INTERVAL
            } else {
                REPORT_RETRY
            };
        let is_due = version != self.view.version || now >= due;
        let confirmed = self
            .generations
            .confirmed
            .filter(|found| is_due && found.lineage != 0 && *found != self.view.generation)?;
        self.generations.reported = (self.view.version, confirmed, now);
        Some(WriterReport::Generation(self.view.version, confirmed))
    }
}
