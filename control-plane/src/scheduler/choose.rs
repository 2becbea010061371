//! Chooses the best node for a guest with set operations.
//!
//! [`filter`](super::filter) makes the same decision node by node, with reasons. A test checks that
//! both agree.

use godwit_proto::cluster::{RuleKind, Scope, Strategy, Strength};
use godwit_proto::id::NodeId;

use super::candidates::Candidates;
use super::demand::{CpuNeed, Demand, Purpose};
use super::inventory::Inventory;
use super::locality::common_nodes;
use super::rules::IndexedRule;
use super::set::{NodeSet, Slot};

/// Chooses nodes for guests. Reuses its buffers between calls, and keeps no other state.
#[derive(Clone, Debug, Default)]
pub struct Scheduler {
    candidates: NodeSet,
    in_software: NodeSet,
    /// The candidates that lack CPU features of the guest's last start.
    with_older_cpu: NodeSet,
    scratch: NodeSet,
    heaviest: NodeSet,
    weights: Vec<u32>,
}

impl Scheduler {
    /// Creates a scheduler.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The best node for a guest by the cluster's strategy, or `None` if no node can take it.
    ///
    /// Nodes that can take the guest are ordered by these criteria: nodes where the guest did not
    /// fail, nodes with KVM, nodes with the CPU features of its last start, the total weight of the preferred rules that are met, the VM's replicas,
    /// the strategy, and the lower id. If only nodes are left where the guest failed, the one with the oldest
    /// failure is chosen.
    pub fn choose(&mut self, inventory: &Inventory, demand: &Demand<'_>) -> Option<NodeId> {
        self.filter(inventory, demand);
        self.require_space(inventory, demand);
        let mut failed = demand.failed.clone();
        failed.retain(|slot| self.candidates.contains(*slot));
        for slot in &failed {
            self.candidates.remove(*slot);
        }
        self.in_software.clear();
        for (_, nodes) in inventory.in_software() {
            self.in_software.unite(nodes);
        }
        self.in_software.intersect(&self.candidates);
        self.candidates.subtract(&self.in_software);
        let with_kvm = self.choose_candidate(inventory, demand);
        let chosen = with_kvm.or_else(|| {
            std::mem::swap(&mut self.candidates, &mut self.in_software);
            self.choose_candidate(inventory, demand)
        });
        chosen.or_else(|| {
            let mut failed = failed.into_iter();
            let slot = failed.find(|slot| has_room(inventory, demand, *slot))?;
            Some(inventory.id(slot))
        })
    }

    /// The nodes that could take a VM, for plans that choose among them by their own criteria.
    pub(crate) fn candidates<'a>(
        &'a mut self,
        inventory: &'a Inventory,
        demand: &'a Demand<'_>,
    ) -> Candidates<'a> {
        self.filter(inventory, demand);
        Candidates {
            inventory,
            demand,
            suitable: &self.candidates,
        }
    }

    fn choose_candidate(&mut self, inventory: &Inventory, demand: &Demand<'_>) -> Option<NodeId> {
        let Some(able) = demand.last_baseline.and_then(|id| inventory.showing(id)) else {
            return self.choose_by_weight(inventory, demand);
        };
        self.with_older_cpu.copy_from(&self.candidates);
        self.with_older_cpu.subtract(able);
        self.candidates.intersect(able);
        self.choose_by_weight(inventory, demand).or_else(|| {
            std::mem::swap(&mut self.candidates, &mut self.with_older_cpu);
            self.choose_by_weight(inventory, demand)
        })
    }

    fn choose_by_weight(&mut self, inventory: &Inventory, demand: &Demand<'_>) -> Option<NodeId> {
        if !self.weigh(inventory, demand) {
            let best = best(inventory, demand, &self.candidates);
            return best.map(|slot| inventory.id(slot));
        }
        // The first round almost always succeeds. The number of rounds is bounded by the possible
        // sums of weights.
        loop {
            let weights = self
                .candidates
                .iter()
                .map(|slot| self.weights[slot.index()]);
            let heaviest = weights.max()?;
            self.heaviest.clear();
            for slot in self.candidates.iter() {
                if self.weights[slot.index()] == heaviest {
                    self.heaviest.insert(slot);
                }
            }
            if let Some(slot) = best(inventory, demand, &self.heaviest) {
                return Some(inventory.id(slot));
            }
            self.candidates.subtract(&self.heaviest);
        }
    }

    /// Sets the candidates to the nodes that meet all requirements other than free capacity and free space.
    fn filter(&mut self, inventory: &Inventory, demand: &Demand<'_>) {
        let candidates = &mut self.candidates;
        candidates.copy_from(&inventory.schedulable);
        for slot in &demand.last_resort {
            candidates.insert(*slot);
        }
        for (most, nodes) in inventory.in_software() {
            if demand.vcpus > most {
                candidates.subtract(nodes);
            }
        }
        if let Some(vm) = &demand.boot_cpu {
            for (cpu, nodes) in &inventory.cpus {
                if cpu.check(vm).is_some() {
                    candidates.subtract(nodes);
                }
            }
        }
        if demand.pc != Default::default() {
            for (cpu, nodes) in &inventory.cpus {
                if cpu.lacks(demand.pc).next().is_some() {
                    candidates.subtract(nodes);
                }
            }
        }
        for slot in demand
            .without_backup_keys
            .iter()
            .filter_map(|node| inventory.slot(*node))
        {
            candidates.remove(slot);
        }
        let mut keep = |set: Option<&NodeSet>| match set {
            Some(set) => candidates.intersect(set),
            None => candidates.clear(),
        };
        match demand.cpu {
            CpuNeed::Anything => {}
            CpuNeed::Level(level) => keep(Some(inventory.at_level(level))),
            CpuNeed::Baseline(baseline) => keep(inventory.showing(baseline)),
        }
        for (key, value) in demand.selector.iter() {
            keep(inventory.with_label(key, value));
        }
        for pool in &demand.pools {
            keep(inventory.reaching(*pool));
        }
        for network in &demand.networks {
            keep(inventory.having(*network));
        }
        if !demand.bound.is_empty() {
            let mut only = NodeSet::new();
            common_nodes(&demand.bound)
                .filter_map(|node| inventory.slot(node))
                .for_each(|slot| only.insert(slot));
            candidates.intersect(&only);
        }
        for rule in required(inventory, demand) {
            match &rule.rule.kind {
                RuleKind::NodeAffinity { nodes } => {
                    for (key, value) in nodes.iter() {
                        match inventory.with_label(key, value) {
                            Some(set) => candidates.intersect(set),
                            None => candidates.clear(),
                        }
                    }
                }
                RuleKind::Affinity(_) if others(rule, demand) == 0 => {}
                RuleKind::Affinity(_) => {
                    candidates.intersect(neighbours(inventory, rule, demand, &mut self.scratch));
                }
                RuleKind::AntiAffinity(_) => {
                    candidates.subtract(neighbours(inventory, rule, demand, &mut self.scratch));
                }
            }
        }
        if let Some(unfit) = demand.rejected_for_faults() {
            candidates.subtract(unfit);
        }
        for (slot, _) in inventory.ports.conflicts(demand) {
            candidates.remove(slot);
        }
        if demand.purpose.is_move() {
            for slot in demand.sources(inventory) {
                candidates.remove(slot);
            }
        }
    }

    fn require_space(&mut self, inventory: &Inventory, demand: &Demand<'_>) {
        let candidates = &mut self.candidates;
        if !demand.copied.is_empty() && inventory.space.is_measured() {
            self.scratch.copy_from(candidates);
            for slot in self.scratch.iter() {
                let shortages = inventory
                    .space
                    .shortages(&demand.copied, inventory.id(slot));
                if !shortages.is_empty() {
                    candidates.remove(slot);
                }
            }
        }
    }

    /// Adds up, for each candidate, the weights of the preferred rules that the guest would meet
    /// there. They count double, so that replicas only break ties. Returns whether there is any preference.
    fn weigh(&mut self, inventory: &Inventory, demand: &Demand<'_>) -> bool {
        let mut weighed = !demand.favored.is_empty();
        if weighed {
            self.weights.clear();
            self.weights.resize(inventory.slots(), 0);
            for slot in &demand.favored {
                self.weights[slot.index()] = 1;
            }
        }
        for (rule, weight) in preferred(inventory, demand) {
            if !weighed {
                weighed = true;
                self.weights.clear();
                self.weights.resize(inventory.slots(), 0);
            }
            let mut add = |followers: &NodeSet| {
                for slot in self.candidates.iter_common(followers) {
                    self.weights[slot.index()] += 2 * u32::from(weight);
                }
            };
            match &rule.rule.kind {
                RuleKind::NodeAffinity { nodes } => {
                    let mut labels = nodes.iter();
                    let mut next = || {
                        let (key, value) = labels.next()?;
                        Some(inventory.with_label(key, value))
                    };
                    self.scratch.clear();
                    if let Some(Some(first)) = next() {
                        self.scratch.copy_from(first);
                    }
                    while let Some(set) = next() {
                        match set {
                            Some(set) => self.scratch.intersect(set),
                            None => self.scratch.clear(),
                        }
                    }
                    add(&self.scratch);
                }
                // The rule has no other guests yet, so every node meets it.
                RuleKind::Affinity(_) if others(rule, demand) == 0 => add(&self.candidates),
                RuleKind::Affinity(_) => {
                    add(neighbours(inventory, rule, demand, &mut self.scratch));
                }
                RuleKind::AntiAffinity(_) => {
                    let near = neighbours(inventory, rule, demand, &mut self.scratch);
                    self.heaviest.copy_from(&self.candidates);
                    self.heaviest.subtract(near);
                    add(&self.heaviest);
                }
            }
        }
        weighed
    }
}

/// The best of the `candidates` with enough capacity, by strategy and then by id.
fn best(inventory: &Inventory, demand: &Demand<'_>, candidates: &NodeSet) -> Option<Slot> {
    let fits = |slot: Slot| has_room(inventory, demand, slot);
    let bands = &inventory.bands;
    match inventory.settings.strategy {
        Strategy::Spread => bands.emptiest(candidates, fits),
        Strategy::Pack => bands.fullest(candidates, fits),
        Strategy::Balanced => bands.most_even(candidates, fits, |slot| {
            inventory.host(slot).skew_with(demand.amount)
        }),
    }
}

/// Whether a node has capacity for the guest and, if the guest is migrated there, for another
/// migration.
pub(super) fn has_room(inventory: &Inventory, demand: &Demand<'_>, slot: Slot) -> bool {
    let host = inventory.host(slot);
    host.fits(demand.amount_on(slot))
        && (demand.purpose == Purpose::Start
            || host.migrations < inventory.settings.migrations_per_node)
}

pub(super) fn required<'a>(
    inventory: &'a Inventory,
    demand: &'a Demand<'_>,
) -> impl Iterator<Item = &'a IndexedRule> {
    let rules = demand.rules.iter();
    rules
        .filter_map(|id| inventory.rules.get(*id))
        .filter(|rule| rule.rule.strength == Strength::Required)
}

pub(super) fn preferred<'a>(
    inventory: &'a Inventory,
    demand: &'a Demand<'_>,
) -> impl Iterator<Item = (&'a IndexedRule, u8)> {
    let rules = demand.rules.iter();
    rules
        .filter_map(|id| inventory.rules.get(*id))
        .filter_map(|rule| match rule.rule.strength {
            Strength::Required => None,
            Strength::Preferred { weight } => Some((rule, weight)),
        })
}

/// The number of other guests under the rule, on any node.
pub(super) fn others(rule: &IndexedRule, demand: &Demand<'_>) -> u32 {
    let own = u32::try_from(demand.present.len()).unwrap_or(u32::MAX);
    rule.members.saturating_sub(own)
}

/// The number of other guests under the rule on `slot`, or in its failure domain, depending on the
/// rule's scope.
pub(super) fn neighbours_at(
    inventory: &Inventory,
    rule: &IndexedRule,
    demand: &Demand<'_>,
    slot: Slot,
) -> u32 {
    let domain = inventory.domain_at(slot);
    let own = demand.present.iter().filter(|own| match rule.scope() {
        Some(Scope::Node) => **own == slot,
        Some(Scope::FailureDomain) => inventory.domain_at(**own) == domain,
        None => false,
    });
    let own = u32::try_from(own.count()).unwrap_or(u32::MAX);
    rule.together_with(slot, domain).saturating_sub(own)
}

/// Whether the guest would meet a rule on a node.
pub(super) fn follows(
    inventory: &Inventory,
    rule: &IndexedRule,
    demand: &Demand<'_>,
    slot: Slot,
) -> bool {
    match &rule.rule.kind {
        RuleKind::NodeAffinity { nodes } => nodes.iter().all(|(key, value)| {
            let set = inventory.with_label(key, value);
            set.is_some_and(|set| set.contains(slot))
        }),
        RuleKind::Affinity(_) => {
            others(rule, demand) == 0 || neighbours_at(inventory, rule, demand, slot) > 0
        }
        RuleKind::AntiAffinity(_) => neighbours_at(inventory, rule, demand, slot) == 0,
    }
}

/// All nodes on which the guest would be together with other guests of the rule.
fn neighbours<'a>(
    inventory: &Inventory,
    rule: &'a IndexedRule,
    demand: &Demand<'_>,
    scratch: &'a mut NodeSet,
) -> &'a NodeSet {
    if demand.present.is_empty() {
        return &rule.occupied;
    }
    scratch.copy_from(&rule.occupied);
    for slot in &demand.present {
        if neighbours_at(inventory, rule, demand, *slot) > 0 {
            continue;
        }
        match rule.scope() {
            Some(Scope::FailureDomain) => {
                scratch.subtract(inventory.domain_members(inventory.domain_at(*slot)));
            }
            _ => scratch.remove(*slot),
        }
    }
    scratch
}
