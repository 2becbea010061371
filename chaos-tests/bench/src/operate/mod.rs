//! Subject `operate`: what people see of a cluster at work. The plan of a drain, the drain itself over a link of 1 Gb/s,
//! the dashboard in a browser, many watchers of one node, rebalancing, rolls and upgrades.

mod drain;
mod maintenance;
mod page;
mod plan;
mod rebalance;
mod watchers;

use super::{Bench, BenchError, Document, Row};

type Part = (&'static str, fn(&Bench) -> Result<Vec<Row>, BenchError>);
const PARTS: [Part; 8] = [
    ("plan", plan::measure),
    ("drain", drain::measure),
    ("page", page::measure),
    ("watchers", watchers::measure),
    ("simulated days", rebalance::days),
    ("large cluster", rebalance::large_plan),
    ("in place", maintenance::pause),
    ("roll", maintenance::roll_and_upgrade),
];

pub(super) fn parts() -> Vec<&'static str> {
    PARTS.map(|(name, _)| name).to_vec()
}

pub(super) fn measure(bench: &Bench, document: &mut Document) {
    for (name, part) in PARTS {
        document.add(bench, name, part);
    }
}
