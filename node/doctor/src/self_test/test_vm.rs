//! The VM of the self-test. It has no disk and no NIC.

use std::thread;
use std::time::{Duration, Instant};

use godwit_client::{Channel, Client, StopMode};
use godwit_proto::api::{CreateGuest, Guest, GuestState, MigrateGuest, Migration, MigrationPhase};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::random;
use godwit_system::signals::Signals;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::time::timeout;

use super::guest_checks::{GuestChecks, WORKLOAD};

/// The limit for each of starting, migrating, verifying and deleting the VM.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);
const MEMORY_BYTES: u64 = 64 << 20;
/// The most console output that is read from one connection.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

pub(super) struct TestVm {
    /// Random, so that the test never deletes another VM.
    pub(super) name: String,
    client: Client,
    signals: Signals,
}

impl TestVm {
    /// Chooses a name, and creates nothing yet.
    pub(super) fn new(client: Client, signals: Signals) -> Result<Self, CodedError> {
        let name = format!("self-test-{:016x}", u64::from_le_bytes(random::bytes()?));
        Ok(Self {
            name,
            client,
            signals,
        })
    }

    /// Creates and verifies the VM. In case this process is killed, the guest powers off by itself when the time for
    /// its `migrations` is over.
    pub(super) fn boot(&self, node: &str, migrations: usize) -> Result<(), CodedError> {
        let lifetime_ms = 2 * STEP_TIMEOUT.as_millis() * (migrations as u128 + 1);
        let mut request = CreateGuest {
            memory_bytes: MEMORY_BYTES,
            node: Some(node.into()),
            ..CreateGuest::new(&self.name)
        };
        request.boot.cmdline = Some(format!("{WORKLOAD} for={lifetime_ms}"));
        self.client.create(&request).wait()?;
        self.verify()
    }

    /// Migrates the VM. The inner result is the migration's ID, or why it was rejected or aborted.
    pub(super) fn migrate(&self, target: &str) -> Result<Result<String, CodedError>, CodedError> {
        let mut request = MigrateGuest {
            target: Some(target.into()),
            ..MigrateGuest::default()
        };
        request.terms.verify = true;
        let id = match self.client.migrate_guest(&self.name, &request).wait() {
            Ok(started) => started.id,
            Err(error) => return Ok(Err(error.into())),
        };
        let start = Instant::now();
        loop {
            self.pause(start, POLL, "the migration to finish")?;
            let migration = self.client.show::<Migration>(&id).wait()?;
            match migration.phase {
                MigrationPhase::Completed if !migration.memory_follows => return Ok(Ok(id)),
                MigrationPhase::Aborted => {
                    let unknown = || CodedError::new(ErrorCode::Other, "the migration was aborted");
                    return Ok(Err(migration.failure.map_or_else(unknown, Into::into)));
                }
                _ => {}
            }
        }
    }

    /// `None` if the source has not reported it yet.
    pub(super) fn downtime_ms(&self, migration: &str) -> Option<f64> {
        self.client
            .show::<Migration>(migration)
            .wait()
            .ok()?
            .blackout_ms
    }

    /// Waits until the guest has verified its memory and registers on its current node.
    pub(super) fn verify(&self) -> Result<(), CodedError> {
        let start = Instant::now();
        let mut awaited = "the VM to run".to_owned();
        loop {
            let vm = self.client.show::<Guest>(&self.name).wait()?;
            match vm.state {
                GuestState::Failed | GuestState::Stopped => {
                    let stopped = || CodedError::new(ErrorCode::Other, "the VM has stopped");
                    return Err(vm.failure.map_or_else(stopped, Into::into));
                }
                GuestState::Running => match self.client.block_on(self.read_console(start))? {
                    Ok(()) => return Ok(()),
                    Err(reason) => awaited = format!("the VM's console ({reason})"),
                },
                _ => {}
            }
            self.pause(start, POLL, &awaited)?;
        }
    }

    /// The inner error is why the console is not available, which the VM's state may explain better.
    async fn read_console(&self, start: Instant) -> Result<Result<(), String>, CodedError> {
        let stream = match self.client.connect(&self.name, Channel::Serial).await {
            Ok(stream) => stream,
            Err(error) => return Ok(Err(CodedError::from(error).message)),
        };
        let mut lines = BufReader::new(stream.take(MAX_OUTPUT_BYTES)).lines();
        let mut checks = GuestChecks::default();
        loop {
            self.pause(start, Duration::ZERO, "the guest to verify its memory")?;
            match timeout(POLL, lines.next_line()).await {
                Ok(Ok(Some(line))) if checks.read(&line)? => return Ok(Ok(())),
                Ok(Ok(Some(_))) | Err(_) => {}
                Ok(_) => return Ok(Err("it was closed".into())),
            }
        }
    }

    /// Deletes the VM in any state. Signals do not interrupt this.
    pub(super) fn delete(&self) -> Result<(), CodedError> {
        let start = Instant::now();
        loop {
            match self
                .client
                .delete::<Guest>(&self.name)
                .wait()
                .map_err(CodedError::from)
            {
                Ok(_) => return Ok(()),
                Err(error) if error.code() == ErrorCode::NotFound => return Ok(()),
                Err(error) if start.elapsed() >= STEP_TIMEOUT => return Err(error),
                Err(_) => {}
            }
            // Either may not apply in the VM's state. The next attempt to delete it shows what remains.
            let _ = self.client.cancel_migration(&self.name).wait();
            let _ = self.client.stop_guest(&self.name, StopMode::Force).wait();
            thread::sleep(3 * POLL);
        }
    }

    /// Sleeps. Fails on a signal, and if the step that began at `start` has taken too long.
    fn pause(&self, start: Instant, time: Duration, awaited: &str) -> Result<(), CodedError> {
        if start.elapsed() >= STEP_TIMEOUT {
            let text = format!(
                "timed out after {} s waiting for {awaited}",
                STEP_TIMEOUT.as_secs()
            );
            return Err(CodedError::new(ErrorCode::TimedOut, text)
                .with_fix("see `journalctl -u godwit` on the nodes"));
        }
        godwit_lab::sleep(Some(self.signals), time)
    }
}
