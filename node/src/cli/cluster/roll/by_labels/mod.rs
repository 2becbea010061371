//! Rolls that begin below feature level 4. This process takes every step, and records it in node labels.
//!
//! Such a roll is how a cluster reaches level 4, so it continues this way when the level rises.

mod maintenance;
mod progress;

pub(super) use maintenance::Maintenance;
pub(super) use progress::{Progress, Step, is_marked};
