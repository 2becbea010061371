//! Draws scenarios with many backups, which meet prunes, retention, restores, repairs, and faults of the target and the nodes.

use super::{Generator, Seed};
use crate::backups::faults::{FileKind, Harm};
use crate::scenario::{FaultKind, Step};

/// A disk with many chunks, which its backups share. It takes much longer to restore than the others.
const LARGE_DISK: &str = "replicated";
const DISKS: [&str; 3] = ["shared", "replicated disks=2", LARGE_DISK];

/// An endless scenario. Each round damages a file.
pub(crate) struct BackupRounds {
    base: Generator,
    vms: Vec<String>,
    /// The kinds of damage that come before any is repeated.
    remaining: Vec<String>,
}

impl BackupRounds {
    pub(crate) fn new(seed: Seed, nodes: usize, vms: usize, faults: Vec<FaultKind>) -> Self {
        let mut base = Generator::new(seed, nodes, 0, faults);
        let vms = Vec::from_iter((0..vms).map(|index| seed.vm_name(index)));
        for (vm, disk) in vms.iter().zip(DISKS.iter().cycle()) {
            base.lines.push_back(format!("create {vm} disk={disk}"));
        }
        base.lines.push_back("schedule-backups keep=2".into());
        Self {
            base,
            vms,
            remaining: Vec::new(),
        }
    }

    fn vm(&mut self) -> String {
        self.vms[self.base.random.below(self.vms.len() as u64) as usize].clone()
    }

    /// Concurrent backups of most VMs. `until` applies to the last request.
    fn back_up(&mut self, until: &str) {
        for (vm, disk) in self.vms.iter().zip(DISKS.iter().cycle()).skip(1) {
            if *disk != LARGE_DISK || self.base.random.one_in(3) {
                self.base.push(&format!("backup {vm} until=started"));
            }
        }
        self.base
            .push(&format!("backup {} until={until}", self.vms[0]));
    }

    /// Starts a job for a fault to hit.
    fn start_job(&mut self) {
        let verb = self.base.random.one_of(&[
            "backup",
            "backup",
            "prune-backups",
            "prune-backups",
            "prune-backups",
            "restore-backup",
            "verify-backups",
            "repair-backups",
        ]);
        let vm = self.vm();
        self.base.push(&format!("{verb} {vm} until=started"));
        self.base.pause(60);
    }

    fn damage(&mut self) {
        if self.remaining.is_empty() {
            for (kind, _) in FileKind::NAMES {
                self.remaining
                    .extend(Harm::NAMES.map(|(harm, _)| format!("{kind} how={harm}")));
            }
        }
        let random = &mut self.base.random;
        let damage = self
            .remaining
            .swap_remove(random.below(self.remaining.len() as u64) as usize);
        let index = random.below(1000);
        self.base
            .push(&format!("damage-target {damage} index={index}"));
    }

    fn round(&mut self) {
        let vm = self.vm();
        // Without `try`: the last check has repaired the target, so this must work.
        self.base.lines.push_back(format!("backup {vm}"));
        match self.base.random.below(4) {
            0 => self
                .base
                .push(&format!("migrate {vm} mode=pre-copy until=started")),
            1 => {
                for verb in ["stop", "backup", "start"] {
                    self.base.push(&format!("{verb} {vm}"));
                }
            }
            _ => {}
        }
        self.back_up("finished");
        for vm in &self.vms {
            // The backups that stay are restored again after the prunes.
            if !self.base.random.one_in(8) {
                self.base.push(&format!("prune-backups {vm} until=started"));
            }
        }
        if self.base.random.one_in(2) {
            self.start_job();
            self.base.push("unmount-target");
            self.start_job();
            self.base.push("mount-target");
        }
        (0..4).for_each(|_| self.back_up("finished"));
        self.damage();
        if self.base.random.one_in(4) {
            let index = self.base.random.below(1000);
            self.base.push(&format!("damage-target pack index={index}"));
        }
        self.start_job();
        self.back_up("finished");
        self.start_job();
        self.back_up("started");
        if !self.base.faults.is_empty() && self.base.random.one_in(2) {
            self.base.inject(&vm, &[format!("host:{vm}")]);
            self.base.pause(1500);
        }
        self.base.lines.push_back("check".into());
    }
}

impl Iterator for BackupRounds {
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

    #[test]
    fn the_first_28_rounds_damage_each_kind_of_file_in_each_way() {
        let steps = BackupRounds::new(Seed::new(7), 3, 3, vec![FaultKind::PowerCut]);
        let lines = Vec::from_iter(steps.take(1500).map(|step| step.to_string()));
        lines.join("\n").parse::<Scenario>().unwrap();
        let damage = lines
            .iter()
            .filter(|line| line.contains(" how="))
            .filter_map(|line| Some(line.split_once(" index=")?.0));
        assert_eq!(BTreeSet::from_iter(damage.take(28)).len(), 28);
    }
}
