//! The index for placement: the free capacity of each node, and for each feature that a guest can
//! require, the set of nodes that have it.
//!
//! The inventory is derived from the [`State`](crate::state::State) and updated with each change. A
//! test rebuilds it and compares. Plans use a copy to try out placements.
//!
//! Cost, with N nodes: placing or removing a guest takes O(log N) for each rule that applies to it.
//! Adding, removing or changing a node takes O(N).

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::cluster::{
    CpuBaseline, CpuLevel, Fault, Guest, Node, NodeProcessor, NodeState, Owner, PlacementRule,
    Scheduling, Settings,
};
use godwit_proto::id::{BaselineId, GuestId, NetworkId, NodeId, PoolId, RuleId};

use super::bands::Bands;
use super::cpu::TargetCpu;
use super::host::{Amount, Host};
use super::ports::Ports;
use super::rules::{Domain, IndexedRule, Rules};
use super::set::{NodeSet, Slot};
use super::space::Space;

/// The index of the cluster's nodes for placement.
#[derive(Clone, Debug)]
pub struct Inventory {
    pub(super) settings: Settings,
    slots: BTreeMap<NodeId, Slot>,
    free_slots: Vec<Slot>,
    ids: Vec<NodeId>,
    hosts: Vec<Host>,
    domain_of: Vec<Domain>,
    domains: Vec<NodeSet>,
    free_domains: Vec<Domain>,
    domain_names: BTreeMap<DomainName, Domain>,
    pub(super) bands: Bands,
    /// Hosts that hold a lease and are not cordoned.
    pub(super) schedulable: NodeSet,
    /// The nodes that hold a lease and have conditions.
    with_conditions: BTreeSet<NodeId>,
    /// Those nodes by fault, without the faults of single VMs.
    faults: BTreeMap<Fault, NodeSet>,
    labels: BTreeMap<String, BTreeMap<String, NodeSet>>,
    pools: BTreeMap<PoolId, NodeSet>,
    networks: BTreeMap<NetworkId, NodeSet>,
    /// For each promised set of CPU features, the nodes that have all of them.
    baselines: BTreeMap<BaselineId, (CpuBaseline, NodeSet)>,
    /// For each CPU level, the nodes that have it.
    levels: [NodeSet; 3],
    /// The nodes by the CPU properties that restrict migrations.
    pub(super) cpus: BTreeMap<TargetCpu, NodeSet>,
    /// The nodes without KVM, by the maximum number of vCPUs of one guest.
    in_software: BTreeMap<u32, NodeSet>,
    pub(super) rules: Rules,
    pub(super) ports: Ports,
    /// The allocation of each standby. Placement rules and ports count only where a VM runs.
    pub(super) standbys: BTreeMap<GuestId, (Slot, Amount)>,
    migrations: u32,
    /// Empty in the state's own inventory; see [`Space::inventory`].
    pub(crate) space: Space,
}

/// The name of a failure domain: a configured name, or a node on its own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DomainName {
    Named(String),
    Node(NodeId),
}

impl Inventory {
    /// Creates the inventory of a cluster without nodes.
    #[must_use]
    pub fn new(settings: &Settings) -> Self {
        Self {
            settings: settings.clone(),
            slots: BTreeMap::new(),
            free_slots: Vec::new(),
            ids: Vec::new(),
            hosts: Vec::new(),
            domain_of: Vec::new(),
            domains: Vec::new(),
            free_domains: Vec::new(),
            domain_names: BTreeMap::new(),
            bands: Bands::new(),
            schedulable: NodeSet::new(),
            with_conditions: BTreeSet::new(),
            faults: BTreeMap::new(),
            labels: BTreeMap::new(),
            pools: BTreeMap::new(),
            networks: BTreeMap::new(),
            baselines: BTreeMap::new(),
            levels: Default::default(),
            cpus: BTreeMap::new(),
            in_software: BTreeMap::new(),
            rules: Rules::default(),
            ports: Ports::default(),
            standbys: BTreeMap::new(),
            migrations: 0,
            space: Space::default(),
        }
    }

    /// Applies new settings. `nodes` must be all nodes.
    pub fn configure<'a>(&mut self, settings: &Settings, nodes: impl Iterator<Item = &'a Node>) {
        self.settings = settings.clone();
        for node in nodes {
            if let Some(slot) = self.slot(node.id) {
                let total = Amount::allocatable(&node.capacity, settings.overcommit);
                self.hosts[slot.index()].set_total(total);
                self.load_changed(slot);
            }
        }
    }

    /// Adds or updates a node. `guests` must be the guests that have an allocation on it; they are
    /// needed when its failure domain has changed.
    pub fn set_node<'a>(&mut self, node: &Node, guests: impl Iterator<Item = &'a Guest>) {
        let known = self.slots.get(&node.id).copied();
        let slot = known.unwrap_or_else(|| self.new_slot(node.id));
        if known.is_some() {
            self.forget_facts(slot);
        }
        let name = match node.failure_domain.as_str() {
            "" => DomainName::Node(node.id),
            name => DomainName::Named(name.to_owned()),
        };
        let domain = self.domain(name);
        if known.is_none() || self.domain_of[slot.index()] != domain {
            self.set_domain(slot, domain, guests, known.is_some());
        }
        self.hosts[slot.index()].set_total(Amount::allocatable(
            &node.capacity,
            self.settings.overcommit,
        ));
        if node.state == NodeState::Ready
            && node.scheduling == Scheduling::Enabled
            && !node.is_witness()
        {
            self.schedulable.insert(slot);
        }
        if node.state == NodeState::Ready && !node.conditions.is_empty() {
            self.with_conditions.insert(node.id);
            for condition in &node.conditions {
                if condition.fault.guest().is_none()
                    || matches!(
                        condition.fault,
                        Fault::VmNetwork(_, godwit_proto::cluster::VmNetworkFault::Address)
                    )
                {
                    self.faults.entry(condition.fault).or_default().insert(slot);
                }
            }
        }
        for (key, value) in node.meta.labels.iter() {
            let values = self.labels.entry(key.to_owned()).or_default();
            values.entry(value.to_owned()).or_default().insert(slot);
        }
        for pool in &node.pools {
            self.pools.entry(*pool).or_default().insert(slot);
        }
        for network in &node.networks {
            self.networks.entry(*network).or_default().insert(slot);
        }
        for (baseline, nodes) in self.baselines.values_mut() {
            if baseline.features.missing_in(&node.cpu.features).is_empty() {
                nodes.insert(slot);
            }
        }
        for level in [CpuLevel::V2, CpuLevel::V3, CpuLevel::V4] {
            if node.cpu.level >= Some(level) {
                self.levels[level as usize].insert(slot);
            }
        }
        self.cpus
            .entry(TargetCpu::of(node))
            .or_default()
            .insert(slot);
        if let NodeProcessor::Software { max_vcpus } = node.cpu.processor
            && !node.is_witness()
        {
            self.in_software.entry(max_vcpus).or_default().insert(slot);
        }
        self.load_changed(slot);
    }

    /// Removes a node. Guests with an allocation on it must have been [removed](Self::remove_guest)
    /// first.
    pub fn remove_node(&mut self, id: NodeId) {
        let Some(slot) = self.slots.remove(&id) else {
            return;
        };
        self.forget_facts(slot);
        let domain = self.domain_of[slot.index()];
        self.leave_domain(slot, domain);
        for rule in self.rules.iter_mut() {
            rule.occupied.remove(slot);
        }
        self.bands.remove(slot);
        self.hosts[slot.index()] = Host::default();
        self.free_slots.push(slot);
        self.rank_nodes();
    }

    /// Adds a set of CPU features that guests are promised. `nodes` must be all nodes.
    pub fn add_baseline<'a>(
        &mut self,
        baseline: &CpuBaseline,
        nodes: impl Iterator<Item = &'a Node>,
    ) {
        let mut able = NodeSet::new();
        for node in nodes {
            let missing = baseline.features.missing_in(&node.cpu.features);
            if let Some(slot) = self.slot(node.id).filter(|_| missing.is_empty()) {
                able.insert(slot);
            }
        }
        self.baselines.insert(baseline.id, (baseline.clone(), able));
    }

    /// Removes a promised set of CPU features.
    pub fn remove_baseline(&mut self, id: BaselineId) {
        self.baselines.remove(&id);
    }

    /// Adds a rule. `guests` must be all guests.
    pub fn add_rule<'a>(&mut self, rule: &PlacementRule, guests: impl Iterator<Item = &'a Guest>) {
        let mut indexed = IndexedRule::new(rule.clone());
        for guest in guests.filter(|guest| guest.labels().matches(&rule.guests)) {
            for slot in self.slots_of(guest) {
                let domain = self.domain_of[slot.index()];
                indexed.add(slot, domain, &self.domains[domain.0 as usize]);
            }
        }
        self.rules.insert(indexed);
    }

    /// Removes a rule.
    pub fn remove_rule(&mut self, id: RuleId) {
        self.rules.remove(id);
    }

    /// Allocates capacity for a guest on its node, and on that of its migration or its standby.
    pub fn add_guest(&mut self, guest: &Guest) {
        let rules = self.rules.of_guest(&guest.labels());
        let amount = Amount::of_guest(&guest.template);
        let slots: Vec<Slot> = self.slots_of(guest).collect();
        for slot in &slots {
            self.hosts[slot.index()].take(amount);
            self.ports.add(guest, *slot);
            self.load_changed(*slot);
            let domain = self.domain_of[slot.index()];
            for id in &rules {
                if let Some(rule) = self.rules.get_mut(*id) {
                    rule.add(*slot, domain, &self.domains[domain.0 as usize]);
                }
            }
        }
        if let Some(slot) = guest.standby().and_then(|standby| self.slot(standby.node)) {
            self.standbys.insert(guest.id, (slot, amount));
            self.hosts[slot.index()].take(amount);
            self.load_changed(slot);
        }
        if is_moving(guest) {
            self.migrations += 1;
            for slot in slots {
                self.hosts[slot.index()].migrations += 1;
            }
        }
    }

    /// Undoes [`add_guest`](Self::add_guest) of the same guest.
    pub fn remove_guest(&mut self, guest: &Guest) {
        let rules = self.rules.of_guest(&guest.labels());
        let amount = Amount::of_guest(&guest.template);
        let slots: Vec<Slot> = self.slots_of(guest).collect();
        for slot in &slots {
            self.hosts[slot.index()].give_back(amount);
            self.ports.remove(guest, *slot);
            self.load_changed(*slot);
            let domain = self.domain_of[slot.index()];
            for id in &rules {
                if let Some(rule) = self.rules.get_mut(*id) {
                    rule.remove(*slot, domain, &self.domains[domain.0 as usize]);
                }
            }
        }
        if let Some((slot, amount)) = self.standbys.remove(&guest.id) {
            self.hosts[slot.index()].give_back(amount);
            self.load_changed(slot);
        }
        if is_moving(guest) {
            self.migrations -= 1;
            for slot in slots {
                self.hosts[slot.index()].migrations -= 1;
            }
        }
    }

    /// Adds `change` to the number of migrations of both nodes and the cluster. A stopped VM has no allocation to count by.
    pub(crate) fn count_offline_migration(&mut self, nodes: [NodeId; 2], change: i32) {
        self.migrations = self.migrations.saturating_add_signed(change);
        for slot in nodes.map(|node| self.slot(node)).into_iter().flatten() {
            let count = &mut self.hosts[slot.index()].migrations;
            *count = count.saturating_add_signed(change);
        }
    }

    /// Places nothing more on a node, in plans for the time when it is gone or drained.
    pub fn close(&mut self, node: NodeId) {
        if let Some(slot) = self.slot(node) {
            self.schedulable.remove(slot);
        }
    }

    /// Undoes [`close`](Self::close) of a node that was open.
    pub fn open(&mut self, node: NodeId) {
        if let Some(slot) = self.slot(node) {
            self.schedulable.insert(slot);
        }
    }

    /// Whether guests can be placed on a node.
    #[must_use]
    pub fn is_open(&self, node: NodeId) -> bool {
        self.slot(node)
            .is_some_and(|slot| self.schedulable.contains(slot))
    }

    pub(crate) fn with_conditions(&self) -> impl Iterator<Item = NodeId> {
        self.with_conditions.iter().copied()
    }

    /// Each node that reports a lossy link, and its peer.
    pub(crate) fn lossy_links(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        let links = self.faults.iter().filter_map(|(fault, nodes)| match fault {
            Fault::Link(peer) => Some(nodes.iter().map(|slot| (self.id(slot), *peer))),
            _ => None,
        });
        links.flatten()
    }

    pub(super) fn faults(&self) -> impl Iterator<Item = (Fault, &NodeSet)> {
        self.faults.iter().map(|(fault, nodes)| (*fault, nodes))
    }

    /// Lifts the limit on migrations, in plans that leave open when each migration happens.
    pub fn unlimited(&mut self) {
        self.settings.migrations_per_node = u32::MAX;
        self.settings.migrations_per_cluster = u32::MAX;
    }

    /// The number of migrations in progress.
    #[must_use]
    pub fn migrations(&self) -> u32 {
        self.migrations
    }

    /// The number of migrations that a node takes part in.
    #[must_use]
    pub fn migrations_of(&self, node: NodeId) -> u32 {
        self.slot(node).map_or(0, |slot| self.host(slot).migrations)
    }

    /// The number of guests with an allocation on a node, including standbys and those that are migrating to it.
    #[must_use]
    pub fn guests_on(&self, node: NodeId) -> u32 {
        self.slot(node).map_or(0, |slot| self.host(slot).guests)
    }

    /// The free capacity of a node.
    #[must_use]
    pub fn free(&self, node: NodeId) -> Option<Amount> {
        Some(self.host(self.slot(node)?).free())
    }

    /// The capacity that must be freed on a node before `amount` fits.
    pub(crate) fn lacking(&self, node: NodeId, amount: Amount) -> Amount {
        let host = self.slot(node).map(|slot| self.host(slot));
        host.map_or(amount, |host| host.used.plus(amount).minus(host.total))
    }

    /// The larger of a node's allocated shares of memory and processors, relative to
    /// [`WHOLE`](super::WHOLE).
    #[must_use]
    pub fn load(&self, node: NodeId) -> Option<u32> {
        Some(self.host(self.slot(node)?).load())
    }

    /// The nodes, by id.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = NodeId> + '_ {
        self.slots.keys().copied()
    }

    /// The content as text, with names instead of slots. Two inventories of the same cluster have
    /// the same text, however they were built.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        let names = |set: &NodeSet| {
            let mut ids: Vec<NodeId> = set.iter().map(|slot| self.id(slot)).collect();
            ids.sort_unstable();
            let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
            ids.join(" ")
        };
        let mut lines = vec![format!("{} migrations", self.migrations)];
        for (id, slot) in &self.slots {
            let (host, domain) = (self.host(*slot), self.domain_at(*slot));
            lines.push(format!(
                "{id}: {:?} of {:?}, {} guests, {} migrations, load {} in band {}, rank {}",
                host.used,
                host.total,
                host.guests,
                host.migrations,
                self.bands.load(*slot),
                self.bands.band(*slot),
                self.bands.rank(*slot),
            ));
            lines.push(format!("{id} with {}", names(self.domain_members(domain))));
        }
        lines.push(format!("schedulable: {}", names(&self.schedulable)));
        lines.push(format!("with conditions: {:?}", self.with_conditions));
        lines.extend(
            self.faults()
                .map(|(fault, set)| format!("{fault:?}: {}", names(set))),
        );
        for (key, values) in &self.labels {
            let values = values.iter();
            lines.extend(values.map(|(value, set)| format!("{key}={value}: {}", names(set))));
        }
        let pools = self.pools.iter();
        lines.extend(pools.map(|(id, set)| format!("pool {id}: {}", names(set))));
        let networks = self.networks.iter();
        lines.extend(networks.map(|(id, set)| format!("network {id}: {}", names(set))));
        let baselines = self.baselines.iter();
        lines.extend(baselines.map(|(id, (_, set))| format!("baseline {id}: {}", names(set))));
        let levels = self.levels.iter().enumerate();
        lines.extend(levels.map(|(level, set)| format!("level {level}: {}", names(set))));
        let cpus = self.cpus.iter();
        lines.extend(cpus.map(|(cpu, set)| format!("{cpu:?}: {}", names(set))));
        let in_software = self.in_software.iter();
        lines.extend(
            in_software
                .map(|(most, set)| format!("in software, up to {most} vCPUs: {}", names(set))),
        );
        lines.extend(self.ports.describe(|slot| self.id(slot)));
        let rules = self.rules.iter();
        lines.extend(rules.map(|rule| {
            let (id, members) = (rule.rule.id, rule.members);
            format!("rule {id}: {members} guests, {}", names(&rule.occupied))
        }));
        lines
    }

    /// The number of slots that were ever used.
    pub(super) fn slots(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn slot(&self, node: NodeId) -> Option<Slot> {
        self.slots.get(&node).copied()
    }

    pub(super) fn id(&self, slot: Slot) -> NodeId {
        self.ids[slot.index()]
    }

    pub(super) fn host(&self, slot: Slot) -> &Host {
        &self.hosts[slot.index()]
    }

    pub(super) fn domain_at(&self, slot: Slot) -> Domain {
        self.domain_of[slot.index()]
    }

    pub(super) fn domain_members(&self, domain: Domain) -> &NodeSet {
        &self.domains[domain.0 as usize]
    }

    pub(super) fn with_label(&self, key: &str, value: &str) -> Option<&NodeSet> {
        self.labels.get(key)?.get(value)
    }

    pub(super) fn reaching(&self, pool: PoolId) -> Option<&NodeSet> {
        self.pools.get(&pool)
    }

    pub(super) fn having(&self, network: NetworkId) -> Option<&NodeSet> {
        self.networks.get(&network)
    }

    pub(super) fn showing(&self, baseline: BaselineId) -> Option<&NodeSet> {
        self.baselines.get(&baseline).map(|(_, nodes)| nodes)
    }

    pub(super) fn at_level(&self, level: CpuLevel) -> &NodeSet {
        &self.levels[level as usize]
    }

    /// The nodes without KVM, by the maximum number of vCPUs of one guest.
    pub(super) fn in_software(&self) -> impl Iterator<Item = (u32, &NodeSet)> {
        self.in_software.iter().map(|(most, nodes)| (*most, nodes))
    }

    /// Whether a node runs its guests' vCPUs in software.
    #[must_use]
    pub fn is_in_software(&self, node: NodeId) -> bool {
        let slot = self.slot(node);
        slot.is_some_and(|slot| self.has_software(slot))
    }

    pub(super) fn has_software(&self, slot: Slot) -> bool {
        self.in_software.values().any(|nodes| nodes.contains(slot))
    }

    /// The slots of a guest's node and, if it is migrating, of its target.
    fn slots_of(&self, guest: &Guest) -> impl Iterator<Item = Slot> + use<> {
        let mut hosts = guest.ownership.hosts();
        let first = hosts.next().and_then(|node| self.slot(node));
        let second = hosts.next().and_then(|node| self.slot(node));
        first.into_iter().chain(second)
    }

    fn new_slot(&mut self, id: NodeId) -> Slot {
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            let slot = Slot(u32::try_from(self.ids.len()).expect("there are at most MAX_NODES"));
            self.ids.push(id);
            self.hosts.push(Host::default());
            self.domain_of.push(Domain(0));
            slot
        });
        self.ids[slot.index()] = id;
        self.slots.insert(id, slot);
        self.bands.insert(slot, 0, 0);
        self.rank_nodes();
        slot
    }

    /// Updates the ranks, so that the lower id breaks ties regardless of slots.
    fn rank_nodes(&mut self) {
        for (rank, slot) in (0..).zip(self.slots.values()) {
            self.bands.set_rank(*slot, rank);
        }
    }

    /// Removes a slot from all sets of node properties.
    fn forget_facts(&mut self, slot: Slot) {
        self.with_conditions.remove(&self.id(slot));
        self.schedulable.remove(slot);
        let labels = self.labels.values_mut().flat_map(BTreeMap::values_mut);
        labels
            .chain(self.pools.values_mut())
            .chain(self.networks.values_mut())
            .chain(self.faults.values_mut())
            .chain(self.baselines.values_mut().map(|(_, nodes)| nodes))
            .chain(&mut self.levels)
            .chain(self.cpus.values_mut())
            .chain(self.in_software.values_mut())
            .for_each(|set| set.remove(slot));
        self.labels.retain(|_, values| {
            values.retain(|_, nodes| !nodes.is_empty());
            !values.is_empty()
        });
        self.pools.retain(|_, nodes| !nodes.is_empty());
        self.networks.retain(|_, nodes| !nodes.is_empty());
        self.faults.retain(|_, nodes| !nodes.is_empty());
        self.cpus.retain(|_, nodes| !nodes.is_empty());
        self.in_software.retain(|_, nodes| !nodes.is_empty());
    }

    fn domain(&mut self, name: DomainName) -> Domain {
        if let Some(domain) = self.domain_names.get(&name) {
            return *domain;
        }
        let domain = self.free_domains.pop().unwrap_or_else(|| {
            let count = u32::try_from(self.domains.len());
            self.domains.push(NodeSet::new());
            Domain(count.expect("there are no more domains than nodes"))
        });
        self.domain_names.insert(name, domain);
        domain
    }

    fn leave_domain(&mut self, slot: Slot, domain: Domain) {
        let members = &mut self.domains[domain.0 as usize];
        members.remove(slot);
        if members.is_empty() {
            self.domain_names.retain(|_, other| *other != domain);
            self.free_domains.push(domain);
        }
    }

    /// Moves a slot to another failure domain, together with the guests that rules count there.
    fn set_domain<'a>(
        &mut self,
        slot: Slot,
        domain: Domain,
        guests: impl Iterator<Item = &'a Guest>,
        was_in_another: bool,
    ) {
        let present: Vec<&Guest> = guests.collect();
        let before = self.domain_of[slot.index()];
        let mut moved = Vec::new();
        for guest in present {
            moved.extend(self.rules.of_guest(&guest.labels()));
        }
        if was_in_another {
            for id in &moved {
                if let Some(rule) = self.rules.get_mut(*id) {
                    rule.remove(slot, before, &self.domains[before.0 as usize]);
                }
            }
            self.leave_domain(slot, before);
        }
        self.domain_of[slot.index()] = domain;
        self.domains[domain.0 as usize].insert(slot);
        for id in &moved {
            if let Some(rule) = self.rules.get_mut(*id) {
                rule.add(slot, domain, &self.domains[domain.0 as usize]);
            }
        }
        for rule in self.rules.iter_mut() {
            rule.node_moved(slot, domain);
        }
    }

    fn load_changed(&mut self, slot: Slot) {
        self.bands.set_load(slot, self.hosts[slot.index()].load());
    }
}

/// Whether a guest is migrating.
fn is_moving(guest: &Guest) -> bool {
    matches!(guest.ownership.owner, Owner::Moving(_))
}
