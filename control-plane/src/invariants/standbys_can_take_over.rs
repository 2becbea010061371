//! A standby in the state has everything that its takeover needs, because the takeover checks none of it.

use godwit_proto::cluster::{Guest, RunIntent};

use crate::scheduler::bindings;
use crate::state::{State, VmAction};

pub(super) fn check(state: &State) -> Vec<String> {
    let violation = |guest: &Guest| {
        let standby = guest.controls.standby.current.as_deref()?;
        let what = if guest.standby().is_none() || standby.node == standby.primary {
            "does not follow the VM's owner from another node"
        } else if standby.epoch != guest.ownership.highest || standby.epoch <= standby.primary_epoch
        {
            "does not have the VM's highest epoch to itself"
        } else if !guest.wants_standby() || guest.intent == RunIntent::Stopped {
            "is not wanted"
        } else if !state.holds_lease(standby.node) {
            "is on a node without a lease"
        } else if bindings(state, guest)
            .iter()
            .any(|one| !one.nodes.contains(&standby.node))
        {
            "lacks an in-sync replica"
        } else if state.conflict(guest, VmAction::Standby).is_some() {
            "conflicts with an operation"
        } else {
            return None;
        };
        Some(format!("the standby of VM {} {what}", guest.meta.name))
    };
    state.guests().filter_map(violation).collect()
}
