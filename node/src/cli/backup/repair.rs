//! `godwit backup repair`.

use std::path::PathBuf;

use clap::Args;
use godwit_proto::api::RepairBackups;
use godwit_proto::codes::CodedError;
use godwit_system::size::bytes;

use super::super::job;
use super::super::session::Session;
use super::super::waiting::Wait;
use super::target::{Choice, read_password};

/// Verify all backups, rebuild missing or damaged files, and acknowledge lost backups; this deletes none
#[derive(Args, Debug)]
pub(super) struct Repair {
    #[command(flatten)]
    target: Choice,
    /// File with the password for a new key file if one is lost, or - for stdin; otherwise the password is only checked
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    #[command(flatten)]
    wait: Wait,
}

impl Repair {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let password = self
            .password_file
            .as_deref()
            .map(read_password)
            .transpose()?;
        let opens = if password.is_some() {
            ", and this password opens them"
        } else {
            ""
        };
        let call = session
            .client
            .repair_backups(&self.target.find(session)?, &RepairBackups { password });
        job::run(session, call, self.wait, |result| {
            format!(
                "the listed backups are intact{opens}; read {}",
                bytes(result.read_bytes)
            )
        })
    }
}
