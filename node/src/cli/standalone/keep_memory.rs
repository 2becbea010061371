//! `godwit keep-memory`. A guest process starts it when its guest has moved away.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use godwit_proto::id::MigrationId;

use godwit_guest::guest_process::retained_memory;

use crate::cli::common::output::Output;

/// Retain the memory passed on stdin for a VM that may migrate back
#[derive(Args, Debug)]
pub(crate) struct KeepMemory {
    /// ID of the migration that moved the VM away
    #[arg(long, value_name = "ID")]
    left_by: MigrationId,
    /// How long to retain the memory, in milliseconds
    #[arg(long, value_name = "MS")]
    for_ms: u64,
}

impl KeepMemory {
    pub(crate) fn execute(&self) -> ExitCode {
        match retained_memory::keep(self.left_by, Duration::from_millis(self.for_ms)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                // The process that started this one waits for a line.
                println!("{error}");
                Output::default().fail(&error)
            }
        }
    }
}
