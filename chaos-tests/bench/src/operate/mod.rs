//! Subject `operate`: a drain over a link of 1 Gb/s, the dashboard in a browser, and rebalancing.

mod drain;
mod page;
mod rebalance;

use super::Part;

pub(super) const PARTS: &[Part] = &[
    ("drain", drain::measure),
    ("page", page::measure),
    ("simulated days", rebalance::days),
];
