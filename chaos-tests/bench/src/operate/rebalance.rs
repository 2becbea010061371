//! The rebalancing planner's results over simulated days.

use godwit_control_plane::plan::rebalance::simulation::{Balancer, Outcome, Pattern, Simulation};

use super::super::{Aim, Bench, BenchError, Row, Samples};

const HOURS: u64 = 24;

/// One sample per seed and size. Each is the ratio of sums over the four uneven patterns.
pub(super) fn days(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let sizes: &[(u32, u64)] = match bench.quick {
        true => &[(3, 3), (10, 3), (50, 1)],
        false => &[(3, 5), (10, 5), (50, 1), (500, 1)],
    };
    let mut rows = Vec::new();
    for &(nodes, seeds) in sizes {
        let [mut none, mut ideal, mut moves, mut balance, mut bounces] =
            [(); 5].map(|()| Samples::new());
        for seed in 1..=seeds {
            let [idle, threshold, godwit] = [Balancer::None, Balancer::Threshold, Balancer::Godwit]
                .map(|balancer| total(nodes, seed, balancer));
            none.push(godwit.wait / idle.wait);
            ideal.push(godwit.wait / godwit.ideal_wait);
            moves.push(f64::from(godwit.migrations) / f64::from(threshold.migrations.max(1)));
            balance.push(godwit.wait / threshold.wait);
            bounces.push((godwit.bounces + godwit.violations).into());
        }
        let row = |what, unit, samples, limit| {
            Row::new(
                format!("{nodes} nodes, {what}"),
                unit,
                samples,
                Aim::AtMost(limit),
            )
        };
        rows.extend([
            row("CPU wait / no balancing", "x", &none, 0.3),
            row("CPU wait / ideal placement", "x", &ideal, 1.2),
            row("CPU wait / threshold balancer", "x", &balance, 1.0),
            row("migrations / threshold balancer", "x", &moves, 0.5),
            row("bounces and violated rules", "", &bounces, 0.0),
        ]);
    }
    Ok(rows)
}

fn total(nodes: u32, seed: u64, balancer: Balancer) -> Outcome {
    let mut sum = Outcome::default();
    for pattern in [
        Pattern::Steady,
        Pattern::Daily,
        Pattern::Spikes,
        Pattern::Noisy,
    ] {
        let one = Simulation::new(nodes, pattern, seed).run(balancer, HOURS);
        eprintln!("bench: {nodes} nodes, seed {seed}, {pattern:?}, {balancer:?}: {one:.3?}");
        sum.wait += one.wait;
        sum.ideal_wait += one.ideal_wait;
        sum.migrations += one.migrations;
        sum.bounces += one.bounces;
        sum.violations += one.violations;
    }
    sum
}
