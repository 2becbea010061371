//! Frees capacity on a node for a VM that fits nowhere.

use godwit_proto::cluster::{FailoverPolicy, Guest, MoveReason, RuleKind};
use godwit_proto::id::NodeId;

use super::board::{Board, Vm};
use crate::scheduler::{Amount, Demand, Inventory, Purpose, Scheduler};

/// The most migrations for one VM.
const MAX_EVICTIONS: usize = 8;
/// The most nodes that are tried.
const MAX_NODES: usize = 6;

/// A node that suits a VM, and the capacity that it lacks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gap {
    node: NodeId,
    lacking: Amount,
}

/// The nodes on which a VM is closest to fitting.
pub(super) fn gaps(inventory: &Inventory, demand: &Demand<'_>, guest: &Guest) -> Vec<Gap> {
    let mut gaps = all_gaps(inventory, demand, guest);
    gaps.truncate(MAX_NODES);
    gaps
}

fn all_gaps(inventory: &Inventory, demand: &Demand<'_>, guest: &Guest) -> Vec<Gap> {
    let (needed, mut scheduler) = (Amount::of_guest(&guest.template), Scheduler::new());
    let candidates = scheduler.candidates(inventory, demand);
    let gap = |node| Gap {
        node,
        lacking: inventory.lacking(node, needed),
    };
    let mut gaps: Vec<Gap> = candidates.suitable().map(gap).collect();
    gaps.sort_by(|a, b| {
        share(a.lacking, needed)
            .total_cmp(&share(b.lacking, needed))
            .then(a.node.cmp(&b.node))
    });
    gaps
}

/// Plans the fewest migrations after which `guest` can start.
pub(super) fn for_start(board: &mut Board<'_>, guest: &Guest, only: Option<NodeId>) {
    let demand = Demand::new(board.state, &board.inventory, guest, Purpose::Start);
    let mut gaps = all_gaps(&board.inventory, &demand, guest);
    gaps.retain(|gap| only.is_none_or(|node| node == gap.node));
    let detail = format!("frees capacity for VM {}", guest.meta.name);
    // The VM would have to follow a partner to its new node.
    let rules = board.state.rules().filter(|rule| {
        matches!(rule.kind, RuleKind::Affinity(_)) && guest.labels().matches(&rule.guests)
    });
    let selectors: Vec<_> = rules.map(|rule| &rule.guests).collect();
    let partners = board.state.guests().filter(|other| {
        selectors
            .iter()
            .any(|selector| other.labels().matches(selector))
    });
    board.staying.extend(partners.map(|other| other.id));
    let trials = gaps.into_iter().take(MAX_NODES).filter_map(|gap| {
        let moves = evict(board, gap, None, MoveReason::MakeRoom, &detail).then(|| board.len());
        board.truncate(0);
        Some((moves?, gap))
    });
    if let Some((_, gap)) = trials.min_by_key(|(moves, _)| *moves)
        && !evict(board, gap, None, MoveReason::MakeRoom, &detail)
    {
        board.truncate(0);
    }
}

/// Moves VMs away until the gap is closed, and returns whether it is. If not, the caller undoes the moves. With `only`, VMs
/// without failover move to that node.
pub(super) fn evict(
    board: &mut Board<'_>,
    gap: Gap,
    only: Option<NodeId>,
    reason: MoveReason,
    detail: &str,
) -> bool {
    let (mut lacking, first) = (gap.lacking, board.len());
    let mut vms = board.movable(gap.node);
    vms.retain(|vm| only.is_none() || vm.guest.failover == FailoverPolicy::Never);
    while lacking != Amount::default() && board.len() < first + MAX_EVICTIONS {
        // The VM that leaves the least lacking, and of those the smallest.
        let key = |vm: &Vm<'_>| {
            let amount = Amount::of_guest(&vm.guest.template);
            (share(lacking.minus(amount), lacking), amount.memory_mib)
        };
        let best = vms
            .iter()
            .map(key)
            .enumerate()
            .min_by(|(_, a), (_, b)| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        let Some((index, _)) = best else {
            return false;
        };
        let vm = vms.swap_remove(index);
        let targets = board.targets(&vm, 1, |node, _| only.is_none_or(|only| only == node));
        if targets
            .first()
            .is_some_and(|target| board.push(&vm, *target, reason, detail.into()))
        {
            lacking = lacking.minus(Amount::of_guest(&vm.guest.template));
        }
    }
    lacking == Amount::default()
}

/// How large `part` is in relation to `whole`, summed over memory and CPUs.
fn share(part: Amount, whole: Amount) -> f64 {
    part.memory_mib as f64 / whole.memory_mib.max(1) as f64
        + part.cpu_milli as f64 / whole.cpu_milli.max(1) as f64
}
