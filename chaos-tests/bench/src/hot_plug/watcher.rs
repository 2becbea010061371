//! Talks to `watcher.py` over a guest's serial port, in the same way under both VMMs.

use std::io::{self, PipeWriter, Write};
use std::process::Command;
use std::time::{Duration, Instant};

use super::super::{BenchError, Program, failed};

/// For a boot, or for filling the guest's memory, in an emulator on a busy machine.
const SLOW_TIMEOUT: Duration = Duration::from_secs(300);
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);
/// How many lines of the console an error quotes.
const QUOTED_LINES: usize = 30;

/// What can be added to a running VM.
#[derive(Clone, Copy, Debug)]
pub(super) enum Device {
    Disk,
    Nic,
    Memory,
    Vcpu,
}

/// The connection to a guest's watcher. Dropping it kills the process that carries the console.
pub(super) struct Watcher {
    console: Program,
    input: PipeWriter,
}

impl Watcher {
    /// Starts `command`, whose standard input and output are the guest's serial port.
    pub(super) fn attach(name: &str, command: &mut Command) -> Result<Self, BenchError> {
        let (reader, input) = io::pipe().map_err(failed("create a pipe"))?;
        let console = Program::start_with_input(name, command, reader.into())?;
        Ok(Self { console, input })
    }

    pub(super) fn await_boot(&mut self) -> Result<(), BenchError> {
        self.await_report("ready", SLOW_TIMEOUT).map(drop)
    }

    /// Returns when the report of a new device arrived, which may be before this call.
    pub(super) fn await_device(&mut self, device: Device) -> Result<Instant, BenchError> {
        let report = match device {
            Device::Disk => "disk",
            Device::Nic => "nic",
            Device::Memory => "memory",
            Device::Vcpu => "vcpu",
        };
        self.await_report(report, EVENT_TIMEOUT)
    }

    /// Sends a request, and waits until the guest has carried it out.
    pub(super) fn request(&mut self, request: &str) -> Result<(), BenchError> {
        writeln!(self.input, "{request}").map_err(failed("write to the guest's console"))?;
        self.await_report("done", SLOW_TIMEOUT).map(drop)
    }

    fn await_report(&mut self, report: &str, limit: Duration) -> Result<Instant, BenchError> {
        let (wanted, deadline) = (format!("@ {report}"), Instant::now() + limit);
        let mut others: Vec<String> = Vec::new();
        while !others.last().is_some_and(|line| line.contains("@ failed")) {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.console.heard("", left) {
                // The line may begin with the escape sequences of the firmware or of systemd.
                Ok((at, line)) if line.ends_with(&wanted) => return Ok(at),
                Ok((_, line)) => others.push(line),
                Err(_) => break,
            }
        }
        let last = others[others.len().saturating_sub(QUOTED_LINES)..].join(" | ");
        let expected = format!("{wanted}, after this output: {last}");
        Err(self.console.not_seen(&expected))
    }
}
