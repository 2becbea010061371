//! `godwit check-jail`. A node's daemon runs it to find out which parts of the guests' jail this
//! machine lacks.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use godwit_vmm::jail;

/// Enter a VM process jail, and print one line for each missing protection
#[derive(Args, Debug)]
pub(crate) struct CheckJail {
    /// Empty directory to mount the jail's root on
    #[arg(value_name = "DIR")]
    at: PathBuf,
    /// User ID to use in the jail
    #[arg(long, value_name = "NUMBER")]
    user: u32,
}

impl CheckJail {
    pub(crate) fn execute(&self) -> ExitCode {
        for part in jail::enter(&super::room(self.at.clone(), self.user)) {
            println!("{part}");
        }
        ExitCode::SUCCESS
    }
}
