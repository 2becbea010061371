//! Restarts VMs by priority, a limited number at a time. That matters when a whole cluster or host has started.
//!
//! The cluster cannot see when a guest OS has booted, so a VM counts as booting for a fixed time. A new leader forgets which
//! VMs are booting, which only lets the next ones start early.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_proto::cluster::{Guest, ObservedState, Owner, RunIntent};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::{GuestId, NodeId};

use crate::plan::Step;
use crate::state::State;

/// How long a VM waits for VMs of a higher priority to be reported as down too. Their nodes report one VM at a time.
const GATHER_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
pub(super) struct BootOrder {
    /// The node of each booting VM, and when its boot time ends.
    booting: BTreeMap<GuestId, (NodeId, Duration)>,
    /// Since when each VM has needed a restart.
    waiting: BTreeMap<GuestId, Duration>,
    /// How often each VM was admitted since no VM was waiting. Only its first boot holds others back, or a VM that keeps
    /// failing would do so forever.
    admissions: BTreeMap<GuestId, u32>,
    /// Until when the VMs of a node that was silent count as possibly down.
    unknown_until: BTreeMap<NodeId, Duration>,
    /// When a VM that was held back may be admitted.
    pub(super) wake_at: Option<Duration>,
}

/// What holds VMs back during one pass over them, in the order of their priority.
pub(super) struct Gate {
    /// VMs below this priority wait.
    floor: u8,
    /// The highest priority of any VM that should run.
    highest: u8,
    booting: BTreeMap<NodeId, u32>,
}

impl BootOrder {
    /// Forgets finished boots, and notes which VMs need a restart.
    pub(super) fn update(&mut self, now: Duration, state: &State, unowned: &BTreeSet<GuestId>) {
        self.wake_at = None;
        self.unknown_until.retain(|_, until| now < *until);
        if unowned.is_empty() {
            self.admissions.clear();
        }
        // A VM that is down again holds nothing back while it waits for its next attempt.
        self.booting.retain(|id, (_, until)| {
            now < *until && state.guest(*id).is_some_and(should_run) && !unowned.contains(id)
        });
        self.waiting = unowned
            .iter()
            .map(|id| (*id, self.waiting.get(id).copied().unwrap_or(now)))
            .collect();
    }

    /// `is_heard` tells whether a node has contacted this leader.
    pub(super) fn gate(
        &mut self,
        now: Duration,
        state: &State,
        is_heard: impl Fn(NodeId) -> bool,
    ) -> Gate {
        let mut gate = Gate {
            floor: 0,
            highest: 0,
            booting: BTreeMap::new(),
        };
        if state.settings().boot.time_s == 0 {
            return gate;
        }
        // Its host may still be starting, and then needs time for its reports. The wait ends when its lease expires.
        let silent = state
            .nodes()
            .filter(|node| !is_heard(node.id) && state.holds_lease(node.id));
        self.unknown_until
            .extend(silent.map(|node| (node.id, now + 2 * GATHER_TIME)));
        for guest in state.guests().filter(|guest| should_run(guest)) {
            let priority = guest.start_priority();
            gate.highest = gate.highest.max(priority);
            let is_unknown = matches!(guest.ownership.owner, Owner::Node { node, .. } if self.unknown_until.contains_key(&node));
            let boot = self
                .booting
                .get(&guest.id)
                .filter(|(_, until)| now < *until);
            if let Some((node, _)) = boot {
                *gate.booting.entry(*node).or_default() += 1;
            }
            if is_unknown
                || boot.is_some()
                    && self
                        .admissions
                        .get(&guest.id)
                        .is_none_or(|count| *count < 2)
            {
                gate.floor = gate.floor.max(priority);
            }
        }
        gate
    }

    /// Whether the VM of `step` may start now. If so, it counts as booting.
    pub(super) fn admit(
        &mut self,
        gate: &mut Gate,
        now: Duration,
        state: &State,
        step: Step,
    ) -> bool {
        let settings = state.settings().boot;
        let Some(priority) = state
            .guest(step.guest)
            .map(Guest::start_priority)
            .filter(|_| settings.time_s > 0)
        else {
            return true;
        };
        let booting = gate.booting.entry(step.node).or_default();
        // A VM that has crashed says nothing about the others on its host.
        let has_crashed = |guest: &Guest| matches!(&guest.observed.state, ObservedState::Failed(error) if error.code() == ErrorCode::GuestCrashed);
        let is_gathering = priority < gate.highest
            && !state.guest(step.guest).is_some_and(has_crashed)
            && self
                .waiting
                .get(&step.guest)
                .is_some_and(|since| now < *since + GATHER_TIME);
        let is_admitted = priority >= gate.floor && *booting < settings.per_node && !is_gathering;
        if !self.admissions.contains_key(&step.guest) {
            gate.floor = gate.floor.max(priority);
        }
        if is_admitted {
            *self.admissions.entry(step.guest).or_default() += 1;
            *booting += 1;
            self.started(now, state, step);
        } else {
            self.wake_at = Some(now + GATHER_TIME / 2);
        }
        is_admitted
    }

    /// Counts a VM as booting. A failover does so without waiting.
    pub(super) fn started(&mut self, now: Duration, state: &State, step: Step) {
        let time = Duration::from_secs(state.settings().boot.time_s.into());
        self.booting.insert(step.guest, (step.node, now + time));
    }
}

fn should_run(guest: &Guest) -> bool {
    guest.intent == RunIntent::Running
}
