//! Fails over the VMs of lost nodes, except those that still renew their disk lease.
//!
//! Such a VM is running, and no replacement could start. Assigning a new epoch anyway would only make its node destroy it
//! when the node returns. Readings can do nothing but postpone a failover, so safety does not depend on them: a
//! replacement always acquires the disk lease first (OWN-15).

use std::collections::BTreeSet;
use std::time::Duration;

use godwit_proto::cluster::{Command, FailoverPolicy, Guest, GuestCommand, LeaseProfile};
use godwit_proto::id::{Epoch, GuestId, NodeId};

use super::in_flight::Subject;
use super::{Controller, Tick};
use crate::plan;
use crate::state::State;

/// The epoch and the counter of a disk lease that is not released.
pub type LeaseReading = (Epoch, u64);

/// What the leader has seen of a disk lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseWatch {
    last: LeaseReading,
    renewed_at: Option<Duration>,
}

impl Controller {
    /// The VMs whose disk leases to read, several times per renewal interval. That starts when a heartbeat is overdue,
    /// so the result is known by the time that the node's lease expires.
    pub fn disk_leases_to_read(&mut self, now: Duration, state: &State) -> BTreeSet<GuestId> {
        let suspects = state.leases().filter(|lease| {
            !state.holds_lease(lease.node)
                || now >= self.last_heard(lease.node) + renewal(lease.profile) * 5 / 4
        });
        let guests: BTreeSet<GuestId> = suspects
            .flat_map(|lease| state.guests_on(lease.node))
            .filter(|guest| guest.failover != FailoverPolicy::Never && state.has_disk_lease(guest))
            .map(|guest| guest.id)
            .collect();
        self.disk_leases.retain(|guest, _| guests.contains(guest));
        guests
    }

    /// Records a reading of a VM's disk lease.
    pub fn disk_lease_read(&mut self, now: Duration, guest: GuestId, reading: LeaseReading) {
        let first = LeaseWatch {
            last: reading,
            renewed_at: None,
        };
        let watch = self.disk_leases.entry(guest).or_insert(first);
        if std::mem::replace(&mut watch.last, reading) != reading {
            watch.renewed_at = Some(now);
        }
    }

    pub(super) fn fail_over(&mut self, tick: &mut Tick<'_>) {
        let (now, state) = (tick.now, tick.state);
        self.failover_at = None;
        let mut lost = state.nodes().filter(|node| !state.holds_lease(node.id));
        if !lost.any(|node| state.guests_on(node.id).next().is_some()) {
            return;
        }
        self.standbys.note_lost_primaries(now, state);
        let mut deadlines = Vec::new();
        let mut is_postponed = |guest: &Guest| {
            let until = self
                .postponed_until(state, guest)
                .filter(|until| now < *until);
            deadlines.extend(until);
            until.is_some()
        };
        let plan = plan::fail_over_except(state, &mut is_postponed);
        let released: Vec<_> = plan::releases(state, &plan)
            .filter(|guest| !is_postponed(guest))
            .map(|guest| guest.id)
            .collect();
        self.failover_at = deadlines.into_iter().min();
        for step in plan.steps {
            let command = Command::Guest(step.to_fail_over());
            self.boots.started(now, state, step);
            self.propose(tick, Subject::Guest(step.guest), command);
        }
        for guest in released {
            let command = Command::Guest(GuestCommand::Release { guest });
            self.propose(tick, Subject::Guest(guest), command);
        }
    }

    fn postponed_until(&self, state: &State, guest: &Guest) -> Option<Duration> {
        if let Some(deadline) = self.standbys.takeover_deadline(guest) {
            return Some(deadline);
        }
        if !state.has_disk_lease(guest) {
            return None;
        }
        let deadlines = guest.ownership.runners().filter_map(|(node, epoch)| {
            let profile = state.lease(node)?.profile;
            let watch = self
                .disk_leases
                .get(&guest.id)
                .filter(|watch| watch.last.0 == epoch);
            Some(match watch.and_then(|watch| watch.renewed_at) {
                Some(at) => at + Duration::from_millis(profile.duration_ms.into()),
                // Time to see two renewals after the readings have started.
                None => self.last_heard(node) + renewal(profile) * 7 / 2,
            })
        });
        deadlines.max()
    }

    fn last_heard(&self, node: NodeId) -> Duration {
        self.heard
            .get(&node)
            .map_or(self.elected_at, |heard| heard.at)
    }
}

fn renewal(profile: LeaseProfile) -> Duration {
    Duration::from_millis(profile.renew_ms.into())
}
