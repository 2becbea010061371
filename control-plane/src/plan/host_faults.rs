//! Plans the migrations that take VMs off a node with a fault, or fix a rule that a takeover has broken (HLT-09).

use std::collections::BTreeMap;

use godwit_proto::cluster::{
    Fault, Guest, HostFaultPolicy, MigrationReason, Owner, PoolKind, RunIntent,
};
use godwit_proto::id::{GuestId, NodeId, PoolId};

use super::drain::{is_only_busy, moves};
use super::{Draft, Step};
use crate::health;
use crate::scheduler::{Demand, Inventory, Purpose, Space, check};
use crate::state::{State, VmAction};

/// The running VMs that should leave their nodes, and why.
#[must_use]
pub fn misplaced(state: &State) -> BTreeMap<GuestId, MigrationReason> {
    let mut found = BTreeMap::new();
    if !state.has_level_5() {
        return found;
    }
    let breaking = state
        .standby_guests()
        .filter(|guest| health::broken_rule(state, guest).is_some());
    found.extend(breaking.map(|guest| (guest.id, MigrationReason::PlacementRule)));
    if state.settings().on_host_fault == HostFaultPolicy::Migrate {
        let impaired = health::with_conditions(state)
            .flat_map(|node| state.guests_on(node.id))
            .filter(|guest| {
                health::impairments(state, guest).any(|fault| can_escape(state, guest, fault))
            });
        let detached = state
            .volumes()
            .filter(|volume| {
                volume
                    .mirrored()
                    .is_some_and(|found| found.replicas.iter().any(|one| !one.is_in_sync()))
            })
            .filter_map(|volume| state.guest(volume.attached?))
            .filter(|guest| state.runs_without_local_replica(guest));
        found.extend(
            impaired
                .chain(detached)
                .map(|guest| (guest.id, MigrationReason::HostFault)),
        );
    }
    found.retain(|id, _| {
        state.guest(*id).is_some_and(|guest| {
            guest.intent == RunIntent::Running
                && moves(guest)
                && health::hanging_pool(state, guest, PoolKind::Shared).is_none()
        })
    });
    found
}

/// Whether a migration would help.
fn can_escape(state: &State, guest: &Guest, fault: Fault) -> bool {
    match fault {
        // An HA pause announces work on the network.
        Fault::Network(..) => state.ha_pause().is_none(),
        // The only copy of a disk cannot be read from a pool that has failed.
        Fault::Pool(id, _) if is_local(state, id) => health::has_healthy_replicas(state, guest, id),
        _ => true,
    }
}

/// A VM whose local disk has failed can only go where its replicas are.
fn escape_demand<'a>(state: &State, inventory: &Inventory, guest: &'a Guest) -> Demand<'a> {
    let has_failed_disk = state.runs_without_local_replica(guest)
        || health::impairments(state, guest)
            .any(|fault| matches!(fault, Fault::Pool(id, _) if is_local(state, id)));
    let purpose = if has_failed_disk {
        Purpose::MoveWithoutVolumes
    } else {
        Purpose::Move
    };
    let mut demand = Demand::new(state, inventory, guest, purpose);
    demand.require_health();
    demand
}

fn is_local(state: &State, pool: PoolId) -> bool {
    state
        .pool(pool)
        .is_some_and(|pool| pool.kind == PoolKind::Local)
}

/// The migrations of `guests` that can start now, within the limits on migrations, to healthy nodes that are not `avoided`.
pub fn relocate<'a>(
    state: &State,
    space: &Space,
    guests: impl Iterator<Item = &'a Guest>,
    avoided: impl Fn(&Guest) -> Vec<NodeId>,
) -> Vec<Step> {
    let mut draft = Draft::with_space(state, space);
    for guest in guests {
        let Owner::Node { node, .. } = guest.ownership.owner else {
            continue;
        };
        if draft.is_full() || !draft.may_migrate_from(node) {
            continue;
        }
        let mut closed = avoided(guest);
        closed.retain(|node| draft.inventory.is_open(*node));
        closed.iter().for_each(|node| draft.inventory.close(*node));
        let demand = escape_demand(state, &draft.inventory, guest);
        let target = draft.scheduler.choose(&draft.inventory, &demand);
        closed.iter().for_each(|node| draft.inventory.open(*node));
        if let Some(target) = target {
            draft.migrate(guest, target);
            // One VM's move may fix a rule for all of them.
            if health::broken_rule(state, guest).is_some() {
                break;
            }
        }
    }
    draft.plan.steps
}

/// Why a VM that has lost its network or storage stays on its node. `None` if it is migrating, or is about to.
#[must_use]
pub fn why_stranded(state: &State, guest: &Guest) -> Option<&'static str> {
    let Owner::Node { node, .. } = guest.ownership.owner else {
        return None;
    };
    if state.settings().on_host_fault == HostFaultPolicy::Alert {
        return Some("the setting --on-host-fault is `alert`");
    }
    if health::hanging_pool(state, guest, PoolKind::Shared).is_some() {
        return Some(
            "writes that are stuck in the pool could overwrite later ones; repair the pool, or power the node off",
        );
    }
    let mut faults = health::impairments(state, guest).peekable();
    let is_network = matches!(faults.peek(), Some(Fault::Network(..)));
    if !faults.any(|fault| can_escape(state, guest, fault)) {
        return Some(if is_network {
            "HA is paused"
        } else {
            "no healthy node has a replica of its disks"
        });
    }
    let inventory = state.inventory();
    let demand = escape_demand(state, inventory, guest);
    let mut hosts = state.hosts();
    let is_possible = hosts.any(|node| is_only_busy(&check(state, inventory, &demand, node)));
    if !is_possible {
        return Some("no healthy node can take it");
    }
    if state.conflict(guest, VmAction::Evacuate).is_some() {
        return Some("another operation on it is in progress");
    }
    (inventory.migrations_of(node) >= state.settings().migrations_per_node)
        .then_some("it has to wait for other migrations")
}
