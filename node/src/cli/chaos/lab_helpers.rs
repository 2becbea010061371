//! The hidden commands that `godwit demo` and `godwit chaos` start as separate processes.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use godwit_lab::{cleanup, freeze};
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::common::output::Output;

/// Remove a temporary cluster when stdin closes
#[derive(Args, Debug)]
pub(crate) struct LabWatchdog {
    /// Cluster directory
    dir: PathBuf,
}

impl LabWatchdog {
    pub(crate) fn execute(&self) -> ExitCode {
        let what = format!("cannot clean up {}", self.dir.display());
        exit_code(&what, cleanup::watch(&self.dir))
    }
}

/// Freeze a daemon until this command exits
#[derive(Args, Debug)]
pub(crate) struct LabFreeze {
    /// Daemon socket
    socket: PathBuf,
    /// Exit after this many milliseconds
    milliseconds: u16,
}

impl LabFreeze {
    pub(crate) fn execute(&self) -> ExitCode {
        let time = Duration::from_millis(self.milliseconds.into());
        let what = "cannot freeze the daemon (requires root)";
        exit_code(what, freeze::hold(&self.socket, time))
    }
}

fn exit_code(what: &str, result: io::Result<()>) -> ExitCode {
    let error = |error| CodedError::new(ErrorCode::Other, format!("{what}: {error}"));
    Output::default().finish(result.map_err(error))
}
