//! Draws faults for the primary and the standby of one canary.

use godwit_control_plane::workload::Random;

use super::Seed;
use crate::scenario::{FaultKind, Step};

/// A check heals, and compares the replicas.
const FAULTS_PER_CHECK: u64 = 10;

/// A scenario with `count` of the `faults`.
pub(crate) fn standby_faults(
    seed: Seed,
    count: u64,
    faults: Vec<FaultKind>,
) -> impl Iterator<Item = Step> {
    let mut random = Random::new(seed.number);
    let count = if faults.is_empty() { 0 } else { count };
    let rounds = (0..count).flat_map(move |index| {
        let mut lines = Vec::<String>::new();
        let is_first = index.is_multiple_of(FAULTS_PER_CHECK);
        // The others meet a takeover, a drop or a seeding in progress.
        let is_armed = is_first || !random.one_in(3);
        if is_armed {
            lines.extend(
                [if is_first { "check" } else { "heal" }, "wait-standby db"].map(Into::into),
            );
        }
        let hits_primary = !random.one_in(3);
        let (node, other) = match hits_primary {
            true => ("host:db", "standby:db"),
            // Unlike the standby, the replica always exists.
            false if !is_armed => ("replica:db", "host:db"),
            false => ("standby:db", "host:db"),
        };
        let kind = random.one_of(&faults);
        // Short ones end at about the time at which the other end gives up.
        let time = random.one_of(&[100, 100, 1000, 4000]) + random.below(300);
        let arguments = match kind {
            FaultKind::KillVm | FaultKind::KillReplica => format!("db node={node}"),
            FaultKind::FreezeVm | FaultKind::FailReplica => format!("db node={node} for={time}ms"),
            FaultKind::Partition if is_armed && random.one_in(2) => {
                let direction = random.one_of(&["in", "out", "both"]);
                format!("{node} peer={other} direction={direction} for={time}ms")
            }
            FaultKind::RebootSwitch => format!("first={node} for={time}ms"),
            _ => format!("{node} for={time}ms"),
        };
        lines.push(format!("try {} {arguments}", kind.name()));
        let is_fatal = matches!(
            kind,
            FaultKind::KillVm | FaultKind::KillNode | FaultKind::PowerCut
        );
        lines.push(
            match is_armed && hits_primary && is_fatal && random.one_in(2) {
                true => "try wait-takeover db".into(),
                false => format!("wait {}ms", random.below(time + 500)),
            },
        );
        lines
    });
    let create = "create db disk=replicated standby=yes".to_owned();
    std::iter::once(create)
        .chain(rounds)
        .map(|line| Step::generated(&line))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::Action;

    #[test]
    fn a_standby_run_has_as_many_valid_faults_as_requested() {
        let steps = standby_faults(
            Seed::new(1),
            200,
            FaultKind::NAMES.map(|(_, kind)| kind).into(),
        );
        assert_eq!(
            steps
                .filter(|step| matches!(step.action, Action::Fault(_)))
                .count(),
            200
        );
    }
}
