//! Clears the marks of a first copy before its admission (REP-30).
//!
//! They cover the whole volume. After a failover, they would let a resync replace intact data with bit rot in regions that no
//! guest has written.

use std::time::Duration;

use godwit_proto::cluster::SyncState;

use super::{Medium, Peer, Request, Stage, Writer};
use crate::rules::peer::CopyMarks;

/// How long an admission waits for the clearing. A primary in a full pool may never finish it, and needs the replica most.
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
        for peer in &mut self.peers {
            match peer.copy_marks {
                CopyMarks::Set(_) => self.generations.hurry(),
                CopyMarks::Unsynced(_) => peer.copy_marks = CopyMarks::Cleared(self.tickets),
                CopyMarks::Cleared(_) => {}
            }
        }
    }

    /// Whether the next step of a clearing that delays an admission can start.
    pub(super) fn is_clearing_urgent(&self) -> bool {
        let waits = |peer: &Peer| !matches!(peer.copy_marks, CopyMarks::Cleared(_));
        self.peers.iter().any(waits)
            && !self.is_before_handover()
            && !self.view.is_handover_open
            && self.is_hurried_round_due()
    }

    /// If the replicas cannot clear their marks together, a new one keeps those of the primary. It equals the primary, so they
    /// cover its differences from the other replicas too.
    pub(super) fn check_copy_marks(&mut self, now: Duration) {
        let can_clear =
            self.has_generations() && self.peers.iter().all(|peer| peer.stage >= Stage::Draining);
        for index in 0..self.peers.len() {
            let (CopyMarks::Set(limit) | CopyMarks::Unsynced(limit)) = self.peers[index].copy_marks
            else {
                continue;
            };
            if can_clear && now < limit {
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
