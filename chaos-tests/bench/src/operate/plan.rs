//! The plan of a drain, as the leader makes it.

use std::time::Instant;

use godwit_control_plane::plan::evacuate;
use godwit_control_plane::scheduler::Space;
use godwit_control_plane::workload::{Size, Workload};

use super::super::{Aim, Bench, BenchError, Row, Samples};

const SIZE: Size = Size {
    nodes: 50,
    guests: 5_000,
    services: 50,
};

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let state = Workload::full(SIZE, 1).state;
    let count = |node| state.guests_on(node).count();
    let fullest = state
        .nodes()
        .map(|node| node.id)
        .max_by_key(|id| count(*id));
    let node = fullest.expect("the workload has nodes");
    let (mut times, mut leaving) = (Samples::new(), 0);
    for _ in 0..bench.repeats(50, 500) {
        let began = Instant::now();
        let plan = evacuate(&state, &Space::default(), node, true);
        times.push_ms(began.elapsed());
        leaving = plan.moves.len();
    }
    let what = format!("drain plan, {} VMs, 50 nodes", count(node));
    let row = Row::new(what, "ms", &times, Aim::AtMost(50.0));
    Ok(vec![row.note(format!("{leaving} VMs placed"))])
}
