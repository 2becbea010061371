//! Draws scenarios in which every type of operation runs. No step waits for its operation, so they overlap each other and the
//! faults.

use godwit_proto::cluster::OperationType;

use super::{Generator, HOT_PLUG_VM, MODES, Seed};
use crate::scenario::{FaultKind, Step};

/// The operations between two faults.
const BURST: usize = 12;
/// The brief outages of a round.
const OUTAGES: usize = 3;
/// A roll takes as long as several bursts.
const ROLL_BURSTS: usize = 3;
const LONGEST_PAUSE_MS: u64 = 400;
const DISKS: u64 = 2;
const BUSES: [&str; 3] = ["virtio", "scsi", "nvme"];
/// Long enough for the node's lease to expire.
const FAILOVER_TIME: &str = "6s";

/// The types that a scenario requests. Its faults cause resyncs, and its rolls restore nodes; standbys and CA replacements have their own scenarios.
fn requested_types() -> Vec<OperationType> {
    let all = OperationType::ALL.iter().copied();
    Vec::from_iter(all.filter(|kind| {
        !kind.is_routine()
            && !matches!(
                kind,
                OperationType::CaReplacement | OperationType::NodeRestore
            )
    }))
}

/// An endless scenario of HA VMs with several replicated disks.
pub(crate) struct AllOperations {
    base: Generator,
    vms: u64,
    /// The fault that takes a node down.
    outage: &'static str,
    /// The types that this round has drawn.
    drawn: Vec<OperationType>,
    /// Whether the last restore was in place. The two kinds alternate, so that seeds keep their other steps.
    was_in_place: bool,
}

impl AllOperations {
    pub(crate) fn new(seed: Seed, nodes: usize, vms: usize, mut faults: Vec<FaultKind>) -> Self {
        let outage = match faults.contains(&FaultKind::PowerCut) {
            true => FaultKind::PowerCut,
            false => FaultKind::KillNode,
        };
        if faults.is_empty() {
            faults.push(outage);
        }
        // From a separate generator, so that seeds keep their other steps.
        let first_bus = Generator::new(seed, nodes, 0, faults.clone())
            .random
            .below(BUSES.len() as u64);
        let bus = |index: usize| BUSES[(first_bus as usize + index) % BUSES.len()];
        let mut base = Generator::new(seed, nodes, 0, faults);
        for (vm, bus) in (0..vms).map(|index| (seed.vm_name(index), bus(index))) {
            // Rollbacks, restores and boot tests need these copies.
            base.lines.extend([
                format!("create {vm} disk=replicated disks={DISKS} bus={bus}"),
                format!("snapshot {vm} until=started"),
                format!("backup {vm} until=started"),
            ]);
        }
        base.lines.extend([
            format!(
                "create {HOT_PLUG_VM} disk=replicated hot-plug=yes bus={}",
                bus(vms)
            ),
            "check".into(),
        ]);
        Self {
            base,
            vms: vms as u64,
            was_in_place: false,
            outage: outage.name(),
            drawn: Vec::new(),
        }
    }

    /// A VM that can be copied.
    fn vm(&mut self) -> String {
        self.base
            .seed
            .vm_name(self.base.random.below(self.vms) as usize)
    }

    /// A step that causes an operation of this type, and `n` if only one in `n` draws should run it: some are slow, or exclude
    /// many others.
    fn step(&mut self, kind: OperationType) -> (String, u64) {
        let (vm, node) = (self.vm(), self.base.node());
        let random = &mut self.base.random;
        let (any, disk) = match random.one_in(self.vms + 1) {
            true => (HOT_PLUG_VM, 1),
            false => (vm.as_str(), 1 + random.below(DISKS)),
        };
        let begin = |verb: &str, subject: &str| format!("{verb} {subject} until=started");
        match kind {
            OperationType::Migration => {
                (begin("migrate", any) + " mode=" + random.one_of(&MODES), 1)
            }
            OperationType::VmUpgrade => (begin("upgrade", any), 1),
            OperationType::Failover => {
                (format!("{} host:{any} for={FAILOVER_TIME}", self.outage), 3)
            }
            OperationType::Reboot => (format!("reboot-vm {any}"), 2),
            OperationType::HardwareChange => {
                let size = random.one_of(&[" vcpus=1", " vcpus=2", " memory=32M", " memory=40M"]);
                let step = match random.below(4) {
                    0 => begin("plug", HOT_PLUG_VM) + " disk=replicated",
                    1 => begin("unplug", HOT_PLUG_VM),
                    _ => begin("resize", &vm) + size,
                };
                (step, 1)
            }
            OperationType::Snapshot => (
                begin("snapshot", &vm) + random.one_of(&["", "", " memory=yes"]),
                1,
            ),
            OperationType::Rollback => (begin("rollback", &vm), 1),
            OperationType::Clone => (begin("clone", &vm), 2),
            OperationType::Template => (begin("template", &vm), 2),
            OperationType::Backup => (begin("backup", &vm), 2),
            OperationType::Restore => {
                self.was_in_place ^= true;
                let option = if self.was_in_place {
                    " replace=yes"
                } else {
                    ""
                };
                (begin("restore-backup", &vm) + option, 2)
            }
            OperationType::Verify => (begin("verify-backups", &vm), 1),
            OperationType::BootTest => (begin("boot-test", &vm), 2),
            OperationType::Repair => (begin("repair-backups", &vm), 1),
            OperationType::Prune => (begin("prune-backups", &vm), 2),
            OperationType::Resize => (begin("grow", &vm), 1),
            OperationType::VolumeMove => (format!("move-volume {any} disk={disk}"), 2),
            OperationType::Scrub => (format!("scrub {any} disk={disk}"), 1),
            OperationType::Drain => (begin("drain", &node), 6),
            OperationType::DrainPreparation => (begin("prepare-drain", &node), 3),
            OperationType::Rebalance => (format!("rebalance-vm {any}"), 1),
            OperationType::Roll => ("roll".into(), 32),
            OperationType::Upgrade => ("upgrade-cluster".into(), 16),
            OperationType::Resync
            | OperationType::StandbySeeding
            | OperationType::CaReplacement
            | OperationType::NodeRestore => {
                unreachable!("{kind:?} is not among the requested types")
            }
        }
    }

    /// A round empties one node at a time, so that its VMs have somewhere to go, and keeps one down for long.
    fn allows(&self, kind: OperationType) -> bool {
        use OperationType::{Drain, Failover, Roll};
        match kind {
            Roll if self.base.nodes < 3 => false,
            Drain | Roll => !self.drawn.contains(&Drain) && !self.drawn.contains(&Roll),
            Failover => !self.drawn.contains(&Failover),
            _ => true,
        }
    }

    fn burst(&mut self) {
        let end = self.drawn.len() + BURST;
        while self.drawn.len() < end {
            let kind = self.base.random.one_of(&requested_types());
            let (step, rarity) = self.step(kind);
            if self.allows(kind) && self.base.random.one_in(rarity) {
                self.drawn.push(kind);
                self.base.pause(LONGEST_PAUSE_MS);
                self.base.push(&step);
                self.interfere();
            }
        }
    }

    /// Sometimes a request that is no operation itself.
    fn interfere(&mut self) {
        let (vm, number) = (self.vm(), self.base.random.below(1000) as usize);
        self.base.lines.extend(match self.base.random.below(40) {
            0..4 => Some(format!("try cancel-operation index={number}")),
            4 => Some(format!(
                "try set-replicas {vm} count={}",
                self.base.nodes.min(2 + number % 2)
            )),
            5 | 6 => Some(format!("try restore-retained {vm}")),
            _ => None,
        });
    }

    fn round(&mut self) {
        self.drawn.clear();
        self.burst();
        for _ in 0..OUTAGES {
            // The node returns before its lease has expired.
            let (node, time) = (self.base.node(), 100 + self.base.random.below(1000));
            self.base
                .push(&format!("{} {node} for={time}ms", self.outage));
            self.burst();
        }
        if self.drawn.contains(&OperationType::Roll) {
            (0..ROLL_BURSTS).for_each(|_| self.burst());
        }
        // These may cost the quorum, so no request follows them.
        let vm = self.vm();
        self.base.pause(LONGEST_PAUSE_MS);
        self.base
            .inject(&vm, &[format!("host:{vm}"), format!("replica:{vm}")]);
        self.base.pause(LONGEST_PAUSE_MS);
        self.base.lines.push_back("check".into());
    }
}

impl Iterator for AllOperations {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        if self.base.lines.is_empty() {
            self.round();
        }
        self.base.lines.pop_front().as_deref().map(Step::generated)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::scenario::Scenario;

    fn generator(faults: &[FaultKind]) -> AllOperations {
        AllOperations::new(Seed::new(7), 3, 3, faults.into())
    }

    #[test]
    fn each_type_has_a_step_that_attempts_it() {
        let mut generator = generator(&[]);
        for &kind in requested_types().iter().cycle().take(500) {
            let step = Step::generated(&generator.step(kind).0);
            assert_eq!(step.operation_type(), Some(kind), "{step}");
        }
    }

    #[test]
    fn a_seed_gives_a_replayable_scenario_with_every_type() {
        let draw = || generator(&[FaultKind::PowerCut]).take(10_000);
        assert!(draw().eq(draw()));
        let kinds: BTreeSet<_> = draw().filter_map(|step| step.operation_type()).collect();
        assert!(kinds.into_iter().eq(requested_types()));
        let text = Scenario::text_of(draw());
        assert_eq!(text.parse::<Scenario>().unwrap().to_string(), text);
        assert!(
            BUSES
                .iter()
                .all(|bus| text.contains(&format!(" bus={bus}")))
        );
        assert!(text.contains("try cancel-operation ") && text.contains("try power-cut "));
    }
}
