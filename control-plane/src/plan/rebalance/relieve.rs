//! Moves VMs away from the nodes on which they wait for CPUs or memory.

use std::collections::BTreeSet;

use godwit_proto::cluster::MoveReason;
use godwit_proto::id::{GuestId, NodeId};

use super::board::{Board, Vm};

/// The least gain that is worth a migration, in CPUs. Smaller differences are noise.
const MIN_GAIN: f64 = 0.06;
/// A migration must also end this share of the waiting on its source. Otherwise an overloaded cluster would chase noise.
const MIN_SHARE: f64 = 0.1;
/// How long a gain is assumed to last, in seconds.
const HORIZON_S: f64 = 600.0;
/// How many times its cost a migration must gain in that time.
const MARGIN: f64 = 2.0;
/// The number of targets that are compared for each VM, besides those with its replicas.
const TARGETS: usize = 2;
/// The most nodes that get a note.
const MAX_NOTES: usize = 8;

pub(super) fn relieve(board: &mut Board<'_>) {
    let mut sources: Vec<NodeId> = board
        .hosts
        .iter()
        .filter(|(_, host)| host.is_settled)
        .map(|(node, _)| *node)
        .collect();
    let (mut rejected, mut notes) = (BTreeSet::new(), 0);
    while !board.is_full() {
        let waits = sources
            .iter()
            .map(|node| board.hosts[node].cpu_wait() + board.hosts[node].memory_wait);
        let worst = waits.enumerate().max_by(|a, b| a.1.total_cmp(&b.1));
        let Some((index, wait)) = worst.filter(|(_, wait)| *wait >= MIN_GAIN) else {
            break;
        };
        let source = sources[index];
        let Some((vm, target)) =
            best_move(board, source, MIN_GAIN.max(MIN_SHARE * wait), &rejected)
        else {
            sources.swap_remove(index);
            notes += 1;
            if notes <= MAX_NOTES {
                board.notes.push(note(board, source, wait));
            }
            continue;
        };
        let (cpu, memory) = board.hosts[&source].relief(&vm);
        let (name, load) = (board.name(source), board.loads.nodes[&source]);
        let (reason, detail) = match cpu >= memory {
            true => (
                MoveReason::CpuWait,
                format!("VMs on {name} wait for {:.2} CPUs", load.cpu_wait),
            ),
            false => (
                MoveReason::MemoryPressure,
                format!(
                    "VMs on {name} lose {:.2} CPUs to memory pressure",
                    load.memory_wait
                ),
            ),
        };
        if !board.push(&vm, target, reason, detail) {
            rejected.insert(vm.guest.id);
        }
    }
    let unsettled = board
        .hosts
        .values()
        .filter(|host| host.is_measured && !host.is_settled)
        .count();
    if unsettled > 0 {
        board.notes.push(format!(
            "the load of {unsettled} nodes is being measured again after a migration"
        ));
    }
}

/// The migration from `source` whose gain exceeds its cost by the most.
fn best_move<'a>(
    board: &mut Board<'a>,
    source: NodeId,
    min_gain: f64,
    rejected: &BTreeSet<GuestId>,
) -> Option<(Vm<'a>, NodeId)> {
    let host = board.hosts[&source];
    let vms = board
        .movable(source)
        .into_iter()
        .filter(|vm| vm.is_measured && !rejected.contains(&vm.guest.id));
    let bounded = vms.map(|vm| {
        let (cpu, memory) = host.relief(&vm);
        (vm, cpu + memory, cpu + memory - board.least_harm(&vm))
    });
    let mut vms: Vec<_> = bounded.filter(|(.., bound)| *bound >= min_gain).collect();
    vms.sort_by(|a, b| b.2.total_cmp(&a.2));
    let (mut best, mut best_value) = (None, 0.0);
    for (vm, relief, bound) in vms {
        if bound * HORIZON_S <= best_value {
            break;
        }
        for target in board.targets(&vm, TARGETS, |_, host| host.is_measured) {
            let gain = relief - board.hosts[&target].harm(&vm);
            let value = gain * HORIZON_S - MARGIN * board.cost(&vm, target);
            if gain >= min_gain && value > best_value {
                (best, best_value) = (Some((vm, target)), value);
            }
        }
    }
    best
}

fn note(board: &Board<'_>, node: NodeId, wait: f64) -> String {
    let held = match board.held(node) {
        (0, 0) => String::new(),
        (pinned, cooling) => format!(" (pinned: {pinned}, in their cooldown: {cooling})"),
    };
    format!(
        "VMs on {} will still wait for {wait:.2} CPUs: no other migration gains clearly more than it costs{held}",
        board.name(node)
    )
}
