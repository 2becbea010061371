//! A guest is taken from its owner without the owner's consent only when the leases of all nodes
//! that may run it have lapsed.

use godwit_proto::cluster::{NodeState, Owner};

use crate::state::State;

pub(super) fn check(before: &State, after: &State) -> Vec<String> {
    let mut wrong = Vec::new();
    for guest in after.guests() {
        let Some(earlier) = before.guest(guest.id) else {
            continue;
        };
        let Owner::Node { node, epoch } = guest.ownership.owner else {
            continue;
        };
        let fresh = epoch > earlier.ownership.highest;
        // The source of a migration takes the guest back when its target reports that it never ran
        // it.
        let taken_back = matches!(earlier.ownership.owner, Owner::Moving(handoff)
            if handoff.source == node);
        // The owner has reported that the process has ended.
        let has_left_rescue = earlier.controls.rescue.is_some() && guest.controls.rescue.is_none();
        let rebooted = (earlier.controls.is_rebooting || has_left_rescue)
            && earlier.ownership.hosts().eq([node]);
        if !fresh || taken_back || rebooted {
            continue;
        }
        for (owner, _) in earlier.ownership.runners() {
            let lapsed = before
                .node(owner)
                .is_none_or(|node| node.state == NodeState::Lost);
            if !lapsed {
                wrong.push(format!(
                    "VM {} was taken from node {owner}, which still holds its lease",
                    guest.meta.name
                ));
            }
        }
    }
    wrong
}
