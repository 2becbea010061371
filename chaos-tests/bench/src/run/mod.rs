//! Subject `run`: one guest, from its start to its devices.

mod block;
mod memory;
mod net;
mod start;

use super::{Bench, BenchError, Document, Row, image};

/// How long a program may take to show something that takes it seconds at worst.
const PATIENCE: std::time::Duration = std::time::Duration::from_secs(60);

type Part = (&'static str, fn(&Bench) -> Result<Vec<Row>, BenchError>);

/// The parts, by name.
const PARTS: [Part; 5] = [
    ("start", start::measure),
    ("idle memory and wakeups", memory::measure),
    ("virtio-blk read", block::reads),
    ("virtio-blk write", block::writes),
    ("virtio-net", net::measure),
];

/// The names of the parts.
pub(super) fn parts() -> Vec<&'static str> {
    PARTS.map(|(name, _)| name).to_vec()
}

pub(super) fn measure(bench: &Bench, document: &mut Document) {
    for (name, part) in PARTS {
        document.add(bench, name, part);
    }
}
