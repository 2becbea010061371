//! Repairs what failovers and drains leave behind: violated rules, and missing failover capacity (N+1).

use godwit_proto::cluster::{MoveReason, Strength};
use godwit_proto::id::NodeId;

use super::board::Board;
use super::room::{Gap, evict, gaps};
use crate::scheduler::{Demand, Purpose};

/// A preferred rule is not worth making VMs wait for more than this many CPUs. Rebalancing could not undo it.
const MAX_HARM: f64 = 0.1;

pub(super) fn rules(board: &mut Board<'_>) {
    if board.state.rules().next().is_none() {
        return;
    }
    for node in board.hosts.keys().copied().collect::<Vec<_>>() {
        for vm in board.movable(node) {
            if board.is_full() {
                return;
            }
            let demand = Demand::new(board.state, &board.inventory, vm.guest, Purpose::Move);
            let violated = demand.violated(&board.inventory, node);
            let Some(rule) = violated
                .min_by_key(|rule| rule.strength != Strength::Required)
                .cloned()
            else {
                continue;
            };
            let is_required = rule.strength == Strength::Required;
            let mut targets = board.targets(&vm, usize::MAX, |_, host| {
                is_required || host.is_measured && host.harm(&vm) <= MAX_HARM
            });
            let meets = |node: &NodeId| {
                demand
                    .violated(&board.inventory, *node)
                    .all(|other| other.id != rule.id)
            };
            let target = targets.drain(..).find(meets);
            let detail = format!("violates placement rule {}", rule.meta.name);
            if !target.is_some_and(|target| board.push(&vm, target, MoveReason::Rule, detail))
                && is_required
                && board.notes.len() < 8
            {
                board.notes.push(format!(
                    "VM {} violates placement rule {}, but no node can take it",
                    vm.guest.meta.name, rule.meta.name
                ));
            }
        }
    }
}

/// Migrations cannot add capacity, but they can move it to where a VM would need it.
pub(super) fn failover_capacity(board: &mut Board<'_>) {
    loop {
        let shortage = board.failover_shortage();
        if shortage == 0 {
            return;
        }
        let (lost, gaps) = worst_loss(board);
        let (name, len) = (board.name(lost), board.len());
        let detail = format!("frees capacity for the VMs of {name} in case it fails (N+1)");
        // The failing node is the best place for a VM without failover: it then takes no capacity from the others.
        let mut attempts = gaps.iter().flat_map(|gap| [(gap, Some(lost)), (gap, None)]);
        let is_better = attempts.any(|(gap, only)| {
            board.truncate(len);
            board.may_check()
                && evict(board, *gap, only, MoveReason::FailoverCapacity, &detail)
                && board.is_shortage_within(shortage - 1)
        });
        if !is_better {
            board.truncate(len);
            board.notes.push(format!(
                "if {name} fails, some of its VMs cannot restart, and no migration changes that; add capacity"
            ));
            return;
        }
    }
}

/// The node whose failure leaves the most memory without a place, and where its first such VM is closest to fitting.
fn worst_loss(board: &Board<'_>) -> (NodeId, Vec<Gap>) {
    let mut losses = board.losses();
    let nodes = losses.fullest().into_iter();
    let worst = nodes
        .max_by_key(|node| losses.of(*node).missing_bytes)
        .expect("a shortage comes from a node");
    let mut found = Vec::new();
    losses.explained(worst, |inventory, demand, guest| {
        if found.is_empty() {
            found = gaps(inventory, demand, guest);
        }
    });
    (worst, found)
}
