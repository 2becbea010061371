//! A guest of Godwit that moves.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::super::guests::BenchGuest;
use super::super::{Bench, BenchError, Program};
use super::link::{End, Link};
use super::trip::Asked;
use crate::{failed, poll};

const START: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(2);

/// A process with a guest, or one that waits for it.
#[derive(Debug)]
pub(super) struct GodwitProcess {
    pub(super) program: Program,
    binary: PathBuf,
    socket: PathBuf,
    /// Where it waits and with which token.
    invitation: Option<(String, String)>,
}

impl GodwitProcess {
    /// Starts `guest` at the source.
    pub(super) fn run(
        bench: &Bench,
        binary: &Path,
        link: &Link,
        guest: &BenchGuest,
    ) -> Result<Self, BenchError> {
        let socket = fresh(bench, "Source.sock");
        let mut command = guest.godwit_at(binary);
        command.arg("--socket").arg(&socket);
        let program = Program::start("godwit run", &mut link.host(End::Source).wrap(&command))?;
        Ok(Self {
            program,
            binary: binary.into(),
            socket,
            invitation: None,
        })
    }

    /// Waits for `guest` at `end`.
    pub(super) fn receive(
        bench: &Bench,
        binary: &Path,
        link: &Link,
        end: End,
        guest: &BenchGuest,
    ) -> Result<Self, BenchError> {
        let socket = fresh(bench, &format!("{end:?}.sock"));
        let token = fresh(bench, "token");
        let mut command = Command::new(binary);
        // The benchmark itself holds the memory that the target will get: see `warm`.
        command.args(["receive", "--overcommit"]);
        command.args(["--listen", &format!("{}:0", end.address())]);
        if guest.is_emulated {
            command.args(["--processor", "software"]);
        }
        command
            .arg("--socket")
            .arg(&socket)
            .arg("--token-file")
            .arg(&token);
        let program = Program::start("godwit receive", &mut link.host(end).wrap(&command))?;
        poll(START, POLL, || token.exists().then_some(()));
        let text =
            fs::read_to_string(&token).map_err(failed("read the token of godwit receive"))?;
        let mut words = text.lines().map(str::to_owned);
        Ok(Self {
            program,
            binary: binary.into(),
            socket,
            invitation: words.next().zip(words.next()),
        })
    }

    /// Moves the guest to `target`; returns how long that took, seen from outside, and the receipt.
    pub(super) fn migrate(
        &self,
        target: &Self,
        asked: &Asked,
    ) -> Result<(Duration, Value), BenchError> {
        let invitation = target.invitation.as_ref();
        let (address, token) =
            invitation.ok_or_else(|| BenchError::missing("godwit receive", "a token"))?;
        let mut command = Command::new(&self.binary);
        command
            .args(["migrate", "--json", "--to", address, "--token", token])
            .args(["--mode", asked.mode.name()])
            .arg("--from")
            .arg(&self.socket);
        if let Some(limit) = asked.downtime_limit_ms {
            command.args(["--downtime-limit", &limit.to_string()]);
        }
        if let Some(transport) = asked.transport {
            command.args(["--transport", transport]);
        }
        let mut program = Program::start("godwit migrate", &mut command)?;
        let (took, line) = program.line("{", asked.patience)?;
        let receipt: Value = serde_json::from_str(&line).unwrap_or_default();
        let fell_back = receipt["warnings"].to_string().contains("instead of TCP");
        if receipt["outcome"]["result"] != "completed" || fell_back {
            return Err(BenchError::missing(line, "a completed migration"));
        }
        Ok((took, receipt))
    }
}

/// A path of this run where nothing is.
pub(super) fn fresh(bench: &Bench, name: &str) -> PathBuf {
    let path = bench.file(name);
    // Left from the trip before.
    let _ = fs::remove_file(&path);
    path
}
