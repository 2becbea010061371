//! `godwit backup verify --boot`.

use clap::Args;
use godwit_proto::api::{Backup, BootBackup};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::select::describe;
use crate::cli::common::session::Session;
use crate::cli::operation::job;

#[derive(Args, Debug)]
pub(super) struct BootTest {
    /// Also boot the latest backup of each VM as a temporary VM without a network. It has come up when its guest agent
    /// responds or its serial console shows the expected text
    #[arg(long, conflicts_with_all = ["detach", "timeout"])]
    boot: bool,
    /// Text to expect on the serial console
    #[arg(long, value_name = "TEXT", default_value = "login:", requires = "boot", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    expect: String,
    /// Time that each VM may take to come up
    #[arg(long, value_name = "SECONDS", default_value_t = 300, requires = "boot", value_parser = clap::value_parser!(u32).range(1..=86_400))]
    boot_timeout: u32,
    /// Pool for the temporary VM [default: the pools with the original names]
    #[arg(long, value_name = "POOL", requires = "boot")]
    pool: Option<String>,
}

impl BootTest {
    pub(super) const fn is_wanted(&self) -> bool {
        self.boot
    }

    /// Tests all backups, even if some fail.
    pub(super) fn run(
        &self,
        session: &Session,
        target: &str,
        backups: &[&Backup],
    ) -> Result<(), CodedError> {
        let mut failures = Vec::new();
        for backup in backups {
            session.say(&format!("booting {}", describe(backup)));
            let request = BootBackup {
                backup: backup.id.clone(),
                pool: self.pool.clone(),
                expect: Some(self.expect.clone()),
                timeout_seconds: Some(self.boot_timeout),
            };
            if let Err(error) = job::complete(session, session.client.boot_backup(target, &request))
            {
                failures.push(format!("{} did not come up: {error}", describe(backup)));
            }
        }
        match failures.is_empty() {
            true => Ok(()),
            false => Err(CodedError::new(ErrorCode::WrongState, failures.join("; "))
                .with_fix("restore it with --isolated and --name, and watch its console")),
        }
    }
}
