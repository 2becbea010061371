//! Clusters of real nodes, and what becomes of guests when nodes fail.

mod admission;
mod apply;
mod apply_random;
mod backups;
mod bit_rot;
mod boot_source;
mod certificates;
mod cloud_image;
mod damaged_backups;
mod dashboard;
mod debian_hot_plug;
mod debian_import;
mod defaults;
mod disasters;
mod disk_leases;
mod drain_of_busy_guests;
mod drains;
mod everyday;
mod failing;
mod feature_level;
mod file_pools;
mod firewall;
mod firmware;
mod first_boot;
mod full_disks;
mod full_pools;
mod generation_id;
mod guest_access;
mod histories;
mod host_shutdown;
mod hot_plug;
mod huge_pages;
mod image_pulls;
mod images;
mod import;
mod in_place;
mod ipv6;
mod limits;
mod links;
mod load_history;
mod membership;
mod metrics;
mod monitoring;
mod moves;
mod nat_placement;
mod networks;
mod notify;
mod offline_migration;
mod partitions;
mod pid_namespace;
mod pool_space;
mod pools;
mod post_copy;
mod prepared_drain;
mod private;
mod processors;
mod rbd;
mod rebalance;
mod recovery;
mod reference;
mod related_disks;
mod released;
mod remote;
mod replica_drains;
mod replicas;
mod resize;
mod roll;
mod room;
mod self_test;
mod service;
mod sites;
mod snapshots;
mod sparse_disks;
mod stamps;
mod streams;
mod tcp_migration;
mod teams;
mod tpm;
mod two_hosts;
mod unsupported_releases;
mod upgrade;
mod volume_safety;
mod waiting;
mod witness;
mod workers;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use godwit_guest::guest_process::client::Client;
use godwit_guest::guest_process::spawn::GuestProcess;
use godwit_lab::{Host, Lab, Options};
use godwit_proto::process::GuestState;
use godwit_testkit::{Load, claim, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use self::sites::Site;
use self::waiting::LAST_SEEN;
use crate::support::{GODWIT, assert_contains, cli, items, string, words};

const NAMES: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
/// What a guest does if the test only needs it to run. Each byte that it prints costs a VM exit.
const HEARTBEAT: &str = "heartbeat=500";
/// What a guest does that has nothing but memory.
const CHECKS_MEMORY: &str = "heartbeat=500 check=8M,rate:2000,verify:5000";
/// Wakes a guest with rate-limited workloads 100 times per second instead of 1,000. Workloads still reach their rates.
const SLOW_TICK: &str = "tick=10000";

/// What a command said.
struct Said {
    code: Option<i32>,
    document: Value,
    stderr: String,
}

struct Node {
    dir: PathBuf,
    site: Site,
}

/// How long the nodes' leases last.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leases {
    /// 10 s, and an election only after about a second of silence.
    Default,
    /// 3 s, which a busy machine can miss. Only for tests in which a lease expires, or would without the behavior under test.
    Short,
}

impl Said {
    /// Checks that the command has failed with `reason` in its message.
    #[track_caller]
    fn assert_failed(&self, reason: &str) {
        assert_ne!(self.code, Some(0), "{}", self.stderr);
        assert_contains(&self.stderr, reason);
    }
}

/// The command that creates a VM of 64 MiB with the built-in guest.
fn create_command(name: &str, cmdline: &str, options: &str) -> String {
    // Other guests wake less often without a tick. It comes first, so that one in `cmdline` overrides it.
    let tick = if cmdline.contains("rate:") {
        SLOW_TICK
    } else {
        ""
    };
    format!("vm create {name} --memory 64M --cmdline '{tick} {cmdline}' {options}")
}

/// The serial log of the guest process with this socket, without its unfinished line.
fn serial_log_beside(socket: &Path) -> Option<String> {
    let mut log = std::fs::read_to_string(socket.with_file_name("serial.log")).ok()?;
    log.truncate(log.rfind('\n')? + 1);
    Some(log)
}

/// The index of the node with this name.
fn index_of(name: &Value) -> Option<usize> {
    NAMES.iter().position(|known| name == known)
}

/// Real nodes. Their processes and files are removed with this.
struct Cluster {
    lab: Lab,
    nodes: Vec<Node>,
}

impl Cluster {
    /// One of `count` nodes on loopback, of which as many vote as can.
    fn of(count: usize) -> Self {
        Self::at(Site::several(count))
    }

    /// One with a node at each site, of which as many vote as can.
    fn at(sites: Vec<Site>) -> Self {
        Self::formed(Leases::Default, sites)
    }

    /// As [`Self::of`], with [`Leases::Short`].
    fn with_short_leases(count: usize) -> Self {
        Self::formed(Leases::Short, Site::several(count))
    }

    /// As [`Self::of`], for a [`Hold`](crate::moving::Hold).
    fn with_chaos(count: usize) -> Self {
        let mut cluster = Self::unformed_with(Leases::Default, Site::several(count), &["--chaos"]);
        cluster.lab.form().unwrap();
        cluster
    }

    /// As [`Self::of`], below feature level 3, where volumes are not converted yet.
    fn before_upgrade(count: usize) -> Self {
        let mut cluster = Self::unformed(Leases::Default, Site::several(count));
        for index in 0..count {
            let held = ["env", "GODWIT_HOLD_FEATURE_LEVEL=1", GODWIT];
            cluster.lab.set_command(index, held.map(Into::into).into());
        }
        cluster.lab.form().unwrap();
        cluster.reached_by("default", count);
        cluster
    }

    fn formed(leases: Leases, sites: Vec<Site>) -> Self {
        let mut cluster = Self::unformed(leases, sites);
        cluster.lab.form().unwrap();
        cluster
    }

    /// One whose nodes have yet to be created.
    fn unformed(leases: Leases, sites: Vec<Site>) -> Self {
        Self::unformed_with(leases, sites, &[])
    }

    fn unformed_with(leases: Leases, sites: Vec<Site>, daemon_options: &[&str]) -> Self {
        claim(Load::cluster(sites.len()));
        let options = Options {
            fast_leases: leases == Leases::Short,
            relaxed_raft: leases == Leases::Default,
            secure_boot: false,
            daemon_options: daemon_options.iter().map(|&word| word.into()).collect(),
            ..Options::new(GODWIT, "godwit", &[])
        };
        let (lab, nodes) = (Lab::new(options).unwrap(), Vec::new());
        let mut cluster = Self { lab, nodes };
        for site in sites {
            cluster.add(site);
        }
        cluster
    }

    /// Adds a node that has yet to be created, and returns its index.
    fn add(&mut self, site: Site) -> usize {
        let host = Host {
            listen: site.address.parse().unwrap(),
            command: site.command(),
        };
        let index = self.lab.add_node(NAMES[self.nodes.len()], host).unwrap();
        let dir = self.lab.data_dirs().swap_remove(index);
        self.nodes.push(Node { dir, site });
        index
    }

    fn token(&self) -> String {
        self.lab.token().unwrap()
    }

    fn socket(&self, index: usize) -> PathBuf {
        self.lab.socket(index)
    }

    fn start(&mut self, index: usize) {
        self.start_with(index, |_| {});
    }

    /// Starts a daemon whose command `adjust` has changed.
    fn start_with(&mut self, index: usize, adjust: impl FnOnce(&mut Command)) {
        assert!(!self.lab.has_daemon(index));
        self.lab.start_with(index, adjust).unwrap();
        self.lab.until_listening(index).unwrap();
    }

    /// Kills a daemon, and starts it again.
    fn restart(&mut self, index: usize) {
        self.restart_with(index, "");
    }

    /// As [`Self::restart`], with these options of `godwit node`.
    fn restart_with(&mut self, index: usize, options: &str) {
        self.kill(index);
        self.start_with(index, |daemon| {
            daemon.args(words(options));
        });
    }

    /// Sets a field in a node's `config.json`, which its daemon reads when it starts.
    fn configure(&self, index: usize, field: &str, value: impl Into<Value>) {
        let file = self.nodes[index].dir.join("config.json");
        let mut config: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
        config[field] = value.into();
        std::fs::write(file, config.to_string()).unwrap();
    }

    fn kill(&mut self, index: usize) {
        self.lab.kill_daemon(index);
    }

    fn signal(&self, index: usize, signal: Signal) {
        kill_process(self.lab.daemon(index).unwrap(), signal).unwrap();
    }

    /// Waits until a daemon exits by itself, and returns its exit code.
    fn ended(&mut self, index: usize) -> Option<i32> {
        until("the daemon exits", || self.lab.exited(index)).code()
    }

    /// A command to the daemon of a node, for a test that reads its output while it runs.
    fn command(&self, index: usize, line: &str) -> Command {
        let mut command = self.lab.operator_command(index);
        command.args(words(line)).stdout(Stdio::piped());
        command
    }

    /// Runs a command at a node, which need not have a quorum.
    fn ask(&self, index: usize, line: &str) -> Said {
        let said = cli(line)
            .args(["-o", "json", "--socket"])
            .arg(self.socket(index))
            .output()
            .unwrap();
        LAST_SEEN.set(format!("{line}: {said:?}"));
        Said {
            code: said.status.code(),
            document: serde_json::from_slice(&said.stdout).unwrap_or_default(),
            stderr: String::from_utf8(said.stderr).unwrap(),
        }
    }

    /// Creates a VM that runs [`HEARTBEAT`], through a node.
    fn create(&self, index: usize, name: &str, failover: &str) {
        let options = format!("--failover {failover}");
        self.run(index, &create_command(name, HEARTBEAT, &options));
    }

    /// Creates a VM through the first node, with more options of `vm create`.
    fn create_with(&self, name: &str, cmdline: &str, options: &str) {
        self.run(0, &create_command(name, cmdline, options));
    }

    /// Waits until the node has a quorum, and then runs a command once.
    #[track_caller]
    fn answered(&self, index: usize, line: &str) -> Said {
        self.until_quorum(index);
        self.ask(index, line)
    }

    /// What a command answers that succeeds.
    #[track_caller]
    fn run(&self, index: usize, line: &str) -> Value {
        let said = self.answered(index, line);
        assert_eq!(said.code, Some(0), "{line}: {}", said.stderr);
        said.document
    }

    /// Runs a command that must fail, and checks its message.
    #[track_caller]
    fn fails(&self, index: usize, line: &str, reason: &str) {
        self.answered(index, line).assert_failed(reason);
    }

    /// What is said of a command that is refused with `code`.
    #[track_caller]
    fn refused(&self, index: usize, line: &str, code: i32) -> String {
        let said = self.answered(index, line);
        assert_eq!(said.code, Some(code), "{line}: {}", said.stderr);
        said.stderr
    }

    /// As [`Self::fails`], and also checks the exit code.
    #[track_caller]
    fn refuses(&self, index: usize, line: &str, code: i32, reason: &str) {
        assert_contains(&self.refused(index, line, code), reason);
    }

    /// The names of all objects of a kind, as the first node lists them.
    fn names(&self, kind: &str) -> Vec<String> {
        let list = self.run(0, &format!("{kind} list"));
        let names = items(&list).iter().map(|item| string(&item["name"]));
        names.collect()
    }

    /// Migrates a VM to the node `target`, through node `via`.
    #[track_caller]
    fn migrate(&self, via: usize, name: &str, target: usize) {
        let target = NAMES[target];
        self.run(via, &format!("vm migrate {name} --target {target}"));
    }

    /// The epoch of a VM that has one.
    #[track_caller]
    fn epoch(&self, vm: &str) -> u64 {
        let vm = self.vm(0, vm);
        vm["epoch"].as_u64().unwrap_or_else(|| panic!("{vm:#}"))
    }

    /// Kills the guest processes of a node, and tells nobody.
    fn kill_guests(&self, index: usize) {
        for process in self.process_ids(index) {
            kill_process(process, Signal::KILL).unwrap();
        }
    }

    /// The last whole line that begins with `start`, of the only guest process of a node.
    fn last_line(&self, index: usize, start: &str) -> Option<String> {
        let log = serial_log_beside(self.sockets(index).first()?)?;
        let last = log.lines().rfind(|line| line.starts_with(start))?;
        Some(last.trim().to_owned())
    }

    /// The serial logs of a node's guest processes, without their unfinished lines.
    fn serial_logs(&self, index: usize) -> Vec<String> {
        let sockets = self.sockets(index).into_iter();
        sockets
            .filter_map(|socket| serial_log_beside(&socket))
            .collect()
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
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (index, node) in self.nodes.iter().enumerate() {
            if thread::panicking() {
                let vms = self.sockets(index).into_iter();
                let logs = vms.map(|socket| socket.with_file_name("guest.log"));
                let servers = std::fs::read_dir(node.dir.join("replica-servers"));
                let servers = servers.into_iter().flatten().flatten();
                let logs = logs.chain(servers.map(|server| server.path().join("replica.log")));
                for log in std::iter::once(self.lab.log(index)).chain(logs) {
                    let text = std::fs::read_to_string(&log).unwrap_or_default();
                    eprintln!("--- {}\n{text}", log.display());
                }
            }
            // A pool, or a small disk that a test has mounted there, would keep the directory from being removed.
            let pools = std::fs::read_dir(node.dir.join("pool-files"))
                .into_iter()
                .flatten()
                .flatten();
            for path in pools.map(|pool| pool.path()).chain([node.dir.clone()]) {
                let _ = rustix::mount::unmount(&path, rustix::mount::UnmountFlags::DETACH);
            }
        }
    }
}
