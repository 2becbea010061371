//! When this node last heard from a quorum, and when the leader last heard from each node.
//!
//! This decides only what is shown as unknown. Leases and failovers never depend on it.

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_api::Freshness;
use godwit_proto::id::{NodeId, Revision, Timestamp};

/// A node is silent after this many renewal intervals without a heartbeat, and no sooner than [`MIN_SILENCE`].
const MISSED_HEARTBEATS: u32 = 3;
const MIN_SILENCE: Duration = Duration::from_secs(5);
/// How often the leader checks all nodes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A confirmation counts for this long even without a known leader, which covers a quick election.
const CONFIRMATION_LIFETIME: Duration = Duration::from_secs(2);

/// The voters still answer each other while their disks hang. A log that commits nothing for this long shows that.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(12);

/// A `Duration` is a reading of the boot clock, and a `Timestamp` one of the wall clock.
#[derive(Default)]
pub(super) struct Contact {
    confirmed: Option<(Duration, Timestamp)>,
    silent: BTreeMap<NodeId, Timestamp>,
    leader: Option<Term>,
    /// How far the log had got when it was first seen to have uncommitted work, and that time.
    waiting: Option<(Position, Duration, Timestamp)>,
}

/// The revision of the state, and the index of the last applied entry.
pub(super) type Position = (Revision, Option<u64>);

struct Term {
    number: u64,
    began: Duration,
    checked: Duration,
    heard: BTreeMap<NodeId, Duration>,
}

impl Contact {
    /// A quorum has confirmed this node's state.
    pub(super) const fn confirm(&mut self, now: Duration, clock: Timestamp) {
        self.confirmed = Some((now, clock));
    }

    /// Takes the position of the log if something waits for a commit, about every second.
    pub(super) fn note_waiting(
        &mut self,
        position: Option<Position>,
        now: Duration,
        clock: Timestamp,
    ) {
        let same = self.waiting.filter(|(known, ..)| Some(*known) == position);
        self.waiting = same.or(position.map(|position| (position, now, clock)));
    }

    /// Since when the log has been unable to commit, if that is long.
    pub(super) fn stuck_since(&self, now: Duration) -> Option<Timestamp> {
        let (_, since, clock) = self.waiting?;
        (now >= since + COMMIT_TIMEOUT).then_some(clock)
    }

    /// Takes the silent nodes from the leader's response to a heartbeat.
    pub(super) fn learn(&mut self, silent: &[(NodeId, Timestamp)]) {
        self.silent = silent.iter().copied().collect();
    }

    /// Records a heartbeat on the leader, and returns the silent nodes. `leases` has each holder's renewal interval.
    pub(super) fn heard(
        &mut self,
        term: u64,
        from: NodeId,
        (now, clock): (Duration, Timestamp),
        leases: impl Iterator<Item = (NodeId, Duration)>,
    ) -> Vec<(NodeId, Timestamp)> {
        self.leader.take_if(|known| known.number != term);
        let term = self.leader.get_or_insert_with(|| Term {
            number: term,
            began: now,
            checked: now,
            heard: BTreeMap::new(),
        });
        term.heard.insert(from, now);
        self.silent.remove(&from);
        if now >= term.checked + CHECK_INTERVAL {
            term.checked = now;
            let silent = leases.filter_map(|(node, interval)| {
                let heard = term.heard.get(&node);
                let age = now.saturating_sub(*heard.unwrap_or(&term.began));
                let is_silent = age >= MIN_SILENCE.max(interval * MISSED_HEARTBEATS);
                let since = clock.as_millis().saturating_sub(age.as_millis() as u64);
                match self.silent.get(&node) {
                    // The time may be that of an earlier leader.
                    Some(since) if is_silent || heard.is_none() => Some((node, *since)),
                    _ => is_silent.then_some((node, Timestamp::from_millis(since))),
                }
            });
            self.silent = silent.collect();
        }
        self.silent.iter().map(|(node, at)| (*node, *at)).collect()
    }

    pub(super) fn freshness(&self, now: Duration, has_quorum: bool) -> Freshness {
        let is_recent = |(at, _): (Duration, _)| now < at + CONFIRMATION_LIFETIME;
        let stuck_since = self.stuck_since(now);
        Freshness {
            lacks_quorum: stuck_since.is_some()
                || !has_quorum && !self.confirmed.is_some_and(is_recent),
            confirmed_at: stuck_since.or(self.confirmed.map(|(_, clock)| clock)),
            silent: self.silent.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId::from_bytes([1; 16]);
    const B: NodeId = NodeId::from_bytes([2; 16]);

    const fn clock(second: u64) -> Timestamp {
        Timestamp::from_millis(second * 1000)
    }

    fn beat(
        leader: &mut Contact,
        term: u64,
        from: NodeId,
        second: u64,
    ) -> Vec<(NodeId, Timestamp)> {
        let leases = [A, B].map(|node| (node, Duration::from_secs(2)));
        let now = (Duration::from_secs(second), clock(second));
        leader.heard(term, from, now, leases.into_iter())
    }

    #[test]
    fn a_log_that_commits_nothing_has_no_quorum_although_the_voters_answer() {
        let mut contact = Contact::default();
        let mut lacks_quorum = |second, applied: Option<u64>| {
            let now = Duration::from_secs(second);
            contact.confirm(now, clock(second));
            contact.note_waiting(
                applied.map(|index| (Revision::new(1), Some(index))),
                now,
                clock(second),
            );
            contact.freshness(now, true).lacks_quorum
        };
        assert!(
            (0..30).all(|second| !lacks_quorum(second, Some(second / 10))),
            "it is only slow"
        );
        assert!(!lacks_quorum(31, Some(2)) && lacks_quorum(32, Some(2)));
        assert!(!lacks_quorum(33, None));
    }

    #[test]
    fn a_node_is_silent_from_its_last_heartbeat_until_its_next_across_leaders() {
        let (mut first, mut second) = (Contact::default(), Contact::default());
        beat(&mut first, 1, B, 100);
        assert_eq!(beat(&mut first, 1, A, 105), []);
        let silent = beat(&mut first, 1, A, 106);
        assert_eq!(silent, [(B, clock(100))]);
        second.learn(&silent);
        for at in [110, 112, 120] {
            assert_eq!(beat(&mut second, 2, A, at), silent);
        }
        first.learn(&beat(&mut second, 2, B, 121));
        // What the first leader heard in its earlier term says nothing now.
        for at in [200, 202] {
            assert_eq!(beat(&mut first, 3, A, at), []);
        }
    }

    #[test]
    fn the_state_is_unconfirmed_soon_after_the_quorum_is_lost() {
        let mut contact = Contact::default();
        assert!(contact.freshness(Duration::ZERO, false).lacks_quorum);
        contact.confirm(Duration::from_secs(10), clock(10));
        let at = |second| contact.freshness(Duration::from_secs(second), false);
        assert!(!at(11).lacks_quorum && at(12).lacks_quorum);
        assert_eq!(at(12).confirmed_at, Some(clock(10)));
    }
}
