//! Subject `images`: the default network, through NAT and between nodes.

use super::{Bench, BenchError, Document, Row, mesh, nat};

type Part = (&'static str, fn(&Bench) -> Result<Vec<Row>, BenchError>);
const PARTS: [Part; 3] = [
    ("nat", nat::measure),
    ("mesh throughput", mesh::throughput),
    ("mesh gap", mesh::gaps),
];

pub(super) fn parts() -> Vec<&'static str> {
    PARTS.map(|(name, _)| name).to_vec()
}

pub(super) fn measure(bench: &Bench, document: &mut Document) {
    for (name, part) in PARTS {
        document.add(bench, name, part);
    }
}
