//! Drains nodes, round by round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_proto::cluster::{
    Blocker, ClusterCommand, Command, DrainPlan, DrainWay, MigrationPhase, MigrationReason,
    Operation, OperationKind, OperationState, Owner, limits,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId, NodeId, OperationId, Revision};
use godwit_proto::migrate::Terms;
use xxhash_rust::xxh3::xxh3_128;

use super::in_flight::Subject;
use super::{Controller, Tick};
use crate::plan::{self, Plan, Step};
use crate::scheduler::{Space, has_local_volumes};
use crate::state::{State, truncate_error};

/// The wait before another migration of a guest whose migration failed. It doubles with each
/// failure.
pub(super) const FIRST: Duration = Duration::from_secs(5);
/// The longest wait.
pub(super) const LONGEST: Duration = Duration::from_secs(300);
/// The minimum time between two reports of what blocks a drain. The reasons contain numbers that
/// change all the time.
const TOLD_EVERY: Duration = Duration::from_secs(5);

/// How the moves of a guest went in a drain, or on the way back from it.
struct Failures<'a> {
    count: u32,
    /// The latest one.
    last: (Revision, &'a CodedError),
}

/// The failures by drain, way (out or home) and guest.
type Attempts<'a> = BTreeMap<(OperationId, DrainWay, GuestId), Failures<'a>>;

/// Whether a drain, a restore, a rebalance or an evacuation has yet to migrate a VM with local volumes, and so needs [`Controller::set_space`].
#[must_use]
pub fn needs_space(state: &State) -> bool {
    let running = state
        .operations()
        .filter(|one| one.state == OperationState::Running);
    let leaving = running.flat_map(|drain| {
        let OperationKind::Drain { node } = drain.kind;
        state.guests_on(node).chain(state.stopped_to_drain(node))
    });
    let restores = state
        .drain_plans()
        .filter(|(_, plan)| plan.way == DrainWay::Home);
    let returning = restores
        .flat_map(|(_, plan)| &plan.moves)
        .filter_map(|one| {
            let guest = state.guest(one.guest)?;
            let mut runners = guest.ownership.runners();
            runners
                .any(|(_, epoch)| Some(epoch) == one.epoch)
                .then_some(guest)
        });
    leaving
        .chain(returning)
        .any(|guest| has_local_volumes(state, guest))
        || super::rebalance::needs_space(state)
        || super::evacuation::needs_space(state)
        || super::preparations::next_of_roll(state).is_some()
}

impl Controller {
    /// Sets the measured space in local pools. With `None`, drains and restores migrate no VM with local volumes.
    pub fn set_space(&mut self, space: Option<Space>) {
        if self.space != space {
            self.space = space;
            self.acted_on = None;
        }
    }

    /// Sets why drains must leave VMs with local volumes where they are, and migrate only the others.
    pub fn set_volume_blocker(&mut self, blocker: Option<CodedError>) {
        if self.volume_blocker != blocker {
            self.volume_blocker = blocker;
            self.acted_on = None;
        }
    }

    pub(super) fn drain(&mut self, tick: &mut Tick<'_>) {
        let state = tick.state;
        self.tell_at = None;
        let running = |operation: &&Operation| operation.state == OperationState::Running;
        let drains: Vec<&Operation> = state.operations().filter(running).collect();
        let home = |(_, plan): &(NodeId, &DrainPlan)| plan.way == DrainWay::Home;
        let returning: Vec<_> = state.drain_plans().filter(home).collect();
        self.blockers_told.retain(|id, _| {
            let operation = state.operation(*id);
            operation.is_some_and(|operation| !operation.state.is_finished())
        });
        self.blocked_since
            .retain(|id, _| drains.iter().any(|drain| drain.id == *id));
        self.switchovers
            .retain(|id, _| drains.iter().any(|drain| drain.id == *id));
        if !drains.is_empty() || !returning.is_empty() {
            let failures = failures(state);
            for drain in drains {
                self.drain_round(tick, drain, &failures);
            }
            for (_, plan) in returning {
                self.return_round(tick, plan, &failures);
            }
        }
        self.moves.forget_others();
    }

    fn drain_round(&mut self, tick: &mut Tick<'_>, drain: &Operation, failures: &Attempts<'_>) {
        let (now, state) = (tick.now, tick.state);
        let OperationKind::Drain { node } = drain.kind;
        let stopped = state.stopped_to_drain(node);
        let remaining = || state.guests_on(node).chain(stopped.iter().copied());
        let mut later = BTreeSet::new();
        let mut failed = Vec::new();
        let mut given_up = Vec::new();
        for ((id, way, guest), failures) in failures {
            let is_there = remaining().any(|there| there.id == *guest);
            let of_drain = (*id, *way) == (drain.id, DrainWay::Out);
            if of_drain && failures.count >= super::parking::MAX_FAILURES {
                given_up.push(*guest);
            }
            if of_drain && is_there && !self.moves.is_due(*guest, failures.count, now) {
                later.insert(*guest);
                // A target's lack of space may be over by the next attempt, whose plan reports it otherwise.
                let is_replanned =
                    failures.last.1.code() == ErrorCode::Unschedulable && !given_up.contains(guest);
                if !is_replanned {
                    failed.push(Blocker {
                        guest: *guest,
                        error: told(failures),
                    });
                }
            }
        }
        let planned = state.plan_of(drain.id);
        later.extend(self.switch_over(tick, drain, planned));
        if self.space.is_none() || self.volume_blocker.is_some() {
            for guest in remaining().filter(|guest| has_local_volumes(state, guest)) {
                if later.insert(guest.id)
                    && let Some(error) = &self.volume_blocker
                {
                    let (guest, error) = (guest.id, truncate_error(error.clone()));
                    failed.push(Blocker { guest, error });
                }
            }
        }
        let unmeasured = Space::default();
        let space = self.space.as_ref().unwrap_or(&unmeasured);
        let mut round = plan::drain_round(state, space, node, planned, &later);
        if !round.plan.blocked.is_empty()
            && let Some(space) = space.after_sharing(state)
        {
            let lasting = plan::drain_round(state, &space, node, planned, &later)
                .plan
                .blocked;
            let is_lasting = |one: &Blocker| lasting.iter().any(|other| other.guest == one.guest);
            round.plan.blocked.retain(is_lasting);
        }
        self.park_blocked(tick, drain, (&round.plan.blocked, given_up));
        let terms = planned.map_or_else(Terms::default, |plan| plan.terms.clone());
        self.start_moves(tick, drain.id, &round.plan, &terms);
        let mut blockers = round.plan.blocked;
        blockers.extend(failed);
        if round.plan.waiting > 0 {
            // While others move, no place is looked for: what held a guest up still counts.
            let starts = |guest| round.plan.steps.iter().any(|step| step.guest == guest);
            let stays = |guest| {
                let owner = state.guest(guest).map(|guest| guest.ownership.owner);
                matches!(owner, Some(Owner::Node { node: owner, .. }) if owner == node)
                    || stopped.iter().any(|vm| vm.id == guest)
                        && state.offline_migration_of(guest).is_none()
            };
            for known in &drain.blockers {
                let is_told = blockers.iter().any(|told| told.guest == known.guest);
                if !is_told && !starts(known.guest) && stays(known.guest) {
                    blockers.push(known.clone());
                }
            }
        }
        blockers.truncate(limits::MAX_BLOCKERS);
        if let Some(plan) = round.changed {
            let report = ClusterCommand::ReportBlockers {
                operation: drain.id,
                blockers,
                plan: Some(Box::new(plan)),
                volumes: drain.volume_blockers.clone(),
            };
            self.propose(tick, Subject::Operation(drain.id), Command::Cluster(report));
            return;
        }
        self.tell_blockers(tick, drain, blockers);
    }

    fn return_round(&mut self, tick: &mut Tick<'_>, plan: &DrainPlan, failures: &Attempts<'_>) {
        let (now, state) = (tick.now, tick.state);
        let unmeasured = Space::default();
        let space = self.space.as_ref().unwrap_or(&unmeasured);
        let may_copy = self.space.is_some() && self.volume_blocker.is_none();
        let is_local = |guest| has_local_volumes(state, guest);
        let round = plan::return_home(state, space, plan, |guest| {
            if !may_copy && state.guest(guest).is_some_and(is_local) {
                return false;
            }
            let failed = failures.get(&(plan.operation, DrainWay::Home, guest));
            failed.is_none_or(|failed| self.moves.is_due(guest, failed.count, now))
        });
        self.start_moves(tick, plan.operation, &round, &plan.terms);
    }

    fn start_moves(
        &mut self,
        tick: &mut Tick<'_>,
        drain: OperationId,
        round: &Plan,
        terms: &Terms,
    ) {
        let state = tick.state;
        for step in &round.steps {
            let Some(epoch) = state.guest(step.guest).map(|guest| guest.ownership.highest) else {
                continue;
            };
            let migration = migration_id(drain, step, epoch);
            let reason = MigrationReason::Drain(drain);
            let prepare = step.to_migration(migration, reason, terms.clone());
            let prepare = state.with_own_volumes(step.guest, prepare);
            let subject = Subject::Guest(step.guest);
            self.propose(tick, subject, Command::Migration(prepare));
        }
    }

    fn tell_blockers(&mut self, tick: &mut Tick<'_>, drain: &Operation, blockers: Vec<Blocker>) {
        let (now, state) = (tick.now, tick.state);
        let volumes = self.repairs.blockers(state, drain);
        if blockers == drain.blockers && volumes == drain.volume_blockers {
            return;
        }
        let told = self.blockers_told.get(&drain.id);
        if let Some(next) = told.map(|told| *told + TOLD_EVERY)
            && now < next
        {
            self.tell_at = Some(self.tell_at.map_or(next, |at| at.min(next)));
            return;
        }
        self.blockers_told.insert(drain.id, now);
        let report = Command::Cluster(ClusterCommand::ReportBlockers {
            operation: drain.id,
            blockers,
            plan: None,
            volumes,
        });
        self.propose(tick, Subject::Operation(drain.id), report);
    }
}

/// The failed migrations of each guest in each drain, as far as the state remembers them.
fn failures(state: &State) -> Attempts<'_> {
    let mut failures = BTreeMap::new();
    for migration in state.migrations() {
        let (MigrationReason::Drain(id), MigrationPhase::Aborted { error, .. }) =
            (&migration.reason, &migration.phase)
        else {
            continue;
        };
        let drained = state.operation(*id).map(|drain| drain.kind);
        let way = match drained {
            Some(OperationKind::Drain { node }) if node == migration.target => DrainWay::Home,
            _ => DrainWay::Out,
        };
        let last = (migration.meta.revision, error);
        let of_guest = failures
            .entry((*id, way, migration.guest))
            .or_insert(Failures { count: 0, last });
        of_guest.count += 1;
        if last.0 > of_guest.last.0 {
            of_guest.last = last;
        }
    }
    failures
}

/// The last failure, as the reason why a guest stays for a while.
fn told(failures: &Failures<'_>) -> CodedError {
    let mut error = failures.last.1.clone();
    let times = match failures.count {
        1 => "once".into(),
        count => format!("{count} times"),
    };
    error.message = format!(
        "migration failed {times} and will be retried: {}",
        error.message
    );
    truncate_error(error)
}

/// An id that is the same for the same attempt: if a deposed leader proposed the migration as well,
/// the second proposal is refused as a duplicate. Each attempt reserves an epoch, so different
/// attempts have different ids.
pub(super) fn migration_id(operation: OperationId, step: &Step, epoch: Epoch) -> MigrationId {
    let mut bytes = [0; 40];
    bytes[..16].copy_from_slice(operation.as_bytes());
    bytes[16..32].copy_from_slice(step.guest.as_bytes());
    bytes[32..].copy_from_slice(&epoch.get().to_le_bytes());
    MigrationId::from_bytes(xxh3_128(&bytes).to_be_bytes())
}
