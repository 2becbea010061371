//! Decides the next steps of a roll or an upgrade (`docs/spec/rolls.md`).
//!
//! The leader calls [`next`] about twice a second, and carries out the actions in order. Any of them may be lost or repeated.

mod maintenance;
mod safety;
#[cfg(test)]
mod tests;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_proto::cluster::{
    Command, DrainPlan, PendingOutage, Roll, RollChange, RollCommand, RollDecision, RollNode,
    RollStep,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Generation, GuestId, NodeId, OperationId, Revision};

use crate::scheduler::Space;
use crate::state::{JobPlace, State};

pub use maintenance::{CORDON_REASON, DOWN_AFTER, RETAIN_MS};
pub use safety::{Group, NodeStatus, ReplicaHealth, Safety, VolumeStatus};
pub use upgrade::{LEVEL_TIMEOUT, SERVER_TIME, TRIAL_TIME, VM_TIMEOUT, upgrade_result, vm_harmed};

/// A shorter wait is not worth a log entry.
const REPORT_AFTER: Duration = Duration::from_secs(1);

/// What the leader knows beyond the state. It must have been collected after the roll's latest change.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The leader's monotonic clock.
    pub now: Duration,
    /// The Raft group.
    pub group: Group,
    /// The nodes that have just responded.
    pub hosts: BTreeMap<NodeId, Host>,
    /// The space in local pools.
    pub space: Space,
}

/// What a node reports about itself.
#[derive(Clone, Debug, Default)]
pub struct Host {
    /// A hash of its kernel's boot ID.
    pub boot: Option<u64>,
    /// The highest feature level that its daemon supports.
    pub feature_level: u16,
    /// Whether its daemon runs another binary than the installed one.
    pub is_outdated: bool,
    /// Its VMs that do so.
    pub outdated_vms: BTreeSet<GuestId>,
}

/// What the leader is to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Propose this command.
    Propose(Box<Command>),
    /// Make the node's daemon restart, and pass an error to [`Memory::restart_failed`].
    Restart(NodeId),
}

/// What one leader remembers between calls. A new leader starts with the default, so its waits begin again, and no two
/// clocks are ever compared.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    run: Option<(OperationId, Generation)>,
    /// Since when each condition has held without interruption.
    since: BTreeMap<Timer, Duration>,
    reported: Vec<String>,
    restarted: Option<(NodeId, Duration)>,
    restart_error: Option<CodedError>,
}

impl Memory {
    /// Records the failure of the latest [`Action::Restart`].
    pub fn restart_failed(&mut self, error: CodedError) {
        self.restart_error = Some(error);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// A node is at a step, after this many commands.
    Step(NodeId, RollStep, u32),
    Up(NodeId),
    Down(NodeId),
    /// A request, a drain or a restore makes no progress.
    Blocked(NodeId),
    Level,
    /// A node's turn waits for standbys.
    Arming(NodeId),
    VmBlocked(GuestId),
    VmMoving(GuestId),
    VmMoved(GuestId),
    Unreachable,
    Unreported(Revision),
}

/// The next actions for the active roll or upgrade. What it waits for is among them, as a command.
pub fn next(state: &State, facts: &Facts, memory: &mut Memory) -> Vec<Action> {
    let Some(roll) = state.active_roll().filter(|roll| roll.error.is_none()) else {
        return Vec::new();
    };
    let run = Some((roll.id, roll.meta.generation));
    if memory.run != run {
        *memory = Memory {
            run,
            ..Memory::default()
        };
    }
    let mut round = Round {
        state,
        facts,
        roll,
        safety: &Safety::new(state, facts),
        earlier: std::mem::take(&mut memory.since),
        memory,
        actions: Vec::new(),
        waits_for: Vec::new(),
    };
    let result = if roll.options.is_upgrade {
        round.upgrade()
    } else {
        round.maintain()
    };
    match result {
        Ok(()) => round.report(),
        Err(error) => round.decide(RollDecision::Fail(Box::new(crate::state::truncate_error(
            error,
        )))),
    }
    round.actions
}

/// An error stops the roll.
type Outcome = Result<(), CodedError>;

struct Round<'a> {
    state: &'a State,
    facts: &'a Facts,
    roll: &'a Roll,
    safety: &'a Safety,
    earlier: BTreeMap<Timer, Duration>,
    memory: &'a mut Memory,
    actions: Vec<Action>,
    waits_for: Vec<String>,
}

impl<'a> Round<'a> {
    /// A timer runs for as long as every round reads it.
    fn elapsed(&mut self, timer: Timer) -> Duration {
        let since = self.earlier.get(&timer).copied().unwrap_or(self.facts.now);
        self.memory.since.insert(timer, since);
        self.facts.now.saturating_sub(since)
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(self.roll.options.timeout_s.into())
    }

    /// The report of a node that is up.
    fn host(&self, node: NodeId) -> Option<&'a Host> {
        self.facts
            .hosts
            .get(&node)
            .filter(|_| self.state.holds_lease(node))
    }

    /// Names a job that a restart of the node would fail. Backups and restores start again instead.
    fn job_on(&self, node: NodeId) -> Option<String> {
        let job = self.state.unfinished_jobs().find(|job| {
            job.task.target().is_none()
                && job
                    .node
                    .map_or_else(|| self.state.place_of(job), JobPlace::On)
                    == JobPlace::On(node)
        })?;
        Some(format!("job {} is in progress", job.meta.name))
    }

    /// Names a VM that is about to be armed, which the turn of `node` could prevent. The wait ends before the roll's time
    /// limit, or a guest that keeps resetting could stop the maintenance.
    fn unarmed_vm(&mut self, node: NodeId) -> Option<String> {
        if self.elapsed(Timer::Arming(node)) >= self.timeout() / 2 {
            return None;
        }
        let guest = self.state.arming_guests().next()?;
        Some(format!(
            "the standby of VM {} is not armed yet",
            guest.meta.name
        ))
    }

    /// The outage that is still to come for a node that is up.
    fn outage(&self, node: &RollNode) -> Option<PendingOutage> {
        let host = self.host(node.id)?;
        self.state
            .outage_of(node)
            .filter(|_| host.boot == node.boot)
    }

    /// Names a node outside `batch` that is up, but that a command of an aborted roll may still take down.
    fn pending_outage(&self, batch: &[NodeId]) -> Option<String> {
        let may_go_down =
            |node: &RollNode| !batch.contains(&node.id) && self.outage(node).is_some();
        let mut ended = self
            .state
            .objects::<Roll>()
            .filter(|roll| roll.ended.is_some() && roll.error.is_some());
        ended.find_map(|roll| {
            let limit = roll.options.timeout_s;
            let node = roll.nodes.iter().find(|node| may_go_down(node))?;
            Some(format!(
                "a command of the aborted {} may still stop node {}; restore that node when it is ready, or wait up to {limit} s",
                roll.meta.name,
                self.safety.name(node.id)
            ))
        })
    }

    fn vm_name(&self, id: GuestId) -> &'a str {
        self.state
            .guest(id)
            .map_or("(deleted)", |guest| &guest.meta.name)
    }

    fn decide(&mut self, decision: RollDecision) {
        let change = RollChange::Leader(self.roll.meta.generation, decision);
        self.actions
            .push(Action::Propose(Box::new(Command::Roll(RollCommand {
                roll: self.roll.id,
                change,
            }))));
    }

    /// Proposes a step. The time limit keeps running, in case the state keeps rejecting it.
    fn advance(&mut self, node: &RollNode, to: RollStep, plan: Option<DrainPlan>) -> Outcome {
        if self.elapsed(step_timer(node)) > 2 * self.limit(node) + Duration::from_secs(60) {
            let text = format!(
                "the next step of node {} keeps being rejected",
                self.safety.name(node.id)
            );
            return Err(CodedError::new(ErrorCode::TimedOut, text)
                .with_fix("see the leader's log for the reason"));
        }
        let boot = self.host(node.id).and_then(|host| host.boot);
        self.decide(RollDecision::Advance {
            node: node.id,
            from: node.step,
            to,
            boot,
            plan: plan.map(Box::new),
        });
        Ok(())
    }

    /// The time limit of a node's step.
    fn limit(&self, node: &RollNode) -> Duration {
        let extra = match node.step {
            RollStep::Returning => self.roll.options.settle_s,
            // The driver kills a command at the limit, and has the better error.
            RollStep::CommandGranted => 60,
            RollStep::Down if self.host(node.id).is_some() => {
                return self.timeout() + maintenance::SAME_BOOT_TIME;
            }
            _ => 0,
        };
        self.timeout() + Duration::from_secs(extra.into())
    }

    /// Keeps a node at its step for `reasons`. At the time limit, the error is "node NAME `failure`".
    fn wait(&mut self, node: &RollNode, failure: &str, reasons: Vec<String>) -> Outcome {
        let limit = self.limit(node);
        if self.elapsed(step_timer(node)) < limit {
            self.waits_for.extend(reasons);
            return Ok(());
        }
        let text = format!(
            "node {} {failure} after {} s",
            self.safety.name(node.id),
            limit.as_secs()
        );
        Err(with_causes(ErrorCode::TimedOut, text, reasons))
    }

    fn report(&mut self) {
        let mut reasons = std::mem::take(&mut self.waits_for);
        reasons.dedup();
        reasons.truncate(godwit_proto::cluster::limits::MAX_BLOCKERS);
        // The state may have shortened the texts.
        let is_shown = reasons.len() == self.roll.waits_for.len()
            && (reasons == self.roll.waits_for || reasons == self.memory.reported);
        if !is_shown
            && self.actions.is_empty()
            && self.elapsed(Timer::Unreported(self.roll.meta.revision)) >= REPORT_AFTER
        {
            self.memory.reported.clone_from(&reasons);
            self.decide(RollDecision::Wait(reasons));
        }
    }
}

/// A request for a drain that expires and is repeated does not extend the time limit.
fn step_timer(node: &RollNode) -> Timer {
    Timer::Step(
        node.id,
        node.step.max(RollStep::DrainRequested),
        node.commands_done,
    )
}

fn with_causes(code: ErrorCode, message: String, causes: Vec<String>) -> CodedError {
    let mut error = CodedError::new(code, message);
    error.causes = causes;
    error
}
