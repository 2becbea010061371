//! A node that gets a guest gets it with a new epoch: one above all that were given out, or the one
//! that was reserved for this node.

use godwit_proto::cluster::{Owner, Window};

use crate::state::State;

pub(super) fn check(before: &State, after: &State) -> Vec<String> {
    let mut wrong = Vec::new();
    for guest in after.guests() {
        let Some(earlier) = before.guest(guest.id) else {
            if guest.ownership.runners().next().is_some() {
                wrong.push(format!(
                    "VM {} was already running when it was created",
                    guest.meta.name
                ));
            }
            continue;
        };
        let armed = earlier.standby().filter(|standby| standby.is_armed);
        let earlier = earlier.ownership;
        for (node, epoch) in guest.ownership.runners() {
            let ran = earlier.runners().any(|runner| runner == (node, epoch));
            let reserved = matches!(earlier.owner, Owner::Moving(handoff)
                if handoff.window == Window::Closed
                    && (handoff.target, handoff.successor) == (node, epoch))
                || armed.is_some_and(|standby| (standby.node, standby.epoch) == (node, epoch));
            if !ran && !reserved && epoch <= earlier.highest {
                wrong.push(format!(
                    "VM {} was assigned to node {node} with epoch {epoch}, but epoch {} was already issued",
                    guest.meta.name, earlier.highest
                ));
            }
        }
        let epochs: Vec<_> = guest.ownership.runners().map(|(_, epoch)| epoch).collect();
        if epochs.iter().any(|epoch| *epoch > guest.ownership.highest) || !epochs.is_sorted() {
            wrong.push(format!(
                "VM {} has invalid epochs {epochs:?}",
                guest.meta.name
            ));
        }
    }
    wrong
}
