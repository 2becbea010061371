//! A cluster of one node in a network namespace, operated through the CLI.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use godwit_chaos_tests::nested::external;
use godwit_lab::{Lab, Options, Place};
use serde_json::Value;

use super::super::hosts::Host;
use super::super::nodes::LONG;
use super::super::{Bench, BenchError, failed};

/// Most polls start a process, which competes with the guest.
const POLL: Duration = Duration::from_millis(100);

/// Its processes and files are removed with it.
pub(super) struct Cluster {
    pub(super) lab: Lab,
    pub(super) host: Host,
    program: PathBuf,
}

impl Cluster {
    /// One node that runs `program` with this `--processor`.
    pub(super) fn new(bench: &Bench, program: &Path, processor: &str) -> Result<Self, BenchError> {
        let lab = Lab::new(Options {
            daemon_options: vec!["--processor".into(), processor.into()],
            place: Place::Below(bench.folder.path().into()),
            fast_leases: false,
            ..Options::new(program, "bench", &[])
        })?;
        let mut cluster = Self {
            lab,
            host: Host::new()?,
            program: program.into(),
        };
        cluster.add_node("a", 7400)?;
        cluster.lab.form()?;
        cluster.await_pools()?;
        Ok(cluster)
    }

    fn add_node(&mut self, name: &str, port: u16) -> Result<usize, BenchError> {
        let command = self.host.command(&self.program);
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        let host = godwit_lab::Host {
            listen: (Ipv4Addr::LOCALHOST, port).into(),
            command: words.map(Into::into).collect(),
        };
        Ok(self.lab.add_node(name, host)?)
    }

    fn await_pools(&self) -> Result<(), BenchError> {
        let count = self.lab.names().len();
        let is_everywhere = |pool: &Value| pool["nodes"].as_array().map(Vec::len) == Some(count);
        self.until("all nodes have all pools", || {
            let listed = self.run("pool list").ok()?;
            let pools = listed["items"].as_array()?;
            (!pools.is_empty() && pools.iter().all(is_everywhere)).then_some(())
        })
    }

    /// A command to node `a`, whose arguments in `line` have no spaces.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = self.lab.operator_command(0);
        command.args(line.split(' '));
        command
    }

    pub(super) fn run(&self, line: &str) -> Result<Value, BenchError> {
        response(&mut self.command(line))
    }

    pub(super) fn until<T>(
        &self,
        what: &str,
        mut poll: impl FnMut() -> Option<T>,
    ) -> Result<T, BenchError> {
        Ok(self.lab.until(what, |_| {
            let found = poll();
            if found.is_none() {
                sleep(POLL);
            }
            Ok(found)
        })?)
    }
}

/// Runs a `godwit` command, and returns its JSON output.
pub(super) fn response(command: &mut Command) -> Result<Value, BenchError> {
    let output = external::run(command.args(["-o", "json"]), LONG)?;
    serde_json::from_str(&output).map_err(|error| failed("read a response")(error.into()))
}

/// The error for a `document` that lacks something.
pub(super) fn missing(document: &Value, key: &str) -> BenchError {
    BenchError::Report {
        line: document.to_string(),
        key: key.into(),
    }
}
