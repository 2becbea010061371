//! Clusters of real nodes, and what becomes of guests when nodes fail.

mod admission;
mod cloud_image;
mod defaults;
mod disk_leases;
mod drain_of_busy_guests;
mod drains;
mod failing;
mod firmware;
mod full_disks;
mod full_pools;
mod histories;
mod host_shutdown;
mod images;
mod ipv6;
mod membership;
mod metrics;
mod monitoring;
mod moves;
mod networks;
mod partitions;
mod pid_namespace;
mod pools;
mod post_copy;
mod private;
mod processors;
mod released;
mod remote;
mod room;
mod service;
mod sites;
mod sparse_disks;
mod stamps;
mod streams;
mod upgrade;
mod volume_safety;
mod witness;

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use godwit_guest::guest_process::client::Client;
use godwit_guest::guest_process::spawn::GuestProcess;
use godwit_proto::process::GuestState;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use self::sites::Site;
use crate::support::{GODWIT, PATIENCE, whole_machine};

const NAMES: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
/// The most nodes that vote.
const VOTERS: usize = 5;
/// What a guest does that has nothing but memory.
const CHECKS_MEMORY: &str = "heartbeat=20 check=8M,rate:2000,verify:20000";

/// What a command said.
struct Said {
    code: Option<i32>,
    document: Value,
    stderr: String,
}

struct Node {
    dir: PathBuf,
    site: Site,
    daemon: Option<Child>,
}

impl Node {
    /// What the daemon and its guest processes logged.
    fn tell(&self) {
        let guests = std::fs::read_dir(self.dir.join("guests"));
        let guests = guests.into_iter().flatten().flatten();
        let logs = guests.map(|guest| guest.path().join("guest.log"));
        for log in std::iter::once(self.dir.join("log")).chain(logs) {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            eprintln!("--- {}\n{text}", log.display());
        }
    }
}

/// Nodes with short leases. Everything of them ends with this.
struct Cluster {
    _dir: tempfile::TempDir,
    nodes: Vec<Node>,
}

impl Cluster {
    /// One of `count` nodes on loopback, of which as many vote as can.
    fn of(count: usize) -> Self {
        Self::at((0..count).map(|_| Site::shared()).collect())
    }

    /// One with a node at each site, of which as many vote as can.
    fn at(sites: Vec<Site>) -> Self {
        drop(whole_machine());
        Self::set_up(sites)
    }

    /// As [`Self::of`]. No other cluster begins while the guard exists.
    fn crowded(count: usize) -> (MutexGuard<'static, ()>, Self) {
        let guard = whole_machine();
        (
            guard,
            Self::set_up((0..count).map(|_| Site::shared()).collect()),
        )
    }

    /// As [`Self::of`], with leases of the default length, for tests that must act before one expires.
    fn with_long_leases(count: usize) -> Self {
        drop(whole_machine());
        Self::initialized(&[], (0..count).map(|_| Site::shared()).collect())
    }

    fn set_up(sites: Vec<Site>) -> Self {
        Self::initialized(&["--fast-leases"], sites)
    }

    fn initialized(options: &[&str], sites: Vec<Site>) -> Self {
        let count = sites.len();
        let dir = tempfile::tempdir().unwrap();
        let nodes = NAMES.iter().zip(sites).map(|(name, site)| Node {
            dir: dir.path().join(name),
            site,
            daemon: None,
        });
        let mut cluster = Self {
            nodes: nodes.collect(),
            _dir: dir,
        };
        for (index, name) in NAMES.iter().enumerate().take(count) {
            let Node { dir, site, .. } = &cluster.nodes[index];
            let (listen, data) = (site.address.clone(), dir.clone());
            let token = (index > 0).then(|| cluster.token());
            let mut command = site.godwit();
            match &token {
                None => command.args(["cluster", "init"]).args(options),
                Some(token) => command.args(["cluster", "join", token]),
            };
            command.args(["--name", name, "--listen", &listen, "--data-dir"]);
            let made = command.arg(&data).output().unwrap();
            assert!(made.status.success(), "{made:?}");
            cluster.start(index);
        }
        cluster.until("all vote", |cluster| {
            // Who does not know that yet could not elect without the others.
            let all_vote = |node| {
                let status = cluster.ask(node, &["cluster", "status"]).document;
                let voters = status["voters"].as_array().map_or(0, Vec::len);
                // Never an even number of them.
                let wanted = (count.min(VOTERS) - 1) | 1;
                let settled = voters == wanted && status["voters_changing"] == false;
                settled && status["nodes"]["ready"] == count
            };
            (0..count).all(all_vote).then_some(())
        });
        cluster
    }

    fn token(&self) -> String {
        let token = Command::new(GODWIT)
            .args(["cluster", "token", "--data-dir"])
            .arg(&self.nodes[0].dir)
            .output()
            .unwrap();
        assert!(token.status.success(), "{token:?}");
        String::from_utf8(token.stdout).unwrap().trim().to_owned()
    }

    fn socket(&self, index: usize) -> PathBuf {
        self.nodes[index].dir.join("api.sock")
    }

    fn start(&mut self, index: usize) {
        self.start_with(index, &[]);
    }

    /// With these variables set.
    fn start_with(&mut self, index: usize, variables: &[(&str, &Path)]) {
        self.start_as(index, &[], variables);
    }

    fn start_as(&mut self, index: usize, options: &[&str], variables: &[(&str, &Path)]) {
        let socket = self.socket(index);
        let node = &mut self.nodes[index];
        let log = File::options()
            .create(true)
            .append(true)
            .open(node.dir.join("log"))
            .unwrap();
        let daemon = node
            .site
            .godwit()
            .env(OF_NODE, &node.dir)
            .envs(variables.iter().copied())
            .arg("node")
            .args(options)
            .arg("--data-dir")
            .arg(&node.dir)
            .arg("--socket")
            .arg(&socket)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        node.daemon = Some(daemon.unwrap());
        self.until("the daemon listens", |_| {
            std::os::unix::net::UnixStream::connect(&socket).ok()
        });
    }

    fn kill(&mut self, index: usize) {
        let mut daemon = self.nodes[index].daemon.take().unwrap();
        daemon.kill().unwrap();
        daemon.wait().unwrap();
    }

    fn signal(&self, index: usize, signal: Signal) {
        let daemon = self.nodes[index].daemon.as_ref().unwrap();
        let pid = Pid::from_raw(daemon.id().cast_signed()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    /// A command to the daemon of a node.
    fn ask(&self, index: usize, arguments: &[&str]) -> Said {
        let said = Command::new(GODWIT)
            .args(arguments)
            .args(["-o", "json", "--socket"])
            .arg(self.socket(index))
            .output()
            .unwrap();
        Said {
            code: said.status.code(),
            document: serde_json::from_slice(&said.stdout).unwrap_or_default(),
            stderr: String::from_utf8(said.stderr).unwrap(),
        }
    }

    fn create(&self, index: usize, name: &str, failover: &str) {
        self.create_with(index, name, failover, CHECKS_MEMORY, &[]);
    }

    fn create_with(&self, index: usize, name: &str, failover: &str, cmdline: &str, more: &[&str]) {
        let mut arguments = vec!["vm", "create", name, "--memory", "64M"];
        arguments.extend(["--failover", failover, "--cmdline", cmdline]);
        arguments.extend(more);
        self.done(index, &arguments);
    }

    /// What a command is told that has a quorum. On a busy machine leaders change by themselves, and a link counts as
    /// dead after three seconds of silence, which leaves a guest where it was: it is asked for again then.
    fn answered(&self, index: usize, arguments: &[&str]) -> Said {
        self.until("a quorum", |cluster| {
            let said = cluster.ask(index, arguments);
            let again = matches!(said.code, Some(23 | 71));
            if again {
                eprintln!("{arguments:?} is tried again: {}", said.stderr);
            }
            (!again).then_some(said)
        })
    }

    /// What a command answers that succeeds.
    fn done(&self, index: usize, arguments: &[&str]) -> Value {
        let said = self.answered(index, arguments);
        assert_eq!(said.code, Some(0), "{arguments:?}: {}", said.stderr);
        said.document
    }

    /// What is said of a command that is refused with `code`.
    fn refused(&self, index: usize, arguments: &[&str], code: i32) -> String {
        let said = self.answered(index, arguments);
        assert_eq!(said.code, Some(code), "{arguments:?}: {}", said.stderr);
        said.stderr
    }

    /// Where a guest runs, as a node says; `None` while it does not.
    fn runs_on(&self, ask: usize, guest: &str) -> Option<usize> {
        let found = self.answered(ask, &["vm", "show", guest]).document;
        if found["state"] != "running" {
            return None;
        }
        NAMES.iter().position(|name| found["node"]["name"] == *name)
    }

    fn sockets(&self, index: usize) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.nodes[index].dir.join("guests"));
        let entries = entries.into_iter().flatten().flatten();
        entries
            .map(|entry| entry.path().join("guest.sock"))
            .collect()
    }

    /// The guest processes of a node.
    fn process_ids(&self, index: usize) -> Vec<Pid> {
        let sockets = self.sockets(index);
        let processes = sockets.iter().map(|socket| GuestProcess::adopt(socket));
        processes
            .flatten()
            .filter_map(|process| Pid::from_raw(process.pid()))
            .collect()
    }

    /// The states of the guest processes of a node.
    fn processes(&self, index: usize) -> Vec<GuestState> {
        let sockets = self.sockets(index);
        let clients = sockets
            .iter()
            .filter_map(|socket| Client::connect(socket).ok());
        clients
            .filter_map(|mut client| client.stats().ok())
            .map(|stats| stats.state)
            .collect()
    }

    fn until<T>(&self, what: &str, mut look: impl FnMut(&Self) -> Option<T>) -> T {
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(found) = look(self) {
                return found;
            }
            assert!(Instant::now() < deadline, "not in time: {what}");
            thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            if thread::panicking() {
                node.tell();
            }
            if let Some(daemon) = &mut node.daemon {
                let _ = daemon.kill();
                let _ = daemon.wait();
            }
            end_guests(&node.dir);
            end_keepers(&node.dir);
            // A small disk that a test has mounted there would keep the directory from being removed.
            let _ = rustix::mount::unmount(&node.dir, rustix::mount::UnmountFlags::DETACH);
        }
    }
}

/// An address on loopback that nobody has just now, and that no test here was given before.
fn free_address() -> String {
    static GIVEN: Mutex<BTreeSet<SocketAddr>> = Mutex::new(BTreeSet::new());
    loop {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = socket.local_addr().unwrap();
        if GIVEN.lock().unwrap().insert(address) {
            return address.to_string();
        }
    }
}

/// Tells what a daemon has started from what others have.
const OF_NODE: &str = "GODWIT_TEST_NODE";

/// Ends the processes that keep the memory of guests that left the node: they outlive its daemon.
fn end_keepers(dir: &Path) {
    let of_node = format!("{OF_NODE}={}", dir.display());
    let has = |pid: &Path, file: &str, word: &str| {
        let words = std::fs::read(pid.join(file)).unwrap_or_default();
        words.split(|byte| *byte == 0).any(|w| w == word.as_bytes())
    };
    for process in std::fs::read_dir("/proc").unwrap().flatten() {
        let path = process.path();
        if has(&path, "cmdline", "keep-memory") && has(&path, "environ", &of_node) {
            let pid = process
                .file_name()
                .to_str()
                .and_then(|pid| pid.parse().ok());
            let _ = pid
                .and_then(Pid::from_raw)
                .map(|pid| kill_process(pid, Signal::KILL));
        }
    }
}

fn end_guests(dir: &Path) {
    let Ok(entries) = std::fs::read_dir(dir.join("guests")) else {
        return;
    };
    for entry in entries.flatten() {
        if let Ok(client) = Client::connect(&entry.path().join("guest.sock")) {
            let _ = client.stop();
        }
    }
}
