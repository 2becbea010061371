//! Plans for the guests of lost nodes.

use godwit_proto::cluster::{FailoverPolicy, Guest, GuestCommand};

use super::{Draft, Plan, Step};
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
    guests.sort_by_key(|guest| {
        let priority = match guest.failover {
            FailoverPolicy::Never => None,
            FailoverPolicy::Restart { priority } => Some(priority),
        };
        let size = (guest.template.memory_bytes, guest.template.vcpus);
        (std::cmp::Reverse((priority, size)), guest.id)
    });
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
