//! A cluster of one node in a network namespace, operated through the CLI.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use godwit_lab::{Lab, Options, Place};
use serde_json::Value;

use super::super::hosts::Host;
use super::super::{Bench, BenchError};
use crate::nodes::response;

/// Most polls start a process, which competes with the guest.
const POLL: Duration = Duration::from_millis(100);

/// Its processes and files are removed with it.
pub(super) struct Cluster {
    pub(super) lab: Lab,
    pub(super) host: Host,
}

impl Cluster {
    /// One node that runs `program` with this `--processor`.
    pub(super) fn new(bench: &Bench, program: &Path, processor: &str) -> Result<Self, BenchError> {
        let mut lab = Lab::new(Options {
            daemon_options: vec!["--processor".into(), processor.into()],
            place: Place::Below(bench.folder.path().into()),
            fast_leases: false,
            ..Options::new(program, "bench", &[])
        })?;
        let host = Host::new()?;
        let listen = (Ipv4Addr::LOCALHOST, 7400).into();
        lab.add_node("a", host.for_node(program, listen))?;
        let mut cluster = Self { lab, host };
        cluster.lab.form()?;
        cluster.await_pools()?;
        Ok(cluster)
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
