//! Placement rules and rebalancing.

pub(super) mod rebalance;
pub(super) mod rule;
