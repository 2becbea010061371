//! Draws scenarios from a seed. A seed fixes the steps; the timing of real processes still varies between runs.

mod all_operations;
mod backups;
mod partial;
mod standby;

use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use godwit_control_plane::workload::Random;

use crate::scenario::{Action, FaultKind, NODE_NAMES, NodeRef, Stage, Step};

pub(crate) use all_operations::AllOperations;
pub(crate) use backups::BackupRounds;
pub(crate) use partial::{mixed_faults, switch_outages};
pub(crate) use standby::standby_faults;

/// Incremented whenever a seed stops producing the steps that it did before.
const VERSION: u32 = 10;
/// The version before partial faults. Its seeds still produce their original steps.
const WITHOUT_PARTIAL_FAULTS: u32 = 9;
/// The version before certificate rotation. Its seeds still produce their original steps.
const WITHOUT_ROTATION: u32 = 8;
/// The version before projects. Its seeds still produce their original steps.
const WITHOUT_PROJECTS: u32 = 7;
/// The version before hot plug. Its seeds still produce their original steps.
const WITHOUT_HOT_PLUG: u32 = 6;
/// The version before templates and boot tests. Its seeds still produce their original steps.
const WITHOUT_TEMPLATES: u32 = 5;
/// The version before snapshots, rollbacks and backups. Its seeds still produce their original steps.
const WITHOUT_COPIES: u32 = 4;
/// The version before upgrades, rebalancing and rolls. Its seeds still produce their original steps.
const WITHOUT_MAINTENANCE: u32 = 3;
/// The version before replicated volumes. Its seeds still produce their original steps.
const UNREPLICATED: u32 = 2;
const MODES: [&str; 3] = ["pre-copy", "hybrid", "post-copy"];
/// Makes the steps of a migration long enough to be hit.
const SLOW: &str = "bandwidth=4M";
const SLOW_RESYNC: &str = "1M";
/// The additional canary whose hardware changes.
const HOT_PLUG_VM: &str = "hot";

/// A seed, written `7` or with the generator's version as `7@7`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed {
    number: u64,
    version: u32,
}

impl Seed {
    /// A seed for the current generator.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self {
            number,
            version: VERSION,
        }
    }

    pub(crate) const fn number(self) -> u64 {
        self.number
    }

    /// Whether some migrations and drains use TCP or are urgent.
    pub(crate) const fn varies_transfer(self) -> bool {
        self.version > UNREPLICATED
    }

    /// Whether there is one more canary, whose hardware changes.
    pub(crate) const fn has_hot_plug(self) -> bool {
        self.version > WITHOUT_HOT_PLUG
    }

    pub(crate) fn has_fault(self, kind: FaultKind) -> bool {
        self.version > WITHOUT_PARTIAL_FAULTS || !kind.is_partial()
    }

    /// The name of a canary. Every other one is in a project.
    fn vm_name(self, index: usize) -> String {
        let is_in_project = self.version > WITHOUT_PROJECTS && index.is_multiple_of(2);
        let project = if is_in_project { "red/" } else { "" };
        format!("{project}vm{}", index + 1)
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.number, self.version)
    }
}

impl FromStr for Seed {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (number, version) = text.split_once('@').unzip();
        let number = number.unwrap_or(text).parse();
        let number = number.map_err(|_| "the seed must be a number, such as 7 or 7@7")?;
        match version.map_or(Ok(VERSION), str::parse) {
            Ok(version @ UNREPLICATED..=VERSION) => Ok(Self { number, version }),
            _ => Err(format!(
                "the seed is from a different generator version (current: {VERSION}) and would \
                 produce different steps; replay the original run's scenario file with `godwit \
                 chaos replay`"
            )),
        }
    }
}

/// An endless scenario for a throwaway cluster: rounds of operations and faults, with a check after each.
pub(crate) struct Generator {
    seed: Seed,
    random: Random,
    /// Chooses `transport` and `urgent`. It is separate, so that these options do not change the other choices.
    transfers: Option<Random>,
    /// Chooses snapshots, rollbacks and backups, and is separate for the same reason.
    copies: Option<Random>,
    /// Chooses the rounds that change hardware, and is separate for the same reason.
    hot_plug: Option<Random>,
    /// Chooses the nodes that rotate their certificates, and is separate for the same reason.
    rotations: Option<Random>,
    nodes: usize,
    has_replicas: bool,
    has_maintenance: bool,
    has_templates: bool,
    /// The kind of each VM's disk.
    disks: Vec<&'static str>,
    faults: Vec<FaultKind>,
    lines: VecDeque<String>,
}

impl Generator {
    pub(crate) fn new(seed: Seed, nodes: usize, vms: usize, mut faults: Vec<FaultKind>) -> Self {
        let has_replicas = seed.version > UNREPLICATED;
        let added = [
            FaultKind::FailDisk,
            FaultKind::FailReplica,
            FaultKind::KillReplica,
        ];
        faults.retain(|kind| seed.has_fault(*kind) && (has_replicas || !added.contains(kind)));
        // It is the only fault that tests whether data is durable.
        if faults.contains(&FaultKind::PowerCut) {
            faults.extend([FaultKind::PowerCut; 5]);
        }
        // A VM that outruns a slow migration has a long switch, and takes hybrid mode into post-copy.
        let rates = ["", " dirty-rate=3M", " dirty-rate=3M"];
        let disks = [
            if has_replicas { "replicated" } else { "local" },
            "shared",
            "local",
        ];
        let create = |index: usize| {
            format!(
                "create {} disk={}{}",
                seed.vm_name(index),
                disks[index % 3],
                rates[index % 3]
            )
        };
        Self {
            seed,
            random: Random::new(seed.number),
            transfers: seed.varies_transfer().then(|| Random::new(!seed.number)),
            copies: (seed.version > WITHOUT_COPIES).then(|| Random::new(seed.number ^ 0x00c0_b1e5)),
            hot_plug: seed
                .has_hot_plug()
                .then(|| Random::new(seed.number ^ 0x0407_b106)),
            rotations: (seed.version > WITHOUT_ROTATION)
                .then(|| Random::new(seed.number ^ 0x0ce7_0707)),
            nodes,
            has_replicas,
            has_maintenance: seed.version > WITHOUT_MAINTENANCE,
            has_templates: seed.version > WITHOUT_TEMPLATES,
            disks: disks.into_iter().cycle().take(vms).collect(),
            faults,
            lines: (0..vms).map(create).collect(),
        }
    }

    fn push(&mut self, line: &str) {
        let mut step = format!("try {line}");
        if let Some(random) = &mut self.transfers
            && (line.starts_with("migrate ") || line.starts_with("drain "))
        {
            for option in [" transport=tcp", " urgent=yes"] {
                if random.one_in(3) {
                    step += option;
                }
            }
        }
        self.lines.push_back(step);
    }

    fn node(&mut self) -> String {
        self.random.one_of(&NODE_NAMES[..self.nodes]).into()
    }

    /// Waits for a random time below `longest_ms`.
    fn pause(&mut self, longest_ms: u64) {
        let pause = self.random.below(longest_ms);
        self.lines.push_back(format!("wait {pause}ms"));
    }

    /// Any VM, and a mode that it can use: without replicas, post-copy needs shared disks.
    fn vm(&mut self) -> (usize, String, &'static str) {
        let index = self.random.below(self.disks.len() as u64) as usize;
        let modes = &MODES[..if self.has_replicas || self.disks[index] == "shared" {
            3
        } else {
            2
        }];
        (index, self.seed.vm_name(index), self.random.one_of(modes))
    }

    /// Some operations on the healthy cluster, and then faults, mostly during a migration.
    fn round(&mut self) {
        for _ in 0..self.random.below(8) {
            self.operation();
        }
        let (index, vm, mode) = self.vm();
        self.copy(&vm, "finished");
        // The node acts within a second, so the rotation often meets the faults.
        if let Some(random) = &mut self.rotations
            && random.one_in(3)
        {
            let node: &str = random.one_of(&NODE_NAMES[..self.nodes]);
            self.push(&format!("rotate-certificate {node}"));
        }
        self.copy(&vm, "started");
        let is_offline = self.disks[index] != "shared" && self.random.one_in(4);
        if self.has_maintenance && !is_offline && self.random.one_in(4) {
            self.maintenance(&vm);
        } else if is_offline {
            let until = self.random.one_of(&["started", "copying", "finished"]);
            self.push(&format!("stop {vm}"));
            self.push(&format!("migrate {vm} bandwidth=256K until={until}"));
            self.faults(&vm, &[format!("source:{vm}"), format!("target:{vm}")]);
        } else if self.disks[index] == "replicated" && self.random.one_in(2) {
            if self.random.one_in(2) {
                self.start_resync(&vm);
            }
            self.faults(&vm, &[format!("host:{vm}"), format!("replica:{vm}")]);
        } else if self.random.one_in(3) {
            self.faults(&vm, &[format!("host:{vm}")]);
            self.push(&format!("migrate {vm} mode={mode} until=started"));
        } else {
            let until = self.random.one_of(&Stage::NAMES).0;
            // A generous limit makes the switch itself long enough to be hit.
            let limit = self.random.one_of(&["", " downtime-limit=30s"]);
            self.push(&format!(
                "migrate {vm} mode={mode} {SLOW}{limit} until={until}"
            ));
            self.faults(&vm, &[format!("source:{vm}"), format!("target:{vm}")]);
        }
        // On both sides of the lease's 3 s.
        let longest = self.random.one_of(&[500, 1500, 6000]);
        let pause = 50 + self.random.below(longest);
        self.lines.push_back(format!("wait {pause}ms"));
        // Often the next operation meets a cluster that is still recovering.
        if self.random.one_in(2) {
            self.lines.push_back("heal".into());
            self.operation();
        }
        if is_offline {
            // The boot verifies the disk, wherever it is now.
            self.lines.push_back("check".into());
            self.push(&format!("start {vm}"));
        }
    }

    /// Sometimes a round of hardware changes, with faults while one is being applied.
    fn hot_plug_round(&mut self) {
        let Some(random) = self.hot_plug.take() else {
            return;
        };
        let main = std::mem::replace(&mut self.random, random);
        let transfers = self.transfers.take();
        if self.random.one_in(3) {
            let vm = HOT_PLUG_VM;
            // With a shared disk it has failover, and accepts both kinds of disks.
            self.push(&format!("create {vm} disk=shared hot-plug=yes"));
            for _ in 0..self.random.below(4) {
                self.change_hardware("finished");
            }
            if self.random.one_in(3) {
                let mode = self.random.one_of(&MODES);
                self.push(&format!("migrate {vm} mode={mode}"));
            }
            self.change_hardware("started");
            // The guest responds within a tenth of a second.
            self.pause(200);
            if !self.faults.is_empty() {
                self.inject(vm, &[format!("host:{vm}")]);
            }
            self.change_hardware("started");
            let longest = self.random.one_of(&[500, 6000]);
            let pause = 50 + self.random.below(longest);
            self.lines
                .extend([format!("wait {pause}ms"), "check".into()]);
        }
        self.transfers = transfers;
        self.hot_plug = Some(std::mem::replace(&mut self.random, main));
    }

    fn change_hardware(&mut self, until: &str) {
        let vm = HOT_PLUG_VM;
        let step = match self.random.below(9) {
            0..3 => {
                let disk = self.random.one_of(&["shared", "replicated"]);
                format!("plug {vm} disk={disk}")
            }
            3..6 => format!("unplug {vm}"),
            6 => format!("grow {vm}"),
            _ => {
                let vcpus = 1 + self.random.below(2);
                let memory = self.random.one_of(&["32M", "40M", "64M"]);
                format!("resize {vm} vcpus={vcpus} memory={memory}")
            }
        };
        self.push(&format!("{step} until={until}"));
    }

    fn copy(&mut self, vm: &str, until: &str) {
        let steps = [
            "backup",
            "backup",
            "backup",
            "snapshot",
            "snapshot memory=yes",
            "rollback",
            "template",
            "boot-test",
        ];
        let steps = &steps[..if self.has_templates { 8 } else { 6 }];
        if let Some(step) = self
            .copies
            .as_mut()
            .and_then(|random| random.one_in(2).then(|| random.one_of(steps)))
        {
            let (verb, options) = step
                .split_once(' ')
                .map_or((step, String::new()), |(verb, option)| {
                    (verb, format!(" {option}"))
                });
            self.push(&format!("{verb} {vm}{options} until={until}"));
        }
    }

    /// Faults during an upgrade, with rebalancing on or off, or rarely during a roll, which takes long.
    fn maintenance(&mut self, vm: &str) {
        let rebalancing = self.random.one_of(&["auto", "off"]);
        self.push(&format!("rebalance {rebalancing}"));
        if self.nodes >= 3 && self.random.one_in(8) {
            self.lines.push_back("roll".into());
            self.pause(10_000);
        } else {
            if self.random.one_in(2) {
                self.push(&format!("restart-daemon host:{vm}"));
            }
            let until = self.random.one_of(&["started", "window-open", "finished"]);
            self.push(&format!("upgrade {vm} until={until}"));
        }
        self.faults(vm, &[format!("host:{vm}")]);
    }

    /// Starts a slow resync of a new replica, or of one that has missed writes.
    fn start_resync(&mut self, vm: &str) {
        self.push(&format!("resync-rate {SLOW_RESYNC}"));
        if self.faults.contains(&FaultKind::Partition) && self.random.one_in(2) {
            self.push(&format!("partition replica:{vm}"));
            self.push(&format!("wait-replicas {vm} state=degraded"));
            self.lines.push_back("heal".into());
        } else {
            self.push(&format!("set-replicas {vm} count={}", self.nodes.min(3)));
        }
        self.pause(2000);
    }

    fn operation(&mut self) {
        let (index, vm, mode) = self.vm();
        match self.random.below(if self.has_replicas { 12 } else { 10 }) {
            0..3 => self.push(&format!("migrate {vm} mode={mode}")),
            3..5 => {
                self.push(&format!("migrate {vm} mode=pre-copy {SLOW} until=copying"));
                self.push(&format!("cancel {vm}"));
                self.push(&format!("migrate {vm} to=target:{vm}"));
            }
            5..8 => {
                self.push(&format!("stop {vm}"));
                self.push(&format!("start {vm}"));
            }
            8 => {
                let disk = if self.has_replicas && self.random.one_in(2) {
                    "replicated"
                } else if self.random.one_in(2) {
                    "local"
                } else {
                    "shared"
                };
                self.disks[index] = disk;
                let rate = self.random.one_of(&["200K", "3M"]);
                self.push(&format!("delete {vm}"));
                self.push(&format!("create {vm} disk={disk} dirty-rate={rate}"));
            }
            10.. if self.disks[index] == "shared" => {}
            10.. => {
                // A VM with failover needs two.
                let least = if self.disks[index] == "local" { 1 } else { 2 };
                let count = least + usize::from(self.random.one_in(3));
                self.push(&format!(
                    "set-replicas {vm} count={}",
                    count.min(self.nodes)
                ));
            }
            _ => {
                let node = self.node();
                self.push(&format!("drain {node}"));
                self.push(&format!("restore {node}"));
            }
        }
    }

    /// One fault, or sometimes several at once, mostly on the `involved` nodes.
    fn faults(&mut self, vm: &str, involved: &[String]) {
        if self.faults.is_empty() {
            return;
        }
        self.copy(vm, "started");
        self.inject(vm, involved);
    }

    fn inject(&mut self, vm: &str, involved: &[String]) {
        // With all voters down, the log itself has to be durable.
        if self.faults.contains(&FaultKind::PowerCut) && self.random.one_in(5) {
            for node in &NODE_NAMES[..self.nodes] {
                let duration = 200 + self.random.below(3000);
                self.push(&format!("power-cut {node} for={duration}ms"));
            }
            return;
        }
        for _ in 0..self.random.one_of(&[1, 1, 1, 2, 2, 3]) {
            let kind = self.random.one_of(&self.faults);
            let aimed = &involved[self.random.below(involved.len() as u64) as usize];
            let node = match self.random.below(6) {
                0 => "leader".into(),
                1 => self.node(),
                _ => aimed.clone(),
            };
            let direction = self.random.one_of(&["both", "both", "in", "out"]);
            let arguments = match kind {
                FaultKind::KillVm
                | FaultKind::FreezeVm
                | FaultKind::FailReplica
                | FaultKind::KillReplica => format!("{vm} node={aimed}"),
                FaultKind::Partition if self.random.one_in(3) => {
                    let first = self.random.below(self.nodes as u64) as usize;
                    let (node, peer) = match involved {
                        [source, target] => (source.as_str(), target.as_str()),
                        _ => (NODE_NAMES[first], NODE_NAMES[(first + 1) % self.nodes]),
                    };
                    format!("{node} peer={peer} direction={direction}")
                }
                FaultKind::Partition => format!("{node} direction={direction}"),
                FaultKind::Delay => format!("{node} by={}ms", 10 + self.random.below(200)),
                FaultKind::Loss => format!("{node} percent={}", 2 + self.random.below(30)),
                FaultKind::RebootSwitch => format!("first={node}"),
                _ => node,
            };
            let duration = match kind {
                FaultKind::KillVm | FaultKind::KillReplica => String::new(),
                _ => format!(" for={}ms", 200 + self.random.below(6000)),
            };
            self.push(&format!("{} {arguments}{duration}", kind.name()));
        }
    }
}

impl Iterator for Generator {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        if self.lines.is_empty() {
            self.round();
            self.lines.push_back("check".into());
            self.hot_plug_round();
        }
        self.lines.pop_front().as_deref().map(Step::generated)
    }
}

/// A plan for an existing cluster. Its faults are migrations that are cancelled or time out, and with `freeze`, a daemon
/// that is frozen for up to that time. Every migration has a timeout, so nothing lasts if the run is killed.
pub(crate) fn cluster_plan(
    seed: Seed,
    canaries: &[String],
    named: &[String],
    freeze: Option<(&str, Duration)>,
    rounds: u64,
) -> Vec<Step> {
    let mut random = Random::new(seed.number);
    let create = |vm| format!("create {vm} disk=local");
    let mut lines: Vec<_> = canaries.iter().map(create).collect();
    let vms = named.iter().chain(canaries).cycle();
    for (_, vm) in (0..rounds).zip(vms) {
        // In post-copy a VM depends on two nodes, which is not a risk to impose on a service.
        let failing = format!("try migrate {vm} mode=pre-copy bandwidth=512K");
        match random.below(3) {
            0 => lines.push(format!("{failing} timeout=2s")),
            1 => lines.extend([
                format!("{failing} timeout=30s until=copying"),
                format!("try cancel {vm}"),
            ]),
            _ => {}
        }
        if let Some((_, longest)) = freeze {
            let millis = 1 + random.below(longest.as_millis() as u64);
            lines.extend([
                format!("try migrate {vm} mode=pre-copy timeout=5m until=copying"),
                format!("freeze-daemon {} for={millis}ms", NODE_NAMES[0]),
                "check".into(),
            ]);
        }
        lines.push(format!("try migrate {vm} mode=pre-copy timeout=5m"));
        lines.extend(["check".into(), "wait 2s".into()]);
    }
    let mut steps: Vec<_> = lines.iter().map(|line| Step::generated(line)).collect();
    // Scenarios know only the names of a lab's nodes.
    for step in &mut steps {
        if let (Action::Fault(fault), Some((node, _))) = (&mut step.action, freeze) {
            fault.node = NodeRef::Named(node.into());
            step.text = (step.text).replace(&format!(" {} ", NODE_NAMES[0]), &format!(" {node} "));
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::Scenario;

    fn drawn(seed: u64, faults: &[FaultKind]) -> String {
        Scenario::text_of(Generator::new(Seed::new(seed), 3, 3, faults.to_vec()).take(3000))
    }

    fn steps(seed: &str) -> Generator {
        let faults = FaultKind::NAMES.map(|(_, kind)| kind);
        Generator::new(seed.parse().unwrap(), 3, 3, faults.into())
    }

    #[test]
    fn a_seed_always_gives_the_same_valid_scenario_with_the_chosen_faults() {
        let all = FaultKind::NAMES.map(|(_, kind)| kind);
        let text = drawn(7, &all);
        assert_eq!(text, drawn(7, &all));
        assert_ne!(text, drawn(8, &all));
        assert_eq!(text.parse::<Scenario>().unwrap().to_string(), text);
        let only_loss = drawn(7, &[FaultKind::Loss]);
        for step in [
            "\nroll\n",
            "try upgrade ",
            "try restart-daemon ",
            "try rebalance auto",
            "try backup ",
            "try snapshot ",
            "try rollback ",
            "try template ",
            "try boot-test ",
            "try plug ",
            "try unplug ",
            "try grow ",
            "try resize ",
        ] {
            assert!(text.contains(step), "{step}");
        }
        for (name, kind) in FaultKind::NAMES {
            let step = format!("try {name} ");
            assert!(text.contains(&step), "{name}");
            assert_eq!(only_loss.contains(&step), kind == FaultKind::Loss);
        }
    }

    #[test]
    fn some_migrations_and_drains_use_tcp_or_are_urgent() {
        let steps: Vec<_> = Generator::new(Seed::new(7), 3, 3, Vec::new())
            .take(2000)
            .collect();
        for verb in ["migrate ", "drain "] {
            let all = || steps.iter().filter(|step| step.text.starts_with(verb));
            for wanted in [false, true] {
                assert!(all().any(|step| step.uses_tcp() == wanted), "{verb}");
                assert!(
                    all().any(|step| step.text.contains("urgent=yes") == wanted),
                    "{verb}"
                );
            }
        }
    }

    #[test]
    fn a_seed_of_version_2_keeps_its_steps() {
        let faults = FaultKind::NAMES.map(|(_, kind)| kind).into();
        let steps = Generator::new("7@2".parse().unwrap(), 3, 4, faults).take(2000);
        let bytes = steps.flat_map(|step| step.to_string().into_bytes());
        let hash = bytes.fold(0_u32, |hash, byte| {
            hash.wrapping_mul(31).wrapping_add(byte.into())
        });
        assert_eq!(hash, 0xa73f_b749);
    }

    #[test]
    fn version_7_only_adds_rounds_to_version_6() {
        let mut newer = steps("7@7").take(3000);
        for step in steps("7@6").take(1000) {
            assert!(!step.text.contains(" hot"), "{step}");
            assert!(newer.any(|other| other == step), "{step}");
        }
    }

    #[test]
    fn version_8_only_moves_canaries_of_version_7_into_a_project() {
        let text = |seed| Scenario::text_of(steps(seed).take(1000));
        let newer = text("7@8");
        assert!(newer.contains("migrate red/vm1") && newer.contains("migrate vm2"));
        assert_eq!(newer.replace("red/", ""), text("7@7"));
    }

    #[test]
    fn version_9_only_adds_rotations_to_version_8() {
        let is_rotation = |step: &Step| step.text.contains("rotate-certificate");
        assert!(steps("7@9").take(1000).any(|step| is_rotation(&step)));
        let others = steps("7@9").filter(|step| !is_rotation(step));
        assert!(others.take(1000).eq(steps("7@8").take(1000)));
    }

    #[test]
    fn a_seed_of_another_version_is_rejected() {
        assert_eq!(Seed::new(7).to_string().parse(), Ok(Seed::new(7)));
        assert_eq!("7".parse(), Ok(Seed::new(7)));
        let error = "7@0".parse::<Seed>().unwrap_err();
        assert!(error.contains("different generator version"), "{error}");
    }
}
