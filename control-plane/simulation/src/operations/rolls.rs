//! Rolls and upgrades: the facts for the leader's planner, and the operator's CLI, whose one command reboots the node.

use std::time::Duration;

use godwit_control_plane::plan::roll::{self, Action, Facts, Group, Memory};
use godwit_control_plane::state::State;
use godwit_proto::cluster::{
    Command, DriverReport, HostCommand, RollChange, RollCommand, RollOptions, RollStep,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, OperationId};

use super::setup::{NODES, index};
use super::world::{Proposer, World};
use crate::commands::stop_blocked_s;

const DRIVER: u32 = 1;
const REBOOT_S: u64 = 5;

impl World {
    pub(super) fn start_roll(&mut self, nodes: &[NodeId], is_upgrade: bool) -> Option<()> {
        let commands = Vec::from_iter((!is_upgrade).then_some(HostCommand {
            digest: 1,
            reboots: true,
        }));
        let options = RollOptions {
            is_upgrade,
            driver: DRIVER,
            commands,
            timeout_s: 60,
            settle_s: 1,
            force: self.is_unlucky(2),
            stop_blocked_s: stop_blocked_s(&self.state).filter(|_| !is_upgrade),
        };
        let change = RollChange::Start(options, nodes.iter().map(|node| vec![*node]).collect());
        let roll = OperationId::from_bytes(self.new_id());
        self.ask(Command::Roll(RollCommand { roll, change }))?;
        for node in nodes.iter().filter(|_| is_upgrade) {
            let host = self.host(*node);
            (host.is_outdated, host.outdated_processes) = (true, host.begun.clone());
        }
        Some(())
    }

    /// The operator's CLI stops the roll.
    pub(super) fn fail_roll(&mut self) -> Option<()> {
        let report = DriverReport::Failed(CodedError::new(ErrorCode::Other, "failed").into());
        let (roll, change) = (
            self.state.active_roll()?.id,
            RollChange::Driver(DRIVER, report),
        );
        self.ask(Command::Roll(RollCommand { roll, change }))
    }

    pub(super) fn resume_roll(&mut self) -> Option<()> {
        let roll = self.state.active_roll()?;
        let batches = roll.nodes.iter().map(|node| vec![node.id]).collect();
        let (roll, change) = (roll.id, RollChange::Resume(roll.options.clone(), batches));
        self.ask(Command::Roll(RollCommand { roll, change }))
    }

    pub(super) fn lead_roll(&mut self, state: &State, memory: &mut Memory) {
        if state.active_roll().is_none() {
            return;
        }
        let hosts = self.nodes_up().map(|node| {
            let host = &self.hosts[index(node)];
            let outdated = state.guests_on(node).filter(|vm| {
                vm.ownership
                    .runners()
                    .any(|(_, epoch)| host.outdated_processes.contains(&(vm.id, epoch)))
            });
            let facts = roll::Host {
                boot: Some(host.boots.into()),
                feature_level: state.feature_level().0,
                is_outdated: host.is_outdated,
                outdated_vms: outdated.map(|vm| vm.id).collect(),
            };
            (node, facts)
        });
        let group = Group {
            voters: NODES[..3].iter().map(|node| (*node, None)).collect(),
            ..Group::default()
        };
        let facts = Facts {
            now: Duration::from_secs(self.now),
            group,
            hosts: hosts.collect(),
            ..Facts::default()
        };
        for action in roll::next(state, &facts, memory) {
            match action {
                Action::Propose(command) => self.propose(Proposer::Leader, *command),
                Action::Restart(node) => {
                    self.note(|| format!("the daemon of {node} restarts"));
                    self.host(node).is_outdated = false;
                    self.host(node).attempts.clear();
                    self.is_busy = true;
                }
            }
        }
    }

    pub(super) fn drive_roll(&mut self, state: &State) -> Option<()> {
        let roll = state
            .active_roll()
            .filter(|roll| !roll.options.is_upgrade && roll.error.is_none())?;
        let node = roll.batch().next()?;
        let report = match node.step {
            RollStep::Pending => DriverReport::RequestDrain(node.id),
            RollStep::Drained => DriverReport::RequestCommand(node.id, 0),
            RollStep::CommandGranted => DriverReport::Succeeded {
                node: node.id,
                index: 0,
                went_down: false,
            },
            RollStep::Rebooting if node.boot == Some(self.host(node.id).boots.into()) => {
                return self.cut_power(node.id, REBOOT_S);
            }
            _ => return None,
        };
        let (roll, change) = (roll.id, RollChange::Driver(DRIVER, report));
        self.propose(Proposer::User, Command::Roll(RollCommand { roll, change }));
        Some(())
    }
}
