//! The control plane: the cluster's state, the placement of VMs, and their ownership.
//! It never touches a guest directly.
//!
//! | module | holds |
//! |---|---|
//! | [`state`] | the cluster's state and the one function that changes it |
//! | [`scheduler`] | where a guest goes, and why |
//! | [`advice`] | warnings about changes that are made all the same |
//! | [`plan`] | failovers, drains, rebalancing as lists of steps |
//! | [`problems`] | what is wrong with the cluster, and when receivers are notified |
//! | [`lease`] | leases: the leader's table, the node's side, the record on a shared disk |
//! | [`ownership`] | the rule by which a guest process decides whether it may run |
//! | [`controller`] | the controller on the leader: it manages the cluster and sends each node its desired state |
//! | [`agent`] | a node's agent: it brings the node to its desired state, and records pledges |
//! | [`volumes`] | which copy of a local volume counts, and when another may be deleted |
//! | [`grace`] | how long a VM may take to shut down before it is forced off |
//! | [`voters`] | the choice of voters, one change at a time |
//! | [`invariants`] | the invariants of every state, one file each |
//! | [`workload`] | generated clusters for tests and benchmarks |
//! | [`history`] | a check that the calls of clients are linearizable, for tests |
//!
//! All modules are pure: they use no sockets, disks, clocks or randomness, and never wait. `godwit-raft` replicates
//! the state, and `godwit-simulation` tests whole clusters.
//!
//! The daemon and the guest processes, which carry out the decisions, are in `node`; see
//! `docs/ARCHITECTURE.md`.

#![forbid(unsafe_code)]

pub mod advice;
pub mod agent;
mod commands;
pub mod controller;
pub mod feature_level;
pub mod grace;
pub mod health;
pub mod history;
pub mod invariants;
pub mod lease;
pub mod ownership;
pub mod plan;
pub mod problems;
pub mod scheduler;
pub mod stall;
pub mod state;
pub mod volumes;
pub mod voters;
pub mod workload;
