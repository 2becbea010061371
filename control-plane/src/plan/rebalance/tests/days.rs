//! Seeded days of simulated load. `bench operate` runs larger ones and prints the figures.

use super::super::simulation::{Balancer, Outcome, Pattern, Simulation};

const UNEVEN: [Pattern; 4] = [
    Pattern::Steady,
    Pattern::Daily,
    Pattern::Spikes,
    Pattern::Noisy,
];

fn run(nodes: u32, pattern: Pattern, seed: u64, balancer: Balancer, hours: u64) -> Outcome {
    Simulation::new(nodes, pattern, seed).run(balancer, hours)
}

fn check_uneven(nodes: u32, seed: u64, hours: u64) {
    let mut sums = [0.0; 2];
    for pattern in UNEVEN {
        let [none, godwit] = [Balancer::None, Balancer::Godwit]
            .map(|balancer| run(nodes, pattern, seed, balancer, hours));
        let case = format!("{nodes} nodes, {pattern:?}, seed {seed}: {godwit:?} against {none:?}");
        assert_eq!((godwit.bounces, godwit.violations), (0, 0), "{case}");
        assert!(godwit.wait <= none.wait * 1.02, "{case}");
        sums = [
            sums[0] + none.wait - none.ideal_wait,
            sums[1] + godwit.wait - none.ideal_wait,
        ];
    }
    // In a small cluster, rules and node selectors can leave few choices.
    let share = if nodes < 8 { 1.0 } else { 0.3 };
    assert!(
        sums[1] <= share * sums[0],
        "{nodes} nodes, seed {seed}: avoidable waiting before and after: {sums:?}"
    );
}

fn check_quiet(nodes: u32, seed: u64, hours: u64) {
    for pattern in [Pattern::Calm, Pattern::Overloaded] {
        let outcome = run(nodes, pattern, seed, Balancer::Godwit, hours);
        assert_eq!(
            outcome.migrations, 0,
            "{nodes} nodes, {pattern:?}, seed {seed}: {outcome:?}"
        );
    }
}

#[test]
fn waiting_falls_and_no_vm_bounces_or_breaks_a_rule() {
    check_uneven(10, 1, 3);
}

#[test]
#[ignore = "up to a minute"]
fn waiting_falls_over_a_whole_day() {
    check_uneven(3, 3, 24);
}

#[test]
fn a_calm_or_hopeless_cluster_sees_no_migration() {
    check_quiet(3, 1, 6);
    check_quiet(20, 2, 1);
}
