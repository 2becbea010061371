//! Starts a throwaway cluster on this machine: real daemons, each with its own directory, certificate and address.
//!
//! A lab that is created for faults puts a network in user space between its nodes. With root, each node also gets a
//! network namespace and a file system on a loop device, mounted in a private mount namespace. The host's network and
//! mounts never change. A watchdog process removes the lab if its creator is killed.

mod ceph;
pub mod cleanup;
mod cpus;
mod disk;
pub mod freeze;
mod kernel;
mod lab;
pub mod links;
mod network;
mod options;
mod outside;
mod port;
pub mod processes;
mod relay;
mod router;
mod s3;
mod setup;
mod sync_gate;
mod tools;

use std::fmt::Display;

use godwit_proto::codes::{CodedError, ErrorCode};

pub use ceph::Ceph;
pub use disk::Disk;
pub use kernel::{cpu_time, open_tun};
pub use lab::{API_TIMEOUT, Lab, api, sleep};
pub use options::{Host, Options, Place};
pub use outside::{LAN, LAN_PREFIX};
pub use port::ReservedPort;
pub use s3::S3Server;
pub use setup::{RBD_POOL, SECOND_POOL, SHARED_POOL, file_pool};
pub use sync_gate::SyncGate;

fn failed(what: &str, error: &dyn Display) -> CodedError {
    CodedError::new(ErrorCode::Other, format!("{what}: {error}"))
}
