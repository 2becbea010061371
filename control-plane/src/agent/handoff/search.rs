//! Explores all states that a migration can lead to.

use std::collections::BTreeSet;

use godwit_proto::cluster::{FailoverPolicy, FeatureLevel};
use godwit_proto::id::Epoch;

use super::{Broken, Faults, Process, World};

/// The result of an exploration.
#[derive(Debug, Default)]
struct Reached {
    worlds: usize,
    /// The guest ran at the target.
    moved: bool,
    /// The source ran the guest again after it had given it up.
    revived: bool,
    /// The guest was started on the third node.
    elsewhere: bool,
    wrong: Option<String>,
}

fn explore(failover: FailoverPolicy, faults: Faults, broken: Broken) -> Reached {
    let mut reached = Reached::default();
    let mut seen = BTreeSet::new();
    let mut first = World::new(failover, faults, broken);
    first.cluster.raise_level(FeatureLevel::SUPPORTED);
    let mut open = vec![(first.digest(), first)];
    while let Some((digest, world)) = open.pop() {
        if !seen.insert(digest) {
            continue;
        }
        reached.worlds += 1;
        let runs = |host: usize| world.hosts[host].processes.iter().any(Process::runs);
        reached.moved |= runs(1);
        reached.elsewhere |= runs(2);
        reached.revived |= runs(0) && world.hosts[0].processes[0].epoch > Epoch::new(1);
        if world.wrong.is_some() {
            reached.wrong = world.wrong;
            return reached;
        }
        let next = Vec::from_iter(world.next().into_iter().map(|next| (next.digest(), next)));
        if next.iter().all(|(next, _)| *next == digest) && !world.is_settled() {
            reached.wrong = Some(format!("it ends here: {world:#?}"));
            return reached;
        }
        open.extend(next);
    }
    reached
}

const RESTART: FailoverPolicy = FailoverPolicy::Restart { priority: 1 };
const fn faults(crashes: u8, lapses: u8) -> Faults {
    Faults { crashes, lapses }
}

fn one_copy(failover: FailoverPolicy, faults: Faults) -> Reached {
    let reached = explore(failover, faults, Broken::Nothing);
    println!("{failover:?}, {faults:?}: {} worlds", reached.worlds);
    assert_eq!(reached.wrong, None, "{failover:?}, {faults:?}");
    assert!(reached.moved, "{failover:?}, {faults:?}");
    reached
}

#[test]
fn one_copy_runs_in_whatever_order_a_guest_is_handed_over_and_processes_crash() {
    assert!(one_copy(RESTART, faults(1, 0)).revived);
    assert!(one_copy(FailoverPolicy::Never, faults(1, 0)).revived);
}

#[test]
#[ignore = "about a minute"]
fn one_copy_runs_in_whatever_order_a_guest_is_handed_over_and_leases_lapse() {
    assert!(one_copy(RESTART, faults(0, 1)).elsewhere);
}

#[test]
#[ignore = "hundreds of thousands of worlds: minutes, in a release build"]
fn one_copy_runs_whatever_two_faults_come_at_a_handover() {
    for faults in [faults(0, 1), faults(1, 1), faults(0, 2), faults(2, 0)] {
        one_copy(RESTART, faults);
        let stays = one_copy(FailoverPolicy::Never, faults);
        assert!(!stays.elsewhere, "{faults:?}");
    }
}

#[test]
fn a_source_that_keeps_its_right_is_found() {
    let reached = explore(RESTART, faults(0, 0), Broken::KeepsRight);
    assert!(reached.wrong.is_some(), "{reached:?}");
}
