//! Tests with several replicas in one process.

/// Stands in for `std::assert_matches`, which is not stable in Rust 1.95.
macro_rules! assert_matches {
    ($value:expr, $pattern:pat $(if $guard:expr)?) => {{
        let value = $value;
        assert!(matches!(value, $pattern $(if $guard)?), "{value:?}");
    }};
}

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
