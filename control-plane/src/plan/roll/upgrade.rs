//! Restarts one daemon after another, waits for the feature level, and moves each outdated VM to a new process.

use std::collections::BTreeSet;
use std::time::Duration;

use godwit_proto::cluster::{
    Guest, MigrationPhase, ObservedState, Owner, RollDecision, RollNode, RollStep as Step,
    RunIntent, VmUpgradeStep, limits,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;

use super::{Action, Outcome, Round, Timer};
use crate::feature_level::list;
use crate::state::{is_active, upgrade_migration_id};

/// How long the leader may take to raise the feature level.
pub const LEVEL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a VM that cannot be upgraded yet is tried again, and how long its report may take.
pub const VM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the first VM must keep running before the others follow.
pub const TRIAL_TIME: Duration = Duration::from_secs(1);
/// A new daemon replaces its replica servers just after it responds. Writers need their own daemons to find the new ones.
pub const SERVER_TIME: Duration = Duration::from_secs(2);
/// A daemon that is still the old one after this time has not received the request.
const RESTART_AGAIN: Duration = Duration::from_secs(15);
const AGAIN: &str = "fix that, then run `godwit cluster upgrade` again";

/// The result of an upgrade that has tried everything, given the names of what it left out.
///
/// # Errors
/// Some nodes were `unreachable`, or some VMs were `skipped`.
pub fn upgrade_result(unreachable: &[&str], skipped: &[&str]) -> Result<(), CodedError> {
    if !unreachable.is_empty() {
        let text = format!(
            "these nodes are down, or their daemons cannot restart themselves: {}",
            list(unreachable)
        );
        return Err(CodedError::new(ErrorCode::NodeNotReady, text).with_fix(
            "run `systemctl restart godwit` on them, then run `godwit cluster upgrade` again",
        ));
    }
    if !skipped.is_empty() {
        let text = format!("these VMs keep their old version: {}", list(skipped));
        return Err(CodedError::new(ErrorCode::WrongState, text)
            .with_fix("run `godwit cluster upgrade` again, or migrate them to another node"));
    }
    Ok(())
}

/// The error that ends an upgrade because the new version may have harmed a VM.
#[must_use]
pub fn vm_harmed(name: &str, cause: Option<&CodedError>) -> CodedError {
    let cause = cause.map_or_else(String::new, |error| format!(" ({error})"));
    let text = format!("stopped the upgrade: VM {name} did not keep running as it was{cause}");
    CodedError::new(ErrorCode::WrongState, text).with_fix(format!(
        "check `godwit vm show {name}` and `godwit vm logs {name}`"
    ))
}

impl Round<'_> {
    pub(super) fn upgrade(&mut self) -> Outcome {
        let (state, roll) = (self.state, self.roll);
        if let Some(node) = roll.batch().next() {
            return self.upgrade_daemon(node).map_err(|error| {
                if error.fix.is_some() {
                    error
                } else {
                    error.with_fix(AGAIN)
                }
            });
        }
        if let Some(&(guest, VmUpgradeStep::Moving)) = roll.vms.last() {
            return self.follow_vm(guest);
        }
        let level = state.feature_level().0;
        let can_rise = state.nodes().all(|node| {
            self.host(node.id)
                .is_some_and(|host| host.feature_level > level)
        });
        if roll.vms.is_empty() && self.elapsed(Timer::Level) < LEVEL_TIMEOUT && can_rise {
            self.waits_for
                .push("the feature level has not risen".into());
            return Ok(());
        }
        let reached: BTreeSet<GuestId> = roll.vms.iter().map(|(id, _)| *id).collect();
        let outdated = state.guests().filter(|guest| {
            reached.len() < limits::MAX_GUESTS
                && !reached.contains(&guest.id)
                && is_active(&guest.observed.state)
                && guest
                    .ownership
                    .hosts()
                    .filter_map(|node| self.host(node))
                    .any(|host| host.outdated_vms.contains(&guest.id))
        });
        if let Some(guest) = outdated.min_by_key(|guest| &guest.meta.name) {
            self.begin_vm(guest);
            return Ok(());
        }
        self.finish()
    }

    fn upgrade_daemon(&mut self, node: &RollNode) -> Outcome {
        const NOT_BACK: &str = "is not back from its restart";
        let name = self.safety.name(node.id);
        let Some(host) = self.host(node.id) else {
            let failure = if node.step == Step::Pending {
                "cannot restart its daemon"
            } else {
                NOT_BACK
            };
            return self.wait(
                node,
                failure,
                vec![format!("the daemon of node {name} does not respond")],
            );
        };
        if host.is_outdated {
            return self.restart(node);
        }
        let reasons = if node.step == Step::Pending {
            Vec::new()
        } else if self.safety.has_replicas_on(node.id)
            && self.elapsed(Timer::Up(node.id)) < SERVER_TIME
        {
            vec![format!("the replica servers of node {name} are restarting")]
        } else {
            self.safety.against_restoring(node.id, &node.behind)
        };
        match reasons.is_empty() {
            true => self.advance(node, Step::Done, None),
            false => self.wait(node, NOT_BACK, reasons),
        }
    }

    fn restart(&mut self, node: &RollNode) -> Outcome {
        let (name, now) = (self.safety.name(node.id), self.facts.now);
        let migration = self.state.migrations().find(|one| {
            (!one.phase.is_finished() || one.memory_follows)
                && [one.source, one.target].contains(&node.id)
        });
        let unarmed = self
            .unarmed_vm(node.id)
            .filter(|_| node.step == Step::Pending);
        let obstacle = self
            .safety
            .against_restarting(node.id)
            .or_else(|| self.pending_outage(&[node.id]))
            .or_else(|| self.job_on(node.id))
            .or(unarmed)
            .or_else(|| migration.map(|one| format!("migration {} is in progress", one.meta.name)));
        let is_sent = self
            .memory
            .restarted
            .is_some_and(|(id, at)| id == node.id && now < at + RESTART_AGAIN);
        let reason = match (obstacle, self.memory.restart_error.clone()) {
            // The node has rejected the binary. Any other error may be a lost response.
            (_, Some(error)) if error.code() == ErrorCode::WrongState => {
                return Err(error.causing(format!("cannot restart the daemon of node {name}")));
            }
            (Some(reason), _) => reason,
            (None, _) if node.step == Step::Pending => {
                return self.advance(node, Step::Restarting, None);
            }
            (None, Some(error)) if is_sent => error.to_string(),
            (None, _) => {
                self.wait(
                    node,
                    "has not restarted its daemon",
                    vec![format!("the daemon of node {name} is restarting")],
                )?;
                if !is_sent {
                    (self.memory.restarted, self.memory.restart_error) =
                        (Some((node.id, now)), None);
                    self.actions.push(Action::Restart(node.id));
                }
                return Ok(());
            }
        };
        self.wait(node, "cannot restart its daemon", vec![reason])
    }

    fn begin_vm(&mut self, guest: &Guest) {
        let waited = self.elapsed(Timer::VmBlocked(guest.id));
        let step = match self
            .state
            .check_in_place(guest)
            .map_err(|refusal| refusal.to_coded_error())
        {
            Ok(_) if waited <= self.timeout() + VM_TIMEOUT => VmUpgradeStep::Moving,
            Ok(_) => VmUpgradeStep::Skipped(
                "its migration keeps being rejected; see the leader's log".into(),
            ),
            Err(error) => {
                let limit = if error.code() == ErrorCode::MigrationLimit {
                    self.timeout()
                } else {
                    VM_TIMEOUT
                };
                if waited < limit {
                    self.waits_for.push(error.to_string());
                    return;
                }
                VmUpgradeStep::Skipped(error.to_string())
            }
        };
        self.decide(RollDecision::AdvanceVm(guest.id, step));
    }

    fn follow_vm(&mut self, id: GuestId) -> Outcome {
        let (state, name) = (self.state, self.vm_name(id));
        if self.is_turned_off(id) {
            let step = VmUpgradeStep::Skipped("it was stopped".into());
            self.decide(RollDecision::AdvanceVm(id, step));
            return Ok(());
        }
        let Some((guest, migration)) = state
            .guest(id)
            .zip(state.migration(upgrade_migration_id(self.roll.id, id)))
        else {
            return Err(vm_harmed(name, None));
        };
        let (expected, error) = match &migration.phase {
            MigrationPhase::Completed { .. } => (migration.successor, None),
            MigrationPhase::Aborted { error, .. } => (migration.epoch, Some(error)),
            MigrationPhase::Prepared | MigrationPhase::WindowOpen => {
                let reason = format!("the upgrade of VM {name} has not finished");
                if self.elapsed(Timer::VmMoving(id)) >= self.timeout() {
                    return Err(CodedError::new(ErrorCode::TimedOut, reason).with_fix(AGAIN));
                }
                self.waits_for.push(reason);
                return Ok(());
            }
        };
        let is_first = !self
            .roll
            .vms
            .iter()
            .any(|(_, step)| *step == VmUpgradeStep::Upgraded);
        let waited = self.elapsed(Timer::VmMoved(id));
        let awaits_report = error.is_none() && migration.receipt.is_none() && waited < VM_TIMEOUT;
        if awaits_report || (is_first || error.is_some()) && waited < TRIAL_TIME {
            return Ok(());
        }
        let is_same = match guest.ownership.owner {
            Owner::Node { epoch, .. } => epoch == expected,
            Owner::Moving(handoff) => handoff.epoch == expected,
            Owner::Nobody => false,
        };
        let is_healthy = match guest.observed.state {
            ObservedState::Running => true,
            ObservedState::Paused if guest.controls.is_paused => true,
            // Its user may have resumed it a moment ago.
            ObservedState::Paused if waited < VM_TIMEOUT => return Ok(()),
            _ => false,
        };
        if !is_same || !is_healthy {
            return Err(vm_harmed(name, error));
        }
        let step = error.map_or(VmUpgradeStep::Upgraded, |error| {
            VmUpgradeStep::Skipped(error.to_string())
        });
        self.decide(RollDecision::AdvanceVm(id, step));
        Ok(())
    }

    /// Whether its user has stopped or deleted a VM, which must not end the upgrade of all others.
    fn is_turned_off(&self, id: GuestId) -> bool {
        self.state.guest(id).is_none_or(|vm| {
            vm.intent == RunIntent::Stopped
                && !matches!(vm.observed.state, ObservedState::Failed(_))
        })
    }

    fn finish(&mut self) -> Outcome {
        let down = self.safety.nodes.values().filter(|node| !node.is_up);
        let down: Vec<&str> = down.map(|node| node.name.as_str()).collect();
        // A busy node may miss a request, and have outdated VMs.
        if !down.is_empty() && self.elapsed(Timer::Unreachable) < VM_TIMEOUT {
            self.waits_for
                .push(format!("these nodes do not respond: {}", list(&down)));
            return Ok(());
        }
        let skipped = self
            .roll
            .vms
            .iter()
            .filter(|(id, step)| *step != VmUpgradeStep::Upgraded && !self.is_turned_off(*id));
        upgrade_result(
            &down,
            &skipped.map(|(id, _)| self.vm_name(*id)).collect::<Vec<_>>(),
        )?;
        self.decide(RollDecision::Complete);
        Ok(())
    }
}
