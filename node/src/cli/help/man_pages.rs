//! `godwit man-pages`: the help of every command as a manual page, for packages.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Command, CommandFactory};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::complete;
use crate::cli::Cli;
use crate::cli::common::output::Output;

/// Generate a man page for each command
#[derive(Args, Debug)]
pub(crate) struct ManPages {
    /// Output directory
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl ManPages {
    pub(crate) fn execute(&self) -> ExitCode {
        let written = clap_mangen::generate_to(program(), &self.directory);
        Output::default().finish(written.map_err(|error| {
            let directory = self.directory.display();
            let text = format!("cannot write manual pages to {directory}: {error}");
            CodedError::new(ErrorCode::Other, text)
                .with_fix("specify an existing, writable directory")
        }))
    }
}

fn program() -> Command {
    complete(Cli::command().disable_help_subcommand(true))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_commands_that_the_help_lists_have_manual_pages_with_their_help() {
        let directory = tempfile::tempdir().unwrap();
        clap_mangen::generate_to(program(), directory.path()).unwrap();
        let page = |name: &str| fs::read_to_string(directory.path().join(name));
        assert!(page("godwit.1").unwrap().contains("Exit codes:"));
        let create = page("godwit-vm-create.1").unwrap();
        assert!(create.contains(r"\-\-failover"), "{create}");
        assert!(page("godwit-look-at-disk.1").is_err(), "it is hidden");
        assert!(page("godwit-help.1").is_err() && page("godwit-vm-help.1").is_err());
    }
}
