//! What would happen if a node died: whether its guests would find a place elsewhere.

use std::collections::BTreeMap;

use godwit_proto::cluster::{FailoverPolicy, Guest, NodeState, RunIntent};
use godwit_proto::id::{GuestId, NodeId};

use super::drain::owned_by;
use super::horizon::Horizon;
use crate::health::Health;
use crate::scheduler::{Demand, Inventory, Purpose, Scheduler};
use crate::state::{State, as_restarted};

/// The most nodes whose loss is tried out. In larger clusters these are the fullest ones.
const MAX_TRIED: usize = 64;

/// The loss that would hurt most.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survival {
    /// The node whose loss leaves the most memory of guests without a place, or the fullest node if every loss is
    /// survived. `None` in a cluster without nodes.
    pub worst: Option<NodeId>,
    /// Its guests that no other node could start, the largest first.
    pub homeless: Vec<GuestId>,
    /// Their memory in bytes.
    pub missing_bytes: u64,
    /// Guests of that node that would wait for it to return: by their policy, because only that node has their disk, or
    /// because every other node has a fault that concerns them.
    pub waiting: Vec<GuestId>,
}

impl Survival {
    /// Whether every guest that is to be started elsewhere would find a place.
    #[must_use]
    pub fn survives(&self) -> bool {
        self.homeless.is_empty()
    }
}

/// Tries out the loss of each ready node by the scheduler's own rules, as a failover would place the guests.
#[must_use]
pub fn survival(state: &State) -> Survival {
    survival_with(
        state,
        state.inventory(),
        &BTreeMap::new(),
        Horizon::default(),
    )
}

/// The same once the guests in `moved` are where their ownership says, with the drained node empty and closed. The inventory must
/// count them there.
pub(super) fn survival_with(
    state: &State,
    inventory: &Inventory,
    moved: &BTreeMap<GuestId, Guest>,
    horizon: Horizon,
) -> Survival {
    let mut losses = Losses::new(state, inventory.clone(), moved, horizon);
    let mut worst = Survival::default();
    for node in losses.fullest() {
        if Some(node) == horizon.drained {
            continue;
        }
        let loss = losses.of(node);
        if worst.worst.is_none() || loss.missing_bytes > worst.missing_bytes {
            worst = loss;
        }
    }
    worst
}

/// For each node, the VMs that run elsewhere and depend on it, because their own replica has failed and it has the last one.
#[must_use]
pub fn last_replicas(state: &State) -> BTreeMap<NodeId, Vec<GuestId>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for volume in state.volumes() {
        if let (Some(guest), Some(replication)) = (volume.attached, volume.mirrored())
            && replication.is_detached()
            && let [node] = state.working_nodes(replication).collect::<Vec<_>>()[..]
        {
            let guests = found.entry(node).or_default();
            guests.extend((!guests.contains(&guest)).then_some(guest));
        }
    }
    found
}

/// Tries out the loss of one node after the other.
pub(super) struct Losses<'a> {
    state: &'a State,
    /// The same before and after each trial.
    inventory: Inventory,
    /// Guests that are somewhere else than in the state, or not part of it yet.
    moved: &'a BTreeMap<GuestId, Guest>,
    horizon: Horizon,
    scheduler: Scheduler,
}

impl<'a> Losses<'a> {
    /// The inventory must count the guests in `moved` where their ownership says.
    pub(super) fn new(
        state: &'a State,
        inventory: Inventory,
        moved: &'a BTreeMap<GuestId, Guest>,
        horizon: Horizon,
    ) -> Self {
        Self {
            state,
            inventory,
            moved,
            horizon,
            scheduler: Scheduler::new(),
        }
    }

    /// The ready nodes whose loss is worth a trial, the fullest first.
    pub(super) fn fullest(&self) -> Vec<NodeId> {
        let ready = self
            .state
            .hosts()
            .filter(|node| node.state == NodeState::Ready);
        let mut nodes: Vec<(u32, NodeId)> = ready
            .map(|node| (self.inventory.load(node.id).unwrap_or(0), node.id))
            .collect();
        nodes.sort_by_key(|(load, node)| (std::cmp::Reverse(*load), *node));
        nodes.truncate(MAX_TRIED);
        nodes.into_iter().map(|(_, node)| node).collect()
    }

    /// What the loss of `node` would do.
    pub(super) fn of(&mut self, node: NodeId) -> Survival {
        self.explained(node, |_, _, _| {})
    }

    /// The same. Calls `homeless` for each guest without a place, with the inventory in which it found none.
    pub(super) fn explained(
        &mut self,
        node: NodeId,
        mut homeless: impl FnMut(&Inventory, &Demand<'_>, &Guest),
    ) -> Survival {
        let mut loss = Survival {
            worst: Some(node),
            ..Survival::default()
        };
        let guests = guests_to_restart(self.state, self.moved, node);
        let was_open = self.inventory.is_open(node);
        self.inventory.close(node);
        let health = Health::of(self.state);
        let mut placed = Vec::new();
        let mut without_place: Vec<&Guest> = Vec::new();
        for guest in guests {
            // Its capacity is allocated already, and a cordon does not prevent a takeover.
            if guest.standby().is_some_and(|standby| {
                standby.is_armed
                    && Some(standby.node) != self.horizon.drained
                    && health.obstacle(guest, standby.node).is_none()
            }) {
                continue;
            }
            let restarted = as_restarted(guest);
            let demand = Demand::planned(
                self.state,
                &self.inventory,
                &restarted,
                guest,
                Purpose::Start,
            );
            let lacks_fit_node = demand.accepts_faults();
            let demand = priority(guest).and_then(|_| {
                self.horizon
                    .restrict(self.state, &self.inventory, guest, node, demand)
            });
            let Some(demand) = demand else {
                loss.waiting.push(guest.id);
                continue;
            };
            let Some(target) = self.scheduler.choose(&self.inventory, &demand) else {
                homeless(&self.inventory, &demand, guest);
                // More capacity would not help.
                match lacks_fit_node {
                    true => loss.waiting.push(guest.id),
                    false => without_place.push(guest),
                }
                continue;
            };
            let restarted = self.inventory.reassign(Some(guest), &restarted, target);
            placed.push((guest, restarted));
        }
        for (guest, restarted) in placed {
            self.inventory.remove_guest(&restarted);
            self.inventory.add_guest(guest);
        }
        if was_open {
            self.inventory.open(node);
        }
        without_place.sort_by_key(|guest| by_size(guest));
        loss.missing_bytes = without_place.iter().map(|g| g.template.memory_bytes).sum();
        loss.homeless = without_place.iter().map(|guest| guest.id).collect();
        loss
    }
}

/// The guests that run on `node`, in the order in which a failover places them.
fn guests_to_restart<'a>(
    state: &'a State,
    moved: &'a BTreeMap<GuestId, Guest>,
    node: NodeId,
) -> Vec<&'a Guest> {
    let is_there = |guest: &&Guest| guest.intent == RunIntent::Running && owned_by(guest, node);
    let staying = state.guests_on(node).filter(|g| !moved.contains_key(&g.id));
    let mut guests: Vec<&Guest> = staying.chain(moved.values()).filter(is_there).collect();
    guests.sort_by_key(|guest| failover_order(guest));
    guests
}

/// Sorts by priority, and the largest guests first within a priority.
pub(super) fn failover_order(guest: &Guest) -> impl Ord + use<> {
    let size = (guest.template.memory_bytes, guest.template.vcpus);
    (std::cmp::Reverse((priority(guest), size)), guest.id)
}

/// Sorts the largest guests first.
pub(super) fn by_size(guest: &Guest) -> (std::cmp::Reverse<u64>, GuestId) {
    (std::cmp::Reverse(guest.template.memory_bytes), guest.id)
}

/// `None` for a guest that is not started elsewhere.
const fn priority(guest: &Guest) -> Option<u8> {
    match guest.failover {
        FailoverPolicy::Never => None,
        FailoverPolicy::Restart { priority } => Some(priority),
    }
}
