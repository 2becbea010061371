//! The requirements of a guest.

use godwit_proto::cluster::{
    BootCpu, CpuChoice, CpuLevel, Guest, Labels, Owner, PoolKind, RunIntent, VmSnapshot,
};
use godwit_proto::id::{BaselineId, GuestId, NetworkId, NodeId, PoolId, RuleId};
use godwit_proto::pc::PcSupport;

use super::host::Amount;
use super::inventory::Inventory;
use super::locality::{Binding, bindings, common_nodes};
use super::ports::{Port, host_ports};
use super::set::{NodeSet, Slot};
use super::space::{LocalVolume, local_volumes};
use super::unfit::Unfit;
use crate::health;
use crate::state::State;

/// The reason for placing a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The guest is started, for the first time or again.
    Start,
    /// The guest is migrated, with the volumes that only its node has. It needs a node other than its
    /// current one, within the limits on migrations.
    Move,
    /// As [`Purpose::Move`], but all volumes stay where they are.
    MoveWithoutVolumes,
}

impl Purpose {
    /// Whether the guest is migrated.
    pub(super) const fn is_move(self) -> bool {
        matches!(self, Self::Move | Self::MoveWithoutVolumes)
    }
}

/// The requirements of a guest, collected once so that checking a node takes only a few
/// instructions.
#[derive(Clone, Debug)]
pub struct Demand<'a> {
    pub(super) guest: GuestId,
    pub(super) purpose: Purpose,
    pub(super) amount: Amount,
    /// The allocation of its standby, which any placement of the VM frees.
    standby: Option<(Slot, Amount)>,
    pub(super) vcpus: u32,
    pub(super) cpu: CpuNeed,
    pub(super) pc: PcSupport,
    /// Set only if the guest keeps its memory.
    pub(super) boot_cpu: Option<BootCpu>,
    /// The baseline of its last start, if it boots. Nodes that have it are preferred, because the guest may rely on it.
    pub(super) last_baseline: Option<BaselineId>,
    pub(super) selector: &'a Labels,
    /// If it has the disk of a backup, the nodes that may not have the key.
    pub(super) without_backup_keys: Vec<NodeId>,
    pub(super) pools: Vec<PoolId>,
    /// The local volumes, which restrict the nodes on which the VM can start.
    pub(super) bound: Vec<Binding>,
    /// The nodes that its replicas favor: the primary's for a start, and those that need no copy for a migration.
    pub(super) favored: Vec<Slot>,
    /// Cordoned or draining nodes that a failover may use, because no other node has the VM's volumes.
    pub(super) last_resort: Vec<Slot>,
    /// The volumes that its migration copies.
    pub(super) copied: Vec<LocalVolume>,
    pub(super) networks: Vec<NetworkId>,
    /// The ports that it publishes on its node.
    pub(super) ports: Vec<Port>,
    /// The placement rules that apply to the guest, by id.
    pub(super) rules: Vec<RuleId>,
    /// Nodes on which the guest is already counted by rules.
    pub(super) present: Vec<Slot>,
    /// Nodes where the guest failed since it last ran, the latest last. They are only used if no
    /// other node can take the guest.
    pub(super) failed: Vec<Slot>,
    /// The other nodes that have a fault that concerns the guest.
    pub(super) unfit: Unfit,
    /// Whether those may be used, because the guest would be no better off without them (HLT-07).
    accepts_faults: bool,
}

/// The CPU requirement of a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CpuNeed {
    /// Any CPU.
    Anything,
    /// A CPU of this level or higher.
    Level(CpuLevel),
    /// A CPU with all features that the guest was promised.
    Baseline(BaselineId),
}

impl CpuNeed {
    const fn of(baseline: Option<BaselineId>, choice: CpuChoice) -> Self {
        match (baseline, choice) {
            (Some(baseline), _) => Self::Baseline(baseline),
            (None, CpuChoice::Level(level)) => Self::Level(level),
            (None, CpuChoice::Cluster | CpuChoice::Host) => Self::Anything,
        }
    }
}

impl<'a> Demand<'a> {
    /// Collects the requirements of `guest`. The guest may differ from the state or not be part of
    /// it yet. If the state has it, the guest does not conflict with itself.
    ///
    /// Volumes that are not part of the state are ignored: a guest with such a volume is refused
    /// before it becomes part of the state.
    #[must_use]
    pub fn new(state: &State, inventory: &Inventory, guest: &'a Guest, purpose: Purpose) -> Self {
        let cannot_copy = || {
            state.runs_without_local_replica(guest)
                || health::hanging_pool(state, guest, PoolKind::Local)
                    .is_some_and(|pool| health::has_healthy_replicas(state, guest, pool))
        };
        let purpose = match purpose {
            Purpose::Move if cannot_copy() => Purpose::MoveWithoutVolumes,
            purpose => purpose,
        };
        let template = &guest.template;
        let mut pools = Vec::new();
        let mut bound = Vec::new();
        for volume in state.volumes_of(template) {
            let kind = state.pool(volume.pool).map(|pool| pool.kind);
            let is_local = kind == Some(PoolKind::Local);
            match volume.node.filter(|_| is_local && purpose != Purpose::Move) {
                Some(_) => bound.push(Binding::of(state, volume)),
                None => pools.push(volume.pool),
            }
        }
        pools.sort_unstable();
        pools.dedup();
        let mut networks: Vec<_> = template.networks.iter().map(|net| net.network).collect();
        networks.sort_unstable();
        networks.dedup();
        let is_live = purpose.is_move() && guest.ownership.owner != Owner::Nobody;
        let (needed, last_baseline) = match is_live || !state.has_level_5() {
            true => (guest.baseline, None),
            false => (None, guest.baseline),
        };
        let counted = state.guest(guest.id);
        let hosts = counted
            .into_iter()
            .flat_map(|guest| guest.ownership.hosts());
        let failed = match purpose {
            Purpose::Start => guest.observed.failed_on.as_slice(),
            Purpose::Move | Purpose::MoveWithoutVolumes => &[],
        };
        // A VM that stays stopped needs a node that suits it, but takes no capacity and no ports there.
        let stays_stopped = purpose == Purpose::Move
            && (guest.intent, guest.ownership.owner) == (RunIntent::Stopped, Owner::Nobody);
        let slot = |node: &NodeId| inventory.slot(*node);
        // Volumes of released versions have no replicas, so their log entries keep their results.
        let is_replicated = state
            .replicated_volumes(guest)
            .any(|(_, found)| found.replicas.len() > 1 || found.wanted > 1);
        let favored = match purpose {
            _ if !is_replicated => Vec::new(),
            Purpose::Start => state.volume_node(guest).into_iter().collect(),
            Purpose::Move | Purpose::MoveWithoutVolumes => {
                common_nodes(&bindings(state, guest)).collect()
            }
        };
        let is_failover =
            is_replicated && purpose == Purpose::Start && guest.intent == RunIntent::Running;
        let mut demand = Self {
            guest: guest.id,
            purpose,
            amount: match stays_stopped {
                true => Amount::default(),
                false => Amount::of_guest(template),
            },
            standby: inventory.standbys.get(&guest.id).copied(),
            vcpus: template.vcpus,
            cpu: CpuNeed::of(needed, template.cpu),
            last_baseline,
            pc: template.hardware.pc.into(),
            boot_cpu: guest.boot_cpu.filter(|_| purpose.is_move()),
            selector: &template.node_selector,
            without_backup_keys: match state
                .volumes_of(template)
                .any(|volume| volume.backup.is_some())
            {
                true => Vec::from_iter(
                    state
                        .nodes()
                        .filter(|node| !node.may_have_backup_keys())
                        .map(|node| node.id),
                ),
                false => Vec::new(),
            },
            pools,
            favored: favored.iter().filter_map(slot).collect(),
            last_resort: match is_failover {
                true => last_resort(state, inventory, &bound),
                false => Vec::new(),
            },
            bound,
            copied: match purpose {
                Purpose::Move => local_volumes(state, guest).collect(),
                Purpose::Start | Purpose::MoveWithoutVolumes => Vec::new(),
            },
            networks,
            ports: match stays_stopped {
                true => Vec::new(),
                false => host_ports(guest),
            },
            rules: inventory.rules.of_guest(&guest.labels()),
            present: hosts.filter_map(|node| inventory.slot(node)).collect(),
            failed: failed.iter().filter_map(slot).collect(),
            unfit: Unfit::default(),
            accepts_faults: false,
        };
        demand.read_health(state, inventory, guest);
        demand
    }

    fn read_health(&mut self, state: &State, inventory: &Inventory, guest: &Guest) {
        self.unfit = Unfit::of(state, inventory, guest);
        let is_own_fit = self
            .present
            .iter()
            .all(|slot| !self.unfit.nodes.contains(*slot));
        for slot in &self.present {
            self.unfit.nodes.remove(*slot);
            self.unfit.unusable.remove(*slot);
        }
        if self.unfit.nodes.is_empty()
            || self.purpose.is_move() && is_own_fit && !self.present.is_empty()
        {
            return;
        }
        let mut fit = inventory.schedulable.clone();
        self.last_resort.iter().for_each(|slot| fit.insert(*slot));
        self.present.iter().for_each(|slot| fit.remove(*slot));
        fit.subtract(&self.unfit.nodes);
        let pools = self.pools.iter().map(|id| inventory.reaching(*id));
        for needed in pools.chain(self.networks.iter().map(|id| inventory.having(*id))) {
            fit.intersect(needed.unwrap_or(&NodeSet::new()));
        }
        self.accepts_faults = match self.bound.is_empty() {
            true => fit.is_empty(),
            false => !common_nodes(&self.bound)
                .filter_map(|node| inventory.slot(node))
                .any(|slot| fit.contains(slot)),
        };
    }

    /// The nodes that cannot take the guest because of a fault.
    pub(super) fn rejected_for_faults(&self) -> Option<&NodeSet> {
        (!self.accepts_faults).then_some(&self.unfit.nodes)
    }

    /// The same requirements, except that the node may lack a network or lose packets; `None` if no node does.
    pub(crate) fn with_network_faults(&self) -> Option<Self> {
        (self.unfit.nodes.len() > self.unfit.unusable.len()).then(|| {
            let mut relaxed = self.clone();
            relaxed.unfit.nodes.copy_from(&self.unfit.unusable);
            relaxed
        })
    }

    /// Whether every node that could take the guest has a fault.
    pub(crate) const fn accepts_faults(&self) -> bool {
        self.accepts_faults
    }

    /// Rejects nodes with faults even if no other is left.
    pub(crate) const fn require_health(&mut self) {
        self.accepts_faults = false;
    }

    /// Like [`Demand::new`], for a guest that a plan has put somewhere else than the state: the guest's own ownership
    /// says where the inventory counts it.
    #[must_use]
    pub fn planned(
        state: &State,
        inventory: &Inventory,
        guest: &'a Guest,
        counted: &Guest,
        purpose: Purpose,
    ) -> Self {
        let hosts = counted.ownership.hosts();
        Self {
            present: hosts.filter_map(|node| inventory.slot(node)).collect(),
            ..Self::new(state, inventory, guest, purpose)
        }
    }

    /// The same requirements for a guest that resumes the memory of a snapshot. The CPU must fit as for a migration.
    pub(crate) fn resuming(self, state: &State, snapshot: &VmSnapshot) -> Self {
        let baseline = snapshot.baseline.filter(|id| state.baseline(*id).is_some());
        Self {
            cpu: CpuNeed::of(baseline, snapshot.template.cpu),
            boot_cpu: snapshot.boot_cpu,
            ..self
        }
    }

    /// The same requirements, as if the guest booted with the CPU model `choice` instead of keeping its CPU.
    pub(crate) fn with_new_cpu(self, choice: CpuChoice) -> Self {
        Self {
            cpu: CpuNeed::of(None, choice),
            boot_cpu: None,
            ..self
        }
    }

    /// Whether the guest would lose CPU features that it has had.
    pub(super) fn loses_cpu_features(&self, inventory: &Inventory, slot: Slot) -> bool {
        let able = self.last_baseline.and_then(|id| inventory.showing(id));
        able.is_some_and(|able| !able.contains(slot))
    }

    /// The same requirements without the published ports; `None` if there are none.
    #[must_use]
    pub fn without_ports(self) -> Option<Self> {
        let has_ports = !self.ports.is_empty();
        has_ports.then_some(Self {
            ports: Vec::new(),
            ..self
        })
    }

    /// The capacity that must be free on a node.
    pub(super) fn amount_on(&self, slot: Slot) -> Amount {
        match self.standby {
            Some((own, held)) if own == slot => self.amount.minus(held),
            _ => self.amount,
        }
    }

    /// Makes `node` the last choice.
    pub(crate) fn avoid(&mut self, inventory: &Inventory, node: NodeId) {
        let slot = inventory.slot(node);
        self.failed.retain(|other| Some(*other) != slot);
        self.failed.extend(slot);
    }

    /// Prefers nodes outside the VM's failure domain.
    pub(crate) fn avoid_own_domain(&mut self, inventory: &Inventory) {
        for slot in &self.present {
            self.failed
                .extend(inventory.domain_members(inventory.domain_at(*slot)).iter());
        }
    }

    /// The nodes that a migration leaves: those of the VM, or that of its volumes if it is stopped.
    pub(super) fn sources(&self, inventory: &Inventory) -> impl Iterator<Item = Slot> {
        let volume = self.copied.first().filter(|_| self.present.is_empty());
        self.present
            .iter()
            .copied()
            .chain(volume.and_then(|volume| inventory.slot(volume.node)))
    }

    /// The same requirements, as if every node had the VM's local volumes.
    pub(crate) fn unbound(self) -> Self {
        Self {
            bound: Vec::new(),
            last_resort: Vec::new(),
            accepts_faults: false,
            ..self
        }
    }

    /// Replaces the locations of the local volumes, to simulate a failover.
    pub(crate) fn bind_for_failover(
        &mut self,
        state: &State,
        inventory: &Inventory,
        bound: Vec<Binding>,
    ) {
        // A VM that restarts where nobody can reach it has not survived.
        self.require_health();
        self.last_resort = last_resort(state, inventory, &bound);
        self.bound = bound;
    }

    /// Adds a pool that the node must have.
    pub(crate) fn require_pool(&mut self, pool: PoolId) {
        if !self.pools.contains(&pool) {
            self.pools.push(pool);
        }
    }

    /// Whether the VM's local volumes allow it to start on `node`.
    pub(crate) fn has_volumes_on(&self, node: NodeId) -> bool {
        self.bound
            .iter()
            .all(|binding| binding.nodes.contains(&node))
    }

    /// Whether no node has all local volumes of the VM.
    pub(crate) fn is_stranded(&self) -> bool {
        !self.bound.is_empty() && common_nodes(&self.bound).next().is_none()
    }
}

fn last_resort(state: &State, inventory: &Inventory, bound: &[Binding]) -> Vec<Slot> {
    if common_nodes(bound).any(|node| inventory.is_open(node)) {
        return Vec::new();
    }
    let up = common_nodes(bound).filter(|node| state.holds_lease(*node));
    up.filter_map(|node| inventory.slot(node)).collect()
}
