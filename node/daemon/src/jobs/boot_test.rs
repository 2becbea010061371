//! Boots the VM that a boot test has restored, and stops the VMs that such tests have left (BAK-19).

use std::time::{Duration, Instant};

use godwit_control_plane::state::State;
use godwit_peers::peers::Duplex;
use godwit_proto::api::JobProgress;
use godwit_proto::cluster::{
    BackupCommand, BootTest, Command, GuestCommand, Job, ObservedState, RunIntent,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::ConsoleKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::{Jobs, printable};

/// This often the guest agent is queried. After as much silence Enter is pressed: the prompt may have appeared
/// before the console was attached.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const ATTACH_INTERVAL: Duration = Duration::from_millis(50);
const KEPT_OUTPUT_BYTES: usize = 4096;
const MAX_QUOTED_CHARS: usize = 200;
/// What systemd prints when it gives up on a boot. The guest agent may run even then, and Enter would retry the boot.
const EMERGENCY_MODE: &str = "You are in emergency mode";

/// The last line of a console, for an error message.
fn last_line(output: &[u8]) -> String {
    let output = String::from_utf8_lossy(output);
    let line = output.lines().map(str::trim).rfind(|line| !line.is_empty());
    printable(line.unwrap_or_default(), MAX_QUOTED_CHARS)
}

/// Fails once the VM can no longer come up.
fn check_alive(state: &State, test: &BootTest) -> Result<(), CodedError> {
    match state
        .guest(test.new.id)
        .map(|vm| (vm.intent, &vm.observed.state))
    {
        Some((_, ObservedState::Failed(error))) => Err(CodedError::clone(error)),
        Some((RunIntent::Running, _)) => Ok(()),
        _ => Err(CodedError::new(ErrorCode::WrongState, "the VM has stopped")),
    }
}

fn contains(output: &[u8], text: &str) -> bool {
    output
        .windows(text.len())
        .any(|part| part == text.as_bytes())
}

/// Returns what has shown that the VM is up, or `None` if the console closes first.
async fn watch<F: Future<Output = bool>>(
    mut console: Box<dyn Duplex>,
    expected: &str,
    output: &mut Vec<u8>,
    interval: Duration,
    agent_responds: impl Fn() -> F,
) -> Result<Option<&'static str>, CodedError> {
    let mut probed = Instant::now();
    while !contains(output, expected) {
        if contains(output, EMERGENCY_MODE) {
            let message = "the guest has entered emergency mode";
            return Err(CodedError::new(ErrorCode::WrongState, message));
        }
        if probed.elapsed() >= interval {
            if agent_responds().await {
                return Ok(Some("its guest agent responded"));
            }
            probed = Instant::now();
        }
        let kept = KEPT_OUTPUT_BYTES + expected.len();
        output.drain(..output.len().saturating_sub(kept));
        match timeout(interval, console.read_buf(output)).await {
            Ok(Ok(1..)) => {}
            Ok(_) => return Ok(None),
            Err(_) => drop(timeout(interval, console.write_all(b"\r")).await),
        }
    }
    Ok(Some("its console showed the expected text"))
}

impl Jobs {
    /// Returns the note for the job's result. The entry that ends the job deletes the VM.
    pub(super) async fn boot(
        &self,
        job: &Job,
        test: &BootTest,
        sizes: Vec<u64>,
    ) -> Result<String, CodedError> {
        let step = format!("booting as VM {}", test.new.name);
        let progress = JobProgress {
            step,
            ..JobProgress::default()
        };
        self.active().insert(job.id, progress);
        self.commit(BackupCommand::CreateTestVm {
            job: job.id,
            attempt: job.attempt,
            sizes,
        })
        .await?;
        let start = GuestCommand::Start {
            guest: test.new.id,
            node: test.node,
            expected: None,
            use_reserve: false,
        };
        self.log.propose_as_node(Command::Guest(start)).await?;
        self.log.linearize().await?;
        let (begun, mut output) = (Instant::now(), Vec::new());
        let limit = Duration::from_secs(test.timeout_seconds.into());
        let came_up = timeout(limit, self.come_up(test, &mut output)).await;
        let seconds = begun.elapsed().as_secs_f64();
        if let Err(error) = self.power_off(test.new.id).await {
            tracing::warn!(%error, vm = test.new.name, "cannot stop the VM of a boot test; the leader will");
        }
        let sign = came_up.unwrap_or_else(|_| {
            let (expect, seconds) = (&test.expect, test.timeout_seconds);
            let text = format!("the console did not show {expect:?} within {seconds} s");
            Err(CodedError::new(ErrorCode::TimedOut, text))
        });
        let sign = sign.map_err(|mut error| {
            let line = last_line(&output);
            error.causes.push(format!("its last line is {line:?}"));
            let fix = "restore the backup without NICs under another name, and watch its console";
            error.fix.get_or_insert_with(|| fix.into());
            error
        })?;
        Ok(format!("came up in {seconds:.1} s: {sign}"))
    }

    /// Returns what has shown that the VM is up.
    async fn come_up(
        &self,
        test: &BootTest,
        output: &mut Vec<u8>,
    ) -> Result<&'static str, CodedError> {
        let agent_responds = || async move {
            test.new.template.guest_agent
                && self
                    .guest_agent(test.new.id)
                    .await
                    .is_ok_and(|agent| agent.responding)
        };
        loop {
            self.log.with_state(|state| check_alive(state, test))?;
            // The console is unavailable while the VM starts or reboots.
            if let Ok(console) = self
                .vm_requests
                .console(test.new.id, ConsoleKind::Serial)
                .await
                && let Some(sign) = watch(
                    console,
                    &test.expect,
                    output,
                    PROBE_INTERVAL,
                    agent_responds,
                )
                .await?
            {
                return Ok(sign);
            }
            sleep(ATTACH_INTERVAL).await;
        }
    }

    /// The leader's part, after a test was canceled or has lost its daemon. What fails is tried again.
    pub(super) async fn remove_leftover_test_vms(&self) {
        let leftovers = self.log.with_state(|state| {
            let vms = state
                .leftover_test_vms()
                .filter(|(_, vm)| !vm.ownership.lingers);
            Vec::from_iter(vms.map(|(job, vm)| (job, vm.id, vm.ownership.hosts().next().is_none())))
        });
        for (job, vm, is_off) in leftovers {
            let removed = match is_off {
                true => self
                    .log
                    .propose_as_node(Command::Backup(BackupCommand::DeleteTestVm(job)))
                    .await
                    .map(drop),
                false => self.force_off(vm).await,
            };
            if let Err(error) = removed {
                tracing::debug!(%error, %vm, "cannot remove the VM of a boot test yet");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn watch_with_agent(
        text: &str,
        interval: Duration,
    ) -> Result<Option<&'static str>, CodedError> {
        // A small buffer splits the text across reads.
        let (console, mut guest) = tokio::io::duplex(8);
        let mut output = Vec::new();
        let watched = watch(
            Box::new(console),
            "login:",
            &mut output,
            interval,
            || async { true },
        );
        tokio::join!(watched, guest.write_all(text.as_bytes())).0
    }

    #[tokio::test]
    async fn a_guest_in_emergency_mode_has_not_come_up_although_its_agent_responds() {
        let text = "\r\nYou are in emergency mode. After logging in,";
        let failed = watch_with_agent(text, PROBE_INTERVAL).await;
        assert!(failed.unwrap_err().to_string().contains("emergency mode"));
        let booted = watch_with_agent("Started QEMU Guest Agent.", Duration::from_millis(10)).await;
        assert_eq!(booted.unwrap(), Some("its guest agent responded"));
    }
}
