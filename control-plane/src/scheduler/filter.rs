//! Finds all reasons why a node cannot take a guest.

use std::fmt;

use godwit_proto::cluster::{
    CpuLevel, Guest, Labels, Node, NodeProcessor, NodeState, Protocol, RuleKind, Scheduling, Scope,
};
use godwit_proto::firmware::Firmware;

use super::choose::{neighbours_at, others, required};
use super::cpu::TargetCpu;
use super::demand::{CpuNeed, Demand};
use super::inventory::Inventory;
use super::rules::IndexedRule;
use super::space::Shortage;
use crate::state::State;

/// A reason why a node cannot take a guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The node holds no lease.
    NotReady {
        /// The node's state.
        state: NodeState,
    },
    /// The node is cordoned.
    Cordoned {
        /// The reason that the user gave.
        reason: String,
    },
    /// The node is being drained.
    Draining,
    /// The node has a fault that concerns the guest.
    Unhealthy {
        /// The fault, as a phrase.
        fault: String,
    },
    /// The node has too little free memory.
    Memory {
        /// The memory that the guest needs, in MiB.
        needed_mib: u64,
        /// The free memory, in MiB.
        free_mib: u64,
    },
    /// The node has too few free processors.
    Cpu {
        /// The processors that the guest needs, in thousandths.
        needed_milli: u64,
        /// The free processors, in thousandths.
        free_milli: u64,
    },
    /// The node's CPU lacks features that the guest was promised.
    CpuFeatures {
        /// The missing features.
        missing: Vec<String>,
    },
    /// The node's CPU lacks properties that the VM got when it started.
    BootCpu {
        /// The missing properties.
        missing: Vec<String>,
    },
    /// The node's CPU is below the level that the guest needs.
    CpuLevel {
        /// The level that the guest needs.
        wanted: CpuLevel,
        /// The node's level.
        found: Option<CpuLevel>,
    },
    /// The node has no KVM, and its software processor supports fewer vCPUs than the guest has.
    SoftwareVcpus {
        /// The guest's number of vCPUs.
        needed: u32,
        /// The most vCPUs of one guest on this node.
        most: u32,
    },
    /// The node cannot provide a TPM.
    NoTpm,
    /// The node's firmware cannot enforce Secure Boot.
    NoSecureBoot,
    /// The node cannot provide Hyper-V enlightenments.
    NoHyperv,
    /// The node lacks a label of the guest's selector.
    Label {
        /// The label's key.
        key: String,
        /// The value that the selector asks for.
        wanted: String,
        /// The node's value.
        found: Option<String>,
    },
    /// The node does not reach a pool that holds a volume of the guest.
    PoolUnreachable {
        /// The pool's name.
        pool: String,
    },
    /// A local pool has too little free space for the volumes that a migration would copy to it.
    PoolSpace {
        /// The pool's name.
        pool: String,
        /// The figures.
        shortage: Shortage,
    },
    /// A volume of the guest is on the local disks of another node.
    VolumeElsewhere {
        /// The volume's name.
        volume: String,
        /// The other node's name.
        node: String,
    },
    /// The node has no in-sync replica of a volume.
    NoReplica {
        /// The volume's name.
        volume: String,
        /// Whether another node that is up has one.
        is_available: bool,
    },
    /// The node's replica of a volume is stale, and no in-sync replica works.
    OnlyStaleReplicas {
        /// The volume's name.
        volume: String,
    },
    /// The node cannot use its replica of a volume.
    ReplicaFailed {
        /// The volume's name.
        volume: String,
        /// The cause.
        reason: String,
    },
    /// The node lacks a network of the guest.
    NoNetwork {
        /// The network's name.
        network: String,
    },
    /// Another VM publishes a port of the guest on this node.
    Port {
        /// The protocol.
        protocol: Protocol,
        /// The node's port.
        port: u16,
    },
    /// A rule requires nodes with other labels.
    NodeAffinity {
        /// The rule's name.
        rule: String,
        /// The labels that the rule asks for.
        wanted: Labels,
    },
    /// A rule requires the guest to be with other guests, which are elsewhere.
    Affinity {
        /// The rule's name.
        rule: String,
        /// The scope in which the guests must be together.
        scope: Scope,
    },
    /// A rule requires the guest to be apart from a guest that is here.
    AntiAffinity {
        /// The rule's name.
        rule: String,
        /// The scope in which the guests must be apart.
        scope: Scope,
        /// The name of a guest that is here.
        guest: String,
    },
    /// The node has reached the limit on migrations.
    MigrationLimit {
        /// The limit.
        limit: u32,
    },
    /// The guest is on this node already.
    IsSource,
    /// The node is a witness.
    Witness,
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotReady {
                state: NodeState::Lost,
            } => f.write_str("its lease expired"),
            Self::NotReady { .. } => f.write_str("it has no lease yet"),
            Self::Cordoned { reason } if reason.is_empty() => f.write_str("it is cordoned"),
            Self::Cordoned { reason } => write!(f, "it is cordoned ({reason})"),
            Self::Draining => f.write_str("it is being drained"),
            Self::Unhealthy { fault } => f.write_str(fault),
            Self::Memory {
                needed_mib,
                free_mib,
            } => write!(
                f,
                "insufficient memory ({needed_mib} MiB needed, {free_mib} MiB free)"
            ),
            Self::Cpu {
                needed_milli,
                free_milli,
            } => write!(
                f,
                "insufficient CPU ({} vCPUs needed, {} free)",
                Thousandths(*needed_milli),
                Thousandths(*free_milli)
            ),
            Self::CpuFeatures { missing } => {
                write!(f, "its CPU lacks {}", missing.join(", "))
            }
            Self::BootCpu { missing } => write!(
                f,
                "its CPU lacks {}, which the running VM requires",
                missing.join(", ")
            ),
            Self::CpuLevel { wanted, found } => write!(
                f,
                "its CPU is {}, below {}",
                found.map_or("of an unknown level", CpuLevel::name),
                wanted.name()
            ),
            Self::NoTpm => f.write_str("it has no swtpm installed"),
            Self::NoSecureBoot => f.write_str("it has no firmware for Secure Boot"),
            Self::NoHyperv => f.write_str("it has no KVM with Hyper-V support"),
            Self::SoftwareVcpus { needed, most } => write!(
                f,
                "it has no KVM, and the emulator supports at most {most} vCPUs per VM ({needed} needed)"
            ),
            Self::Label { key, .. } if key == Firmware::NODE_LABEL.0 => {
                f.write_str("it has no UEFI firmware installed")
            }
            Self::Label { key, .. } if key == Firmware::BIOS_NODE_LABEL.0 => {
                f.write_str("it has no BIOS installed")
            }
            Self::Label { key, wanted, found } => match found {
                Some(found) => write!(f, "label {key} is {found}, not {wanted}"),
                None => write!(f, "it has no label {key}={wanted}"),
            },
            Self::PoolUnreachable { pool } => write!(f, "it has no access to pool {pool}"),
            Self::PoolSpace { pool, shortage } => {
                write!(f, "pool {pool} has insufficient free space ({shortage})")
            }
            Self::VolumeElsewhere { volume, node } => {
                write!(f, "volume {volume} is local to node {node}")
            }
            Self::NoReplica { volume, .. } => {
                write!(f, "it has no in-sync replica of volume {volume}")
            }
            Self::OnlyStaleReplicas { volume } => write!(
                f,
                "its replica of volume {volume} is stale, and no in-sync replica is available (see `godwit volume recover`)"
            ),
            Self::ReplicaFailed { volume, reason } => write!(
                f,
                "its replica of volume {volume} is unavailable ({reason})"
            ),
            Self::NoNetwork { network } => write!(f, "it does not have network {network}"),
            Self::Port { protocol, port } => write!(
                f,
                "another VM publishes its port {port}/{}",
                protocol.name()
            ),
            Self::NodeAffinity { rule, wanted } => {
                write!(f, "rule {rule} requires a node with {}", Selector(wanted))
            }
            Self::Affinity { rule, scope } => write!(
                f,
                "rule {rule} requires the same {} as VMs that run elsewhere",
                scope_name(*scope)
            ),
            Self::AntiAffinity { rule, scope, guest } => write!(
                f,
                "rule {rule} keeps the VM apart from VM {guest}, which is in the same {}",
                scope_name(*scope)
            ),
            Self::MigrationLimit { limit } => {
                write!(f, "it is at its limit of {limit} concurrent migrations")
            }
            Self::IsSource => f.write_str("the VM is already on this node"),
            Self::Witness => f.write_str("it is a witness, which runs no VMs"),
        }
    }
}

impl Rejection {
    /// A change that would remove this reason on `node`, or `None` if there is none.
    #[must_use]
    pub fn remedy(&self, node: &str) -> Option<String> {
        Some(match self {
            Self::NotReady { .. } => format!("bring node {node} back online"),
            Self::Cordoned { .. } => format!("uncordon node {node}"),
            Self::Draining => format!("abort the drain of node {node}"),
            Self::Unhealthy { .. } => format!("repair node {node}; see `godwit node show {node}`"),
            Self::Memory {
                needed_mib,
                free_mib,
            } => format!(
                "free {} MiB on node {node}, or reduce the VM's memory to {free_mib} MiB",
                needed_mib.saturating_sub(*free_mib)
            ),
            Self::Cpu {
                needed_milli,
                free_milli,
            } => {
                let lacks = Thousandths(needed_milli.saturating_sub(*free_milli));
                let free = format!("free {lacks} vCPUs on node {node}");
                match free_milli / 1000 {
                    0 => free,
                    vcpus => format!("{free}, or reduce the VM's vCPUs to {vcpus}"),
                }
            }
            Self::CpuFeatures { .. } | Self::CpuLevel { .. } => {
                "stop the VM and select a lower CPU profile".into()
            }
            Self::BootCpu { .. } => format!("stop the VM and start it on node {node}"),
            Self::NoTpm => format!("install the package swtpm on node {node}"),
            Self::NoSecureBoot => {
                format!("install OVMF with Secure Boot on node {node}, or use --secure-boot off")
            }
            Self::NoHyperv => "use --hyperv off".into(),
            Self::SoftwareVcpus { most, .. } => {
                format!("reduce the VM's vCPUs to {most}, or make /dev/kvm usable on node {node}")
            }
            Self::Label { key, .. } if key == Firmware::NODE_LABEL.0 => {
                format!("install {} on node {node}", Firmware::PACKAGE)
            }
            Self::Label { key, .. } if key == Firmware::BIOS_NODE_LABEL.0 => {
                format!("install {} on node {node}", Firmware::BIOS_PACKAGE)
            }
            Self::Label { key, wanted, .. } => format!("label node {node} with {key}={wanted}"),
            Self::PoolUnreachable { pool } => format!("mount pool {pool} on node {node}"),
            Self::PoolSpace { pool, shortage } => {
                format!(
                    "free {} MiB in pool {pool} on node {node}",
                    shortage.missing_mib()
                )
            }
            Self::VolumeElsewhere { node: home, .. } => {
                format!("start the VM on node {home}, or move its volumes first with `godwit vm migrate`")
            }
            Self::NoReplica {
                is_available: false,
                ..
            } => return None,
            Self::NoReplica { .. } => {
                "start the VM on a node with an in-sync replica, or move its volumes first with `godwit vm migrate`".into()
            }
            Self::OnlyStaleReplicas { volume } => {
                format!("accept the loss of newer writes with `godwit volume recover {volume} --node {node}`")
            }
            Self::ReplicaFailed { volume, .. } => {
                format!("restore the files of volume {volume} on node {node}")
            }
            Self::NoNetwork { network } => {
                format!("add the bridge for network {network} to node {node}, and allow its daemon to create tap devices; for a NAT network, see that node's log")
            }
            Self::Port { port, .. } => {
                format!("publish another port than {port}, or migrate the other VM off node {node}")
            }
            Self::NodeAffinity { rule, wanted } => format!(
                "label node {node} with {}, or change rule {rule} to preferred",
                Selector(wanted)
            ),
            Self::Affinity { rule, .. } => format!("change rule {rule} to preferred"),
            Self::AntiAffinity { rule, guest, .. } => {
                format!("migrate VM {guest} elsewhere, or change rule {rule} to preferred")
            }
            Self::MigrationLimit { .. } => format!("wait for a migration on node {node} to finish"),
            Self::IsSource | Self::Witness => return None,
        })
    }

    /// Several reasons as one phrase.
    pub(crate) fn join(reasons: &[Self]) -> String {
        Vec::from_iter(reasons.iter().map(ToString::to_string)).join(", ")
    }

    /// A text that is the same for all rejections of a kind, to count them.
    #[must_use]
    pub const fn summary(&self) -> &'static str {
        match self {
            Self::NotReady { .. } => "not ready",
            Self::Cordoned { .. } => "cordoned",
            Self::Draining => "being drained",
            Self::Unhealthy { .. } => "with a fault",
            Self::Memory { .. } => "with insufficient memory",
            Self::Cpu { .. } => "with insufficient CPU",
            Self::CpuFeatures { .. } => "without the CPU features that the VM requires",
            Self::BootCpu { .. } => "with a CPU to which the running VM cannot migrate",
            Self::CpuLevel { .. } => "with a CPU below the VM's CPU level",
            Self::NoTpm => "without swtpm",
            Self::NoSecureBoot => "without firmware for Secure Boot",
            Self::NoHyperv => "without Hyper-V support",
            Self::SoftwareVcpus { .. } => "without KVM, which this many vCPUs require",
            Self::Label { .. } => "without a required label",
            Self::PoolUnreachable { .. } => "without a required pool",
            Self::PoolSpace { .. } => "with insufficient free space in a pool",
            Self::VolumeElsewhere { .. } => "without access to a local volume",
            Self::NoReplica { .. } => "without an in-sync replica",
            Self::OnlyStaleReplicas { .. } => "with a stale replica (see `godwit volume recover`)",
            Self::ReplicaFailed { .. } => "with a failed replica",
            Self::NoNetwork { .. } => "without a required network",
            Self::Port { .. } => "with a published port in use",
            Self::NodeAffinity { .. } => "excluded by node affinity",
            Self::Affinity { .. } => "excluded by affinity",
            Self::AntiAffinity { .. } => "excluded by anti-affinity",
            Self::MigrationLimit { .. } => "at the migration limit",
            Self::IsSource => "already running the VM",
            Self::Witness => "serving as a witness",
        }
    }
}

/// All reasons why `node` cannot take the guest. Empty if it can.
#[must_use]
pub fn check(
    state: &State,
    inventory: &Inventory,
    demand: &Demand<'_>,
    node: &Node,
) -> Vec<Rejection> {
    if node.is_witness() {
        return vec![Rejection::Witness];
    }
    let Some(slot) = inventory.slot(node.id) else {
        return vec![Rejection::NotReady { state: node.state }];
    };
    let mut found = match demand.last_resort.contains(&slot) {
        true => Vec::new(),
        false => check_node(node),
    };
    if demand
        .rejected_for_faults()
        .is_some_and(|unfit| unfit.contains(slot))
    {
        let fault = demand.unfit.reason(state, node);
        found.push(Rejection::Unhealthy { fault });
    }
    let host = inventory.host(slot);
    let (needed, free) = (demand.amount_on(slot), host.free());
    if needed.memory_mib > free.memory_mib {
        found.push(Rejection::Memory {
            needed_mib: needed.memory_mib,
            free_mib: free.memory_mib,
        });
    }
    if needed.cpu_milli > free.cpu_milli {
        found.push(Rejection::Cpu {
            needed_milli: needed.cpu_milli,
            free_milli: free.cpu_milli,
        });
    }
    found.extend(check_cpu(state, demand, node));
    found.extend(TargetCpu::of(node).lacks(demand.pc));
    found.extend(
        demand
            .boot_cpu
            .and_then(|vm| TargetCpu::of(node).check(&vm)),
    );
    if let NodeProcessor::Software { max_vcpus: most } = node.cpu.processor
        && demand.vcpus > most
    {
        let needed = demand.vcpus;
        found.push(Rejection::SoftwareVcpus { needed, most });
    }
    for (key, value) in demand.selector.iter() {
        let label = node.meta.labels.value(key);
        if label != Some(value) {
            found.push(Rejection::Label {
                key: key.into(),
                wanted: value.into(),
                found: label.map(Into::into),
            });
        }
    }
    if demand.without_backup_keys.contains(&node.id) {
        let (key, wanted) = ("backup-keys".into(), "allow".into());
        found.push(Rejection::Label {
            key,
            wanted,
            found: None,
        });
    }
    found.extend(check_resources(state, demand, node));
    let ports = inventory
        .ports
        .conflicts(demand)
        .filter(|(at, _)| *at == slot);
    found.extend(ports.map(|(_, (protocol, port))| Rejection::Port { protocol, port }));
    found.extend(inventory.space.rejections(state, &demand.copied, node.id));
    for rule in required(inventory, demand) {
        found.extend(check_rule(state, inventory, demand, rule, node));
    }
    if demand.purpose.is_move() {
        if demand.sources(inventory).any(|source| source == slot) {
            found.push(Rejection::IsSource);
        }
        let limit = inventory.settings.migrations_per_node;
        if host.migrations >= limit {
            found.push(Rejection::MigrationLimit { limit });
        }
    }
    found
}

/// Why a node accepts neither VMs nor replicas.
pub(crate) fn check_node(node: &Node) -> Vec<Rejection> {
    let mut found = Vec::new();
    if node.state != NodeState::Ready {
        found.push(Rejection::NotReady { state: node.state });
    }
    match &node.scheduling {
        Scheduling::Enabled => {}
        Scheduling::Cordoned { reason, .. } => found.push(Rejection::Cordoned {
            reason: reason.clone(),
        }),
        Scheduling::Draining { .. } => found.push(Rejection::Draining),
    }
    found
}

fn check_cpu(state: &State, demand: &Demand<'_>, node: &Node) -> Option<Rejection> {
    match demand.cpu {
        CpuNeed::Anything => None,
        CpuNeed::Level(wanted) => (node.cpu.level < Some(wanted)).then_some(Rejection::CpuLevel {
            wanted,
            found: node.cpu.level,
        }),
        CpuNeed::Baseline(id) => {
            let missing = match state.baseline(id) {
                Some(baseline) => baseline.features.missing_in(&node.cpu.features),
                None => vec![format!("baseline {id} (unknown)")],
            };
            (!missing.is_empty()).then_some(Rejection::CpuFeatures { missing })
        }
    }
}

fn check_resources(state: &State, demand: &Demand<'_>, node: &Node) -> Vec<Rejection> {
    let mut found = Vec::new();
    for id in &demand.pools {
        if !node.pools.contains(id) {
            let pool = state.pool(*id).map(|pool| pool.meta.name.clone());
            found.push(Rejection::PoolUnreachable {
                pool: pool.unwrap_or_else(|| id.to_string()),
            });
        }
    }
    let absent = demand
        .bound
        .iter()
        .filter(|binding| !binding.nodes.contains(&node.id));
    let absent = absent.map(|binding| binding.rejection(state, node.id));
    // One volume is reason enough, preferably one that needs a decision from the user.
    found.extend(absent.max_by_key(|one| matches!(one, Rejection::OnlyStaleReplicas { .. })));
    for id in &demand.networks {
        if !node.networks.contains(id) {
            let network = state.network(*id).map(|network| network.meta.name.clone());
            found.push(Rejection::NoNetwork {
                network: network.unwrap_or_else(|| id.to_string()),
            });
        }
    }
    found
}

fn check_rule(
    state: &State,
    inventory: &Inventory,
    demand: &Demand<'_>,
    indexed: &IndexedRule,
    node: &Node,
) -> Option<Rejection> {
    let slot = inventory.slot(node.id)?;
    let rule = indexed.rule.meta.name.clone();
    match &indexed.rule.kind {
        RuleKind::NodeAffinity { nodes } => {
            (!node.meta.labels.matches(nodes)).then(|| Rejection::NodeAffinity {
                rule,
                wanted: nodes.clone(),
            })
        }
        RuleKind::Affinity(scope) => (others(indexed, demand) > 0
            && neighbours_at(inventory, indexed, demand, slot) == 0)
            .then_some(Rejection::Affinity {
                rule,
                scope: *scope,
            }),
        RuleKind::AntiAffinity(scope) => (neighbours_at(inventory, indexed, demand, slot) > 0)
            .then(|| Rejection::AntiAffinity {
                rule,
                scope: *scope,
                guest: neighbour_name(state, demand, indexed, *scope, node),
            }),
    }
}

/// The name of a guest of the rule that is here. A planned placement is not in the state, so there
/// may be none.
fn neighbour_name(
    state: &State,
    demand: &Demand<'_>,
    rule: &IndexedRule,
    scope: Scope,
    node: &Node,
) -> String {
    let is_other =
        |guest: &&Guest| guest.id != demand.guest && guest.labels().matches(&rule.rule.guests);
    let here = state.guests_on(node.id).find(is_other);
    let domain = &node.failure_domain;
    let found = here.or_else(|| {
        let together = scope == Scope::FailureDomain && !domain.is_empty();
        let nodes = state.nodes().filter(|_| together);
        let nodes = nodes.filter(|other| other.failure_domain == *domain);
        nodes
            .flat_map(|node| state.guests_on(node.id))
            .find(is_other)
    });
    found.map_or_else(|| "(planned)".into(), |guest| guest.meta.name.clone())
}

/// The place that guests share that live together.
pub(crate) const fn scope_name(scope: Scope) -> &'static str {
    match scope {
        Scope::Node => "node",
        Scope::FailureDomain => "failure domain",
    }
}

struct Thousandths(u64);

impl fmt::Display for Thousandths {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0 / 1000, self.0 % 1000) {
            (whole, 0) => write!(f, "{whole}"),
            (whole, part) => write!(f, "{whole}.{part:03}"),
        }
    }
}

/// Labels as they are given.
pub(crate) struct Selector<'a>(pub(crate) &'a Labels);

impl fmt::Display for Selector<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (key, value)) in self.0.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            write!(f, "{comma}{key}={value}")?;
        }
        Ok(())
    }
}
