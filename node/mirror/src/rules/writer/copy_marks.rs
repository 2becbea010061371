//! Clears the marks of a first copy before its admission (REP-30).
//!
//! They cover the whole volume. After a failover, they would let a resync replace intact data with bit rot in regions that no
//! guest has written.

use std::time::Duration;

use godwit_proto::cluster::SyncState;

use super::{Medium, Peer, Request, Stage, Writer};
use crate::rules::peer::CopyMarks;

/// How long an admission waits for a clearing that it can do without, or for an unreachable replica.
const CLEARING_LIMIT: Duration = Duration::from_secs(10);

impl<M: Medium> Writer<M> {
    /// Delays the admission of a new replica that has just reached [`Stage::Synced`].
    pub(super) fn await_clearing(&mut self, index: usize, now: Duration) {
        let peer = &mut self.peers[index];
        if peer.logged.sync == SyncState::New && !peer.is_proposed {
            peer.copy_marks = CopyMarks::Set(now + CLEARING_LIMIT);
            self.generations.hurry();
            self.check_copy_marks(now);
        }
    }

    /// All replicas were told to clear their marks. The next round makes that durable.
    pub(super) fn note_clearing(&mut self) {
        self.has_unmarked_writes = false;
        for peer in &mut self.peers {
            if let CopyMarks::Set(limit) = peer.copy_marks {
                peer.copy_marks = CopyMarks::Unsynced(limit);
                self.generations.hurry();
            }
        }
    }

    /// The primary has synced its metadata, and the others do so before they confirm the last ticket.
    pub(super) fn note_round(&mut self) {
        self.is_primary_full = false;
        let are_equal = self
            .clearing_peers()
            .all(|peer| peer.stage == Stage::Synced);
        for peer in &mut self.peers {
            match peer.copy_marks {
                CopyMarks::Set(_) if are_equal => self.generations.hurry(),
                CopyMarks::Unsynced(_) => peer.copy_marks = CopyMarks::Cleared(self.tickets),
                CopyMarks::Set(_) | CopyMarks::Cleared(_) => {}
            }
        }
    }

    fn is_clearing_awaited(&self) -> bool {
        let waits = |peer: &Peer| !matches!(peer.copy_marks, CopyMarks::Cleared(_));
        self.peers.iter().any(waits)
    }

    /// The replicas that a clearing and its rounds need. An admission does not wait for another new replica that will be
    /// compared in full before its own.
    pub(super) fn clearing_peers(&self) -> impl Iterator<Item = &Peer> {
        let is_awaited = self.is_clearing_awaited();
        // Below feature level 4, the next writer may have format version 3, and compare only what is marked.
        let are_marks_unused = self.knows_proposals && self.can_retain();
        self.peers.iter().filter(move |peer| {
            !(is_awaited && peer.needs_first_copy() && (peer.is_unfinished || are_marks_unused))
        })
    }

    /// Whether the next step of a clearing that delays an admission can start.
    pub(super) fn is_clearing_urgent(&self) -> bool {
        self.is_clearing_awaited()
            && !self.is_before_handover()
            && !self.view.is_handover_open
            && self.is_hurried_round_due()
    }

    /// Whether an admission may do without the clearing.
    fn may_skip_clearing(&self) -> bool {
        // An earlier admission has left the primary only the marks of writes.
        let was_admitted = |peer: &Peer| peer.logged.sync != SyncState::New || peer.is_proposed;
        // A volume must be able to leave a full pool, and only one of its copies will stay.
        let is_evacuated = self.is_primary_full && self.view.wanted == 1;
        self.peers.iter().any(was_admitted) || is_evacuated || !self.has_generations()
    }

    /// A drop raises the version, which invalidates any admission that a server has proposed before its restart.
    fn drop_unreachable_copies(&mut self) {
        for peer in &mut self.peers {
            if !self.knows_proposals && !peer.is_unfinished && peer.stage <= Stage::Opening {
                peer.dropping.get_or_insert_with(|| peer.last_error.clone());
            }
        }
    }

    /// If the replicas cannot clear their marks together, a new one keeps those of the primary. It equals the primary, so they
    /// cover its differences from the other replicas too.
    pub(super) fn check_copy_marks(&mut self, now: Duration) {
        // The marks of a detached primary lack the latest writes.
        if self.is_detached() {
            return;
        }
        // Another new replica may be about to connect, and to show that it is unfinished.
        let is_expected =
            |peer: &Peer| peer.stage >= Stage::Draining || peer.logged.sync == SyncState::New;
        let can_clear = self.has_generations() && self.clearing_peers().all(is_expected);
        for index in 0..self.peers.len() {
            let (CopyMarks::Set(limit) | CopyMarks::Unsynced(limit)) = self.peers[index].copy_marks
            else {
                continue;
            };
            if can_clear && now < limit {
                continue;
            }
            if !self.may_skip_clearing() {
                self.drop_unreachable_copies();
                continue;
            }
            if self.has_unmarked_writes {
                let all = std::iter::once(0..self.primary.regions()).collect();
                match self.primary.handle(&Request::Mark(all)) {
                    Ok(_) => self.has_unmarked_writes = false,
                    Err(error) => self.write_failed(&error, now),
                }
            }
            let clear = self.clear_request(self.primary.marks().clone());
            let peer = &mut self.peers[index];
            peer.copy_marks = CopyMarks::Cleared(0);
            if !self.has_unmarked_writes {
                self.tickets += 1;
                peer.copy_marks = CopyMarks::Cleared(self.tickets);
                peer.send(clear);
                peer.send(Request::Ping(self.tickets));
            }
        }
    }
}
