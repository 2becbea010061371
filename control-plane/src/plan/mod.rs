//! Plans: what to do about a lost node, a draining node or an overloaded node. Plans are pure
//! functions of the state. They return a list of steps, each of which becomes a command.
//!
//! Each step takes the previous steps of its plan into account. A plan is made for one revision of
//! the state, and each command is checked again when it is applied. An outdated plan therefore
//! loses steps, but does no harm. The caller makes a new plan after a while instead of retrying.

mod drain;
mod drained_volumes;
mod evacuation;
mod failback;
mod failover;
mod ha_reserve;
mod horizon;
mod host_faults;
mod node_loss;
mod preparation;
mod protection;
pub mod rebalance;
mod replicas;
mod restart;
pub mod roll;
mod standby;
#[cfg(test)]
mod tests;

use godwit_proto::cluster::{Blocker, Guest, Handoff, NodeState, Owner, RunIntent, Window};
use godwit_proto::id::{GuestId, MigrationId, NodeId, Revision};

use crate::scheduler::{
    Demand, Inventory, Purpose, Rejection, Scheduler, Space, check, explain, local_volumes,
};
use crate::state::{State, truncate_error};

pub use drain::{Round, drain, drain_round};
pub use drained_volumes::DrainedVolume;
pub use evacuation::{Evacuated, Evacuation, evacuate, evacuate_with};
pub use failback::{
    Return, forgotten_by_drain, plan_restore, return_home, returns, skipped_by_restore,
};
pub use failover::{fail_over, fail_over_except, releases};
pub use ha_reserve::{check_room, check_room_to_drain, check_room_to_start};
pub use host_faults::{misplaced, relocate, why_stranded};
pub use node_loss::{Survival, last_replicas, survival};
pub use preparation::{prepared_moves, prepared_moves_of_roll};
pub use protection::{Protection, survives_node_loss};
pub(crate) use replicas::replica_fault;
pub use replicas::{MAX_COPIES_PER_NODE, ReplicaFacts, ReplicaPlan, replicas};
pub use restart::restart;
pub use standby::{drained_standbys, switchover_target};
pub(crate) use standby::{reserve_standby, standby_node, standby_obstacle};

/// The maximum number of steps in a plan.
pub const MAX_STEPS: usize = 256;

/// Steps to take, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The revision of the state that the plan was made for.
    pub revision: Revision,
    /// The guests to place, and their nodes.
    pub steps: Vec<Step>,
    /// Guests that cannot be placed now, with the reason; at most
    /// [`MAX_BLOCKERS`](godwit_proto::cluster::limits::MAX_BLOCKERS).
    pub blocked: Vec<Blocker>,
    /// The number of other guests, which are left to a later plan.
    pub waiting: usize,
}

/// The placement of one guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// The guest.
    pub guest: GuestId,
    /// The guest's revision when the plan was made.
    pub expected: Revision,
    /// The node that the guest goes to.
    pub node: NodeId,
}

impl Inventory {
    /// Counts `guest` on `node` under a fresh epoch, in place of `counted`. Returns the guest as it is there.
    fn reassign(&mut self, counted: Option<&Guest>, guest: &Guest, node: NodeId) -> Guest {
        if let Some(counted) = counted {
            self.remove_guest(counted);
        }
        let (mut placed, epoch) = (guest.clone(), guest.ownership.highest.next());
        placed.ownership.owner = Owner::Node { node, epoch };
        self.add_guest(&placed);
        placed
    }
}

/// A plan under construction.
struct Draft<'a> {
    state: &'a State,
    /// The inventory after the steps so far.
    inventory: Inventory,
    scheduler: Scheduler,
    plan: Plan,
}

impl<'a> Draft<'a> {
    fn new(state: &'a State) -> Self {
        Self::with_space(state, &Space::default())
    }

    /// A plan whose migrations must fit into the measured `space`.
    fn with_space(state: &'a State, space: &Space) -> Self {
        Self {
            state,
            inventory: space.inventory(state),
            scheduler: Scheduler::new(),
            plan: Plan {
                revision: state.revision(),
                steps: Vec::new(),
                blocked: Vec::new(),
                waiting: 0,
            },
        }
    }

    fn is_full(&self) -> bool {
        self.plan.steps.len() >= MAX_STEPS
    }

    /// Places a guest that is booted. `guest` is its current state, `restarted` its state after the
    /// boot.
    fn boot(&mut self, guest: &Guest, restarted: &Guest) {
        let demand = Demand::new(self.state, &self.inventory, restarted, Purpose::Start);
        let chosen = self.scheduler.choose(&self.inventory, &demand);
        // The fit nodes may be full. The VM migrates to one when it can.
        let chosen = chosen.or_else(|| {
            self.scheduler
                .choose(&self.inventory, &demand.with_network_faults()?)
        });
        // A VM without its published port is better than one that stays down.
        let chosen = chosen.or_else(|| {
            self.scheduler
                .choose(&self.inventory, &demand.without_ports()?)
        });
        let Some(node) = chosen else {
            return self.block(guest, restarted, Purpose::Start);
        };
        self.inventory.reassign(Some(guest), restarted, node);
        self.step(guest, node);
    }

    /// Chooses the node that a guest would migrate to. For a stopped one, it prefers a node where it could start.
    fn target(&mut self, guest: &Guest) -> Option<NodeId> {
        if guest.intent == RunIntent::Stopped {
            let started = Guest {
                intent: RunIntent::Running,
                ..guest.clone()
            };
            if let Some(node) = self.target(&started) {
                return Some(node);
            }
        }
        let prepared = self.state.prepared_target(guest);
        let prepared = prepared.filter(|target| self.refusal(guest, *target).is_none());
        prepared.or_else(|| {
            let demand = Demand::new(self.state, &self.inventory, guest, Purpose::Move);
            self.scheduler.choose(&self.inventory, &demand)
        })
    }

    /// Why `target` cannot take a running guest. `None` if it can.
    fn refusal(&self, guest: &Guest, target: NodeId) -> Option<Vec<Rejection>> {
        let Some(node) = self.state.node(target) else {
            return Some(vec![Rejection::NotReady {
                state: NodeState::Lost,
            }]);
        };
        let demand = Demand::new(self.state, &self.inventory, guest, Purpose::Move);
        let rejections = check(self.state, &self.inventory, &demand, node);
        (!rejections.is_empty()).then_some(rejections)
    }

    /// Whether one more migration may start from `source`.
    fn may_migrate_from(&self, source: NodeId) -> bool {
        let settings = self.state.settings();
        self.inventory.migrations_of(source) < settings.migrations_per_node
            && self.inventory.migrations() < settings.migrations_per_cluster
    }

    /// Adds the migration of a guest to the plan.
    fn migrate(&mut self, guest: &Guest, target: NodeId) {
        let Owner::Node { node, epoch } = guest.ownership.owner else {
            if let (Owner::Nobody, Some(source)) =
                (guest.ownership.owner, self.state.volume_node(guest))
            {
                self.inventory.count_offline_migration([source, target], 1);
                self.take_space(guest, target);
                self.step(guest, target);
            }
            return;
        };
        self.inventory.remove_guest(guest);
        let mut moving = guest.clone();
        moving.ownership.owner = Owner::Moving(Handoff {
            migration: MigrationId::from_bytes([0; 16]),
            source: node,
            epoch,
            target,
            successor: guest.ownership.highest.next(),
            window: Window::Closed,
        });
        self.inventory.add_guest(&moving);
        self.take_space(guest, target);
        self.step(guest, target);
    }

    /// Counts the volumes that a migration copies to `target`.
    fn take_space(&mut self, guest: &Guest, target: NodeId) {
        let volumes: Vec<_> = local_volumes(self.state, guest).collect();
        self.inventory.space.plan(&volumes, target);
    }

    fn step(&mut self, guest: &Guest, node: NodeId) {
        self.plan.steps.push(Step {
            guest: guest.id,
            expected: guest.meta.revision,
            node,
        });
    }

    /// Records why a guest cannot be placed, up to the limit on blockers.
    fn block(&mut self, guest: &Guest, as_asked: &Guest, purpose: Purpose) {
        if self.plan.blocked.len() == godwit_proto::cluster::limits::MAX_BLOCKERS {
            self.plan.waiting += 1;
            return;
        }
        let explanation = explain(self.state, &self.inventory, as_asked, purpose);
        let Some(mut error) = explanation.to_error() else {
            self.plan.waiting += 1;
            return;
        };
        if purpose == Purpose::Move && self.can_move_by_restart(as_asked) {
            let name = &guest.meta.name;
            error.message = format!(
                "VM {name} can leave its node only by a restart, because no node with a compatible CPU can take it"
            );
            error = error.with_fix(format!(
                "during the drain, run `godwit vm stop {name}`, and `godwit vm start {name}` once it has moved"
            ));
        }
        self.plan.blocked.push(Blocker {
            guest: guest.id,
            error: truncate_error(error),
        });
    }

    fn can_move_by_restart(&mut self, guest: &Guest) -> bool {
        let demand = Demand::new(self.state, &self.inventory, guest, Purpose::Move);
        let demand = demand.with_new_cpu(guest.template.cpu);
        self.state.has_level_5() && self.scheduler.choose(&self.inventory, &demand).is_some()
    }
}
