//! Simulates days of load, to compare rebalancing with doing nothing, with a threshold balancer and with an ideal placement.
//!
//! The state machine, the planner and the rounds are the real ones. The load is made up: each vCPU is runnable for a share of
//! the time that changes at every step, and independently of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::f64::consts::TAU;

use godwit_proto::api::{GuestLoad, HostLoad};
use godwit_proto::cluster::{
    Command, Guest, MigrationCommand, RebalanceCommand, RebalanceMode, RebalanceSettings,
};
use godwit_proto::id::{GuestId, MigrationId, NodeId, RebalanceId, RuleId, Timestamp};

use super::wait::Runnable;
use super::{CopyRates, Loads, Request, automatic_request, plan, round};
use crate::commands;
use crate::scheduler::{Demand, Purpose, Scheduler, Space};
use crate::state::{State, millis_between};
use crate::workload::{Random, Size, Workload};

/// A third of the default window.
const STEP_S: u64 = 100;
const STEPS_PER_HOUR: u64 = 3600 / STEP_S;
/// That is 2.5 vCPUs for each CPU.
const VMS_PER_NODE: u32 = 20;
/// A link of 10 Gb/s.
const RATES: CopyRates = CopyRates {
    memory: 1e9,
    disk: 1e9,
};
/// The difference in CPU use at which the threshold balancer migrates.
const GAP: f64 = 0.2;

/// How the load changes. Every VM also varies by up to 20% from step to step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pattern {
    /// The cluster's CPUs are 80% busy.
    Steady,
    /// Each VM follows the day or the night, and the cluster peaks at about 85%.
    Daily,
    /// As `Steady` at 75%, and each VM is fully busy for 100 s about once in two hours.
    Spikes,
    /// As `Steady` at 75%, and every three hours, one large VM in 100 becomes fully busy.
    Noisy,
    /// Every VM is busy, and every node is overloaded.
    Overloaded,
    /// The cluster's CPUs are 25% busy.
    Calm,
}

/// Who migrates VMs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Balancer {
    /// Nobody.
    None,
    /// Moves VMs from the busiest node to the least busy one while their use over five minutes differs by 20 points.
    Threshold,
    /// Automatic rebalancing, with the default settings and a limit of four migrations per node and hour.
    Godwit,
}

/// The result of a simulation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Outcome {
    /// The average number of vCPUs that waited, including the effect of migrations.
    pub wait: f64,
    /// The same if every VM were divided among all nodes in proportion to their CPUs, at no cost.
    pub ideal_wait: f64,
    /// The number of migrations.
    pub migrations: u32,
    /// The migrations by which a VM returned to a node within an hour.
    pub bounces: u32,
    /// The steps in which migrations violated a placement rule that was met.
    pub violations: u32,
}

/// A simulated cluster.
pub struct Simulation {
    workload: Workload,
    pattern: Pattern,
    random: Random,
    vms: BTreeMap<GuestId, Vm>,
    /// The CPU time of the last step's migrations, in CPUs.
    overhead: BTreeMap<NodeId, f64>,
    step: u64,
    began_ms: u64,
    outcome: Outcome,
}

struct Vm {
    vcpus: u32,
    /// The usual share of the time in which its vCPUs are runnable.
    level: f64,
    phase: f64,
    /// Its demand and its wait in the last three steps, in CPUs.
    demand: [f64; 3],
    wait: [f64; 3],
    /// The step in which it last migrated, and from where.
    left: Option<(u64, NodeId)>,
}

impl Simulation {
    /// A cluster whose VMs were placed by the scheduler, which knows nothing about their load.
    #[must_use]
    pub fn new(nodes: u32, pattern: Pattern, seed: u64) -> Self {
        Self::of(
            Size {
                nodes,
                guests: nodes * VMS_PER_NODE,
                services: nodes / 2,
            },
            pattern,
            seed,
        )
    }

    /// The same with any size.
    ///
    /// # Panics
    /// A command of the simulation was rejected.
    #[must_use]
    pub fn of(size: Size, pattern: Pattern, seed: u64) -> Self {
        // Nodes have 16, 24 or 32 CPUs, and all pools and networks.
        let mut workload = Workload::full_with(size, seed, |state, node| {
            node.capacity.cpus /= 2;
            node.pools = state.pools().map(|pool| pool.id).collect();
            node.networks = state.networks().map(|network| network.id).collect();
        });
        let rebalance = RebalanceSettings {
            mode: RebalanceMode::Auto,
            per_hour: (4 * size.nodes).min(1000),
            ..RebalanceSettings::default()
        };
        let configure = commands::configure(&workload.state, |it| it.rebalance = Some(rebalance));
        workload.apply(configure).expect("the settings are valid");
        let (state, mut random) = (&workload.state, Random::new(!seed));
        let running = state
            .guests()
            .filter(|guest| guest.ownership.hosts().next().is_some());
        let mut vms: BTreeMap<_, _> = running
            .map(|guest| (guest.id, Vm::new(guest, &mut random)))
            .collect();
        let target = all_cpus(state)
            * match pattern {
                Pattern::Steady => 0.8,
                Pattern::Daily => 0.72,
                Pattern::Spikes | Pattern::Noisy => 0.75,
                Pattern::Overloaded => f64::from(u32::MAX),
                Pattern::Calm => 0.25,
            };
        // No vCPU is more than fully busy, so one scaling does not reach the target.
        for _ in 0..16 {
            let total: f64 = vms.values().map(|vm| vm.level * f64::from(vm.vcpus)).sum();
            vms.values_mut()
                .for_each(|vm| vm.level = (vm.level * target / total).min(0.95));
        }
        let began_ms = state.now().as_millis();
        Self {
            workload,
            pattern,
            random,
            vms,
            overhead: BTreeMap::new(),
            step: 0,
            began_ms,
            outcome: Outcome::default(),
        }
    }

    /// Runs for so many hours.
    #[must_use]
    pub fn run(mut self, balancer: Balancer, hours: u64) -> Outcome {
        let steps = hours * STEPS_PER_HOUR;
        for _ in 0..steps {
            self.advance();
            match balancer {
                _ if self.step < 3 => {}
                Balancer::None => {}
                Balancer::Threshold => self.balance_by_threshold(),
                Balancer::Godwit => self.rebalance(),
            }
        }
        Outcome {
            wait: self.outcome.wait / steps as f64,
            ideal_wait: self.outcome.ideal_wait / steps as f64,
            ..self.outcome
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_millis(self.began_ms + self.step * STEP_S * 1000)
    }

    fn advance(&mut self) {
        self.step += 1;
        let (slot, day) = (
            self.step as usize % 3,
            self.step as f64 / (24 * STEPS_PER_HOUR) as f64,
        );
        let period = self.step / (3 * STEPS_PER_HOUR);
        let mut all = Runnable::default();
        for (index, vm) in (0..).zip(self.vms.values_mut()) {
            let level = match self.pattern {
                Pattern::Daily => vm.level * (1.0 + 0.5 * (TAU * (day + vm.phase)).sin()),
                Pattern::Spikes if self.random.one_in(2 * STEPS_PER_HOUR) => 2.0,
                Pattern::Noisy if vm.vcpus == 8 && Random::new(index << 16 | period).one_in(16) => {
                    2.0
                }
                _ => vm.level,
            };
            vm.demand[slot] =
                (level * (0.8 + 0.4 * fraction(&mut self.random))).min(1.0) * f64::from(vm.vcpus);
            all = all + Runnable::of(vm.vcpus, vm.demand[slot]);
        }
        let state = &self.workload.state;
        let all_cpus = all_cpus(state);
        for node in state.nodes() {
            let cpus = f64::from(node.capacity.cpus);
            let vms = state.guests_on(node.id).map(|guest| &self.vms[&guest.id]);
            let here = vms.fold(Runnable::default(), |sum, vm| {
                sum + Runnable::of(vm.vcpus, vm.demand[slot])
            });
            let wait = excess(
                here.mean + self.overhead.remove(&node.id).unwrap_or(0.0) - cpus,
                here.variance,
            );
            for guest in state.guests_on(node.id) {
                self.vms
                    .entry(guest.id)
                    .and_modify(|vm| vm.wait[slot] = wait * vm.demand[slot] / here.mean.max(1e-9));
            }
            self.outcome.wait += wait;
            self.outcome.ideal_wait += excess(
                all.mean * cpus / all_cpus - cpus,
                all.variance * cpus / all_cpus,
            );
        }
    }

    fn loads(&self) -> Loads {
        let (state, mut loads) = (&self.workload.state, Loads::default());
        for node in state.nodes() {
            let guests = state.guests_on(node.id);
            let load = HostLoad {
                available_bytes: node
                    .capacity
                    .memory_bytes
                    .saturating_sub(state.guests_on(node.id).map(resident_bytes).sum()),
                guests: guests
                    .map(|guest| {
                        (
                            guest.id.to_string(),
                            self.vms[&guest.id].load(guest, self.step),
                        )
                    })
                    .collect(),
                ..HostLoad::default()
            };
            loads.add(state, node.id, &load);
        }
        loads
    }

    fn rebalance(&mut self) {
        let Some(request) = automatic_request(&self.workload.state, self.now()) else {
            return;
        };
        let request = Request {
            rates: RATES,
            ..request
        };
        let moves = plan(
            &self.workload.state,
            &Space::default(),
            &self.loads(),
            request,
        )
        .moves;
        if moves.is_empty() {
            return;
        }
        let before = violations(&self.workload.state);
        let id = RebalanceId::from_bytes(u128::from(self.step).to_be_bytes());
        self.apply(Command::Rebalance(RebalanceCommand::Start {
            id,
            automatic: true,
            moves,
        }));
        while let Some(rebalance) = self.workload.state.active_rebalance() {
            let round = round(&self.workload.state, Some(&Space::default()), rebalance);
            assert!(
                round.skip.is_empty() && !round.start.is_empty(),
                "the plan cannot be carried out: {round:?}"
            );
            for (guest, prepare) in round.start {
                self.migrate(guest, Command::Migration(prepare));
            }
        }
        self.outcome.violations += u32::from(
            violations(&self.workload.state)
                .iter()
                .any(|one| !before.contains(one)),
        );
    }

    fn balance_by_threshold(&mut self) {
        let state = &self.workload.state;
        let demand = |vms: &BTreeMap<GuestId, Vm>, guest: &Guest| {
            vms[&guest.id].demand.iter().sum::<f64>() / 3.0
        };
        let mut nodes: Vec<(NodeId, f64, f64)> = state
            .nodes()
            .map(|node| {
                (
                    node.id,
                    state
                        .guests_on(node.id)
                        .map(|guest| demand(&self.vms, guest))
                        .sum(),
                    node.capacity.cpus.into(),
                )
            })
            .collect();
        let mut scheduler = Scheduler::new();
        while nodes.len() > 1 {
            nodes.sort_by(|a, b| (a.1 / a.2).total_cmp(&(b.1 / b.2)));
            let (state, last) = (&self.workload.state, nodes.len() - 1);
            let (source, used, cpus) = nodes[last];
            let targets = nodes
                .iter()
                .enumerate()
                .take_while(|(_, (_, other, of))| used / cpus - other / of > GAP);
            let choice = targets.take(8).find_map(|(index, (target, other, of))| {
                let remaining = |guest: &&Guest| {
                    ((used - demand(&self.vms, guest)) / cpus
                        - (other + demand(&self.vms, guest)) / of)
                        .abs()
                };
                let mut vms: Vec<&Guest> = state
                    .guests_on(source)
                    .filter(|guest| remaining(guest) < used / cpus - other / of - 0.01)
                    .collect();
                vms.sort_by(|a, b| remaining(a).total_cmp(&remaining(b)));
                let vm = vms.into_iter().find(|guest| {
                    let needs = Demand::new(state, state.inventory(), guest, Purpose::Move);
                    scheduler
                        .candidates(state.inventory(), &needs)
                        .fits(*target)
                })?;
                Some((index, vm.id, demand(&self.vms, vm)))
            });
            let Some((index, guest, cpus)) = choice else {
                nodes.pop();
                continue;
            };
            nodes[last].1 -= cpus;
            nodes[index].1 += cpus;
            let id = MigrationId::from_bytes(u128::from(self.outcome.migrations).to_be_bytes());
            self.migrate(guest, commands::prepare(id, guest, nodes[index].0));
        }
    }

    fn migrate(&mut self, id: GuestId, prepare: Command) {
        self.apply(prepare);
        let state = &self.workload.state;
        let guest = state.guest(id).expect("the VM exists");
        let found = state.migration_of(guest).expect("it has just started");
        let (migration, epoch, source, target) =
            (found.id, found.successor, found.source, found.target);
        for node in [source, target] {
            *self.overhead.entry(node).or_default() +=
                resident_bytes(guest) as f64 / RATES.memory / STEP_S as f64;
        }
        self.apply(commands::open_window(migration));
        self.apply(Command::Migration(MigrationCommand::Complete {
            migration,
            epoch,
            receipt: Some("{}".into()),
        }));
        let left = self
            .vms
            .get_mut(&id)
            .and_then(|vm| vm.left.replace((self.step, source)));
        self.outcome.migrations += 1;
        self.outcome.bounces += u32::from(
            left.is_some_and(|(step, node)| node == target && self.step - step < STEPS_PER_HOUR),
        );
    }

    fn apply(&mut self, command: Command) {
        let later = millis_between(self.workload.state.now(), self.now());
        if let Err(refusal) = self.workload.apply_after(later, command) {
            panic!("a command of the simulation was rejected: {refusal}");
        }
    }
}

impl Vm {
    /// Most VMs are nearly idle, and a few are busy.
    fn new(guest: &Guest, random: &mut Random) -> Self {
        Self {
            vcpus: guest.template.vcpus,
            level: 0.02 + fraction(random).powi(2),
            phase: if random.one_in(3) { 0.5 } else { 0.0 } + 0.1 * fraction(random),
            demand: [0.0; 3],
            wait: [0.0; 3],
            left: None,
        }
    }

    fn load(&self, guest: &Guest, step: u64) -> GuestLoad {
        let permille = |cpus: f64| (cpus * 1000.0).round() as u32;
        GuestLoad {
            sustained: permille(self.demand.into_iter().fold(f64::MAX, f64::min)),
            peak: permille(self.demand.into_iter().fold(0.0, f64::max)),
            wait: permille(self.wait.iter().sum::<f64>() / 3.0),
            resident_bytes: resident_bytes(guest),
            dirty_bytes_per_second: 0,
            is_complete: self.left.is_none_or(|(moved, _)| step - moved >= 3),
        }
    }
}

fn all_cpus(state: &State) -> f64 {
    let nodes = state.nodes();
    nodes.map(|node| f64::from(node.capacity.cpus)).sum()
}

const fn resident_bytes(guest: &Guest) -> u64 {
    guest.template.memory_bytes / 4 * 3
}

fn fraction(random: &mut Random) -> f64 {
    random.below(1 << 24) as f64 / f64::from(1 << 24)
}

/// The expected positive part of a normally distributed value.
fn excess(mean: f64, variance: f64) -> f64 {
    let deviation = variance.max(1e-12).sqrt();
    let z = (mean / deviation).abs();
    let density = (-z * z / 2.0).exp() / TAU.sqrt();
    // Abramowitz and Stegun, formula 26.2.16.
    let t = 1.0 / (1.0 + 0.33267 * z);
    let tail = density * t * (0.436_183_6 + t * (-0.120_167_6 + t * 0.937_298));
    mean.max(0.0) + (deviation * (density - z * tail)).max(0.0)
}

/// The rules that each VM violates.
fn violations(state: &State) -> BTreeSet<(GuestId, RuleId)> {
    let mut found = BTreeSet::new();
    for node in state.nodes() {
        for guest in state.guests_on(node.id) {
            let demand = Demand::new(state, state.inventory(), guest, Purpose::Move);
            found.extend(
                demand
                    .violated(state.inventory(), node.id)
                    .map(|rule| (guest.id, rule.id)),
            );
        }
    }
    found
}
