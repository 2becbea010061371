//! Empties nodes, so that they can be powered off.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use godwit_proto::cluster::MoveReason;
use godwit_proto::id::NodeId;

use super::board::{Board, Host, Vm};

/// How busy packing may make a node. It leaves a margin, so that the next plan does not spread the VMs again.
const MAX_USE: f64 = 0.7;
/// The most waiting that it may cause, in CPUs.
const MAX_WAIT: f64 = 0.05;

pub(super) fn pack(board: &mut Board<'_>) {
    let limit = board.failover_shortage();
    let (empty, mut used): (Vec<NodeId>, Vec<NodeId>) = board
        .hosts
        .keys()
        .partition(|node| board.inventory.guests_on(**node) == 0);
    // They may be powered off, so failover cannot count on them.
    for node in empty {
        board.inventory.close(node);
    }
    used.retain(|node| board.inventory.is_open(*node));
    used.sort_by_key(|node| (board.inventory.load(*node), *node));
    let (mut emptied, mut filled) = (Vec::new(), BTreeSet::new());
    for node in used {
        if filled.contains(&node) || !board.may_check() {
            continue;
        }
        let len = board.len();
        board.inventory.close(node);
        match move_all(board, node).filter(|_| board.is_shortage_within(limit)) {
            Some(targets) => {
                filled.extend(targets);
                emptied.push(board.name(node));
            }
            None => {
                board.truncate(len);
                board.inventory.open(node);
            }
        }
    }
    if !emptied.is_empty() {
        let nodes = crate::feature_level::list(&emptied);
        board.notes.push(format!(
            "these nodes will be empty; drain them before you power them off: {nodes}"
        ));
    }
}

/// Moves every VM of `node`, and returns their targets.
fn move_all(board: &mut Board<'_>, node: NodeId) -> Option<Vec<NodeId>> {
    let mut vms = board.movable(node);
    if vms.len() < board.inventory.guests_on(node) as usize || vms.iter().any(|vm| !vm.is_measured)
    {
        return None;
    }
    vms.sort_by_key(|vm| Reverse(vm.guest.template.memory_bytes));
    let detail = format!("empties {}", board.name(node));
    let place = |vm: &Vm<'_>| {
        let targets = board.targets(vm, usize::MAX, |_, host| stays_calm(host, vm));
        let key = |node: &NodeId| {
            (
                board.cost(vm, *node).round() as u64,
                Reverse(board.inventory.load(*node)),
                *node,
            )
        };
        let target = targets.into_iter().min_by_key(key)?;
        board
            .push(vm, target, MoveReason::Pack, detail.clone())
            .then_some(target)
    };
    vms.iter().map(place).collect()
}

fn stays_calm(host: &Host, vm: &Vm<'_>) -> bool {
    let after = host.high + vm.high;
    host.is_measured && after.mean <= MAX_USE * host.cpus && after.waiting(host.cpus) <= MAX_WAIT
}
