//! The hidden commands that a daemon starts as separate processes.

pub(super) mod check_jail;
pub(super) mod forwarder;
pub(super) mod look_at_disk;
pub(super) mod replica_server;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_vmm::jail::{self, Room};
use godwit_vmm::processor::Processor;

use crate::cli::common::output::Output;

/// The jail of a process that needs no socket and runs no VM.
fn room(at: PathBuf, user: u32) -> Room {
    Room {
        allows_tcp: false,
        at,
        user: Some(user),
        processor: Processor::Kvm,
        sockets: Vec::new(),
    }
}

/// Enters the jail as `user`, if there is one, and logs what it lacks.
fn confine(at: &Path, user: Option<u32>) {
    if let Some(user) = user {
        for missing in jail::enter(&room(at.into(), user)) {
            tracing::warn!("the jail is incomplete: {missing}");
        }
    }
}

fn exit_code(result: Result<(), Box<dyn Error>>) -> ExitCode {
    let result = result.map_err(|error| CodedError::from_error(ErrorCode::Other, &*error));
    Output::default().finish(result)
}
