//! The node's side of its lease.

use std::time::Duration;

use godwit_proto::cluster::LeaseExtension;
use godwit_proto::id::{Incarnation, Revision};

use super::bound::ClockBound;
use super::table::Grant;

/// This node's lease, by its own clock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NodeLease {
    bound: ClockBound,
    incarnation: Incarnation,
    until: Option<Duration>,
    extension: Option<Extension>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Extension {
    request: Revision,
    until: Duration,
    step: Duration,
}

impl NodeLease {
    /// Creates the state of a node without a lease.
    #[must_use]
    pub const fn new(bound: ClockBound) -> Self {
        Self {
            bound,
            incarnation: Incarnation::new(0),
            until: None,
            extension: None,
        }
    }

    /// Records a renewal that was requested at `asked`. The lease counts from the request: that was
    /// before the leader's answer, whatever the network delay.
    pub fn renewed(&mut self, asked: Duration, grant: Grant) {
        if grant.incarnation < self.incarnation {
            return;
        }
        if grant.incarnation > self.incarnation {
            self.incarnation = grant.incarnation;
            self.until = None;
            self.extension = None;
        }
        let until = asked + self.bound.hold(grant.valid_for);
        self.until = self.until.max(Some(until));
    }

    /// Records an extension for an HA pause, which was requested at `asked`.
    pub fn extended(&mut self, asked: Duration, incarnation: Incarnation, granted: LeaseExtension) {
        let hold = |ms: u32| self.bound.hold(Duration::from_millis(ms.into()));
        if incarnation == self.incarnation {
            self.extension = Some(Extension {
                request: granted.request,
                until: asked + hold(granted.valid_for_ms),
                step: hold(granted.step_ms),
            });
        }
    }

    /// Gives up the extension, unless it is for the HA pause `request`.
    pub fn keep_extension_for(&mut self, request: Option<Revision>) {
        self.extension.take_if(|held| Some(held.request) != request);
    }

    /// The HA pause for which the lease is extended.
    #[must_use]
    pub fn extension(&self) -> Option<Revision> {
        self.extension.map(|held| held.request)
    }

    /// Renews the lease from its extension, by one step. VM processes never get more than that, because a proof cannot be
    /// withdrawn when the pause ends early.
    pub fn renew_from_extension(&mut self, now: Duration) {
        let until = self.extension.map(|held| held.until.min(now + held.step));
        self.until = self.until.max(until);
    }

    /// The incarnation of the current lease.
    #[must_use]
    pub const fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// When the lease ends; guests may run until then.
    #[must_use]
    pub const fn until(&self) -> Option<Duration> {
        self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_counts_from_the_asking_and_an_older_answer_takes_nothing_away() {
        let bound = ClockBound {
            drift_ppm: 0,
            margin: Duration::ZERO,
        };
        let s = Duration::from_secs;
        let grant = |incarnation, seconds| Grant {
            incarnation: Incarnation::new(incarnation),
            valid_for: s(seconds),
        };
        let mut lease = NodeLease::new(bound);
        lease.renewed(s(5), grant(1, 10));
        assert_eq!(lease.until(), Some(s(15)));
        lease.renewed(s(3), grant(1, 10));
        assert_eq!(lease.until(), Some(s(15)));
        lease.renewed(s(6), grant(2, 3));
        assert_eq!(lease.until(), Some(s(9)), "another lease, another end");
        lease.renewed(s(7), grant(1, 10));
        assert_eq!(lease.until(), Some(s(9)));
    }
}
