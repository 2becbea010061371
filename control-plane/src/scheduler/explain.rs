//! Explains the placement of a guest: why a node was chosen, why others were not, and what would
//! help.

use std::collections::BTreeMap;

use godwit_proto::cluster::{Guest, Strategy};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;

use super::choose::{Scheduler, follows, preferred};
use super::demand::{Demand, Purpose};
use super::filter::{Rejection, check};
use super::host::WHOLE;
use super::inventory::Inventory;
use super::set::Slot;
use crate::state::State;

/// The maximum number of remedies in an explanation.
const MAX_REMEDIES: usize = 5;
/// The maximum number of changes in one remedy.
const MAX_AGAINST: usize = 6;

/// The placement of a guest, with the verdict on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The guest's name.
    pub guest: String,
    /// The strategy that decides between suitable nodes.
    pub strategy: Strategy,
    /// The chosen node, if any.
    pub chosen: Option<NodeId>,
    /// All nodes, by id.
    pub nodes: Vec<NodeVerdict>,
    /// If no node was chosen: changes that would make the guest fit, the smallest first.
    pub remedies: Vec<String>,
}

/// The verdict on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeVerdict {
    /// The node.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// The verdict.
    pub verdict: Verdict,
}

/// The result of checking one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The node is the best one.
    Chosen(Score),
    /// The node could take the guest, but another one is better.
    Fits {
        /// The node's score.
        score: Score,
        /// The criterion by which the other node is better.
        behind: Behind,
    },
    /// The node cannot take the guest, for all of these reasons.
    Rejected(Vec<Rejection>),
}

/// The score of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Score {
    /// The total weight of the preferred rules that the guest would meet on the node. Higher is
    /// better.
    pub preference: u32,
    /// The allocated share of memory or of processors, whichever is larger, in thousandths.
    pub load_permille: u32,
    /// The difference between both shares once the guest is placed, in thousandths.
    pub skew_permille: u32,
}

/// The criterion by which the chosen node is better than another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behind {
    /// The guest failed on this node, and did not fail on the chosen one or failed there earlier.
    Failure,
    /// The node has no KVM, and the chosen one has.
    Software,
    /// The node lacks CPU features of the guest's last start, and the chosen one has them.
    CpuFeatures,
    /// The preferred rules.
    Preference,
    /// The chosen node has the VM's primary replicas or, for a migration, in-sync ones.
    Replica,
    /// The strategy.
    Strategy,
    /// Only the id.
    Id,
}

impl Explanation {
    /// The error for the user when no node can take the guest. `None` if one can.
    #[must_use]
    pub fn to_error(&self) -> Option<CodedError> {
        if self.chosen.is_some() {
            return None;
        }
        let mut counts: BTreeMap<&'static str, u32> = BTreeMap::new();
        for rejection in self.rejections() {
            *counts.entry(rejection.summary()).or_default() += 1;
        }
        let mut counts: Vec<(u32, &str)> = counts.iter().map(|(what, n)| (*n, *what)).collect();
        counts.sort_by_key(|(count, what)| (std::cmp::Reverse(*count), *what));
        let message = match self.nodes.len() {
            0 => format!(
                "cannot schedule VM {}: the cluster has no nodes",
                self.guest
            ),
            1 => format!("the only node cannot run VM {}", self.guest),
            nodes => format!("none of the {nodes} nodes can run VM {}", self.guest),
        };
        let mut error = CodedError::new(ErrorCode::Unschedulable, message);
        error.causes = match self.nodes.as_slice() {
            // With few nodes, each one is listed with all its reasons.
            nodes if nodes.len() <= 8 => told(nodes),
            _ => counts
                .iter()
                .take(16)
                .map(|(count, what)| format!("{count} {what}"))
                .collect(),
        };
        match self.remedies.is_empty() {
            true => Some(error),
            false => Some(error.with_fix(self.remedies.join("; or "))),
        }
    }

    /// The reason why the chosen node comes before the others that can take the guest, for people.
    #[must_use]
    pub fn why_chosen(&self) -> String {
        let others = self.nodes.iter();
        let others = others.filter_map(|node| match node.verdict {
            Verdict::Fits { behind, .. } => Some(behind),
            _ => None,
        });
        let others: Vec<Behind> = others.collect();
        let able = others.len() + 1;
        match self.strategy {
            _ if others.is_empty() => "the only eligible node".into(),
            _ if others.iter().all(|behind| *behind == Behind::Failure) => {
                format!(
                    "of {able} eligible nodes, the one where the VM has not failed, or failed longest ago"
                )
            }
            _ if others.iter().all(|behind| *behind == Behind::Software) => {
                format!("the only one of {able} eligible nodes that has KVM")
            }
            _ if others.iter().all(|behind| *behind == Behind::CpuFeatures) => {
                format!(
                    "the only one of {able} eligible nodes with the CPU features of the VM's last start"
                )
            }
            _ if others.contains(&Behind::Preference) => {
                format!("the best match for the preferred rules among {able} eligible nodes")
            }
            _ if others.contains(&Behind::Replica) => {
                "it has in-sync replicas of the VM's volumes".into()
            }
            _ if !others.contains(&Behind::Strategy) => {
                format!("tied for best among {able} eligible nodes")
            }
            Strategy::Pack => format!("the most allocated of {able} eligible nodes"),
            Strategy::Spread => format!("the least allocated of {able} eligible nodes"),
            Strategy::Balanced => {
                format!(
                    "the best CPU and memory balance among the least allocated of {able} eligible nodes"
                )
            }
        }
    }

    fn rejections(&self) -> impl Iterator<Item = &Rejection> {
        self.nodes.iter().flat_map(|node| match &node.verdict {
            Verdict::Rejected(rejections) => rejections.as_slice(),
            _ => &[],
        })
    }
}

/// The reasons against each node. Nodes with the same reasons share a line.
fn told(nodes: &[NodeVerdict]) -> Vec<String> {
    let mut told: Vec<(&[Rejection], String)> = Vec::new();
    for node in nodes {
        let Verdict::Rejected(rejections) = &node.verdict else {
            continue;
        };
        match told.iter_mut().find(|(same, _)| same == rejections) {
            Some((_, names)) => *names = format!("{names}, {}", node.name),
            None => told.push((rejections, node.name.clone())),
        }
    }
    told.into_iter()
        .map(|(rejections, names)| format!("{names}: {}", Rejection::join(rejections)))
        .collect()
}

/// Explains the placement of `guest`. Agrees with [`Scheduler::choose`] but is much slower, because
/// it checks every requirement on every node.
#[must_use]
pub fn explain(
    state: &State,
    inventory: &Inventory,
    guest: &Guest,
    purpose: Purpose,
) -> Explanation {
    let demand = Demand::new(state, inventory, guest, purpose);
    let chosen = Scheduler::new().choose(inventory, &demand);
    let strategy = inventory.settings.strategy;
    let best = chosen.and_then(|node| inventory.slot(node));
    let best_order = best.map(|slot| order(inventory, &demand, slot));
    let verdict = |node| {
        let rejections = check(state, inventory, &demand, node);
        let slot = inventory.slot(node.id).filter(|_| rejections.is_empty());
        let Some((slot, best)) = slot.zip(best_order) else {
            return Verdict::Rejected(rejections);
        };
        let score = score(inventory, &demand, slot);
        if chosen == Some(node.id) {
            return Verdict::Chosen(score);
        }
        let own = order(inventory, &demand, slot);
        let behind = match () {
            () if own.0 != best.0 => Behind::Failure,
            () if own.1.0 != best.1.0 => Behind::Software,
            () if own.1 != best.1 => Behind::CpuFeatures,
            () if own.2 / 2 != best.2 / 2 => Behind::Preference,
            () if own.2 != best.2 => Behind::Replica,
            () if own.3 != best.3 => Behind::Strategy,
            () => Behind::Id,
        };
        Verdict::Fits { score, behind }
    };
    let nodes: Vec<NodeVerdict> = state
        .nodes()
        .map(|node| NodeVerdict {
            node: node.id,
            name: node.meta.name.clone(),
            verdict: verdict(node),
        })
        .collect();
    let remedies = match chosen {
        Some(_) => Vec::new(),
        None => remedies(&nodes),
    };
    Explanation {
        guest: guest.meta.name.clone(),
        strategy,
        chosen,
        nodes,
        remedies,
    }
}

/// The sort key of a node. The lowest key is the best; ties go to the lower id.
pub(super) fn order(
    inventory: &Inventory,
    demand: &Demand<'_>,
    slot: Slot,
) -> (usize, (bool, bool), i64, i64, u32) {
    let failed = demand.failed.iter().position(|failed| *failed == slot);
    let failed = failed.map_or(0, |position| position + 1);
    let load = i64::from(inventory.host(slot).load());
    let by_strategy = match inventory.settings.strategy {
        Strategy::Spread => load,
        Strategy::Pack => -load,
        Strategy::Balanced => {
            let skew = i64::from(inventory.host(slot).skew_with(demand.amount));
            (inventory.bands.band(slot) as i64) << 32 | skew
        }
    };
    let preference = 2 * i64::from(preference(inventory, demand, slot))
        + i64::from(demand.favored.contains(&slot));
    (
        failed,
        (
            inventory.has_software(slot),
            demand.loses_cpu_features(inventory, slot),
        ),
        -preference,
        by_strategy,
        inventory.bands.rank(slot),
    )
}

fn preference(inventory: &Inventory, demand: &Demand<'_>, slot: Slot) -> u32 {
    let followed =
        preferred(inventory, demand).filter(|(rule, _)| follows(inventory, rule, demand, slot));
    followed.map(|(_, weight)| u32::from(weight)).sum()
}

fn score(inventory: &Inventory, demand: &Demand<'_>, slot: Slot) -> Score {
    let permille = |share: u32| {
        let permille = u64::from(share) * 1000 / u64::from(WHOLE);
        u32::try_from(permille).unwrap_or(u32::MAX)
    };
    let host = inventory.host(slot);
    Score {
        preference: preference(inventory, demand, slot),
        load_permille: permille(host.load()),
        skew_permille: permille(host.skew_with(demand.amount)),
    }
}

/// The changes that would make the guest fit. Considers only the nodes with the fewest reasons
/// against them, and only one of several nodes with the same reasons.
fn remedies(nodes: &[NodeVerdict]) -> Vec<String> {
    let mut remedies = Vec::new();
    let mut seen: Vec<&[Rejection]> = Vec::new();
    for against in 1..=MAX_AGAINST {
        for node in nodes {
            let Verdict::Rejected(rejections) = &node.verdict else {
                continue;
            };
            if rejections.len() != against || seen.contains(&rejections.as_slice()) {
                continue;
            }
            seen.push(rejections);
            let steps = rejections
                .iter()
                .map(|rejection| rejection.remedy(&node.name));
            let Some(steps) = steps.collect::<Option<Vec<_>>>() else {
                continue;
            };
            let remedy = steps.join(", and ");
            if !remedies.contains(&remedy) {
                remedies.push(remedy);
            }
            if remedies.len() == MAX_REMEDIES {
                return remedies;
            }
        }
        if !remedies.is_empty() {
            break;
        }
    }
    remedies
}
