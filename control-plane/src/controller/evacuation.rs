//! Decides when the [misplaced](plan::misplaced) VMs migrate, so that they neither rush nor oscillate (HLT-10).

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_proto::cluster::{
    Command, Fault, Guest, Owner, PoolKind, ReplicaChange, ReplicaCommand,
};
use godwit_proto::id::{Epoch, GuestId, NodeId, OperationId};
use godwit_proto::migrate::Terms;

use super::drains::migration_id;
use super::in_flight::Subject;
use super::{Controller, Tick};
use crate::scheduler::{Space, has_local_volumes};
use crate::state::{State, VmAction};
use crate::{health, plan};

/// When a switch, a file server or Ceph fails, the other nodes report that within these times.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const SHARED_SETTLE_TIME: Duration = Duration::from_secs(6);
const RBD_SETTLE_TIME: Duration = Duration::from_secs(25);
/// The most VMs for which one plan seeks a node. With a fault on every node, all VMs are misplaced, and none finds one.
const MAX_PER_PLAN: usize = 32;
/// A node that has had a fault is no target for this long, so a VM stays if its own node only recovers a little later.
const RECOVERY_TIME: Duration = Duration::from_secs(15);
/// The time between the first two migrations of a VM, whether they succeed or not. It doubles with each further one.
const FIRST_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// How often VMs that cannot move yet are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What a leader remembers about evacuations. Its successor starts all waits again.
#[derive(Clone, Debug, Default)]
pub(super) struct Evacuations {
    /// When to seek a node for each misplaced VM.
    due_at: BTreeMap<GuestId, Duration>,
    /// The earliest time for the next plan, after one that found no node.
    next_plan_at: Duration,
    attempts: BTreeMap<GuestId, Attempts>,
    /// The faults of the last plan have `None`, and recent ones the time of their end.
    faults: BTreeMap<(NodeId, Fault), Option<Duration>>,
    pub(super) wake_at: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct Attempts {
    count: u32,
    /// The VM's highest epoch at the last proposal. If it is still that, the proposal was lost.
    epoch: Epoch,
    next_at: Duration,
}

impl Evacuations {
    fn record_faults(&mut self, now: Duration, state: &State) {
        self.faults
            .retain(|_, ended| now < *ended.get_or_insert(now) + RECOVERY_TIME);
        for node in health::with_conditions(state) {
            let current = node
                .conditions
                .iter()
                .map(|one| ((node.id, one.fault), None));
            self.faults.extend(current);
        }
    }

    fn is_due(&self, now: Duration, guest: &Guest) -> bool {
        let attempts = self.attempts.get(&guest.id);
        now >= self.due_at[&guest.id]
            && attempts
                .is_none_or(|last| now >= last.next_at || last.epoch == guest.ownership.highest)
    }

    fn record_attempt(&mut self, now: Duration, guest: &Guest) {
        let epoch = guest.ownership.highest;
        let count = self
            .attempts
            .get(&guest.id)
            .map_or(0, |last| last.count + u32::from(last.epoch != epoch));
        let next_at = now + backoff(count);
        self.attempts.insert(
            guest.id,
            Attempts {
                count,
                epoch,
                next_at,
            },
        );
    }
}

impl Controller {
    pub(super) fn evacuate(&mut self, tick: &mut Tick<'_>) {
        let (now, state) = (tick.now, tick.state);
        let misplaced = plan::misplaced(state);
        let memory = &mut self.evacuations;
        memory.record_faults(now, state);
        memory
            .attempts
            .retain(|_, last| now < last.next_at + MAX_BACKOFF);
        memory
            .due_at
            .retain(|guest, _| misplaced.contains_key(guest));
        memory.wake_at = (!misplaced.is_empty()).then_some(now + POLL_INTERVAL);
        let terms = Terms {
            urgent: true,
            ..Terms::default()
        };
        let (mut due, mut stuck) = (Vec::new(), Vec::new());
        for (id, reason) in &misplaced {
            let settled_at = || {
                now + state
                    .guest(*id)
                    .map_or(SETTLE_TIME, |guest| settle_time(state, guest))
            };
            memory.due_at.entry(*id).or_insert_with(settled_at);
            // The wait begins when an attempt ends.
            if let Some(last) = memory.attempts.get_mut(id)
                && (state.guest(*id)).is_some_and(|guest| state.migration_of(guest).is_some())
            {
                last.next_at = now + backoff(last.count);
            }
            if let Some(guest) = state.guest(*id).filter(|guest| memory.is_due(now, guest)) {
                stuck.extend(stuck_pool_changes(state, guest));
            }
            due.extend(state.guest(*id).filter(|guest| {
                matches!(guest.ownership.owner, Owner::Node { node, .. } if !state.is_silent(node))
                    && memory.is_due(now, guest)
                    && state
                        .conflict(guest, VmAction::of_migration(guest, reason, &terms))
                        .is_none()
                    && (self.space.is_some() || !has_local_volumes(state, guest))
            }));
        }
        for command in stuck {
            self.propose(
                tick,
                Subject::Volume(command.volume),
                Command::Replica(command),
            );
        }
        let memory = &mut self.evacuations;
        if due.is_empty() || now < memory.next_plan_at {
            return;
        }
        // In turn, and the smallest first, because that brings the most VMs back soonest.
        due.sort_by_key(|guest| (memory.due_at[&guest.id], guest.template.memory_bytes));
        due.truncate(MAX_PER_PLAN);
        memory
            .due_at
            .extend(due.iter().map(|guest| (guest.id, now)));
        let recovering = |guest: &Guest| {
            let faults = memory
                .faults
                .keys()
                .filter(|(_, fault)| health::is_needed_by(state, guest, *fault));
            faults.map(|(node, _)| *node).collect()
        };
        let unmeasured = Space::default();
        let space = self.space.as_ref().unwrap_or(&unmeasured);
        let steps = plan::relocate(state, space, due.into_iter(), recovering);
        if steps.is_empty() {
            self.evacuations.next_plan_at = now + POLL_INTERVAL;
        }
        for step in steps {
            let Some(guest) = state.guest(step.guest) else {
                continue;
            };
            self.evacuations.record_attempt(now, guest);
            let id = migration_id(
                OperationId::from_bytes([0; 16]),
                &step,
                guest.ownership.highest,
            );
            let prepare = step.to_migration(id, misplaced[&guest.id].clone(), terms.clone());
            let command = Command::Migration(state.with_own_volumes(guest.id, prepare));
            self.propose(tick, Subject::Guest(guest.id), command);
        }
    }
}

/// Cancels the pool changes of volumes whose primary the VM has left. They copy nothing (REP-33), and exclude its migration.
fn stuck_pool_changes<'a>(
    state: &'a State,
    guest: &'a Guest,
) -> impl Iterator<Item = ReplicaCommand> {
    state
        .replicated_volumes(guest)
        .filter_map(|(volume, found)| {
            // The primary may have changed pools before it failed, so the replicas that are left decide.
            let is_stuck = found.is_detached() && found.in_sync().all(|one| one.pool != found.pool);
            let left = found.in_sync().next().filter(|_| is_stuck)?;
            Some(ReplicaCommand {
                volume: volume.id,
                change: ReplicaChange::MovePool(left.pool),
            })
        })
}

fn backoff(attempts: u32) -> Duration {
    let doubled = FIRST_BACKOFF.saturating_mul(2_u32.saturating_pow(attempts));
    doubled.min(MAX_BACKOFF)
}

fn settle_time(state: &State, guest: &Guest) -> Duration {
    let times = health::impairments(state, guest).map(|fault| match fault {
        Fault::Pool(id, _) => match state.pool(id) {
            Some(pool) if pool.rbd.is_some() => RBD_SETTLE_TIME,
            Some(pool) if pool.kind == PoolKind::Shared => SHARED_SETTLE_TIME,
            _ => SETTLE_TIME,
        },
        Fault::DiskRetries(_) => SHARED_SETTLE_TIME,
        _ => SETTLE_TIME,
    });
    // All nodes may be about to report the pool, and those of RBD take longest.
    let mut volumes = state.volumes_of(&guest.template);
    let is_rbd = volumes.any(|one| state.pool(one.pool).is_some_and(|pool| pool.rbd.is_some()));
    let times = times.map(|time| {
        if is_rbd && time == SHARED_SETTLE_TIME {
            RBD_SETTLE_TIME
        } else {
            time
        }
    });
    times.min().unwrap_or(SETTLE_TIME)
}

/// Whether a misplaced VM has local volumes.
pub(super) fn needs_space(state: &State) -> bool {
    let misplaced = plan::misplaced(state).into_keys();
    misplaced
        .filter_map(|id| state.guest(id))
        .any(|guest| has_local_volumes(state, guest))
}
