//! Simulates every kind of operation on HA VMs with several replicated disks, in rounds of one second.
//!
//! **Production code** makes the cluster's decisions: the state with its records, conflicts and cancellations, the controller with
//! its leases and planners, the placement of jobs, the feature gate, the checks, growth and erasure of files, and the comparison of data
//! generations.
//!
//! **Only modelled** is what nodes do: the agent, the handover, the replica supervisor, the writer with its resyncs and scrub votes,
//! and the steps of a job. Nodes see the committed state, but pause at random, and their proposals are delayed, reordered and lost.
//! The log always has a quorum, there are no partitions, pools never fill, and a write reaches all replicas or none. The parent
//! module and the simulation of `godwit-mirror` cover those cases.
//!
//! | module | holds |
//! |---|---|
//! | `world` | the rounds, the leader and the log |
//! | `setup` | the initial cluster |
//! | `requests` | what users ask for |
//! | `faults` | the faults, and their budget |
//! | `vms`, `jobs` | a node's VM processes and jobs |
//! | `rolls` | what the planner of rolls and upgrades sees, and the operator's commands |
//! | `preparations` | prepared drains, without their memory |
//! | `files`, `writer` | a node's replicas, and the writer of a volume |
//! | `checks`, `recovery` | what must always hold, and what must hold after the faults |
//! | `regressions` | sequences that random runs reach too rarely |
//! | `rescues` | rescue boots, with each operation and a node loss |
//! | `restores` | drains and rolls that follow each other, and the return of their VMs |
//! | `tests` | random runs, all pairs of operations, and each operation disturbed at each step |

mod checks;
mod faults;
mod files;
mod jobs;
mod preparations;
mod recovery;
mod regressions;
mod requests;
mod rescues;
mod restores;
mod rolls;
mod setup;
mod tests;
mod vms;
mod world;
mod writer;
