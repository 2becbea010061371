//! Subject `images`: the default network, through NAT and between nodes.

use super::{Part, mesh, nat};

pub(super) const PARTS: &[Part] = &[
    ("nat", nat::measure),
    ("mesh throughput", mesh::throughput),
    ("mesh gap", mesh::gaps),
];
