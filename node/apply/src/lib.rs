//! Makes a cluster match the objects in YAML or JSON files, for `godwit apply` and the OpenTofu provider.
//!
//! ```text
//! yaml -> schema -> manifest \
//!                             plan, relabel, order (pure) -> dry run -> execute
//!                    current /
//! ```
//!
//! The dry run is the same execution on a copy of the cluster's state. It rejects what the cluster would, and finds an order in
//! which the steps succeed. No state is kept between runs, so a second run finishes an interrupted one. All functions block.

mod applier;
mod change;
mod current;
mod discovery;
mod dry_run;
mod execute;
mod manifest;
mod order;
mod plan;
mod plan_devices;
mod plan_pool;
mod plan_settings;
mod plan_vm;
mod plan_volume;
mod relabel;
mod schema;
#[cfg(test)]
mod tests;
mod unused;
mod yaml;

pub use applier::{Applier, Event, Plan};
pub use change::Change;
pub use discovery::{DISCOVERY_TIMEOUT, await_files, await_nodes};
pub use dry_run::DryRun;
pub use manifest::{Kind, Object};
