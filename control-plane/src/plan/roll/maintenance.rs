//! Takes a batch of nodes through its drain, the driver's commands, their reboots and the restore.

use std::time::Duration;

use godwit_proto::cluster::{OperationState, RollNode, RollStep as Step, Scheduling};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, NodeId, OperationId};
use godwit_proto::migrate::Terms;
use xxhash_rust::xxh3::xxh3_128;

use super::{Outcome, Round, Timer, with_causes};
use crate::commands;
use crate::plan::{Return, check_room_to_drain, evacuate, plan_restore, returns, survival};
use crate::scheduler::Rejection;

/// The reason that a node shows between its cordon and its drain.
pub const CORDON_REASON: &str = "rolling maintenance";
/// How long a drained node retains the memory of its VMs, for a maintenance without a reboot.
pub const RETAIN_MS: u64 = 3_600_000;
/// A node that is unreachable for this long has gone down; a busy one may miss a single request.
pub const DOWN_AFTER: Duration = Duration::from_secs(2);
/// How long a request for a drain shows that the driver is present.
const REQUEST_LIFETIME: Duration = Duration::from_secs(10);
/// How long a drain or a restore may be blocked: long enough for three attempts to migrate.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(18);
/// The same if no node can take the VMs.
const UNSCHEDULABLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node that is back with its old boot ID, as a container is, must stay up before no reboot is expected anymore.
pub(super) const SAME_BOOT_TIME: Duration = Duration::from_secs(120);

impl Round<'_> {
    pub(super) fn maintain(&mut self) -> Outcome {
        let nodes: Vec<&RollNode> = self.roll.batch().collect();
        let batch: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
        let have_reached = |step: Step| nodes.iter().all(|node| node.step >= step);
        if !nodes.iter().any(|node| node.step >= Step::Cordoned) {
            return self.begin(&nodes, &batch);
        }
        let mut back = Vec::new();
        for &node in &nodes {
            match node.step {
                // The previous leader has cordoned a part of the batch.
                Step::Pending | Step::DrainRequested => self.advance(node, Step::Cordoned, None)?,
                // One at a time, so that each plan and each N+1 check includes the earlier drains.
                Step::Cordoned if have_reached(Step::Cordoned) && self.actions.is_empty() => {
                    self.drain(node)?;
                }
                Step::Draining => self.follow_drain(node)?,
                Step::Drained => self.await_driver(node)?,
                Step::CommandRequested if have_reached(Step::Drained) => {
                    self.grant(node, &batch)?;
                }
                Step::CommandGranted => self.await_command(node)?,
                Step::Rebooting | Step::Down => self.await_reboot(node)?,
                Step::Returning => back.extend(self.is_back(node)?.then_some(node)),
                Step::Restoring => self.follow_restore(node)?,
                Step::Cordoned | Step::CommandRequested | Step::Restarting | Step::Done => {}
            }
        }
        // All together: a VM's replicas may be on several of them, and a command may affect the whole failure domain.
        if back.len()
            == nodes
                .iter()
                .filter(|node| node.step < Step::Restoring)
                .count()
        {
            for node in back {
                self.advance(
                    node,
                    Step::Restoring,
                    plan_restore(self.state, node.id, Terms::default()),
                )?;
            }
        }
        Ok(())
    }

    fn begin(&mut self, nodes: &[&RollNode], batch: &[NodeId]) -> Outcome {
        let Some(&first) = nodes.first() else {
            return Ok(());
        };
        let mut reasons = self.against_draining(batch);
        reasons.extend(self.unarmed_vm(first.id));
        let is_safe = reasons.is_empty();
        let is_requested = nodes.iter().all(|node| node.step == Step::DrainRequested);
        if !is_safe {
            self.wait(first, "cannot be drained", reasons)?;
        } else if !is_requested {
            self.await_driver(first)?;
        }
        let step = match is_requested {
            true if self.elapsed(Timer::Blocked(first.id)) >= REQUEST_LIFETIME => {
                self.memory.since.remove(&Timer::Blocked(first.id));
                Step::Pending
            }
            true if is_safe => Step::Cordoned,
            _ => return Ok(()),
        };
        nodes
            .iter()
            .try_for_each(|node| self.advance(node, step, None))
    }

    fn against_draining(&self, batch: &[NodeId]) -> Vec<String> {
        let mut reasons = self.safety.against_draining(batch);
        reasons.extend(self.pending_outage(batch));
        if !self.roll.options.force && !survival(self.state).survives() {
            reasons.push("the cluster lacks failover capacity (N+1); --force ignores this".into());
        }
        for &node in batch {
            // A cordon would cancel the restore.
            if self
                .returns_to(node)
                .any(|(_, status)| matches!(status, Return::Moving | Return::Waiting))
            {
                let name = self.safety.name(node);
                reasons.push(format!("VMs are still migrating back to node {name}"));
            }
            for blocked in evacuate(self.state, &self.facts.space, node, false).blocked {
                // Stopped VMs stay on their node.
                if self.roll.options.stop_blocked_s.is_none()
                    && self
                        .state
                        .guests_on(node)
                        .any(|guest| guest.id == blocked.guest)
                {
                    reasons.push(format!(
                        "{} cannot migrate: {}; --stop-blocked shuts it down",
                        self.vm_name(blocked.guest),
                        blocked.error
                    ));
                }
            }
            reasons.extend(
                self.check_capacity(node)
                    .err()
                    .map(|error| error.to_string()),
            );
        }
        reasons
    }

    fn check_capacity(&self, node: NodeId) -> Outcome {
        if self.roll.options.force {
            Ok(())
        } else {
            check_room_to_drain(self.state, node, false)
        }
    }

    fn await_driver(&mut self, node: &RollNode) -> Outcome {
        let reason = format!(
            "node {} needs `godwit cluster roll` for its commands; if that has exited, run it with --resume",
            self.safety.name(node.id)
        );
        self.wait(node, "is still waiting", vec![reason])
    }

    fn drain(&mut self, node: &RollNode) -> Outcome {
        let found = self.state.node(node.id);
        if found.is_none_or(|found| {
            found.is_witness() || matches!(found.scheduling, Scheduling::Draining { .. })
        }) {
            return self.advance(node, Step::Draining, None);
        }
        self.check_capacity(node.id)?;
        let moves = evacuate(self.state, &self.facts.space, node.id, false).moves;
        let live = moves.iter().filter(|one| !one.offline);
        let seed = format!("{} {} {}", self.roll.id, node.id, self.roll.meta.revision);
        let id = OperationId::from_bytes(xxh3_128(seed.as_bytes()).to_be_bytes());
        let mut plan = commands::drain_plan(node.id, id, live.map(|one| (one.guest, one.target)));
        plan.terms.retain_ms = Some(RETAIN_MS);
        self.advance(node, Step::Draining, Some(plan))
    }

    fn follow_drain(&mut self, node: &RollNode) -> Outcome {
        let (state, name) = (self.state, self.safety.name(node.id));
        let left = state.guests_on(node.id).count();
        let drain = state
            .node(node.id)
            .and_then(|found| match found.scheduling {
                Scheduling::Draining { operation } => state.operation(operation),
                _ => None,
            });
        let Some(drain) = drain else {
            if left == 0 {
                return self.advance(node, Step::Drained, None);
            }
            let error = CodedError::new(
                ErrorCode::Cancelled,
                format!("node {name} is no longer being drained"),
            );
            return Err(error.with_fix("see `godwit audit` for the user who ended the drain"));
        };
        let blockers = drain.blockers.iter();
        let causes: Vec<String> = blockers
            .map(|one| format!("{}: {}", self.vm_name(one.guest), one.error))
            .collect();
        let status = format!("VMs left on node {name}: {left}");
        self.wait(
            node,
            "is not empty",
            std::iter::once(status).chain(causes.clone()).collect(),
        )?;
        let (code, problem) = match drain.blockers.first().filter(|_| causes.len() >= left) {
            _ if drain.state == OperationState::Paused => (ErrorCode::WrongState, "paused"),
            Some(_) if !state.holds_lease(node.id) => (ErrorCode::NodeNotReady, "blocked"),
            Some(first) if state.stop_blocked_s(drain).is_none() => (first.error.code(), "blocked"),
            _ => return Ok(()),
        };
        let limit = match drain
            .blockers
            .iter()
            .all(|one| one.error.code() == ErrorCode::Unschedulable)
        {
            true => UNSCHEDULABLE_TIMEOUT,
            false => BLOCKED_TIMEOUT,
        };
        if self.elapsed(Timer::Blocked(node.id)) < limit {
            return Ok(());
        }
        let error = with_causes(
            code,
            format!("the drain of node {name} is {problem}; VMs left: {left}"),
            causes,
        );
        Err(error.with_fix(format!(
            "see `godwit node drain {name}`; --stop-blocked shuts down the VMs that cannot migrate"
        )))
    }

    fn grant(&mut self, node: &RollNode, batch: &[NodeId]) -> Outcome {
        let mut reasons = self.safety.against_stopping(batch, node.id);
        reasons.extend(self.pending_outage(batch));
        reasons.extend(batch.iter().filter_map(|id| self.job_on(*id)));
        // A node without a lease keeps its last known boot ID: the command may be what brings it back.
        if self.roll.options.reboots(node.commands_done)
            && self.state.holds_lease(node.id)
            && self.host(node.id).is_none()
        {
            reasons.push(format!(
                "node {} has not reported its boot ID",
                self.safety.name(node.id)
            ));
        }
        match reasons.is_empty() {
            true => self.advance(node, Step::CommandGranted, None),
            false => self.wait(node, "cannot be stopped safely", reasons),
        }
    }

    fn await_command(&mut self, node: &RollNode) -> Outcome {
        let name = self.safety.name(node.id);
        if self.roll.options.commands.is_empty() {
            self.waits_for
                .push(format!("the operator has not typed `done` for node {name}"));
            return Ok(());
        }
        let reason = format!(
            "`godwit cluster roll` has not reported the result of command {} for node {name}",
            node.commands_done + 1
        );
        self.wait(node, "is still waiting", vec![reason])
    }

    /// A command returns long before its node goes down, and VMs must not migrate back meanwhile.
    fn await_reboot(&mut self, node: &RollNode) -> Outcome {
        let (name, was_down) = (self.safety.name(node.id), node.step == Step::Down);
        let Some(host) = self.host(node.id) else {
            if !was_down
                && (self.elapsed(Timer::Down(node.id)) >= DOWN_AFTER
                    || !self.state.holds_lease(node.id))
            {
                return self.advance(node, Step::Down, None);
            }
            let failure = if was_down {
                "is not back"
            } else {
                "did not reboot"
            };
            return self.wait(node, failure, vec![format!("node {name} is down")]);
        };
        let has_rebooted = host
            .boot
            .zip(node.boot)
            .is_some_and(|(now, before)| now != before);
        if has_rebooted || was_down && self.elapsed(Timer::Up(node.id)) >= SAME_BOOT_TIME {
            return self.advance(node, Step::Drained, None);
        }
        let reason = match was_down {
            true => format!(
                "node {name} is back with the same boot ID, and has to stay up for {} s; --resume with --reboots none skips that",
                SAME_BOOT_TIME.as_secs()
            ),
            false => format!(
                "node {name} has not rebooted; if it will not, use --resume with --reboots none"
            ),
        };
        self.wait(node, "did not reboot", vec![reason])
            .map_err(|error| {
                error
                    .with_fix("use --reboots none if the command does not always reboot the kernel")
            })
    }

    fn is_back(&mut self, node: &RollNode) -> Result<bool, CodedError> {
        let (name, settle) = (self.safety.name(node.id), self.roll.options.settle_s);
        let (failure, reasons) = if self.host(node.id).is_none() {
            ("is not back", vec![format!("node {name} is down")])
        } else if self.outage(node).is_some_and(|outage| outage.is_reboot) {
            let reason = format!(
                "an earlier command may still reboot node {name}; if it will not, run `godwit node restore {name}`"
            );
            ("did not reboot", vec![reason])
        } else if self.elapsed(Timer::Up(node.id)) < Duration::from_secs(settle.into()) {
            (
                "is not back",
                vec![format!("node {name} has been up for less than {settle} s")],
            )
        } else {
            (
                "has not resynced",
                self.safety.against_restoring(node.id, &[]),
            )
        };
        if reasons.is_empty() {
            Ok(true)
        } else {
            self.wait(node, failure, reasons).map(|()| false)
        }
    }

    /// The VMs of a node's restore.
    fn returns_to(&self, node: NodeId) -> impl Iterator<Item = (GuestId, Return)> {
        let plan = self.state.restore_plan(node);
        plan.into_iter()
            .flat_map(|plan| returns(self.state, &self.facts.space, plan))
    }

    fn follow_restore(&mut self, node: &RollNode) -> Outcome {
        let (mut coming, mut held) = (0, Vec::new());
        for (guest, status) in self.returns_to(node.id) {
            match status {
                Return::Home | Return::Elsewhere => {}
                Return::Moving | Return::Waiting => coming += 1,
                Return::Held(reasons) => {
                    let reasons = Rejection::join(&reasons);
                    held.push(format!("{}: {reasons}", self.vm_name(guest)));
                }
            }
        }
        let name = self.safety.name(node.id);
        if coming == 0 && held.is_empty() {
            return self.advance(node, Step::Done, None);
        }
        if coming == 0 && self.elapsed(Timer::Blocked(node.id)) >= UNSCHEDULABLE_TIMEOUT {
            let error = with_causes(
                ErrorCode::Unschedulable,
                format!("not all VMs can migrate back to node {name}"),
                held,
            );
            return Err(error.with_fix("resolve the blockers"));
        }
        held.insert(
            0,
            format!(
                "VMs to migrate back to node {name}: {}",
                coming + held.len()
            ),
        );
        self.wait(node, "does not have all its VMs back", held)
    }
}
