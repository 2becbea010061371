//! Real nodes, as a user starts them: `godwit cluster init`, `join`, `godwit node`.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::http::Http;
use super::system;
use crate::bench::BenchError;

/// Longer than anything here takes.
const LONG: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(10);

/// How long leases last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::bench) enum Leases {
    /// 3 s, renewed every second.
    Fast,
    /// 10 s, renewed every 2 s.
    Default,
}

/// Nodes that are one cluster; all of them end with this, and their guests.
pub(in crate::bench) struct Nodes {
    program: PathBuf,
    nodes: Vec<Node>,
    /// Short: sockets lie in it, whose paths are at most 107 bytes.
    folder: tempfile::TempDir,
}

struct Node {
    name: String,
    dir: PathBuf,
    daemon: Option<Child>,
}

impl Nodes {
    /// `count` nodes in a temporary folder, all of them ready; those that can vote do.
    pub(in crate::bench) fn start(
        program: &Path,
        count: usize,
        leases: Leases,
    ) -> Result<Self, BenchError> {
        let folder = tempfile::Builder::new().prefix("gw").tempdir();
        let folder = folder.map_err(system("make a folder"))?;
        let nodes = (0..count).map(|index| Node {
            name: format!("node-{index}"),
            dir: folder.path().join(index.to_string()),
            daemon: None,
        });
        let mut nodes = Self {
            program: program.to_owned(),
            nodes: nodes.collect(),
            folder,
        };
        for index in 0..count {
            nodes.make(index, leases)?;
            nodes.spawn(index)?;
        }
        nodes.wait(
            "all nodes ready, and as many votes as there can be",
            |nodes| {
                let status = nodes.ask(0, &["cluster", "status"]).ok()?;
                let voters = status["voters"].as_array().map_or(0, Vec::len);
                let all_vote =
                    voters == (count.min(5) - 1) | 1 && status["voters_changing"] == false;
                let ready = status["nodes"]["ready"].as_u64() == u64::try_from(count).ok();
                (ready && all_vote).then_some(())
            },
        )?;
        Ok(nodes)
    }

    /// Where the nodes have their directories.
    pub(in crate::bench) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The directory of a node.
    pub(in crate::bench) fn dir(&self, index: usize) -> &Path {
        &self.nodes[index].dir
    }

    fn make(&self, index: usize, leases: Leases) -> Result<(), BenchError> {
        let token;
        let mut arguments = vec!["cluster"];
        if index == 0 {
            arguments.push("init");
            if leases == Leases::Fast {
                arguments.push("--fast-leases");
            }
        } else {
            let dir = self.nodes[0].dir.to_string_lossy().into_owned();
            token = self.run(&["cluster", "token", "--data-dir", &dir])?;
            arguments.extend(["join", token.trim()]);
        }
        let node = &self.nodes[index];
        let dir = node.dir.to_string_lossy();
        let listen = free_address().map_err(system("find a free port"))?;
        arguments.extend([
            "--name",
            &node.name,
            "--listen",
            &listen,
            "--data-dir",
            &dir,
        ]);
        self.run(&arguments).map(drop)
    }

    /// Starts the daemon of a node; it may take its time until it is ready.
    pub(in crate::bench) fn spawn(&mut self, index: usize) -> Result<(), BenchError> {
        let socket = self.socket(index);
        let node = &mut self.nodes[index];
        let mut log = File::options();
        let log = log.create(true).append(true).open(node.dir.join("log"));
        let daemon = Command::new(&self.program)
            .args(["node", "--data-dir"])
            .arg(&node.dir)
            .arg("--socket")
            .arg(socket)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.map_err(system("make a log"))?)
            .spawn();
        node.daemon = Some(daemon.map_err(system("start a daemon"))?);
        Ok(())
    }

    pub(in crate::bench) fn socket(&self, index: usize) -> PathBuf {
        self.nodes[index].dir.join("api.sock")
    }

    /// A connection to the API of a node.
    pub(in crate::bench) fn http(&self, index: usize) -> io::Result<Http> {
        Http::connect(&self.socket(index))
    }

    /// The process of a daemon.
    pub(in crate::bench) fn daemon(&self, index: usize) -> Option<Pid> {
        self.nodes[index].daemon.as_ref().map(Pid::from_child)
    }

    /// What a command to the daemon of a node answers.
    pub(in crate::bench) fn ask(
        &self,
        index: usize,
        arguments: &[&str],
    ) -> Result<Value, BenchError> {
        let socket = self.socket(index);
        let mut all = arguments.to_vec();
        let socket = socket.to_string_lossy();
        all.extend(["-o", "json", "--socket", &socket]);
        let said = self.run(&all)?;
        serde_json::from_str(&said).map_err(|error| BenchError::System {
            doing: format!("read what {arguments:?} answers"),
            source: io::Error::other(error),
        })
    }

    fn run(&self, arguments: &[&str]) -> Result<String, BenchError> {
        let output = Command::new(&self.program).args(arguments).output();
        let output = output.map_err(system("run godwit"))?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            return Err(BenchError::NotSeen {
                program: format!("godwit {}", arguments.join(" ")),
                expected: "success".into(),
                said,
            });
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Which node runs a guest, as node `ask` says.
    pub(in crate::bench) fn runs_on(&self, ask: usize, guest: &str) -> Option<usize> {
        let found = self.ask(ask, &["vm", "show", guest]).ok()?;
        let name = found["node"]["name"].as_str()?;
        let runs = found["state"] == "running";
        self.nodes.iter().position(|node| runs && node.name == name)
    }

    /// Which node leads, as the first one says.
    pub(in crate::bench) fn leader(&self) -> Option<usize> {
        let status = self.ask(0, &["cluster", "status"]).ok()?;
        let name = status["leader"]["name"].as_str()?;
        self.nodes.iter().position(|node| node.name == name)
    }

    /// The directories of a node's guest processes.
    pub(in crate::bench) fn guests(&self, index: usize) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.nodes[index].dir.join("guests"));
        let entries = entries.into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect()
    }

    /// Kills everything of a node, as when its power fails.
    pub(in crate::bench) fn kill(&mut self, index: usize) {
        let guests = self.guest_processes(index);
        if let Some(mut daemon) = self.nodes[index].daemon.take() {
            // Our child: nobody else has its number until it is waited for.
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
        for guest in guests {
            let _ = kill_process(guest, Signal::KILL);
        }
    }

    fn guest_processes(&self, index: usize) -> Vec<Pid> {
        let dirs = self.guests(index);
        let peer = |dir: &PathBuf| {
            let stream = UnixStream::connect(dir.join("guest.sock")).ok()?;
            godwit_system::process_ids::peer(&stream).ok()
        };
        dirs.iter().filter_map(peer).collect()
    }

    /// Looks until `look` finds something.
    pub(in crate::bench) fn wait<T>(
        &self,
        what: &str,
        look: impl FnMut(&Self) -> Option<T>,
    ) -> Result<T, BenchError> {
        self.wait_for(LONG, what, look)
    }

    /// As [`Nodes::wait`], for as long as `time`.
    pub(in crate::bench) fn wait_for<T>(
        &self,
        time: Duration,
        what: &str,
        mut look: impl FnMut(&Self) -> Option<T>,
    ) -> Result<T, BenchError> {
        let deadline = Instant::now() + time;
        loop {
            if let Some(found) = look(self) {
                return Ok(found);
            }
            if Instant::now() >= deadline {
                let log = fs::read_to_string(self.nodes[0].dir.join("log")).unwrap_or_default();
                return Err(BenchError::NotSeen {
                    program: "the cluster".into(),
                    expected: what.into(),
                    said: log
                        .chars()
                        .rev()
                        .take(400)
                        .collect::<Vec<_>>()
                        .iter()
                        .rev()
                        .collect(),
                });
            }
            thread::sleep(POLL);
        }
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for index in 0..self.nodes.len() {
            if let Some(daemon) = self.daemon(index) {
                let _ = kill_process(daemon, Signal::CONT);
            }
            self.kill(index);
        }
    }
}

/// An address on loopback that nobody has just now.
fn free_address() -> io::Result<String> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    Ok(socket.local_addr()?.to_string())
}
