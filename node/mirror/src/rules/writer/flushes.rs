//! Sends flushes to the replicas (REP-04), each with the record that orders them after a crash (REP-19).

use std::collections::VecDeque;
use std::time::Duration;

use godwit_proto::cluster::{SyncState, WriterReport};

use super::{Medium, Request, Stage, Writer};
use crate::rules::flush_record::{FlushPoint, FlushRecord};

#[derive(Debug, Default)]
pub(super) struct Flushes {
    /// The number of mirrored changes in this term.
    pub(super) changes: u64,
    /// The highest ticket of the writer's own flushes that the primary has finished.
    pub(super) own_synced: u64,
    /// The unfinished flushes, by ticket. Each follows a change, and the disk's queues limit them.
    pending: VecDeque<(u64, FlushPoint)>,
}

impl<M: Medium> Writer<M> {
    /// Starts a flush, and returns its ticket. The caller then calls [`Medium::write_out_record`] on [`Writer::primary`], syncs
    /// the primary, and calls [`Writer::primary_synced`]. With [`Route::Remote`](super::Route::Remote), it does only the last.
    pub fn flush(&mut self) -> u64 {
        if let Some(barriers) = &self.barriers {
            barriers.note_flush();
        }
        let predicted = self.prediction.note_flush();
        let ticket = predicted.unwrap_or_else(|| self.send_flush());
        self.await_flush(ticket);
        ticket
    }

    /// Makes the record show when this flush has completed.
    pub(super) fn await_flush(&mut self, ticket: u64) {
        let (point, pending) = (self.primary.record().started, &mut self.flushes.pending);
        if pending.back().is_none_or(|(_, last)| *last != point) {
            pending.push_back((ticket, point));
        }
    }

    /// The primary's storage.
    pub const fn primary(&self) -> &M {
        self.primary.medium()
    }

    /// Whether the last write has started a flush that the guest has yet to request.
    pub const fn expects_flush(&self) -> bool {
        self.prediction.ticket.is_some() && !self.is_detached()
    }

    /// Records that only the other replicas delay this flush.
    pub fn primary_synced(&mut self, ticket: u64) {
        self.synced = self.synced.max(ticket);
    }

    /// The highest ticket that the other replicas have synced (REP-04).
    #[must_use]
    pub fn flushed(&self) -> u64 {
        let required = self.peers.iter().filter(|peer| peer.is_required());
        let flushed = required
            .map(|peer| peer.flushed)
            .min()
            .unwrap_or(self.tickets);
        if self.failure.is_some() { 0 } else { flushed }
    }

    pub(super) fn send_flush(&mut self) -> u64 {
        self.update_record(self.is_in_use);
        self.tickets += 1;
        self.broadcast(&Request::Flush(self.tickets));
        self.tickets
    }

    /// Whether a replica that has connected with the record `found` may be resynced. If not, it is disconnected.
    pub(super) fn check_flushes(
        &mut self,
        index: usize,
        found: &FlushRecord,
        now: Duration,
    ) -> bool {
        let (own, logged) = (self.primary.record().clone(), &self.peers[index].logged);
        let is_new = logged.sync == SyncState::New;
        if !is_new && own.lacks_flush_of(found) {
            let reason =
                "it has flushed writes that the primary has lost, and the VM started without them";
            self.keep_peer(index, reason, now);
            return false;
        }
        if !is_new
            && (self.can_retain() && own.may_lack_flush_of(found)
                || self.may_lack_data_of(index, found))
        {
            self.retain_unconfirmed(index, now);
            return false;
        }
        let Some(record) = own.reconnected(found) else {
            return true;
        };
        self.primary.set_record(record);
        // A later flush makes the record durable by itself.
        if !self.flushes.pending.is_empty()
            && let Err(error) = self.primary.medium().sync_metadata()
        {
            self.write_failed(&error, now);
        }
        self.peers[index].stage == Stage::Opening
    }

    /// The log has generations from feature level 4 on. Below it, no replica can be retained.
    pub(super) const fn can_retain(&self) -> bool {
        self.view.generation.lineage != 0
    }

    pub(super) fn may_lack_data_of(&self, index: usize, found: &FlushRecord) -> bool {
        self.can_retain()
            && !self.peers[index].was_compared
            && self.primary.record().may_lack_data_of(found)
    }

    pub(super) fn retain_unconfirmed(&mut self, index: usize, now: Duration) {
        self.fail_peer(
            index,
            "it has an unconfirmed flush that the primary may lack",
            now,
        );
        let peer = &mut self.peers[index];
        peer.divergence = Some(WriterReport::UnconfirmedFlush(peer.logged.id));
    }

    /// Stores the record on all replicas, if it has changed.
    pub(super) fn update_record(&mut self, starts_flush: bool) {
        let mut record = self.primary.record().clone();
        if starts_flush {
            record.started = FlushPoint {
                term: self.me.term,
                changes: self.flushes.changes,
            };
        }
        let synced = self.synced.max(self.flushes.own_synced);
        let (done, pending) = (self.flushed().min(synced), &mut self.flushes.pending);
        while let Some((_, point)) = pending.pop_front_if(|(ticket, _)| *ticket <= done) {
            record.completed = point;
        }
        if !self.is_detached() && self.peers.iter().all(|peer| peer.stage == Stage::Synced) {
            record.forget_gaps();
        }
        if record == *self.primary.record() {
            return;
        }
        for peer in &mut self.peers {
            if peer.stage >= Stage::Draining && !peer.is_legacy {
                peer.send(Request::Flushes(record.clone()));
            }
        }
        match self.reads_primary() {
            true => self.primary.set_record(record),
            false => self.primary.remember_record(record),
        }
    }
}
