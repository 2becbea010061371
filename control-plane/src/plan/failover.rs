//! Plans for the guests of lost nodes.

use godwit_proto::cluster::{Guest, GuestCommand, RunIntent};

use super::node_loss::failover_order;
use super::{Draft, Plan, Step};
use crate::scheduler::{Demand, Purpose, check};
use crate::state::{State, as_restarted};

/// Plans where to start the guests of lost nodes: those of higher priority first, and larger guests
/// first within a priority, because small ones still fit when little space is left.
///
/// The plan only contains guests whose owners' leases are committed as lapsed. The leader's
/// [`LeaseTable`](crate::lease::LeaseTable) decides when a lease has lapsed.
#[must_use]
pub fn fail_over(state: &State) -> Plan {
    fail_over_except(state, |_| false)
}

/// As [`fail_over`], without the VMs that are `postponed`.
pub fn fail_over_except(state: &State, mut postponed: impl FnMut(&Guest) -> bool) -> Plan {
    let mut draft = Draft::new(state);
    let lost = state.nodes().filter(|node| !state.holds_lease(node.id));
    let mut guests: Vec<&Guest> = lost
        .flat_map(|node| state.guests_on(node.id))
        .filter(|guest| state.check_fail_over(guest).is_ok() && !postponed(guest))
        .collect();
    guests.sort_by_key(|guest| failover_order(guest));
    // A guest that was migrating between two lost nodes is listed for both.
    guests.dedup_by_key(|guest| guest.id);
    for guest in guests {
        if draft.is_full() {
            draft.plan.waiting += 1;
        } else {
            draft.boot(guest, &as_restarted(guest));
        }
    }
    draft.plan
}

/// The fenced VMs to release, because `failovers` cannot start them: those that should stop, and those that can run once their
/// disks are copied. Any other VM keeps its owner, where it continues with its memory if the node was only partitioned.
pub fn releases<'a>(state: &'a State, failovers: &'a Plan) -> impl Iterator<Item = &'a Guest> {
    let lost = state
        .nodes()
        .filter(|node| state.has_level_4() && !state.holds_lease(node.id));
    let fenced = lost
        .flat_map(|node| state.guests_on(node.id))
        .filter(|guest| state.check_fenced(guest).is_ok());
    fenced.filter(|guest| match guest.intent {
        // Only its node, or its next start, can show that a VM has let go of a shared disk.
        RunIntent::Stopped => !state.has_disk_lease(guest),
        // The other failovers may use up the capacity.
        RunIntent::Running => failovers.steps.is_empty() && could_start_after_copy(state, guest),
    })
}

/// Whether each local volume of a VM has a working replica, and some node could run the VM if it had them.
pub(super) fn could_start_after_copy(state: &State, guest: &Guest) -> bool {
    let mut volumes = state.replicated_volumes(guest).peekable();
    if volumes.peek().is_none()
        || volumes.any(|(_, found)| state.working_nodes(found).next().is_none())
    {
        return false;
    }
    let (restarted, inventory) = (as_restarted(guest), state.inventory());
    let demand = Demand::new(state, inventory, &restarted, Purpose::Start).unbound();
    state.hosts().any(|node| {
        state
            .replicated_volumes(guest)
            .all(|(_, found)| node.pools.contains(&found.pool))
            && check(state, inventory, &demand, node).is_empty()
    })
}

impl Step {
    /// The command that fails this guest over.
    #[must_use]
    pub const fn to_fail_over(self) -> GuestCommand {
        GuestCommand::FailOver {
            guest: self.guest,
            node: self.node,
        }
    }
}
