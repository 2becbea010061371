//! Paces the guest by its replicas (REP-20), by copies, and before a handover (REP-21).

use std::time::Duration;

use super::{Change, Medium, Peer, Request, Stage, Writer};
use crate::rules::backlog::cost_of;

/// A replica is dropped if it was syncing for most of a period, and this many times longer than every other replica.
const SLOW_FACTOR: u32 = 20;
const SLOW_PERIOD: Duration = Duration::from_secs(60);
/// The pause before its resync, which slows the guest too.
const SLOW_RETRY: Duration = Duration::from_secs(300);
/// The least time that a handover allows the successor. Scheduling alone can take this long.
const SMALLEST_BUDGET: Duration = Duration::from_millis(20);
/// How long a handover waits for the primary's background syncs, which would delay a flush in progress at the pause.
const PRIMARY_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Flow {
    gate: Option<Gate>,
    compared_at: Duration,
    /// The time that the primary had spent in syncs by then.
    primary_busy: Duration,
}

/// The preparation of a handover.
#[derive(Debug)]
struct Gate {
    began: Duration,
    /// The flush that leaves the replicas little to sync for their seals.
    flush: u64,
    /// The ticket and the time of a rehearsal of the confirmation.
    rehearsal: Option<(u64, Duration)>,
    is_passed: bool,
}

impl<M: Medium> Writer<M> {
    /// Slows the guest until [`Writer::cancel_handover`]. The caller repeats this often, until it returns that the successor can
    /// confirm the last write within `budget`, apart from the link's latency.
    pub fn prepare_handover(
        &mut self,
        budget: Duration,
        is_primary_syncing: bool,
        now: Duration,
    ) -> bool {
        let next = self.view.successor.map(|next| next.replica);
        let Some(index) = self
            .peers
            .iter()
            .position(|peer| Some(peer.logged.id) == next)
        else {
            return true;
        };
        let mut gate = self.flow.gate.take().unwrap_or_else(|| Gate {
            began: now,
            flush: self.send_flush(),
            rehearsal: None,
            is_passed: false,
        });
        let peer = &mut self.peers[index];
        if let Some((_, at)) = gate
            .rehearsal
            .take_if(|(ticket, _)| peer.applied >= *ticket)
        {
            let delay = peer.backlog.note_round_trip(now.saturating_sub(at));
            gate.is_passed = delay <= budget.max(SMALLEST_BUDGET);
            if !gate.is_passed {
                peer.backlog.halve_window();
            }
        }
        let is_drained = peer.stage >= Stage::Draining
            && peer.flushed >= gate.flush
            && (!is_primary_syncing || now >= gate.began + PRIMARY_WAIT);
        if is_drained && !gate.is_passed && gate.rehearsal.is_none() {
            self.tickets += 1;
            peer.send(Request::Ping(self.tickets));
            gate.rehearsal = Some((self.tickets, now));
        }
        self.flow.gate.insert(gate).is_passed
    }

    /// Returns the guest to its full speed.
    pub const fn cancel_handover(&mut self) {
        self.flow.gate = None;
    }

    pub(super) const fn is_before_handover(&self) -> bool {
        self.flow.gate.is_some()
    }

    /// Takes the total time that the primary has spent in syncs, and drops a replica whose disk is far slower (REP-05). All
    /// replicas get the same writes, so these times compare their disks, whatever the links are.
    pub fn compare_disks(&mut self, primary_busy: Duration, now: Duration) {
        let period = now.saturating_sub(self.flow.compared_at);
        if period < SLOW_PERIOD {
            return;
        }
        let own = primary_busy.saturating_sub(self.flow.primary_busy);
        (self.flow.compared_at, self.flow.primary_busy) = (now, primary_busy);
        let mut times = vec![(own, None)];
        for (index, peer) in self.peers.iter_mut().enumerate() {
            if peer.logged.is_in_sync()
                && peer.stage >= Stage::Joining
                && let Some(before) = peer.busy_before.replace(peer.busy)
            {
                times.push((peer.busy.saturating_sub(before), Some(index)));
            }
        }
        times.sort_unstable();
        if let [.., (second, _), (longest, Some(index))] = times[..]
            && longest >= period * 3 / 4
            && longest / SLOW_FACTOR > second
            && self.view.successor.is_none()
            && !self.is_detached()
        {
            let reason = format!(
                "its disk is over {SLOW_FACTOR} times slower than those of the other replicas"
            );
            self.fail_peer(index, &reason, now);
            self.peers[index].next_at = now + SLOW_RETRY;
        }
    }

    /// Whether the guest must wait because of this replica.
    pub(super) fn is_paced_by(&self, peer: &Peer, now: Duration) -> bool {
        Self::is_full(peer)
            || !peer.backlog.admits(self.is_before_handover(), now)
            || peer.stage == Stage::Resyncing && !peer.share.admits(now)
    }

    /// Before a change is applied: notes a write that fills a hole ahead of a resync, which then has more to copy.
    pub(super) fn note_added(&mut self, change: &Change) {
        let Change::Write(offset, data) = change else {
            return;
        };
        let range = change.range();
        for peer in &mut self.peers {
            if peer.stage == Stage::Resyncing
                && peer
                    .pass
                    .as_ref()
                    .is_some_and(|pass| pass.will_cover::<M>(&range))
                && self.primary.medium().next_data(*offset) >= range.end
            {
                peer.share.note_added(data.len() as u64);
            }
        }
    }

    /// Accounts for a change by the guest.
    pub(super) fn pace(&mut self, change: &Change, now: Duration) {
        let (cost, is_before_handover) = (cost_of::<M>(change), self.is_before_handover());
        for peer in &mut self.peers {
            peer.share.note_write(cost, now);
            peer.backlog.pace(cost, is_before_handover, now);
            peer.request_receipt_if_due(now);
        }
    }
}
