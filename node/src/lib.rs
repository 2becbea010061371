//! The parts of the `godwit` program that are not in the crates beneath this one.
//!
//! | crate or module | holds |
//! |---|---|
//! | `godwit-system` | ids, text, addresses, sockets, signals, logs |
//! | `godwit-storage` | the files of pools, volumes and disk images |
//! | `godwit-peers` | identity of nodes and clients, connections between nodes |
//! | `godwit-guest` | the process of a guest, moving a guest |
//! | `godwit-api` | the HTTP API of a node, over a trait that the daemon implements |
//! | `godwit-daemon` | a node of a cluster: agent, replica, API |
//! | [`cli`] | the command line: one file per command, texts, exit codes |
//! | [`foreground`] | a guest's console on this terminal |
//! | [`mod@bench`] | moves test guests to another host, and reports the measurements |

#![forbid(unsafe_code)]

pub mod bench;
pub mod cli;
pub mod foreground;
mod own_addresses;
mod priority;
