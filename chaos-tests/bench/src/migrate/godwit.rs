//! A guest of Godwit that moves.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::super::guests::BenchGuest;
use super::super::{Bench, BenchError, Program};
use super::link::{End, Link};
use super::trip::Asked;

const START: Duration = Duration::from_secs(20);
/// Longer than a guest stays away here; what is kept goes then, also when the benchmark failed.
const RETAIN_SECONDS: &str = "60";
const FIRST_PORT: u16 = 4450;
const POLL: Duration = Duration::from_millis(2);

/// A process with a guest, or one that waits for it.
#[derive(Debug)]
pub(super) struct GodwitProcess {
    pub(super) program: Program,
    socket: PathBuf,
    /// Where it waits and with which token.
    invitation: Option<(String, String)>,
}

impl GodwitProcess {
    /// Starts `guest` at `end`.
    pub(super) fn run(
        bench: &Bench,
        link: &Link,
        end: End,
        guest: &BenchGuest,
    ) -> Result<Self, BenchError> {
        let socket = fresh(bench, &format!("{end:?}.sock"));
        let mut command = guest.godwit(bench);
        command.arg("--socket").arg(&socket);
        let program = Program::start("godwit run", &mut link.at(end, &command))?;
        Ok(Self {
            program,
            socket,
            invitation: None,
        })
    }

    /// Waits for a guest at `end`, at an address for each of `loops`.
    pub(super) fn receive(
        bench: &Bench,
        link: &Link,
        end: End,
        loops: Option<u16>,
    ) -> Result<Self, BenchError> {
        let socket = fresh(bench, &format!("{end:?}.sock"));
        let token = fresh(bench, "token");
        let mut command = Command::new(&bench.godwit);
        // The benchmark itself holds the memory that the target will get: see `warm`.
        command.args(["receive", "--overcommit"]);
        for port in loops.map_or(0..1, |loops| FIRST_PORT..FIRST_PORT + loops) {
            command.args(["--listen", &format!("{}:{port}", end.address())]);
        }
        command
            .arg("--socket")
            .arg(&socket)
            .arg("--token-file")
            .arg(&token);
        let program = Program::start("godwit receive", &mut link.at(end, &command))?;
        let deadline = Instant::now() + START;
        let text = loop {
            match fs::read_to_string(&token) {
                Ok(text) => break text,
                Err(_) if Instant::now() < deadline => std::thread::sleep(POLL),
                Err(source) => {
                    let doing = "read the token of godwit receive".to_owned();
                    return Err(BenchError::System { doing, source });
                }
            }
        };
        let mut words = text.lines().map(str::to_owned);
        Ok(Self {
            program,
            socket,
            invitation: words.next().zip(words.next()),
        })
    }

    /// Moves the guest to `target`; returns how long that took, seen from outside, and the receipt.
    pub(super) fn migrate(
        &self,
        bench: &Bench,
        target: &Self,
        asked: &Asked,
    ) -> Result<(Duration, Value), BenchError> {
        let (address, token) = target.invitation.as_ref().ok_or(BenchError::Report {
            line: "godwit receive".to_owned(),
            key: "a token".to_owned(),
        })?;
        let mut command = Command::new(&bench.godwit);
        command
            .args(["migrate", "--json", "--to", address, "--token", token])
            .args(["--mode", asked.mode.name()])
            .arg("--from")
            .arg(&self.socket);
        if let Some(limit) = asked.downtime_limit_ms {
            command.args(["--downtime-limit", &limit.to_string()]);
        }
        if let Some(loops) = asked.loops {
            command.args(["--streams", &loops.to_string()]);
        }
        if let Some(how) = asked.compression {
            command.args(["--compression", how]);
        }
        if let Some(transport) = asked.transport {
            command.args(["--transport", transport]);
        }
        if asked.retain {
            command.args(["--retain", RETAIN_SECONDS]);
        }
        let mut program = Program::start("godwit migrate", &mut command)?;
        let (took, line) = program.line("{", asked.patience)?;
        let receipt: Value = serde_json::from_str(&line).unwrap_or_default();
        let fell_back = receipt["warnings"].to_string().contains("instead of TCP");
        if receipt["outcome"]["result"] != "completed" || fell_back {
            let key = "a completed migration".to_owned();
            return Err(BenchError::Report { line, key });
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
