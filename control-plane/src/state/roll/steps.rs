//! Applies the driver's reports and the leader's decisions to a roll.

use godwit_proto::cluster::{
    DrainPlan, DriverReport, EventKind, NodeCommand, ObjectRef, Roll, RollDecision, RollNode,
    RollStep, Scheduling, VmUpgradeStep, limits,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Generation, GuestId, NodeId};

use super::{outage, upgrade_migration_id};
use crate::plan::roll::{CORDON_REASON, Facts, Safety};
use crate::state::check::printable;
use crate::state::{Context, Refusal, State, truncate_error};

/// Only this many VMs keep the reason why they were skipped, which bounds the size of the record.
const MAX_REASONS: usize = 256;

pub(super) fn after_report(
    context: &Context<'_>,
    mut roll: Roll,
    driver: u32,
    report: &DriverReport,
) -> Result<Roll, Refusal> {
    if roll.options.is_upgrade
        || roll.options.driver != driver
        || roll.ended.is_some() && roll.error.is_some()
    {
        return Err(conflict(
            "another operator has started, resumed or aborted the roll",
        ));
    }
    if roll.ended.is_some() {
        roll.is_acknowledged |= *report == DriverReport::Acknowledge;
        return Ok(roll);
    }
    match *report {
        DriverReport::RequestDrain(id) => {
            let batch = roll
                .batch()
                .find(|node| node.id == id)
                .map(|node| node.batch);
            for node in &mut roll.nodes {
                if Some(node.batch) == batch && node.step == RollStep::Pending {
                    node.step = RollStep::DrainRequested;
                }
            }
        }
        DriverReport::RequestCommand(id, index) => {
            let node = member(&mut roll.nodes, id)?;
            // A driver that has seen its grant late requests a fresh one.
            if node.commands_done == index
                && matches!(node.step, RollStep::Drained | RollStep::CommandGranted)
            {
                node.step = RollStep::CommandRequested;
            }
        }
        DriverReport::Succeeded {
            node,
            index,
            went_down,
        } => {
            let node = member(&mut roll.nodes, node)?;
            let (reached, reported) = (
                (node.commands_done, node.step),
                (index, RollStep::CommandGranted),
            );
            if reached < reported {
                return Err(Refusal::invalid("command", "was not granted"));
            }
            match roll.options.reboots(index) {
                _ if reached > reported => {}
                true if went_down => node.step = RollStep::Down,
                true => node.step = RollStep::Rebooting,
                false => (node.commands_done, node.step) = (index + 1, RollStep::Drained),
            }
            if reached == reported {
                outage::note(node, &roll.options, context.now);
            }
        }
        DriverReport::Acknowledge => return Err(Refusal::invalid("roll", "is not complete")),
        DriverReport::Failed(ref error) => {
            roll.error.get_or_insert_with(|| Box::new(stored(error)));
        }
    }
    Ok(roll)
}

impl State {
    pub(super) fn after_decision(
        &mut self,
        context: &Context<'_>,
        mut roll: Roll,
        generation: Generation,
        decision: &RollDecision,
    ) -> Result<Roll, Refusal> {
        if roll.meta.generation != generation || roll.error.is_some() {
            return Err(conflict("the roll has stopped or was resumed"));
        }
        roll.waits_for.clear();
        match decision {
            RollDecision::Advance {
                node,
                from,
                to,
                boot,
                plan,
            } => {
                // Other entries may have been committed since the leader decided.
                if *to == RollStep::CommandGranted {
                    let batch: Vec<NodeId> = roll.batch().map(|one| one.id).collect();
                    if let Some(reason) = Safety::against_grant(self, &batch, *node) {
                        return Err(conflict(&reason));
                    }
                }
                let node = member(&mut roll.nodes, *node)?;
                if node.step != *from {
                    return Err(conflict("the node has taken another step"));
                }
                if let Some(command) = self.command_of_step(node.id, *to, plan.as_deref()) {
                    self.apply_node(context, &command)?;
                }
                self.enter_step(context, node, *to, *boot);
            }
            RollDecision::AdvanceVm(guest, step) => {
                self.advance_vm(context, &mut roll, *guest, step)?;
            }
            RollDecision::Wait(reasons) => {
                roll.waits_for.extend(
                    reasons
                        .iter()
                        .take(limits::MAX_BLOCKERS)
                        .map(|reason| printable(reason)),
                );
            }
            RollDecision::Fail(error) => {
                roll.error = Some(Box::new(stored(error)));
                // A command that did not reboot its node runs again.
                for node in roll
                    .nodes
                    .iter_mut()
                    .filter(|node| node.step == RollStep::Rebooting)
                {
                    node.step = RollStep::Drained;
                }
            }
            RollDecision::Complete => roll.ended = Some(context.now),
        }
        Ok(roll)
    }

    /// The leader has checked the failover capacity.
    fn command_of_step(
        &self,
        node: NodeId,
        step: RollStep,
        plan: Option<&DrainPlan>,
    ) -> Option<NodeCommand> {
        let found = self.node(node)?;
        let is_open = found.scheduling == Scheduling::Enabled;
        let plan = plan.cloned().map(Box::new);
        match step {
            RollStep::Cordoned if is_open && !found.is_witness() => Some(NodeCommand::Cordon {
                node,
                reason: CORDON_REASON.into(),
                use_reserve: true,
            }),
            RollStep::Draining => Some(NodeCommand::Drain {
                node,
                operation: plan.as_ref()?.operation,
                plan,
                use_reserve: true,
                stopped_vms: false,
                move_replicas: false,
                stop_blocked_s: None,
            }),
            // A second restore would forget the VMs that are on their way back.
            RollStep::Restoring if !is_open => Some(NodeCommand::Uncordon { node, plan }),
            _ => None,
        }
    }

    fn enter_step(
        &mut self,
        context: &Context<'_>,
        node: &mut RollNode,
        step: RollStep,
        boot: Option<u64>,
    ) {
        match (node.step, step) {
            (RollStep::Rebooting | RollStep::Down, RollStep::Drained) => {
                node.commands_done += 1;
                node.outage = None;
                if boot == node.boot {
                    let message = format!(
                        "node {} was down, but its kernel did not reboot; the roll continues",
                        self.name_of(node.id)
                    );
                    self.happened(
                        context,
                        ObjectRef::Node(node.id),
                        EventKind::Operation,
                        message,
                    );
                }
            }
            (_, RollStep::Restarting) => {
                node.behind = Safety::new(self, &Facts::default())
                    .behind(node.id)
                    .collect();
            }
            (_, RollStep::Restoring) => node.outage = None,
            (_, RollStep::Done) => node.behind.clear(),
            _ => {}
        }
        if boot
            .zip(node.boot)
            .is_some_and(|(now, before)| now != before)
        {
            node.outage = None;
        }
        (node.step, node.boot) = (step, boot.or(node.boot));
    }

    fn advance_vm(
        &mut self,
        context: &Context<'_>,
        roll: &mut Roll,
        guest: GuestId,
        step: &VmUpgradeStep,
    ) -> Result<(), Refusal> {
        if *step != VmUpgradeStep::Moving {
            roll.vms
                .pop_if(|last| *last == (guest, VmUpgradeStep::Moving));
        }
        if roll.vms.len() >= limits::MAX_GUESTS
            || roll
                .vms
                .iter()
                .any(|(id, step)| *id == guest || *step == VmUpgradeStep::Moving)
        {
            return Err(conflict("it is not this VM's turn"));
        }
        let mut step = step.clone();
        match &mut step {
            VmUpgradeStep::Moving => {
                self.prepare_in_place(context, upgrade_migration_id(roll.id, guest), guest)?;
            }
            VmUpgradeStep::Skipped(reason) => {
                let skipped = roll
                    .vms
                    .iter()
                    .filter(|(_, step)| *step != VmUpgradeStep::Upgraded);
                *reason = if skipped.count() < MAX_REASONS {
                    printable(reason)
                } else {
                    String::new()
                };
            }
            VmUpgradeStep::Upgraded => {}
        }
        roll.vms.push((guest, step));
        Ok(())
    }
}

fn member(nodes: &mut [RollNode], id: NodeId) -> Result<&mut RollNode, Refusal> {
    nodes
        .iter_mut()
        .find(|node| node.id == id)
        .ok_or_else(|| Refusal::invalid("node", "is not part of the roll"))
}

fn conflict(message: &str) -> Refusal {
    Refusal::Busy {
        code: ErrorCode::Conflict,
        message: message.into(),
        fix: "`godwit operation list` shows the roll's state".into(),
    }
}

fn stored(error: &CodedError) -> CodedError {
    let mut error = truncate_error(error.clone());
    for text in error
        .causes
        .iter_mut()
        .chain(&mut error.fix)
        .chain([&mut error.message])
    {
        *text = printable(text);
    }
    error
}
