//! Measures the scheduler's speed:
//! `cargo test --release -p godwit-control-plane speed -- --ignored --nocapture`.

#![expect(
    clippy::disallowed_methods,
    reason = "a measurement reads the clock; what it measures does not"
)]

use std::time::Instant;

use godwit_proto::cluster::Strategy;

use crate::workload::{Churn, Size, Workload};

/// The cluster of the measurements.
pub(crate) const LARGE: Size = Size {
    nodes: 5_000,
    guests: 100_000,
    services: 500,
};

/// The processor time of this thread, in seconds (Linux,
/// `Documentation/scheduler/sched-stats.rst`).
pub(crate) fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    let nanoseconds: f64 = stat.split_whitespace().next().unwrap().parse().unwrap();
    nanoseconds / 1e9
}

#[test]
#[ignore = "a measurement"]
fn decisions_a_second_with_5000_nodes_and_100000_guests() {
    let start = Instant::now();
    let mut workload = Workload::full(LARGE, 1);
    let entries = workload.state.revision().get();
    println!(
        "{entries} entries applied in {:.1} s",
        start.elapsed().as_secs_f64()
    );
    for strategy in [Strategy::Spread, Strategy::Pack, Strategy::Balanced] {
        workload.configure(|settings| settings.strategy = strategy);
        let mut churn = Churn::new(workload.clone(), 1_000);
        churn.decide(2_000);
        let (start, start_cpu, count) = (Instant::now(), cpu_seconds(), 200_000);
        let found = churn.decide(count);
        let (wall, cpu) = (start.elapsed().as_secs_f64(), cpu_seconds() - start_cpu);
        println!(
            "{strategy:?}: {:.0} decisions/s of a core ({:.0}/s on this machine as it is), \
             {found} of {count} found a place",
            count as f64 / cpu,
            count as f64 / wall,
        );
        assert!(found > count / 2, "a scheduler that finds nothing is fast");
    }
}
