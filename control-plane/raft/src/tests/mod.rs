//! Tests with several replicas in one process.

mod conformance;
mod fetching;
mod hub;
mod lifecycle;
mod members;
mod messages;
mod partitions;
mod senders;
#[cfg(feature = "simulated")]
mod simulated;
