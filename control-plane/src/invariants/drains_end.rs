//! A drain ends when its node has no guests and no other node needs data from it. Every draining
//! node has a running drain operation.

use godwit_proto::cluster::{OperationKind, Scheduling};

use crate::state::State;

pub(super) fn check(state: &State) -> Vec<String> {
    let mut wrong = Vec::new();
    for node in state.nodes() {
        let Scheduling::Draining { operation } = node.scheduling else {
            continue;
        };
        let name = &node.meta.name;
        let is_empty =
            state.guests_on(node.id).next().is_none() && !state.drain_awaits_volumes(node.id);
        if is_empty && state.served_by(node.id).next().is_none() {
            wrong.push(format!("node {name} is empty but still draining"));
        }
        if state
            .operation(operation)
            .is_none_or(|o| o.state.is_finished())
        {
            wrong.push(format!("node {name} is draining without a drain operation"));
        }
    }
    for operation in state.operations().filter(|o| !o.state.is_finished()) {
        let OperationKind::Drain { node } = operation.kind;
        let scheduling = state.node(node).map(|node| &node.scheduling);
        let operation = operation.id;
        if scheduling != Some(&Scheduling::Draining { operation }) {
            wrong.push(format!(
                "operation {operation} drains a node that is not marked as draining"
            ));
        }
    }
    wrong
}
