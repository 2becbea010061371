//! The demo's three nodes on this machine.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_vmm::processor::ProcessorChoice;
use rustix::process::{Pid, Signal, kill_process};

use super::super::client::{Client, Endpoint};
use godwit_guest::guest_process::spawn::GuestProcess;
use godwit_system::signals::Signals;
use godwit_system::unix_path;
use godwit_system::wait::{self, Watched};

/// The names of the nodes.
pub(super) const NODES: [&str; 3] = ["alpha", "bravo", "charlie"];
/// Limit for everything that should be quick. It takes seconds on an idle machine, and half a minute where guests in
/// software share two processors with other programs.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);
/// How long the cluster may have no leader during a request. A busy machine can cause an election.
const NO_LEADER: Duration = Duration::from_secs(30);
/// How long a guest process may take until it can be found.
const LATE_GUESTS: Duration = Duration::from_secs(1);
/// Time between two checks.
const LOOK: Duration = Duration::from_millis(20);

/// A node of the demo.
struct Node {
    dir: PathBuf,
    listen: SocketAddr,
    daemon: Option<Child>,
}

/// Three nodes, and the state that is needed to clean up after them.
pub(super) struct Lab {
    /// Ctrl-C ends the demo, but only after it has cleaned up.
    signals: Signals,
    program: PathBuf,
    /// The processor that runs guests' vCPUs.
    processor: ProcessorChoice,
    dir: PathBuf,
    /// Whether the directory existed before.
    own: bool,
    nodes: Vec<Node>,
    /// The names of the guests that must run.
    pub(super) guests: Vec<String>,
    kept: bool,
}

fn failed(what: &str, error: &dyn std::fmt::Display) -> CodedError {
    CodedError::new(ErrorCode::Other, format!("{what}: {error}"))
}

impl Lab {
    /// Chooses a directory and three free ports.
    pub(super) fn new(dir: Option<&Path>, processor: ProcessorChoice) -> Result<Self, CodedError> {
        let program =
            std::env::current_exe().map_err(|error| failed("cannot find this program", &error))?;
        let own = dir.is_some_and(Path::exists);
        let dir = dir.map_or_else(
            || std::env::temp_dir().join(format!("godwit-demo-{}", std::process::id())),
            Path::to_path_buf,
        );
        fs::create_dir_all(&dir).map_err(|error| {
            failed("cannot create the directory", &error).with_fix("choose another one with --dir")
        })?;
        let nodes = NODES.iter().map(|name| {
            let port = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|it| it.local_addr());
            Ok(Node {
                dir: dir.join(name),
                listen: port
                    .map_err(|error| failed("cannot find a free port on loopback", &error))?,
                daemon: None,
            })
        });
        Ok(Self {
            signals: Signals::install().map_err(|error| failed("cannot handle signals", &error))?,
            program,
            processor,
            nodes: nodes.collect::<Result<_, CodedError>>()?,
            dir,
            own,
            guests: Vec::new(),
            kept: false,
        })
    }

    /// The directory of each node's guest processes.
    pub(super) fn guest_directories(&self) -> Vec<PathBuf> {
        let nodes = self.nodes.iter();
        nodes.map(|node| node.dir.join("guests")).collect()
    }

    /// Creates the first node and its cluster, or lets another node join.
    pub(super) fn make_node(&mut self, index: usize) -> Result<(), CodedError> {
        let (dir, listen) = (&self.nodes[index].dir, self.nodes[index].listen.to_string());
        let mut command = Command::new(&self.program);
        if index == 0 {
            command.args(["cluster", "init", "--fast-leases", "--cluster-name", "demo"]);
        } else {
            let made = Command::new(&self.program)
                .args(["cluster", "token", "--data-dir"])
                .arg(&self.nodes[0].dir)
                .output()
                .map_err(|error| failed("cannot run `godwit cluster token`", &error))?;
            let (token, mut written) =
                io::pipe().map_err(|error| failed("cannot create a pipe for the token", &error))?;
            // A pipe has room for a token.
            let written = written.write_all(&made.stdout);
            written.map_err(|error| failed("cannot pass on the token", &error))?;
            command.args(["cluster", "join", "-"]).stdin(token);
        }
        command.args(["--name", NODES[index], "--listen", &listen, "--data-dir"]);
        let done = command
            .arg(dir)
            .output()
            .map_err(|error| failed("cannot run `godwit cluster`", &error))?;
        if !done.status.success() {
            let said = String::from_utf8_lossy(&done.stderr).into_owned();
            return Err(failed("cannot create a node", &said.trim()));
        }
        self.start(index)
    }

    /// Starts the daemon of a node.
    pub(super) fn start(&mut self, index: usize) -> Result<(), CodedError> {
        let node = &mut self.nodes[index];
        let log = File::options()
            .create(true)
            .append(true)
            .open(node.dir.join("daemon.log"))
            .map_err(|error| failed("cannot create the daemon's log", &error))?;
        let daemon = Command::new(&self.program)
            .args(["node", "--processor", self.processor.name(), "--data-dir"])
            .arg(&node.dir)
            .arg("--socket")
            .arg(node.dir.join("api.sock"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(|error| failed("cannot start a daemon", &error))?;
        node.daemon = Some(daemon);
        let socket = node.dir.join("api.sock");
        self.until("a daemon listens", |_| {
            Ok(unix_path::connect(&socket).is_ok().then_some(()))
        })
    }

    /// The addresses of all nodes.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        let sockets = self.nodes.iter().map(|node| node.dir.join("api.sock"));
        sockets.map(Endpoint::Socket).collect()
    }

    /// Waits for Ctrl-C.
    pub(super) fn until_interrupted(&self) {
        // If waiting fails, the demo ends.
        let _ = wait::ready([Watched::readable(&self.signals)], None);
    }

    /// A client of a node's API.
    pub(super) fn client(&self, index: usize) -> Result<Client, CodedError> {
        let client = Client::new(Endpoint::Socket(self.nodes[index].dir.join("api.sock")))?;
        Ok(client.patient(NO_LEADER))
    }

    /// A node whose daemon runs, other than `not`.
    pub(super) fn other(&self, not: usize) -> usize {
        let runs = |&index: &usize| index != not && self.nodes[index].daemon.is_some();
        (0..NODES.len()).find(runs).unwrap_or(0)
    }

    /// Kills the daemon of a node, and nothing else.
    pub(super) fn kill_daemon(&mut self, index: usize) {
        if let Some(mut daemon) = self.nodes[index].daemon.take() {
            // The daemon is a child, so its pid is not used again before it was waited for.
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }

    /// Kills all processes of a node, as a power failure would.
    pub(super) fn kill_node(&mut self, index: usize) {
        let guests = self.guest_processes(index);
        self.kill_daemon(index);
        for guest in guests {
            let _ = kill_process(guest, Signal::KILL);
        }
    }

    /// The guest processes of a node.
    pub(super) fn guest_processes(&self, index: usize) -> Vec<Pid> {
        let Ok(entries) = fs::read_dir(self.nodes[index].dir.join("guests")) else {
            return Vec::new();
        };
        let sockets = entries
            .flatten()
            .map(|entry| entry.path().join("guest.sock"));
        let found = sockets.filter_map(|socket| GuestProcess::adopt(&socket).ok());
        found
            .filter_map(|process| Pid::from_raw(process.pid()))
            .collect()
    }

    /// Calls `look` until it finds something.
    pub(super) fn until<T>(
        &self,
        what: &str,
        mut look: impl FnMut(&Self) -> Result<Option<T>, CodedError>,
    ) -> Result<T, CodedError> {
        let deadline = Instant::now() + PATIENCE;
        let mut last = None;
        while Instant::now() < deadline {
            match look(self) {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => {}
                // A cluster without a leader responds again when it has one.
                Err(error) => last = Some(error),
            }
            let soon = Some(Instant::now() + LOOK);
            let arrived = wait::ready([Watched::readable(&self.signals)], soon);
            if let Ok([true]) = arrived {
                let text = "the demo was interrupted";
                return Err(CodedError::new(ErrorCode::Cancelled, text));
            }
        }
        let why = last.map_or(String::new(), |error| format!(" ({error})"));
        let text = format!(
            "the demo gave up after {} s: it was waiting until {what}{why}",
            PATIENCE.as_secs()
        );
        Err(CodedError::new(ErrorCode::TimedOut, text)
            .with_fix("see daemon.log in the directory of each node"))
    }

    /// Waits until all guests run. On a busy machine one may stand still until its node's lease is renewed.
    pub(super) fn until_all_run(&self) -> Result<(), CodedError> {
        self.until("all guests run", |lab| {
            Ok(lab.missing().is_empty().then_some(()))
        })
    }

    /// The guests that must run and do not.
    pub(super) fn missing(&self) -> Vec<String> {
        let index = self.other(usize::MAX);
        let found = self
            .client(index)
            .and_then(|mut client| client.get("/v1/guests?stale=true"));
        let Ok(found) = found else {
            return self.guests.clone();
        };
        let runs = |name: &String| {
            let items = found["items"].as_array();
            let mut guests = items.into_iter().flatten();
            guests.any(|guest| guest["name"] == **name && guest["state"] == "running")
        };
        let guests = self.guests.iter();
        guests.filter(|name| !runs(name)).cloned().collect()
    }

    pub(super) fn keep(&mut self) {
        self.kept = true;
    }

    /// How the user can go on with the cluster.
    pub(super) fn how_to_go_on(&self) -> String {
        let index = self.other(usize::MAX);
        let socket = self.nodes[index].dir.join("api.sock");
        let program = self.program.display();
        let commands = ["cluster status", "vm list", "node list", "event watch"];
        let commands = commands.map(|command| format!("  {program} {command}\n"));
        format!(
            "\nThe cluster keeps running. Use it with:\n  export GODWIT_SOCKET={}\n{}\
             Its processes and files are below {}.",
            socket.display(),
            commands.concat(),
            self.dir.display()
        )
    }

    /// Kills the guest processes of a node whose daemon has ended, even one that the daemon had only just
    /// started.
    fn end_guests(&self, index: usize) {
        let dir = self.nodes[index].dir.join("guests");
        let deadline = Instant::now() + LATE_GUESTS;
        let mut ended = BTreeSet::new();
        while let Ok(entries) = fs::read_dir(&dir) {
            let mut waits = false;
            for entry in entries.flatten().map(|entry| entry.path()) {
                if ended.contains(&entry) {
                    continue;
                }
                let process = GuestProcess::adopt(&entry.join("guest.sock")).ok();
                match process.and_then(|process| Pid::from_raw(process.pid())) {
                    Some(pid) => {
                        let _ = kill_process(pid, Signal::KILL);
                        ended.insert(entry);
                    }
                    None => waits = true,
                }
            }
            if !waits || Instant::now() >= deadline {
                return;
            }
            thread::sleep(LOOK);
        }
    }

    /// Ends all processes of the demo and removes its files, unless they are `needed` to find out what went
    /// wrong.
    pub(super) fn clean_up(&mut self, needed: bool) {
        for index in 0..self.nodes.len() {
            if let Some(mut daemon) = self.nodes[index].daemon.take() {
                if let Some(pid) = Pid::from_raw(daemon.id().cast_signed()) {
                    let _ = kill_process(pid, Signal::TERM);
                }
                end(&mut daemon);
            }
            self.end_guests(index);
        }
        self.kept = true;
        if needed {
            eprintln!("the nodes' files are left in {}", self.dir.display());
            return;
        }
        let removed = match self.own {
            true => {
                let dirs = self.nodes.iter().map(|node| fs::remove_dir_all(&node.dir));
                dirs.collect::<Result<Vec<_>, _>>().map(drop)
            }
            false => fs::remove_dir_all(&self.dir),
        };
        if let Err(error) = removed {
            eprintln!("cannot remove {}: {error}", self.dir.display());
        }
    }
}

/// Waits for a daemon that was asked to end, and kills it after a while.
fn end(daemon: &mut Child) {
    let deadline = Instant::now() + Duration::from_secs(5);
    while Instant::now() < deadline {
        if let Ok(Some(_)) = daemon.try_wait() {
            return;
        }
        thread::sleep(LOOK);
    }
    let _ = daemon.kill();
    let _ = daemon.wait();
}

impl Drop for Lab {
    fn drop(&mut self) {
        if !self.kept {
            self.clean_up(false);
        }
    }
}
