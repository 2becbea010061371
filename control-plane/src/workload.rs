//! Generated clusters for tests and benchmarks, of any size and reproducible from a seed.
//!
//! Everything is created by log entries, as in a real cluster.

use godwit_proto::cluster::{
    Applied, Capacity, Command, CpuChoice, CpuFeatures, CpuLevel, Entry, EntryHeader,
    FailoverPolicy, Guest, GuestCommand, GuestControl, GuestReport, GuestTemplate, Labels,
    NetworkAttachment, NewGuest, NodeCpu, NodeProcessor, NodeReport, ObjectRef, ObservedState,
    PoolKind, ResourceCommand, RuleKind, Scope, Strength, VolumeAttachment,
};
use godwit_proto::guest::{BootSpec, HugePages, Kernel};
use godwit_proto::id::{
    Generation, GuestId, NetworkId, NodeId, PoolId, RuleId, Timestamp, VolumeId,
};

use crate::commands;
use crate::scheduler::{Demand, Inventory, Purpose, Scheduler};
use crate::state::{Refusal, State, report_of};

/// A pseudo-random number generator (SplitMix64).
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates the generator with this seed.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The next number.
    pub const fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number in `0..bound`, or 0 if the bound is 0.
    pub const fn below(&mut self, bound: u64) -> u64 {
        match bound {
            0 => 0,
            bound => self.number() % bound,
        }
    }

    /// Returns true with a probability of one in `count`.
    pub const fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// A random element of `values`.
    ///
    /// # Panics
    /// When `values` is empty.
    pub const fn one_of<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.below(values.len() as u64) as usize]
    }
}

/// The size of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// The number of nodes.
    pub nodes: u32,
    /// The number of running guests.
    pub guests: u32,
    /// The number of services: groups of guests that share a placement rule.
    pub services: u32,
}

/// A generated cluster.
#[derive(Clone, Debug)]
pub struct Workload {
    /// The cluster's state.
    pub state: State,
    random: Random,
    size: Size,
    made: u32,
}

const POOLS: u8 = 4;
const NETWORKS: u8 = 4;

impl Workload {
    /// Creates a cluster of ready nodes, with pools, networks and rules, but without guests.
    ///
    /// # Panics
    /// When one of its own commands is refused, which is a bug in this module.
    #[must_use]
    pub fn new(size: Size, seed: u64) -> Self {
        Self::new_with(size, seed, |_, _| {})
    }

    fn new_with(size: Size, seed: u64, change: impl Fn(&State, &mut NodeReport)) -> Self {
        let mut workload = Self {
            state: State::new("made-up"),
            random: Random::new(seed),
            size,
            made: 0,
        };
        for number in 0..POOLS {
            let id = PoolId::from_bytes([number; 16]);
            let (name, path) = (format!("pool-{number}"), format!("pools/{number}"));
            workload.done(commands::create_pool(id, &name, PoolKind::Shared, &path));
        }
        for number in 0..NETWORKS {
            workload.done(Command::Resource(ResourceCommand::CreateNetwork {
                id: NetworkId::from_bytes([number; 16]),
                name: format!("net-{number}"),
                bridge: format!("br{number}"),
                subnet: None,
                vlan: None,
                nat: godwit_proto::cluster::NatOptions::default(),
            }));
        }
        for number in 0..size.nodes {
            let mut report = workload.node(number);
            change(&workload.state, &mut report);
            let node = report.id;
            workload.done(commands::join(report, true));
            workload.done(commands::grant_lease(node));
        }
        for number in 0..size.services {
            workload.rule(number);
        }
        workload
    }

    /// Creates a cluster with all its guests, each on the node that the scheduler chooses.
    ///
    /// # Panics
    /// As [`Workload::new`].
    #[must_use]
    pub fn full(size: Size, seed: u64) -> Self {
        Self::full_with(size, seed, |_, _| {})
    }

    /// As [`Workload::full`], with a change to each node before it joins.
    pub(crate) fn full_with(
        size: Size,
        seed: u64,
        change: impl Fn(&State, &mut NodeReport),
    ) -> Self {
        let mut workload = Self::new_with(size, seed, change);
        let mut scheduler = Scheduler::new();
        for _ in 0..size.guests {
            let new = workload.guest();
            let id = new.id;
            workload.make(new);
            workload.start(&mut scheduler, id);
        }
        workload
    }

    /// Applies a command.
    ///
    /// # Errors
    /// The command was refused.
    pub fn apply(&mut self, command: Command) -> Result<Applied, Refusal> {
        self.apply_after(1, command)
    }

    /// Applies a command `millis` after the last one, by the state's clock.
    ///
    /// # Errors
    /// The command was refused.
    pub fn apply_after(&mut self, millis: u64, command: Command) -> Result<Applied, Refusal> {
        let now = self.state.now().as_millis() + millis;
        self.state.try_apply(&Entry {
            header: EntryHeader {
                now: Timestamp::from_millis(now),
                actor: "workload".into(),
                request: None,
                identity: None,
            },
            command,
        })
    }

    fn done(&mut self, command: Command) {
        if let Err(refusal) = self.apply(command) {
            panic!("a command of the workload was refused: {refusal}");
        }
    }

    /// Creates a guest and its volumes.
    ///
    /// # Panics
    /// As [`Workload::new`].
    pub fn make(&mut self, new: NewGuest) {
        let name = format!("{}-root", new.name);
        let pool = PoolId::from_bytes([new.name.len() as u8 % POOLS; 16]);
        for disk in &new.template.volumes {
            let create = commands::create_volume(disk.volume, &name, pool, None, 1 << 30);
            self.done(create);
        }
        self.done(Command::Guest(GuestCommand::Create(Box::new(new))));
    }

    /// Starts a guest on the node that the scheduler chooses, and reports it as running. Returns
    /// the node, or `None` if no node can take the guest.
    pub fn start(&mut self, scheduler: &mut Scheduler, id: GuestId) -> Option<NodeId> {
        let guest = self.state.guest(id)?;
        let inventory = self.state.inventory();
        let demand = Demand::new(&self.state, inventory, guest, Purpose::Start);
        let node = scheduler.choose(inventory, &demand)?;
        self.done(commands::start(id, node));
        self.report(id, ObservedState::Running).ok()?;
        Some(node)
    }

    /// Reports a guest's status in the name of its owner.
    ///
    /// # Errors
    /// The report was refused.
    pub fn report(&mut self, id: GuestId, state: ObservedState) -> Result<Applied, Refusal> {
        let guest = self.state.guest(id);
        let runner = guest.and_then(|guest| guest.ownership.runners().next());
        let (node, epoch) = runner.unwrap_or((NodeId::from_bytes([0; 16]), Default::default()));
        let generation = guest.map_or(Generation::new(0), |guest| guest.meta.generation);
        self.apply(Command::Guest(GuestCommand::Report(GuestReport {
            guest: id,
            node,
            epoch,
            state,
            generation,
            note: None,
        })))
    }

    /// Reports in the name of a node that its guests run on the software processor from now on.
    ///
    /// # Errors
    /// The report was refused.
    pub fn lose_kvm(&mut self, id: NodeId, max_vcpus: u32) -> Result<Applied, Refusal> {
        let node = self.state.node(id).ok_or(Refusal::NotFound {
            object: ObjectRef::Node(id),
        })?;
        let mut report = report_of(node.clone());
        report.cpu.processor = NodeProcessor::Software { max_vcpus };
        self.apply(commands::join(report, false))
    }

    /// Generates a witness.
    pub fn witness(&mut self, number: u32) -> NodeReport {
        NodeReport {
            capacity: Capacity {
                cpus: 1,
                ..Capacity::default()
            },
            cpu: NodeCpu::of_witness(),
            pools: Vec::new(),
            networks: Vec::new(),
            ..self.node(number)
        }
    }

    /// Generates a node, in a rack of 40, with one of three generations of hardware.
    pub fn node(&mut self, number: u32) -> NodeReport {
        let random = &mut self.random;
        let hardware = random.below(3) as usize;
        let mut features: Vec<String> = ["avx", "avx2", "avx512f", "sse2"][..2 + hardware.min(1)]
            .iter()
            .map(ToString::to_string)
            .collect();
        features.push("sse4_2".into());
        features.sort_unstable();
        let numbers = |random: &mut Random, count: u8, of: u64| -> Vec<u8> {
            let all = 0..count;
            all.filter(|number| *number == 0 || random.below(4) < of)
                .collect()
        };
        NodeReport {
            id: NodeId::from_bytes(spread(number)),
            name: format!("node-{number}"),
            labels: labels(&[
                ("disk", random.one_of(&["ssd", "hdd"])),
                ("zone", random.one_of(&["a", "b", "c"])),
            ]),
            address: format!("node-{number}:7000"),
            certificate: [number as u8; 32],
            capacity: Capacity {
                memory_bytes: [128, 256, 384][hardware] << 30,
                reserved_bytes: 4 << 30,
                cpus: [32, 48, 64][hardware],
            },
            cpu: NodeCpu {
                features: CpuFeatures {
                    vendor: "GenuineIntel".into(),
                    signature: 0x0005_0654,
                    physical_bits: 46,
                    features,
                    components: Vec::new(),
                },
                level: Some([CpuLevel::V2, CpuLevel::V3, CpuLevel::V4][hardware]),
                processor: NodeProcessor::Kvm,
                details: None,
                witness: false,
                pc: Default::default(),
            },
            failure_domain: match number % 16 {
                15 => String::new(),
                _ => format!("rack-{}", number / 40),
            },
            pools: numbers(random, POOLS, 3)
                .into_iter()
                .map(|number| PoolId::from_bytes([number; 16]))
                .collect(),
            networks: numbers(random, NETWORKS, 3)
                .into_iter()
                .map(|number| NetworkId::from_bytes([number; 16]))
                .collect(),
        }
    }

    /// Generates a guest, without creating it.
    pub fn guest(&mut self) -> NewGuest {
        let number = self.made;
        self.made += 1;
        let random = &mut self.random;
        let service = random.below(u64::from(self.size.services) * 2);
        let mut all = vec![("number".to_owned(), number.to_string())];
        if service < u64::from(self.size.services) {
            all.push(("service".into(), format!("s{service}")));
        }
        let selector = match random.below(8) {
            0 => labels(&[("disk", "ssd")]),
            1 => labels(&[("zone", "a")]),
            _ => Labels::none(),
        };
        let cpu = match random.below(8) {
            0 => CpuChoice::Level(CpuLevel::V3),
            _ => CpuChoice::Cluster,
        };
        let vcpus = random.one_of(&[1, 1, 2, 2, 4, 8]);
        let memory_gib: u64 = random.one_of(&[1, 2, 4, 4, 8, 16]);
        let network = NetworkId::from_bytes([random.below(NETWORKS.into()) as u8; 16]);
        let priority = random.below(256) as u8;
        NewGuest {
            id: GuestId::from_bytes(spread(number)),
            name: format!("guest-{number}"),
            labels: all.into_iter().collect(),
            template: GuestTemplate {
                vcpus,
                memory_bytes: memory_gib << 30,
                huge_pages: HugePages::None,
                cpu,
                boot: BootSpec {
                    kernel: Kernel::BuiltIn,
                    initrd: None,
                    cmdline: None,
                },
                volumes: vec![VolumeAttachment {
                    id: "root".into(),
                    volume: VolumeId::from_bytes(spread(number)),
                    read_only: false,
                }],
                networks: vec![NetworkAttachment {
                    id: "lan".into(),
                    network,
                    mac: [0x52, 0x54, 0, 0, 0, 1],
                    filter: Default::default(),
                }],
                rng: true,
                node_selector: selector,
                firmware: None,
                slots: Default::default(),
                queues: Default::default(),
                guest_agent: false,
                hardware: Default::default(),
            },
            failover: FailoverPolicy::Restart { priority },
            options: Default::default(),
            tuning: Default::default(),
            details: Default::default(),
        }
    }

    fn rule(&mut self, number: u32) {
        let service = format!("s{number}");
        let (kind, strength) = match number % 8 {
            0 => (
                RuleKind::AntiAffinity(Scope::FailureDomain),
                Strength::Preferred { weight: 50 },
            ),
            1 => (
                RuleKind::NodeAffinity {
                    nodes: labels(&[("zone", "b")]),
                },
                Strength::Preferred { weight: 10 },
            ),
            2 => (
                RuleKind::Affinity(Scope::FailureDomain),
                Strength::Preferred { weight: 5 },
            ),
            _ => (RuleKind::AntiAffinity(Scope::Node), Strength::Required),
        };
        self.done(Command::Resource(ResourceCommand::CreateRule {
            id: RuleId::from_bytes(spread(number)),
            name: format!("rule-{number}"),
            guests: labels(&[("service", &service)]),
            kind,
            strength,
        }));
    }
}

/// The request for a change of a running VM, on top of the one that is pending.
pub fn change_of(guest: &Guest, edit: impl FnOnce(&mut GuestTemplate)) -> GuestControl {
    let pending = guest.controls.change.as_ref().map(|change| &change.wanted);
    let mut wanted = Box::new(pending.unwrap_or(&guest.template).clone());
    edit(&mut wanted);
    GuestControl::Change {
        wanted,
        use_reserve: false,
    }
}

/// A request that resizes a running VM, or adds or removes a NIC or a disk other than the first.
pub fn random_change(random: &mut Random, state: &State, guest: &Guest) -> GuestControl {
    change_of(guest, |wanted| match random.below(8) {
        0 => wanted.vcpus = 1 + random.below(6) as u32,
        1 => wanted.memory_bytes = (1 + random.below(6)) << 30,
        2 => {
            let number = random.below(3) as u8;
            wanted.networks.push(NetworkAttachment {
                id: format!("net{number}"),
                network: NetworkId::from_bytes([0; 16]),
                mac: [0x52, 0x54, 0, 0, 1, number],
                filter: Default::default(),
            });
        }
        3 => drop(wanted.networks.pop()),
        4 | 5 if wanted.volumes.len() > 1 => {
            let others = wanted.volumes.len() as u64 - 1;
            wanted.volumes.remove(1 + random.below(others) as usize);
        }
        _ => {
            // One that the VM is about to lose can be kept after all.
            let mut usable = state.volumes().filter(|volume| {
                volume.attached.is_none_or(|user| user == guest.id)
                    && volume.holder.is_none()
                    && !volume.erasing
                    && wanted.volumes.iter().all(|disk| disk.volume != volume.id)
            });
            let volume = usable
                .nth(random.below(3) as usize / 2)
                .map(|volume| volume.id);
            wanted.volumes.extend(volume.map(|volume| VolumeAttachment {
                id: format!("disk{}", volume.as_bytes()[0]),
                volume,
                read_only: false,
            }));
        }
    })
}

/// A benchmark for the scheduler: a cluster in which guests come and go.
#[derive(Debug)]
pub struct Churn {
    state: State,
    inventory: Inventory,
    scheduler: Scheduler,
    coming: Vec<Guest>,
    /// Guests that were placed and still use resources, the oldest first.
    placed: std::collections::VecDeque<Guest>,
    next: usize,
}

impl Churn {
    /// How many placed guests use resources at the same time, in addition to those of the cluster.
    const HELD: usize = 1_000;

    /// Creates the benchmark for a cluster. It cycles through `kinds` different guests.
    #[must_use]
    pub fn new(mut workload: Workload, kinds: usize) -> Self {
        let coming = (0..kinds).map(|_| {
            let mut new = workload.guest();
            new.template.volumes.clear();
            workload.state.preview(&new)
        });
        let coming = coming.collect();
        Self {
            inventory: workload.state.inventory().clone(),
            state: workload.state,
            scheduler: Scheduler::new(),
            coming,
            placed: std::collections::VecDeque::new(),
            next: 0,
        }
    }

    /// Places `count` guests, each taking the previous ones into account, and returns how many
    /// found a node. A decision includes computing the guest's demand, choosing a node and updating
    /// the inventory.
    pub fn decide(&mut self, count: usize) -> usize {
        let mut found = 0;
        for _ in 0..count {
            let guest = &self.coming[self.next % self.coming.len()];
            self.next += 1;
            let demand = Demand::new(&self.state, &self.inventory, guest, Purpose::Start);
            let Some(node) = self.scheduler.choose(&self.inventory, &demand) else {
                continue;
            };
            found += 1;
            let mut guest = guest.clone();
            let epoch = guest.ownership.highest.next();
            guest.ownership.owner = godwit_proto::cluster::Owner::Node { node, epoch };
            self.inventory.add_guest(&guest);
            self.placed.push_back(guest);
            if self.placed.len() > Self::HELD
                && let Some(gone) = self.placed.pop_front()
            {
                self.inventory.remove_guest(&gone);
            }
        }
        found
    }
}

/// Sixteen bytes derived from a number, spread so that the order of ids differs from the order of
/// numbers.
fn spread(number: u32) -> [u8; 16] {
    let mut random = Random::new(u64::from(number) + 1);
    let (high, low) = (random.number(), random.number());
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&high.to_be_bytes());
    bytes[8..].copy_from_slice(&low.to_be_bytes());
    bytes
}

fn labels(labels: &[(&str, &str)]) -> Labels {
    labels.iter().copied().collect()
}
