//! The VMs on this node: the agent that reconciles them with the desired state, and their processes.

pub(crate) mod agent;
mod disk_copy;
pub(crate) mod history;
pub mod host_shutdown;
pub(crate) mod lease_renewals;
pub(crate) mod ledger;
pub(crate) mod migration_tokens;
pub(crate) mod migrations;
pub(crate) mod prepared_memory;
pub(crate) mod processes;
pub(crate) mod stalls;
pub(crate) mod standby_arbiter;
