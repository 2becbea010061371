//! What follows from the conditions of nodes (`docs/spec/health.md`).

mod text;

pub use text::{describe, describe_pause, summary};
