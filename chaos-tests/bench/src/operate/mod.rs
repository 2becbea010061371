//! Subject `operate`: a drain over a link of 1 Gb/s, and rebalancing.

mod drain;
mod prepared_drain;
mod rebalance;

use super::Part;

pub(super) const PARTS: &[Part] = &[
    ("drain", drain::measure),
    ("prepared", prepared_drain::measure),
    ("simulated days", rebalance::days),
];
