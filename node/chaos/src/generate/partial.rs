//! Draws partial faults, which last longer than the others: the cluster must notice them, and act.

use godwit_control_plane::workload::Random;

use super::{Generator, Seed};
use crate::scenario::{Action, FaultKind, NODE_NAMES, Step};

/// The additional canary, which a client on the LAN talks to.
const LAN_VM: &str = "edge";
/// Long enough for the check of alerts.
const ALERT_MS: u64 = 55_000;
/// Long enough for the check of protection.
const NOTICE_MS: u64 = 16_000;
const MAX_OUTAGE_MS: u64 = 120_000;

/// The steps of a [`Generator`], with rounds of the partial ones among `faults` after its checks.
pub(crate) fn mixed_faults(
    seed: Seed,
    nodes: usize,
    vms: usize,
    faults: Vec<FaultKind>,
) -> impl Iterator<Item = Step> {
    let (mut partial, others): (Vec<_>, Vec<_>) = (faults.into_iter())
        .filter(|kind| seed.has_fault(*kind))
        .partition(|kind| kind.is_partial());
    if !partial.is_empty() && others.contains(&FaultKind::Loss) {
        partial.push(FaultKind::Loss);
    }
    let mut rounds = Rounds {
        // It is separate, so that a seed keeps its other steps.
        random: Random::new(seed.number ^ 0x09a2_71a1),
        nodes: &NODE_NAMES[..nodes],
        faults: partial,
        may_kill: others.contains(&FaultKind::KillNode),
        has_vm: false,
    };
    let has_others = !others.is_empty();
    Generator::new(seed, nodes, vms, others).flat_map(move |step| {
        let count = match step.action == Action::Check && !rounds.faults.is_empty() {
            true if has_others => usize::from(rounds.random.one_in(3)),
            true => 5,
            false => 0,
        };
        let lines: Vec<_> = (0..count).flat_map(|_| rounds.round()).collect();
        std::iter::once(step).chain(lines.into_iter().map(|line| Step::generated(&line)))
    })
}

struct Rounds {
    random: Random,
    nodes: &'static [&'static str],
    faults: Vec<FaultKind>,
    may_kill: bool,
    has_vm: bool,
}

impl Rounds {
    fn round(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        if !std::mem::replace(&mut self.has_vm, true) {
            let standby = self.random.one_of(&["no", "yes"]);
            lines.push(format!(
                "create {LAN_VM} disk=replicated replicas={} net=lan standby={standby}",
                self.nodes.len().min(3)
            ));
        }
        let longest = self.random.one_of(&[3000, 3000, 10_000, 10_000, 25_000]);
        let mut time = 1000 + self.random.below(longest);
        if self.random.one_in(12) {
            time = ALERT_MS;
        }
        // Then the faults last until the failover has been judged.
        let kills_host = self.may_kill && self.nodes.len() >= 3 && self.random.one_in(6);
        for _ in 0..self.random.one_of(&[1, 1, 2]) {
            let kind = self.random.one_of(&self.faults);
            if kind == FaultKind::RebootSwitch && !kills_host && self.random.one_in(12) {
                time = time.max(self.random.below(MAX_OUTAGE_MS));
            }
            let is_open_ended = kills_host && kind != FaultKind::RebootSwitch;
            let mut options = match is_open_ended {
                true => String::new(),
                false => format!(" for={time}ms"),
            };
            if !kills_host && self.random.one_in(4) {
                options += &format!(" flap={}ms", 1000 + self.random.below(4000));
            }
            if kind == FaultKind::Loss {
                options += &format!(" percent={}", 5 + self.random.below(36));
            }
            for subject in self.subjects(kind) {
                lines.push(format!("try {} {subject}{options}", kind.name()));
            }
        }
        if kills_host {
            lines.extend([
                format!("wait {NOTICE_MS}ms"),
                format!("try kill-node host:{LAN_VM}"),
                "wait-protected-vms".into(),
            ]);
        } else {
            // Until the last port of a switch has returned.
            lines.push(format!("wait {}ms", time + 2000));
        }
        lines.push("check".into());
        lines
    }

    fn subjects(&mut self, kind: FaultKind) -> Vec<String> {
        let node = self.random.one_of(self.nodes);
        match (kind, self.random.below(8)) {
            (FaultKind::RebootSwitch, 0..4) => vec!["first=leader".into()],
            (FaultKind::RebootSwitch, _) => vec![format!("first={node}")],
            (_, 0) => self.nodes.iter().map(|&node| node.into()).collect(),
            (_, 1) => vec![node.into()],
            (_, 2 | 3) => vec![format!("replica:{LAN_VM}")],
            _ => vec![format!("host:{LAN_VM}")],
        }
    }
}

/// A scenario in which the switch reboots `count` times under each kind of HA VM, every other time during an HA pause.
pub(crate) fn switch_outages(seed: Seed, nodes: usize, count: u64) -> impl Iterator<Item = Step> {
    let mut random = Random::new(seed.number);
    let kinds = [
        "diskless disk=none",
        "replicated disk=replicated",
        "mirrored disk=replicated standby=yes",
        "shared disk=shared",
    ];
    let places = NODE_NAMES[..nodes].iter().cycle();
    let create = |(kind, node)| format!("create {kind} net=lan node={node}");
    let rounds = (0..count).flat_map(move |index| {
        // Most are within a few leases, where the timers of nodes and leader race.
        let longest = random.one_of(&[5000, 20_000, 20_000, MAX_OUTAGE_MS]);
        let time = 1000 + random.below(longest - 1000);
        let node = random.one_of(&NODE_NAMES[..nodes]);
        let (first, spread) = (random.one_of(&["leader", node]), random.below(2000));
        let pause = (index % 2 == 1).then(|| "pause-ha".into());
        ["wait-standby mirrored".into()]
            .into_iter()
            .chain(pause)
            .chain([
                format!("reboot-switch for={time}ms first={first} spread={spread}ms"),
                format!("wait {}ms", time + spread),
                "check".into(),
            ])
    });
    let lines = kinds.into_iter().zip(places).map(create).chain(rounds);
    lines.map(|line| Step::generated(&line))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::Scenario;

    fn steps(seed: &str) -> impl Iterator<Item = Step> {
        let faults = FaultKind::NAMES.map(|(_, kind)| kind);
        mixed_faults(seed.parse().unwrap(), 3, 3, faults.into())
    }

    #[test]
    fn a_seed_of_version_9_keeps_its_steps() {
        let steps = steps("7@9").take(2000);
        let bytes = steps.flat_map(|step| step.to_string().into_bytes());
        let hash = bytes.fold(0_u32, |hash, byte| {
            hash.wrapping_mul(31).wrapping_add(byte.into())
        });
        assert_eq!(hash, 0xbe42_ae33);
    }

    #[test]
    fn version_10_only_adds_rounds_of_partial_faults_to_version_9() {
        let mut newer = steps("7@10").take(3000);
        for step in steps("7@9").take(1000) {
            assert!(newer.any(|other| other == step), "{step}");
        }
        let text: String = (steps("7@10").take(5000).map(|step| format!("{step}\n"))).collect();
        text.parse::<Scenario>().unwrap();
        for (name, _) in FaultKind::NAMES {
            assert!(text.contains(&format!("try {name} ")), "{name}");
        }
        assert!(text.contains(" flap=") && text.contains("wait-protected-vms"));
    }

    #[test]
    fn switch_outages_last_1_to_120_seconds() {
        let times = switch_outages(Seed::new(1), 3, 200).filter_map(|step| match step.action {
            Action::Fault(fault) => Some(fault.duration?.as_secs()),
            _ => None,
        });
        let mut times = Vec::from_iter(times);
        times.sort_unstable();
        assert_eq!((times.len(), times[0]), (200, 1));
        assert!((100..=120).contains(&times[199]), "{times:?}");
    }
}
