//! The leader's side of the nodes' leases.

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_proto::cluster::LeaseProfile;
use godwit_proto::id::{Incarnation, NodeId};

use super::bound::ClockBound;

/// After a long time without a quorum, nodes get this long to reconnect, in addition to the rest of their lease.
const MAX_RECONNECT_TIME: Duration = Duration::from_secs(10);

/// The leases of all nodes, as one leader counts them by its own clock.
///
/// A renewal is valid for the lease's length from the moment at which the leader last *knew* that
/// it was the leader: the start of the last round that a quorum answered. A leader that was deposed
/// without noticing therefore grants shorter and shorter leases, and everything it granted has run
/// out, by any clock, one lease length after its successor was elected.
///
/// A new leader therefore only needs to know which leases exist. These are committed, and it waits
/// for them to run out.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LeaseTable {
    bound: ClockBound,
    /// The start of the last round that a quorum answered.
    confirmed: Duration,
    leases: BTreeMap<NodeId, Held>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Held {
    incarnation: Incarnation,
    length: Duration,
    /// No node relies on the lease after this.
    expires: Duration,
    /// The total time without a quorum since the last renewal.
    outages: Duration,
    /// How far `expires` has been postponed since then.
    postponed: Duration,
    /// The lease was reported as lapsed. It is never renewed, even if the lapse is not committed.
    lapsing: bool,
    /// No node relies on an extension for an HA pause after this, by any clock.
    extended_until: Duration,
}

/// A renewal of a node's lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Grant {
    /// The lease that was renewed.
    pub incarnation: Incarnation,
    /// How long the lease is valid from now on, by the leader's clock.
    pub valid_for: Duration,
}

/// Why a lease is not renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RenewError {
    /// The node does not hold this lease, or the lease was reported as lapsed.
    #[error("the node does not hold lease {incarnation}; it must be granted a new lease")]
    NotHeld {
        /// The lease that the node asked to renew.
        incarnation: Incarnation,
    },
    /// The leader may have been deposed.
    #[error("the leader has not heard from a quorum for {for_ms} ms")]
    Unconfirmed {
        /// How long ago a quorum last answered, in milliseconds.
        for_ms: u64,
    },
}

impl LeaseTable {
    /// Creates the table of a leader elected at `now`. `held` are the leases that are committed as
    /// held.
    #[must_use]
    pub fn elected(
        now: Duration,
        bound: ClockBound,
        held: impl Iterator<Item = (NodeId, Incarnation, LeaseProfile)>,
    ) -> Self {
        let mut table = Self {
            bound,
            confirmed: now,
            leases: BTreeMap::new(),
        };
        for (node, incarnation, profile) in held {
            table.granted(node, incarnation, profile, now);
        }
        table
    }

    /// Records that a quorum answered a round that began at `began`: no newer leader was elected
    /// before that.
    pub fn confirmed(&mut self, began: Duration) {
        self.confirmed = self.confirmed.max(began);
    }

    /// The start of the last round that a quorum answered.
    #[must_use]
    pub const fn last_confirmed(&self) -> Duration {
        self.confirmed
    }

    /// The length of the shortest lease.
    #[must_use]
    pub fn shortest(&self) -> Option<Duration> {
        self.leases.values().map(|held| held.length).min()
    }

    /// Gives nodes time to reconnect after `outage` without a quorum, in which no lease could be renewed. They get more than
    /// that time back, because connections back off while they are down. Waiting longer than a lease is always safe.
    pub fn postpone(&mut self, outage: Duration) {
        for held in self.leases.values_mut() {
            held.outages += outage;
            let postponed = held.outages + held.outages.min(MAX_RECONNECT_TIME);
            held.expires += postponed - std::mem::replace(&mut held.postponed, postponed);
        }
    }

    /// Records until when `node` may rely on an extension, instead of an earlier one that it has given up. It may have renewed
    /// its lease from that one until `now`. Returns the length of the lease.
    pub fn set_extension(
        &mut self,
        node: NodeId,
        now: Duration,
        until: Duration,
    ) -> Option<Duration> {
        let held = self.leases.get_mut(&node)?;
        if std::mem::replace(&mut held.extended_until, until) > now {
            held.expires = held.expires.max(now + held.length + held.postponed);
        }
        Some(held.length)
    }

    /// The nodes that may rely on an extension at `now`, each with whether its lease would have expired otherwise.
    pub fn extended(&self, now: Duration) -> impl Iterator<Item = (NodeId, bool)> {
        let extended = self
            .leases
            .iter()
            .filter(move |(_, held)| held.extended_until > now);
        extended.map(move |(node, held)| (*node, now >= unextended_end(self.bound, held)))
    }

    /// Forgets the extension of a node that is known to be powered off.
    pub fn revoke_extension(&mut self, node: NodeId) {
        if let Some(held) = self.leases.get_mut(&node) {
            held.extended_until = Duration::ZERO;
        }
    }

    /// Records a lease whose grant was committed.
    pub fn granted(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        profile: LeaseProfile,
        now: Duration,
    ) {
        let length = Duration::from_millis(profile.duration_ms.into());
        let held = Held {
            incarnation,
            length,
            expires: now + length,
            outages: Duration::ZERO,
            postponed: Duration::ZERO,
            lapsing: false,
            extended_until: Duration::ZERO,
        };
        self.leases.insert(node, held);
    }

    /// Brings the table in line with the committed state; `held` are all leases held there. New
    /// leases were granted. Missing ones have lapsed, or their nodes were removed.
    pub fn follow(
        &mut self,
        now: Duration,
        held: impl Iterator<Item = (NodeId, Incarnation, LeaseProfile)>,
    ) {
        let mut known = std::mem::take(&mut self.leases);
        for (node, incarnation, profile) in held {
            match known.remove(&node) {
                Some(held) if held.incarnation == incarnation => {
                    self.leases.insert(node, held);
                }
                _ => self.granted(node, incarnation, profile, now),
            }
        }
    }

    /// Whether the table has this lease.
    #[must_use]
    pub fn counts(&self, node: NodeId, incarnation: Incarnation) -> bool {
        let held = self.leases.get(&node);
        held.is_some_and(|held| held.incarnation == incarnation)
    }

    /// Renews a lease.
    ///
    /// # Errors
    /// When the node does not hold this lease, or the leader may have been deposed.
    pub fn renew(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        now: Duration,
    ) -> Result<Grant, RenewError> {
        let held = self.leases.get_mut(&node);
        let held = held.filter(|held| held.incarnation == incarnation && !held.lapsing);
        let held = held.ok_or(RenewError::NotHeld { incarnation })?;
        let until = self.confirmed + held.length;
        let valid_for = until.saturating_sub(now);
        if valid_for.is_zero() {
            let silent = now.saturating_sub(self.confirmed).as_millis();
            return Err(RenewError::Unconfirmed {
                for_ms: u64::try_from(silent).unwrap_or(u64::MAX),
            });
        }
        // No node relies on the postponement.
        held.expires = (held.expires - held.postponed).max(until);
        (held.outages, held.postponed) = (Duration::ZERO, Duration::ZERO);
        Ok(Grant {
            incarnation,
            valid_for,
        })
    }

    /// Returns the leases that have run out by every clock, to be committed as lapsed. They are
    /// never renewed again, and are returned each time until they are [forgotten](Self::forget).
    pub fn lapsed(&mut self, now: Duration) -> Vec<(NodeId, Incarnation)> {
        let bound = self.bound;
        let mut lapsed = Vec::new();
        for (node, held) in &mut self.leases {
            if now >= lapses_at(bound, held) {
                held.lapsing = true;
                lapsed.push((*node, held.incarnation));
            }
        }
        lapsed
    }

    /// Removes a lease whose lapse was committed, or whose node was removed.
    pub fn forget(&mut self, node: NodeId, incarnation: Incarnation) {
        if self
            .leases
            .get(&node)
            .is_some_and(|held| held.incarnation == incarnation)
        {
            self.leases.remove(&node);
        }
    }

    /// When to call [`lapsed`](Self::lapsed) next.
    #[must_use]
    pub fn deadline(&self) -> Option<Duration> {
        let leases = self.leases.values();
        leases.map(|held| lapses_at(self.bound, held)).min()
    }
}

fn lapses_at(bound: ClockBound, held: &Held) -> Duration {
    unextended_end(bound, held).max(held.extended_until)
}

/// The end of the lease, plus what clock drift can add. A deposed leader's clock may have drifted
/// from this one for a whole lease length, so the drift is that of the whole length, not of the
/// rest.
fn unextended_end(bound: ClockBound, held: &Held) -> Duration {
    let drift = bound.outlast(held.length).saturating_sub(held.length);
    held.expires + drift + bound.margin
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_bytes([1; 16]);
    const FIRST: Incarnation = Incarnation::new(1);

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// A lease of 10 s that was committed before the leader was elected at 100 s.
    fn table() -> LeaseTable {
        let held = [(NODE, FIRST, LeaseProfile::DEFAULT)];
        LeaseTable::elected(s(100), ClockBound::DEFAULT, held.into_iter())
    }

    #[test]
    fn a_new_leader_waits_out_what_others_granted() {
        let mut table = table();
        assert_eq!(table.lapsed(s(110)), [], "the margin is not over");
        assert_eq!(table.lapsed(s(111)), [(NODE, FIRST)]);
        assert!(
            table
                .deadline()
                .is_some_and(|at| at > s(110) && at < s(111))
        );
        table.forget(NODE, FIRST);
        assert_eq!((table.lapsed(s(999)), table.deadline()), (Vec::new(), None));
    }

    #[test]
    fn a_renewal_counts_from_the_last_time_the_leader_knew_that_it_was_one() {
        let mut table = table();
        table.confirmed(s(104));
        let grant = table.renew(NODE, FIRST, s(106)).unwrap();
        assert_eq!(grant.valid_for, s(8));
        table.confirmed(s(101));
        assert_eq!(table.renew(NODE, FIRST, s(107)).unwrap().valid_for, s(7));
        assert!(table.lapsed(s(114)).is_empty());
        assert!(matches!(
            table.renew(NODE, FIRST, s(114)),
            Err(RenewError::Unconfirmed { for_ms: 10_000 })
        ));
        assert_eq!(table.lapsed(s(115)), [(NODE, FIRST)]);
    }

    #[test]
    fn a_table_that_follows_keeps_what_it_counts_and_forgets_what_is_gone() {
        let mut table = table();
        let other = NodeId::from_bytes([2; 16]);
        let held = [
            (NODE, FIRST, LeaseProfile::DEFAULT),
            (other, FIRST, LeaseProfile::FAST),
        ];
        table.follow(s(105), held.into_iter());
        assert!(table.counts(NODE, FIRST) && table.counts(other, FIRST));
        assert_eq!(table.lapsed(s(109)), [(other, FIRST)], "3 s from 105 s");
        assert_eq!(table.lapsed(s(111)).len(), 2, "10 s from 100 s");
        let held = [(NODE, FIRST.next(), LeaseProfile::DEFAULT)];
        table.follow(s(112), held.into_iter());
        assert!(!table.counts(NODE, FIRST) && !table.counts(other, FIRST));
        assert_eq!(table.lapsed(s(121)), []);
    }

    #[test]
    fn what_was_said_to_have_lapsed_is_not_renewed_even_if_that_is_never_committed() {
        let mut table = table();
        table.lapsed(s(111));
        table.confirmed(s(111));
        assert!(table.renew(NODE, FIRST, s(111)).is_err());
        assert_eq!(table.lapsed(s(112)), [(NODE, FIRST)], "it is told again");
        table.granted(NODE, FIRST.next(), LeaseProfile::FAST, s(112));
        assert!(table.renew(NODE, FIRST, s(112)).is_err());
        let grant = table.renew(NODE, FIRST.next(), s(112)).unwrap();
        assert_eq!(grant.valid_for, s(2));
    }
}
