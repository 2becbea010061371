//! `godwit backup verify --boot`: restores a backup as a VM without a network, boots it, and deletes it again.

use std::time::{Duration, Instant};

use clap::Args;
use godwit_client::{Channel, Client, StopMode, Stream};
use godwit_proto::api::{Backup, Guest, RestoreBackup, StartGuest};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::random;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::super::job;
use super::super::session::{LOOK_EVERY, Session};
use super::super::vm::{delete_with_volumes, wait_until_stopped};
use super::select::describe;

/// After this much silence, Enter is pressed: the prompt may have appeared before the console was attached.
const SILENCE: Duration = Duration::from_secs(2);
const KEPT_OUTPUT_BYTES: usize = 4096;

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
    #[arg(long, value_name = "SECONDS", default_value_t = 300, requires = "boot")]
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
        session: &mut Session,
        target: &str,
        backups: &[&Backup],
    ) -> Result<(), CodedError> {
        let mut failures = Vec::new();
        for backup in backups {
            match self.test(session, target, backup) {
                Ok(time) => session.output.say(&format!(
                    "{} came up in {:.1} s",
                    describe(backup),
                    time.as_secs_f64()
                )),
                Err(error) => {
                    failures.push(format!("{} did not come up: {error}", describe(backup)));
                }
            }
        }
        match failures.is_empty() {
            true => Ok(()),
            false => Err(CodedError::new(ErrorCode::WrongState, failures.join("; "))
                .with_fix("restore it with --isolated and --name, and watch its console")),
        }
    }

    fn test(
        &self,
        session: &mut Session,
        target: &str,
        backup: &Backup,
    ) -> Result<Duration, CodedError> {
        let name = format!("verify-{:08x}", u32::from_le_bytes(random::bytes()?));
        session.output.say(&format!(
            "booting {} as VM {name}; if this command is interrupted, delete that VM",
            describe(backup)
        ));
        let request = RestoreBackup {
            backup: backup.id.clone(),
            name: Some(name.clone()),
            pool: self.pool.clone(),
            isolated: true,
            ..RestoreBackup::default()
        };
        job::complete(session, session.client.restore_backup(target, &request))?;
        let (vm, client, begun): (Guest, _, _) =
            (session.get(&name)?, session.client.clone(), Instant::now());
        let booted = client.block_on(async {
            client
                .start_guest(&vm.id, &StartGuest { node: None })
                .await?;
            let mut output = Vec::new();
            let limit = Duration::from_secs(self.boot_timeout.into());
            timeout(limit, self.come_up(&client, &vm, &mut output))
                .await
                .unwrap_or_else(|_| {
                    let output = String::from_utf8_lossy(&output);
                    let last = output
                        .lines()
                        .map(str::trim)
                        .rfind(|line| !line.is_empty())
                        .unwrap_or_default();
                    Err(CodedError::new(
                        ErrorCode::TimedOut,
                        format!(
                            "after {} s, the last line on its console is {last:?}",
                            self.boot_timeout
                        ),
                    ))
                })
        });
        let time = begun.elapsed();
        client.stop_guest(&vm.id, StopMode::Force).wait()?;
        wait_until_stopped(session, &vm.id)?;
        delete_with_volumes(session, &vm)?;
        booted.map(|()| time)
    }

    async fn come_up(
        &self,
        client: &Client,
        vm: &Guest,
        output: &mut Vec<u8>,
    ) -> Result<(), CodedError> {
        loop {
            if let Some(failure) = client.show::<Guest>(&vm.id).await?.failure {
                return Err(failure.into());
            }
            // The console is unavailable while the VM starts or reboots.
            if let Ok(console) = client.connect(&vm.id, Channel::Serial).await
                && self.watch(client, vm, console, output).await
            {
                return Ok(());
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Returns false if the console closes before the VM has come up.
    async fn watch(
        &self,
        client: &Client,
        vm: &Guest,
        mut console: Box<dyn Stream>,
        output: &mut Vec<u8>,
    ) -> bool {
        let expected = self.expect.as_bytes();
        while !output.windows(expected.len()).any(|text| text == expected) {
            output.drain(
                ..output
                    .len()
                    .saturating_sub(KEPT_OUTPUT_BYTES + expected.len()),
            );
            match timeout(SILENCE, console.read_buf(output)).await {
                Ok(Ok(1..)) => {}
                Ok(_) => return false,
                Err(_)
                    if vm.guest_agent
                        && client
                            .guest_agent(&vm.id)
                            .await
                            .is_ok_and(|agent| agent.responding) =>
                {
                    return true;
                }
                Err(_) => drop(console.write_all(b"\r").await),
            }
        }
        true
    }
}
