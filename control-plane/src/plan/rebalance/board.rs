//! A rebalancing plan under construction, and the cluster as it would be afterwards.

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::cluster::{
    Guest, MigrationPhase, MigrationReason, MoveOutcome, MoveReason, NodeState, ObservedState,
    Owner, RebalanceMove, RunIntent, limits,
};
use godwit_proto::id::{GuestId, NodeId};

use super::super::horizon::Horizon;
use super::super::node_loss::Losses;
use super::loads::{Loads, demand_range};
use super::wait::Runnable;
use super::{Proposal, Request};
use crate::feature_level::list;
use crate::scheduler::{Demand, Inventory, Purpose, Scheduler, Space, local_volumes};
use crate::state::{State, VmAction, millis_between};

/// How often a plan may simulate node failures for single moves. Each time costs as much as placing thousands of VMs.
const MAX_FAILOVER_CHECKS: u32 = 24;
/// The share of its memory that a target must keep available, and that a node under pressure is assumed to lack.
const MEMORY_MARGIN: f64 = 0.05;

pub(super) struct Board<'a> {
    pub(super) state: &'a State,
    pub(super) inventory: Inventory,
    pub(super) hosts: BTreeMap<NodeId, Host>,
    pub(super) notes: Vec<String>,
    pub(super) loads: &'a Loads,
    request: Request,
    space: &'a Space,
    scheduler: Scheduler,
    /// The VMs that the plan moves, with their new owners.
    moved: BTreeMap<GuestId, Guest>,
    /// Each migration, with its source and target as they were before.
    moves: Vec<(RebalanceMove, [Host; 2])>,
    cooling_down: BTreeSet<GuestId>,
    /// Further VMs that the plan must not move.
    pub(super) staying: BTreeSet<GuestId>,
    /// The nodes that can take VMs, those with the most spare CPUs first.
    by_spare: Vec<NodeId>,
    /// [`Board::failover_shortage`], if it is known.
    shortage: Option<u64>,
    /// The shortage that each single move must not exceed.
    guard: Option<u64>,
    checks_left: u32,
}

/// The load of a node, with both estimates of [`demand_range`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Host {
    pub(super) cpus: f64,
    pub(super) low: Runnable,
    pub(super) high: Runnable,
    /// The share of the predicted wait that was measured.
    confidence: f64,
    pub(super) memory_wait: f64,
    /// How much memory must be freed to end that.
    lacking_bytes: f64,
    /// How much memory it can take.
    spare_bytes: f64,
    pub(super) is_measured: bool,
    /// Whether its figures show the VMs that it has now: none has arrived or left during the window.
    pub(super) is_settled: bool,
}

impl Host {
    pub(super) fn cpu_wait(&self) -> f64 {
        self.confidence * self.low.waiting(self.cpus)
    }

    /// How much less its VMs would wait for CPUs, and for memory, without `vm`.
    pub(super) fn relief(&self, vm: &Vm<'_>) -> (f64, f64) {
        let after = Self {
            low: self.low - vm.low,
            ..*self
        };
        let freed = (vm.resident_bytes / self.lacking_bytes.max(1.0)).min(1.0);
        (self.cpu_wait() - after.cpu_wait(), self.memory_wait * freed)
    }

    /// How much more VMs would wait on it with `vm`.
    pub(super) fn harm(&self, vm: &Vm<'_>) -> f64 {
        (self.high + vm.high).waiting(self.cpus) - self.high.waiting(self.cpus)
    }

    fn has_memory_for(&self, vm: &Vm<'_>) -> bool {
        !self.is_measured || self.memory_wait <= 0.0 && vm.resident_bytes <= self.spare_bytes
    }

    fn spare_cpus(&self) -> f64 {
        self.cpus - self.high.mean - self.high.variance.max(0.0).sqrt()
    }
}

/// A VM and its load.
#[derive(Clone, Copy)]
pub(super) struct Vm<'a> {
    pub(super) guest: &'a Guest,
    pub(super) node: NodeId,
    pub(super) low: Runnable,
    pub(super) high: Runnable,
    pub(super) resident_bytes: f64,
    dirty_rate: f64,
    /// Whether its figures cover the whole window.
    pub(super) is_measured: bool,
}

impl<'a> Board<'a> {
    pub(super) fn new(
        state: &'a State,
        space: &'a Space,
        loads: &'a Loads,
        request: Request,
    ) -> Self {
        let mut inventory = space.inventory(state);
        inventory.unlimited();
        let mut board = Self {
            state,
            inventory,
            hosts: BTreeMap::new(),
            notes: Vec::new(),
            loads,
            request,
            space,
            scheduler: Scheduler::new(),
            moved: BTreeMap::new(),
            moves: Vec::new(),
            cooling_down: BTreeSet::new(),
            staying: BTreeSet::new(),
            by_spare: Vec::new(),
            shortage: None,
            guard: None,
            checks_left: MAX_FAILOVER_CHECKS,
        };
        board.add_hosts();
        board.read_migrations();
        board.sort_targets();
        board
    }

    fn add_hosts(&mut self) {
        let mut unmeasured = Vec::new();
        for node in self
            .state
            .hosts()
            .filter(|node| node.state == NodeState::Ready)
        {
            let load = self.loads.nodes.get(&node.id);
            unmeasured.extend(load.is_none().then_some(node.meta.name.as_str()));
            let (is_measured, load) = (load.is_some(), load.copied().unwrap_or_default());
            let margin = node.capacity.memory_bytes as f64 * MEMORY_MARGIN;
            let spare_bytes = load.available_bytes as f64 - margin;
            let mut host = Host {
                cpus: (f64::from(node.capacity.cpus) - load.other).max(0.1),
                memory_wait: load.memory_wait,
                lacking_bytes: (margin - spare_bytes).max(margin),
                spare_bytes,
                is_measured,
                is_settled: is_measured,
                ..Host::default()
            };
            for vm in self
                .state
                .guests_on(node.id)
                .map(|guest| self.vm(guest, node.id))
            {
                (host.low, host.high) = (host.low + vm.low, host.high + vm.high);
            }
            host.confidence = (load.cpu_wait / host.low.waiting(host.cpus).max(1e-9)).min(1.0);
            self.hosts.insert(node.id, host);
            self.by_spare
                .extend(self.inventory.is_open(node.id).then_some(node.id));
        }
        if !unmeasured.is_empty() {
            self.notes.push(format!(
                "these nodes have no recent load figures, and are not balanced: {}",
                list(&unmeasured)
            ));
        }
    }

    fn read_migrations(&mut self) {
        let settings = self.state.settings().rebalance;
        for migration in self.state.migrations().filter(|found| !found.is_in_place()) {
            let ended = match migration.phase {
                MigrationPhase::Prepared | MigrationPhase::WindowOpen => self.request.now,
                MigrationPhase::Completed { at } => at,
                // A VM that cannot migrate is not tried again and again.
                MigrationPhase::Aborted { at, .. }
                    if migration.reason == MigrationReason::Rebalance =>
                {
                    at
                }
                MigrationPhase::Aborted { .. } => continue,
            };
            let age_s = millis_between(ended, self.request.now) / 1000;
            if age_s < settings.cooldown_s.into() && !self.request.ignores_cooldown {
                self.cooling_down.insert(migration.guest);
            }
            for node in [migration.source, migration.target] {
                if let Some(host) = self.hosts.get_mut(&node) {
                    host.is_settled &= age_s >= settings.window_s.into();
                }
            }
        }
    }

    fn sort_targets(&mut self) {
        let mut nodes: Vec<_> = self
            .by_spare
            .iter()
            .map(|node| (self.hosts[node].spare_cpus(), *node))
            .collect();
        nodes.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
        self.by_spare = nodes.into_iter().map(|(_, node)| node).collect();
    }

    /// A VM without figures counts as idle on a source, and as fully busy on a target.
    fn vm(&self, guest: &'a Guest, node: NodeId) -> Vm<'a> {
        let (load, template) = (self.loads.guests.get(&guest.id), &guest.template);
        Vm {
            guest,
            node,
            low: Runnable::of(
                template.vcpus,
                load.map_or(0.0, |load| demand_range(load).0),
            ),
            high: Runnable::of(
                template.vcpus,
                load.map_or(f64::MAX, |load| demand_range(load).1),
            ),
            resident_bytes: load.map_or(template.memory_bytes, |load| load.resident_bytes) as f64,
            dirty_rate: load.map_or(0, |load| load.dirty_bytes_per_second) as f64,
            is_measured: load.is_some_and(|load| load.is_complete),
        }
    }

    /// The VMs on `node` that the plan may move.
    pub(super) fn movable(&self, node: NodeId) -> Vec<Vm<'a>> {
        let guests = self
            .state
            .guests_on(node)
            .filter(|guest| self.may_move(guest));
        guests.map(|guest| self.vm(guest, node)).collect()
    }

    fn may_move(&self, guest: &Guest) -> bool {
        matches!(guest.ownership.owner, Owner::Node { .. })
            && (guest.intent, &guest.observed.state)
                == (RunIntent::Running, &ObservedState::Running)
            && !guest.tuning.pinned
            // It would be without its standby until a new one is seeded.
            && !guest.wants_standby()
            && !self.cooling_down.contains(&guest.id)
            && !self.staying.contains(&guest.id)
            && !self.moved.contains_key(&guest.id)
            && self.state.conflict(guest, VmAction::Rebalance).is_none()
    }

    /// The number of VMs on `node` that are pinned, and of those in their cooldown.
    pub(super) fn held(&self, node: NodeId) -> (usize, usize) {
        let count = |is_held: &dyn Fn(&Guest) -> bool| {
            self.state
                .guests_on(node)
                .filter(|guest| is_held(guest))
                .count()
        };
        (
            count(&|guest| guest.tuning.pinned),
            count(&|guest| self.cooling_down.contains(&guest.id)),
        )
    }

    /// The nodes to which `vm` may move and that `is_wanted` accepts: those with its replicas, then up to `limit` of those
    /// with the most spare CPUs.
    pub(super) fn targets(
        &mut self,
        vm: &Vm<'_>,
        limit: usize,
        is_wanted: impl Fn(NodeId, &Host) -> bool,
    ) -> Vec<NodeId> {
        let inventory = &self.inventory;
        let demand = Demand::new(self.state, inventory, vm.guest, Purpose::Move);
        if demand.has_companions(inventory, vm.node) {
            return Vec::new();
        }
        let violated: Vec<_> = demand
            .violated(inventory, vm.node)
            .map(|rule| rule.id)
            .collect();
        let candidates = self.scheduler.candidates(inventory, &demand);
        let is_possible = |node: &NodeId| {
            candidates.fits(*node)
                && self
                    .state
                    .check_replicas_can_migrate(vm.guest, *node)
                    .is_ok()
                && self
                    .hosts
                    .get(node)
                    .is_some_and(|host| host.has_memory_for(vm) && is_wanted(*node, host))
                && (inventory.is_in_software(vm.node) || !inventory.is_in_software(*node))
                && demand
                    .violated(inventory, *node)
                    .all(|rule| violated.contains(&rule.id))
        };
        let mut targets: Vec<_> = candidates.with_replicas().filter(is_possible).collect();
        let others = self
            .by_spare
            .iter()
            .copied()
            .filter(|node| !targets.contains(node));
        let others: Vec<_> = others.filter(is_possible).take(limit).collect();
        targets.extend(others);
        targets
    }

    /// The least harm that `vm` could do on any measured node, roughly.
    pub(super) fn least_harm(&self, vm: &Vm<'_>) -> f64 {
        let hosts = self
            .by_spare
            .iter()
            .map(|node| &self.hosts[node])
            .filter(|host| host.is_measured);
        hosts
            .take(4)
            .map(|host| host.harm(vm))
            .fold(f64::MAX, f64::min)
    }

    /// The CPU time that a migration takes from both nodes and from the VM, in seconds.
    pub(super) fn cost(&self, vm: &Vm<'_>, target: NodeId) -> f64 {
        let rates = self.request.rates;
        // Pre-copy resends what the guest writes meanwhile, until post-copy takes over.
        let memory_s = vm.resident_bytes / (rates.memory - vm.dirty_rate).max(rates.memory / 4.0);
        let disk_bytes = self.space.bytes_to_copy(self.state, vm.guest, target) as f64;
        // Encrypting and copying takes about a second per GB at each end, and the dirty log slows the guest by a tenth.
        let copied = memory_s * rates.memory + disk_bytes;
        1.0 + 2e-9 * copied + 0.1 * (vm.low.mean * memory_s + disk_bytes / rates.disk)
    }

    pub(super) fn len(&self) -> usize {
        self.moves.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.len() >= self.request.max_moves.min(limits::MAX_REBALANCE_MOVES)
    }

    /// Adds a migration, unless the plan is full or the migration would cost failover capacity. Returns whether it did.
    pub(super) fn push(
        &mut self,
        vm: &Vm<'_>,
        target: NodeId,
        reason: MoveReason,
        mut detail: String,
    ) -> bool {
        if self.is_full() {
            return false;
        }
        let before = [self.hosts[&vm.node], self.hosts[&target]];
        let [mut from, mut to] = before;
        let (cpu, memory) = from.relief(vm);
        let gain = cpu + memory - to.harm(vm);
        (from.low, from.high) = (from.low - vm.low, from.high - vm.high);
        (from.memory_wait, from.lacking_bytes) = (
            from.memory_wait - memory,
            from.lacking_bytes - vm.resident_bytes,
        );
        from.spare_bytes += vm.resident_bytes;
        (to.low, to.high) = (to.low + vm.low, to.high + vm.high);
        to.spare_bytes -= vm.resident_bytes;
        self.hosts.extend([(vm.node, from), (target, to)]);
        let moved = self.inventory.reassign(Some(vm.guest), vm.guest, target);
        self.moved.insert(moved.id, moved);
        detail.truncate(detail.floor_char_boundary(limits::MAX_MOVE_DETAIL_BYTES));
        let is_measured = from.is_measured && to.is_measured;
        let step = RebalanceMove {
            guest: vm.guest.id,
            source: vm.node,
            target,
            reason,
            detail,
            expected_gain: if is_measured {
                (gain * 1000.0).round() as i32
            } else {
                0
            },
            wait_before: self
                .loads
                .wait(vm.node)
                .zip(self.loads.wait(target))
                .map(Into::into),
            actual_gain: None,
            outcome: MoveOutcome::Pending,
        };
        self.moves.push((step, before));
        self.shortage = None;
        if self
            .guard
            .is_some_and(|limit| !self.is_shortage_within(limit))
        {
            self.truncate(self.len() - 1);
            return false;
        }
        let volumes: Vec<_> = local_volumes(self.state, vm.guest).collect();
        self.inventory.space.plan(&volumes, target);
        self.sort_targets();
        true
    }

    /// Undoes all moves after the first `len`. Their disk space stays reserved.
    pub(super) fn truncate(&mut self, len: usize) {
        if len >= self.len() {
            return;
        }
        for (step, [from, to]) in self.moves.split_off(len).into_iter().rev() {
            self.hosts.extend([(step.source, from), (step.target, to)]);
            if let (Some(moved), Some(guest)) =
                (self.moved.remove(&step.guest), self.state.guest(step.guest))
            {
                self.inventory.remove_guest(&moved);
                self.inventory.add_guest(guest);
            }
        }
        self.shortage = None;
        self.sort_targets();
    }

    /// Runs a phase. If it has cost failover capacity, repeats it and checks each migration, which is much slower.
    pub(super) fn guarded(&mut self, phase: impl Fn(&mut Self)) {
        let (limit, len, notes) = (self.failover_shortage(), self.len(), self.notes.len());
        phase(self);
        if self.failover_shortage() > limit {
            self.truncate(len);
            self.notes.truncate(notes);
            self.guard = Some(limit);
            phase(self);
            self.guard = None;
        }
    }

    /// Simulates node failures in the cluster as it would be.
    pub(super) fn losses(&self) -> Losses<'_> {
        let horizon = Horizon {
            is_settled: true,
            ..Horizon::default()
        };
        Losses::new(self.state, self.inventory.clone(), &self.moved, horizon)
    }

    /// The memory of the VMs that could not restart, summed over the failures of single nodes.
    pub(super) fn failover_shortage(&mut self) -> u64 {
        let shortage = self.shortage.unwrap_or_else(|| {
            let mut losses = self.losses();
            losses
                .fullest()
                .into_iter()
                .map(|node| losses.of(node).missing_bytes)
                .sum()
        });
        *self.shortage.insert(shortage)
    }

    /// Whether the shortage is at most `limit`. `false` once the plan has used up its checks.
    pub(super) fn is_shortage_within(&mut self, limit: u64) -> bool {
        let may_check = self.may_check();
        self.checks_left = self.checks_left.saturating_sub(1);
        self.shortage = None;
        may_check && self.failover_shortage() <= limit
    }

    pub(super) const fn may_check(&self) -> bool {
        self.checks_left > 0
    }

    pub(super) fn name(&self, node: NodeId) -> &'a str {
        self.state.node(node).map_or("", |node| &node.meta.name)
    }

    pub(super) fn finish(self) -> Proposal {
        Proposal {
            moves: self.moves.into_iter().map(|(step, _)| step).collect(),
            notes: self.notes,
        }
    }
}
