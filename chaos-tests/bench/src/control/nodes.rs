//! Real nodes, as a user starts them: `godwit cluster init`, `join`, `godwit node`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use godwit_client::{Client, Endpoint};
use godwit_lab::{Lab, Options};
use rustix::process::Pid;
use serde_json::Value;

use crate::{BenchError, failed, poll};

/// Longer than anything here takes.
const LONG: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(10);

/// How long leases last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leases {
    /// 3 s, renewed every second.
    Fast,
    /// 10 s, renewed every 2 s.
    Default,
}

/// Nodes that are one cluster; all of them end with this, and their guests.
pub(crate) struct Nodes {
    program: PathBuf,
    lab: Lab,
    dirs: Vec<PathBuf>,
}

impl Nodes {
    /// `count` nodes in a temporary folder, all of them ready; those that can vote do.
    pub(crate) fn start(program: &Path, count: usize, leases: Leases) -> Result<Self, BenchError> {
        let mut lab = Lab::new(Options {
            nodes: (0..count).map(|index| format!("node-{index}")).collect(),
            fast_leases: leases == Leases::Fast,
            ..Options::new(program, "bench", &[])
        })?;
        lab.form()?;
        let (program, dirs) = (program.to_owned(), lab.data_dirs());
        Ok(Self { program, lab, dirs })
    }

    /// The directory of a node.
    pub(crate) fn dir(&self, index: usize) -> &Path {
        &self.dirs[index]
    }

    /// Starts the daemon of a node; it may take its time until it is ready.
    pub(crate) fn spawn(&mut self, index: usize) -> Result<(), BenchError> {
        Ok(self.lab.start(index)?)
    }

    pub(crate) fn socket(&self, index: usize) -> PathBuf {
        self.lab.socket(index)
    }

    /// A client of a node's API, which keeps its connection.
    pub(crate) fn client(&self, index: usize) -> Client {
        Client::new(Endpoint::socket(self.socket(index)))
    }

    /// The process of a daemon.
    pub(crate) fn daemon(&self, index: usize) -> Option<Pid> {
        self.lab.daemon(index)
    }

    /// What a command to the daemon of a node answers.
    pub(crate) fn ask(&self, index: usize, arguments: &[&str]) -> Result<Value, BenchError> {
        let socket = self.socket(index);
        let mut all = arguments.to_vec();
        let socket = socket.to_string_lossy();
        all.extend(["-o", "json", "--socket", &socket]);
        let said = self.run(&all)?;
        serde_json::from_str(&said).map_err(|error| {
            failed(&format!("parse the output of {arguments:?}"))(io::Error::other(error))
        })
    }

    fn run(&self, arguments: &[&str]) -> Result<String, BenchError> {
        let output = Command::new(&self.program).args(arguments).output();
        let output = output.map_err(failed("run godwit"))?;
        if !output.status.success() {
            let program = format!("godwit {}", arguments.join(" "));
            let said = String::from_utf8_lossy(&output.stderr);
            return Err(BenchError::not_seen(&program, "success", &said));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Which node runs a guest, as node `ask` says.
    pub(crate) fn runs_on(&self, ask: usize, guest: &str) -> Option<usize> {
        let found = self.ask(ask, &["vm", "show", guest]).ok()?;
        let name = found["node"]["name"].as_str()?;
        let runs = found["state"] == "running";
        (self.lab.names().iter()).position(|node| runs && node == name)
    }

    /// Which node leads, as the first one says.
    pub(crate) fn leader(&self) -> Option<usize> {
        let status = self.ask(0, &["cluster", "status"]).ok()?;
        let name = status["leader"]["name"].as_str()?;
        self.lab.names().iter().position(|node| node == name)
    }

    /// Kills everything of a node, as when its power fails.
    pub(crate) fn kill(&mut self, index: usize) {
        self.lab.kill_node(index);
    }

    /// Looks until `look` finds something.
    pub(crate) fn wait<T>(
        &self,
        what: &str,
        look: impl FnMut(&Self) -> Option<T>,
    ) -> Result<T, BenchError> {
        self.wait_for(LONG, what, look)
    }

    /// As [`Nodes::wait`], for as long as `time`.
    pub(crate) fn wait_for<T>(
        &self,
        time: Duration,
        what: &str,
        mut look: impl FnMut(&Self) -> Option<T>,
    ) -> Result<T, BenchError> {
        poll(time, POLL, || look(self)).ok_or_else(|| {
            let log = fs::read_to_string(self.lab.log(0)).unwrap_or_default();
            let start = log.char_indices().nth_back(399).map_or(0, |(at, _)| at);
            BenchError::not_seen("the cluster", what, &log[start..])
        })
    }
}
