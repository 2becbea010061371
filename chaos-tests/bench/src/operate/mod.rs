//! Subject `operate`: a drain over a link of 1 Gb/s, the dashboard in a browser, and rebalancing.

mod drain;
mod page;
mod rebalance;

use super::{Bench, BenchError, Document, Row};

type Part = (&'static str, fn(&Bench) -> Result<Vec<Row>, BenchError>);
const PARTS: [Part; 3] = [
    ("drain", drain::measure),
    ("page", page::measure),
    ("simulated days", rebalance::days),
];

pub(super) fn parts() -> Vec<&'static str> {
    PARTS.map(|(name, _)| name).to_vec()
}

pub(super) fn measure(bench: &Bench, document: &mut Document) {
    for (name, part) in PARTS {
        document.add(bench, name, part);
    }
}
