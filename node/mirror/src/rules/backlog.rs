//! The changes on one connection for which the replica has sent no receipt yet (REP-20).
//!
//! The guest's window follows the delay of the receipts, so it fits the link or the replica's disk, whichever is slower. Beyond
//! the window the guest continues slowly, so that a brief stall of the replica does not stop it.

use std::collections::VecDeque;
use std::time::Duration;

use super::{Change, Medium, Weight};

/// No write is sent beyond this.
const LIMIT: u64 = 16 << 20;
const LARGEST_WINDOW: u64 = LIMIT / 2;
const SMALLEST_WINDOW: u64 = LIMIT / 64;
/// Repairs have a separate window. It exceeds QUIC's, or the link would never be found slow enough for compression.
const REPAIR_WINDOW: u64 = LIMIT / 2;
const RECEIPTS_PER_WINDOW: u64 = 8;
/// How much longer than the shortest round trip a receipt should take.
const TARGET_DELAY: Duration = Duration::from_millis(100);
/// A slowed guest writes one window in this time, which is about a tenth of the replica's capacity.
const SLOW_TIME: Duration = Duration::from_secs(1);
/// How far a slowed guest may catch up after waking late.
const BURST: Duration = Duration::from_millis(10);

/// The cost of `bytes` in one request. The extra block accounts for small writes. A simulated medium is scaled to real sizes.
pub(super) const fn cost<M: Medium>(bytes: u64) -> u64 {
    (bytes + M::BLOCK_BYTES) * (LIMIT / M::QUEUE_BYTES)
}

pub(super) fn cost_of<M: Medium>(change: &Change) -> u64 {
    cost::<M>(match change {
        Change::Write(_, data) => data.len() as u64,
        Change::Zero(_) => 0,
    })
}

#[derive(Debug)]
pub(super) struct Backlog {
    window: u64,
    /// The cost of the changes since the last request for a receipt.
    pub(super) recent: Weight,
    /// The cost and the time of each outstanding request, and the sum of those costs.
    requests: VecDeque<(Weight, Duration)>,
    awaited: Weight,
    /// The time of the last receipt, or of the first request after it.
    since: Duration,
    shortest: Option<Duration>,
    /// When a slowed guest may write again.
    next_at: Duration,
}

impl Default for Backlog {
    fn default() -> Self {
        Self {
            window: LARGEST_WINDOW,
            recent: Weight::default(),
            requests: VecDeque::new(),
            awaited: Weight::default(),
            since: Duration::ZERO,
            shortest: None,
            next_at: Duration::ZERO,
        }
    }
}

impl Backlog {
    /// Whether the caller must request a receipt now.
    pub(super) fn request_receipt(&mut self, now: Duration) -> bool {
        if self.recent.others + self.recent.repairs < self.window / RECEIPTS_PER_WINDOW {
            return false;
        }
        if self.requests.is_empty() {
            self.since = now;
        }
        self.awaited.others += self.recent.others;
        self.awaited.repairs += self.recent.repairs;
        self.requests
            .push_back((std::mem::take(&mut self.recent), now));
        true
    }

    /// Takes a receipt. `None` if none was requested.
    pub(super) fn receive(&mut self, now: Duration) -> Option<()> {
        let (cost, requested) = self.requests.pop_front()?;
        let delay = self.note_round_trip(now.saturating_sub(requested));
        // During a copy, the delay is that of the repairs.
        if self.awaited.repairs == 0 {
            let sixteenths = if delay > TARGET_DELAY { 15 } else { 17 };
            self.window = (self.window / 16 * sixteenths).clamp(SMALLEST_WINDOW, LARGEST_WINDOW);
        }
        self.awaited.others -= cost.others;
        self.awaited.repairs -= cost.repairs;
        self.since = now;
        Some(())
    }

    /// Returns by how much it exceeds the shortest earlier one.
    pub(super) fn note_round_trip(&mut self, took: Duration) -> Duration {
        let known = self.shortest;
        self.shortest = Some(known.map_or(took, |known| known.min(took)));
        took.saturating_sub(known.unwrap_or_default())
    }

    pub(super) fn halve_window(&mut self) {
        self.window = (self.window / 2).max(SMALLEST_WINDOW);
    }

    /// Whether the guest may write. Before a handover it is always slowed, and never exceeds the window.
    pub(super) fn admits(&self, is_before_handover: bool, now: Duration) -> bool {
        match is_before_handover {
            true => !self.is_full() && now >= self.next_at,
            false => !self.is_full() || self.awaited.others < LIMIT && now >= self.next_at,
        }
    }

    pub(super) fn pace(&mut self, cost: u64, is_before_handover: bool, now: Duration) {
        self.next_at = match is_before_handover || self.is_full() {
            true => {
                let share = (cost as f64 / self.window as f64).min(1.0);
                self.next_at.max(now.saturating_sub(BURST)) + SLOW_TIME.mul_f64(share)
            }
            false => now,
        };
    }

    pub(super) const fn admits_repairs(&self) -> bool {
        self.awaited.repairs < REPAIR_WINDOW
    }

    /// Since when the guest is slowed for lack of a receipt.
    pub(super) fn stalled_since(&self) -> Option<Duration> {
        self.is_full().then_some(self.since)
    }

    const fn is_full(&self) -> bool {
        self.awaited.others >= self.window
    }
}
