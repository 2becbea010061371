//! The scheduler: filters nodes, chooses the best one for a guest, and explains the choice. Pure.
//!
//! ```text
//! Guest --> Demand --+
//!                    +--> Scheduler::choose --> the node, or none       microseconds, sets of bits
//! State ~~> Inventory+--> explain ----------> every node, every reason  as long as it takes
//! ```
//!
//! [`Rejection`] lists all reasons why a node cannot take a guest. [`Scheduler::choose`] says how
//! the remaining nodes are compared; the last criterion is the id. The same state and the same
//! guest therefore lead to the same node, wherever this is computed.
//!
//! [`Inventory`] is an index over the state, updated with each change. The scheduler never changes
//! the state, and its choice is not binding: the state machine checks it again when the command is
//! applied.

mod bands;
mod candidates;
mod choose;
mod cpu;
mod cpu_groups;
mod demand;
mod explain;
mod filter;
mod host;
mod inventory;
mod locality;
mod ports;
mod rules;
mod set;
mod space;
#[cfg(test)]
pub(crate) mod tests;
mod unfit;

pub use choose::Scheduler;
pub(crate) use cpu::boot_cpu;
pub(crate) use cpu_groups::generation;
pub use cpu_groups::{baseline_of, cpu_groups};
pub use demand::{Demand, Purpose};
pub use explain::{Behind, Explanation, NodeVerdict, Score, Verdict, explain};
pub use filter::{Rejection, check};
pub(crate) use filter::{Selector, check_node, scope_name};
pub use host::{Amount, WHOLE};
pub use inventory::Inventory;
pub(crate) use locality::{bindings, common_nodes};
pub(crate) use ports::host_ports;
pub use set::{NodeSet, Slot};
pub use space::{LocalVolume, Shortage, Space, has_local_volumes, local_volumes};
