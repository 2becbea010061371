//! Chooses the nodes of standbys.

use godwit_proto::cluster::{Guest, Owner, Scheduling, Standby, Switchover, SyncState, limits};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;

use crate::scheduler::{Demand, Inventory, Purpose, Rejection, Scheduler, check};
use crate::state::{State, truncate_error};

/// The requirements of a live migration that copies no disks. The inventory must count the VM where its ownership says.
pub(super) fn standby_demand<'a>(
    state: &State,
    inventory: &Inventory,
    guest: &'a Guest,
) -> Demand<'a> {
    let mut demand = Demand::planned(state, inventory, guest, guest, Purpose::MoveWithoutVolumes);
    demand.avoid_own_domain(inventory);
    if let Some(loss) = guest
        .controls
        .standby
        .last_loss
        .as_ref()
        .filter(|loss| loss.streak > 0)
    {
        demand.avoid(inventory, loss.node);
    }
    demand
}

/// The best node for a VM's standby.
pub(crate) fn standby_node(state: &State, inventory: &Inventory, guest: &Guest) -> Option<NodeId> {
    Scheduler::new().choose(inventory, &standby_demand(state, inventory, guest))
}

/// Allocates capacity for a planned standby. Returns the VM as the inventory counts it then.
pub(crate) fn reserve_standby(inventory: &mut Inventory, guest: &Guest, node: NodeId) -> Guest {
    let mut planned = guest.clone();
    if let Owner::Node {
        node: primary,
        epoch,
    } = guest.ownership.owner
    {
        planned.controls.standby.current = Some(Box::new(Standby {
            node,
            epoch: guest.ownership.highest.next(),
            primary,
            primary_epoch: epoch,
            token: None,
            is_armed: false,
            timeout_ms: 0,
            since: guest.observed.at,
            switchover: Switchover::Unavailable,
        }));
    }
    inventory.remove_guest(guest);
    inventory.add_guest(&planned);
    planned
}

/// The node to which a drain moves a VM by a switchover instead of a migration (SBY-17).
#[must_use]
pub fn switchover_target(state: &State, guest: &Guest) -> Option<NodeId> {
    let standby = guest
        .standby()
        .filter(|standby| standby.switchover != Switchover::Unavailable)?;
    let is_open = state.node(standby.node)?.scheduling == Scheduling::Enabled;
    is_open.then_some(standby.node)
}

/// The VMs whose standby is on `node`, and whether another node could take each now.
#[must_use]
pub fn drained_standbys(state: &State, node: NodeId) -> Vec<(&Guest, bool)> {
    let mut inventory = state.inventory().clone();
    inventory.close(node);
    let placed = state.standbys_on(node).map(|guest| {
        let target = standby_node(state, &inventory, guest);
        if let Some(target) = target {
            reserve_standby(&mut inventory, guest, target);
        }
        (guest, target.is_some())
    });
    placed.collect()
}

/// Why no node can take a VM's standby, if none can. The closest fit comes first.
pub(crate) fn standby_obstacle(state: &State, guest: &Guest) -> Option<CodedError> {
    let inventory = state.inventory();
    let demand = standby_demand(state, inventory, guest);
    if Scheduler::new().choose(inventory, &demand).is_some() {
        return None;
    }
    let others = state
        .hosts()
        .filter(|node| guest.ownership.hosts().all(|own| own != node.id));
    let mut rejected: Vec<_> = others
        .map(|node| (node, check(state, inventory, &demand, node)))
        .collect();
    rejected.sort_by_key(|(node, reasons)| (!demand.has_volumes_on(node.id), reasons.len()));
    let text = format!(
        "no other node can take the standby of VM {}",
        guest.meta.name
    );
    let mut error = CodedError::new(ErrorCode::Unschedulable, text);
    for (node, reasons) in rejected.iter().take(limits::MAX_BLOCKERS) {
        let cause = format!("node {}: {}", node.meta.name, Rejection::join(reasons));
        error.causes.push(cause);
    }
    let mut replicas = state
        .replicated_volumes(guest)
        .flat_map(|(_, found)| &found.replicas);
    let is_copying = replicas.any(|one| one.sync == SyncState::New);
    let fix = rejected.first().and_then(|(node, reasons)| {
        match demand.has_volumes_on(node.id) && !is_copying {
            true => reasons.first()?.remedy(&node.meta.name),
            false => Some(
                "wait until another node has in-sync replicas; see `godwit volume list`".into(),
            ),
        }
    });
    Some(truncate_error(
        error.with_fix(fix.unwrap_or_else(|| "add a node".into())),
    ))
}
