//! `godwit backup repair`.

use std::path::PathBuf;

use clap::Args;
use godwit_proto::api::RepairBackups;
use godwit_proto::codes::CodedError;
use godwit_system::size::bytes;

use super::target::{Choice, read_password};
use crate::cli::common::session::Session;
use crate::cli::common::waiting::Wait;
use crate::cli::operation::job;

/// Verify all backups, and rebuild missing or damaged files; this deletes no backup
#[derive(Args, Debug)]
pub(super) struct Repair {
    #[command(flatten)]
    target: Choice,
    /// File with the password for a new key file if one is lost, or - for stdin; otherwise the password is only checked
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Give up the backups that remain missing: end their warning, and let prunes delete their data
    #[arg(long)]
    accept_loss: bool,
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
        let request = RepairBackups {
            password,
            accept_loss: self.accept_loss,
        };
        let call = session
            .client
            .repair_backups(&self.target.find(session)?, &request);
        job::run(session, call, self.wait, |result| {
            format!(
                "the listed backups are intact{opens}; read {}",
                bytes(result.read_bytes)
            )
        })
    }
}
