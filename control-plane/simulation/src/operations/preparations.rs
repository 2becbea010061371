//! Prepared drains. The operator drains a node once its disks are copied; memory is not modeled.

use godwit_control_plane::state::{State, prepare_drain};
use godwit_proto::api::PreparationState;
use godwit_proto::cluster::{
    Command, NodeCommand, OperationRecord, OperationType as Type, PreparationChange, Scheduling,
};
use godwit_proto::id::{GuestId, NodeId, OperationId};

use super::setup::NODES;
use super::world::World;

const LIFETIME_S: u32 = 600;
/// How long the copies are kept at least, so that other operations meet them.
const HOLD_MS: u64 = 8000;

impl World {
    /// Prefers a target without replicas, which needs a copy.
    pub(super) fn prepare_drain(&mut self, guest: GuestId, other: NodeId) -> Option<()> {
        let vm = self
            .state
            .guest(guest)
            .filter(|_| self.state.has_level_5())?;
        let is_empty = |node: &NodeId| {
            let mut volumes = self.state.replicated_volumes(vm);
            volumes.all(|(_, found)| found.on(*node).is_none())
        };
        let target = [other].into_iter().chain(NODES).find(is_empty);
        let start = PreparationChange::Start {
            bandwidth: 1 << 20,
            lifetime_s: LIFETIME_S,
            roll: None,
            moves: vec![(guest, target.unwrap_or(other))],
        };
        self.ask(prepare_drain(self.home(guest), start))
    }

    pub(super) fn drain_prepared(&mut self, state: &State) {
        let is_due =
            |record: &OperationRecord| record.meta.created.as_millis() + HOLD_MS <= self.now * 1000;
        let due = state.preparations().filter(|(node, found)| {
            let subject = godwit_proto::cluster::ObjectRef::Node(*node);
            found.roll.is_none()
                && state
                    .open_record(subject, Type::DrainPreparation)
                    .is_some_and(is_due)
                && state
                    .node(*node)
                    .is_some_and(|node| node.scheduling == Scheduling::Enabled)
                && state
                    .readiness(*node)
                    .iter()
                    .all(|vm| vm.stage != PreparationState::DisksPending)
        });
        for node in Vec::from_iter(due.map(|(node, _)| node)) {
            let operation = OperationId::from_bytes(self.new_id());
            self.ask(Command::Node(NodeCommand::Drain {
                node,
                operation,
                plan: None,
                use_reserve: false,
                stopped_vms: true,
                move_replicas: false,
                stop_blocked_s: None,
            }));
        }
    }
}
