//! The nodes of a lab and their daemons.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::signals::Signals;
use godwit_system::unix_path;
use godwit_system::wait::{self, Watched};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::api::Api;
use crate::cleanup::{self, Claim};
use crate::links::{Impaired, Links};
use crate::network::{self, Site};
use crate::processes::{self, NODE_VARIABLE, Process};
use crate::{Disk, failed, kernel};

/// The name of the pool that all nodes share, and of its directory.
pub const SHARED_POOL: &str = "shared-pool";
/// The limit of [`Lab::until`]. Emulated VMs on a busy machine can delay a step by half a minute.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(20);
const MAX_VOTERS: usize = 5;

/// Where a lab keeps its files.
#[derive(Clone, Debug)]
pub enum Place {
    /// In this directory, which is created if it is missing.
    At(PathBuf),
    /// In a new directory below this one.
    Below(PathBuf),
}

/// What a lab consists of.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `godwit` binary.
    pub program: PathBuf,
    /// The value of `--processor` for the daemons.
    pub processor: String,
    /// The name of the cluster.
    pub name: String,
    /// The names of the nodes.
    pub nodes: Vec<String>,
    /// Where the files are.
    pub place: Place,
    /// Whether the network and the disks can be made to fail. Such a lab cannot outlive its creator.
    pub faults: bool,
    /// Whether Ctrl-C interrupts waits instead of killing the program.
    pub interruptible: bool,
}

#[derive(Debug)]
struct Node {
    name: String,
    dir: PathBuf,
    site: Site,
    disk: Option<Disk>,
    daemon: Option<Child>,
}

/// A cluster on this machine. Dropping it kills its processes and removes its files.
#[derive(Debug)]
pub struct Lab {
    options: Options,
    signals: Option<Signals>,
    dir: PathBuf,
    nodes: Vec<Node>,
    links: Arc<Links>,
    claim: Option<Claim>,
    /// Why the nodes have no [`Disk`], if faults were requested.
    pub no_disks: Option<String>,
    /// Why migration traffic bypasses network faults, if faults were requested.
    pub no_router: Option<String>,
}

/// Sleeps for `time`.
///
/// # Errors
/// One of the `signals` has asked the program to exit.
pub fn sleep(signals: Option<Signals>, time: Duration) -> Result<(), CodedError> {
    let Some(signals) = signals else {
        std::thread::sleep(time);
        return Ok(());
    };
    match wait::ready([Watched::readable(&signals)], Some(Instant::now() + time)) {
        Ok([true]) => Err(CodedError::new(ErrorCode::Cancelled, "interrupted")),
        _ => Ok(()),
    }
}

impl Lab {
    /// Prepares directories, disks and the network, and starts no node yet. With faults and root, the calling thread
    /// enters a private mount namespace.
    ///
    /// # Errors
    /// The directory cannot be used, or no port is free.
    pub fn new(options: Options) -> Result<Self, CodedError> {
        let signals = options.interruptible.then(Signals::install).transpose();
        let signals = signals.map_err(|e| failed("cannot handle signals", &e))?;
        let root = || match rustix::process::geteuid().is_root() {
            true => Ok(()),
            false => Err(io::Error::other("needs root")),
        };
        // Before the watchdog starts, so that it sees the mounts.
        let mounts =
            (options.faults).then(|| root().and_then(|()| kernel::enter_mount_namespace()));
        let (dir, claim) = claim(&options)?;
        let mut lab = Self {
            options,
            signals,
            dir,
            nodes: Vec::new(),
            links: Arc::default(),
            claim: Some(claim),
            no_disks: None,
            no_router: None,
        };
        let count = lab.options.nodes.len();
        let sites = match lab.options.faults {
            false => network::direct(count),
            true => root()
                .and_then(|()| network::routed(count, &lab.links))
                .or_else(|error| {
                    lab.no_router = Some(error.to_string());
                    network::relayed(count, &lab.links)
                }),
        };
        let sites = sites.map_err(|error| failed("cannot find free ports on loopback", &error))?;
        let names = lab.options.nodes.iter();
        lab.nodes.extend(names.zip(sites).map(|(name, site)| Node {
            name: name.clone(),
            dir: lab.dir.join(name),
            site,
            disk: None,
            daemon: None,
        }));
        if let Some(mounts) = mounts {
            let created = mounts.and_then(|()| {
                lab.nodes.iter_mut().try_for_each(|node| {
                    node.disk = Some(Disk::create(node.dir.with_extension("img"), &node.dir)?);
                    Ok(())
                })
            });
            lab.no_disks = created.err().map(|error| error.to_string());
        }
        Ok(lab)
    }

    /// Starts all nodes and creates [`SHARED_POOL`]. Returns the cluster's status once all nodes are ready.
    ///
    /// # Errors
    /// The nodes did not form a cluster.
    pub fn form(&mut self) -> Result<Value, CodedError> {
        let count = self.nodes.len();
        for index in 0..count {
            self.create_node(index)?;
            self.start(index)?;
            let socket = self.socket(index);
            self.until("a daemon listens", |_| Ok(unix_path::connect(&socket).ok()))?;
        }
        // The number of voters is always odd.
        let voters = (count.min(MAX_VOTERS) - 1) | 1;
        let status = self.until("all nodes are ready", |lab| {
            let mut status = Value::Null;
            for index in 0..count {
                status = lab.api(index).get("/v1/cluster")?;
                if status["voters"].as_array().map(Vec::len) != Some(voters)
                    || status["voters_changing"] != false
                    || status["nodes"]["ready"] != count
                {
                    return Ok(None);
                }
            }
            Ok(Some(status))
        })?;
        let path = self.dir.join(SHARED_POOL);
        fs::create_dir(&path).map_err(|error| failed("cannot create the shared pool", &error))?;
        let pool = json!({ "name": SHARED_POOL, "kind": "shared", "path": path.to_string_lossy() });
        self.until("all nodes have the pools", |lab| {
            let pools = lab.api(0).list("/v1/pools")?;
            if !pools.iter().any(|pool| pool["name"] == SHARED_POOL) {
                lab.api(0).post("/v1/pools", &pool)?;
                return Ok(None);
            }
            let everywhere = |pool: &Value| pool["nodes"].as_array().map(Vec::len) == Some(count);
            Ok(pools.iter().all(everywhere).then_some(()))
        })?;
        // Faults are meant for a cluster that is installed, not for its installation.
        for disk in self.nodes.iter().filter_map(|node| node.disk.as_ref()) {
            disk.sync().map_err(|e| failed("cannot sync a disk", &e))?;
        }
        Ok(status)
    }

    fn create_node(&self, index: usize) -> Result<(), CodedError> {
        let node = &self.nodes[index];
        let mut command = Command::new(&self.options.program);
        let mut token = Vec::new();
        if index == 0 {
            command.args(["cluster", "init", "--fast-leases", "--cluster-name"]);
            command.arg(&self.options.name);
        } else {
            let mut create = Command::new(&self.options.program);
            create.args(["cluster", "token"]);
            token = self.nodes[0].run(&mut create, &[])?;
            command.args(["cluster", "join", "-"]);
        }
        command.args([
            "--name",
            &node.name,
            "--listen",
            &node.site.listen.to_string(),
        ]);
        if let Some(advertise) = node.site.advertise {
            command.args(["--advertise", &advertise.to_string()]);
        }
        node.run(&mut command, &token).map(drop)
    }

    /// Starts a node's daemon, unless it is running. Does not wait until it listens.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start(&mut self, index: usize) -> Result<(), CodedError> {
        if self.has_daemon(index) {
            return Ok(());
        }
        let mut log = File::options();
        let log = log.create(true).append(true).open(self.log(index));
        let log = log.map_err(|error| failed("cannot create the daemon's log", &error))?;
        let socket = self.socket(index);
        let node = &mut self.nodes[index];
        let mut command = Command::new(&self.options.program);
        command.args(["node", "--processor", &self.options.processor]);
        command.arg("--data-dir").arg(&node.dir);
        command.arg("--socket").arg(socket);
        // The default list of allowed paths may not cover other places.
        if !self.dir.starts_with(std::env::temp_dir()) {
            command.arg("--guest-files").arg(&self.dir);
        }
        command.env(NODE_VARIABLE, &node.dir).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let daemon = node.site.spawn(command.stderr(log));
        node.daemon = Some(daemon.map_err(|error| failed("cannot start a daemon", &error))?);
        Ok(())
    }

    /// Whether a node's daemon was started and is not known to have exited.
    #[must_use]
    pub fn has_daemon(&self, index: usize) -> bool {
        self.nodes[index].daemon.is_some()
    }

    /// The status of a daemon that has exited by itself since the last call.
    pub fn exited(&mut self, index: usize) -> Option<ExitStatus> {
        let daemon = &mut self.nodes[index].daemon;
        let status = daemon.as_mut()?.try_wait().ok()??;
        *daemon = None;
        Some(status)
    }

    /// Kills a node's daemon. Its VMs keep running.
    pub fn kill_daemon(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        if let Some(mut daemon) = node.daemon.take() {
            let _ = daemon.kill();
            // It cannot exit while it waits for the disk.
            let _ = node.disk.as_mut().map(|disk| disk.set_stalled(false));
            let _ = daemon.wait();
        }
    }

    /// Kills all processes of a node. Unsynced writes survive in the page cache.
    pub fn kill_node(&mut self, index: usize) {
        // Stopped first, so that none can react to the death of another.
        let all = self.processes(index);
        all.iter().for_each(|process| process.signal(Signal::STOP));
        self.kill_daemon(index);
        let node = &mut self.nodes[index];
        let _ = node.disk.as_mut().map(|disk| disk.set_stalled(false));
        processes::kill_below(&node.dir);
    }

    /// Kills all processes of a node and discards its unsynced writes, until [`Disk::restore_power`].
    ///
    /// # Errors
    /// The node has no [`Disk`], or the kernel's error.
    pub fn cut_power(&mut self, index: usize) -> io::Result<()> {
        self.kill_node(index);
        let disk = self.disk(index);
        disk.ok_or(io::ErrorKind::Unsupported)?.cut_power()
    }

    /// A node's disk, if it can be made to fail.
    pub fn disk(&mut self, index: usize) -> Option<&mut Disk> {
        self.nodes[index].disk.as_mut()
    }

    /// Impairs these links, and heals all others.
    pub fn set_links(&self, impaired: Impaired) {
        self.links.set(impaired);
    }

    /// The processes of a node, its daemon first.
    #[must_use]
    pub fn processes(&self, index: usize) -> Vec<Process> {
        processes::below(&self.nodes[index].dir)
    }

    /// The lab's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The names of the nodes.
    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.options.nodes
    }

    /// The data directories of the nodes.
    #[must_use]
    pub fn data_dirs(&self) -> Vec<PathBuf> {
        self.nodes.iter().map(|node| node.dir.clone()).collect()
    }

    /// The log of a node's daemon. It is outside the node's disk, so it survives faults.
    #[must_use]
    pub fn log(&self, index: usize) -> PathBuf {
        self.nodes[index].dir.with_extension("log")
    }

    /// The socket of a node's API.
    #[must_use]
    pub fn socket(&self, index: usize) -> PathBuf {
        self.nodes[index].dir.join("api.sock")
    }

    /// A client of a node's API.
    #[must_use]
    pub fn api(&self, index: usize) -> Api {
        Api::new(&self.socket(index))
    }

    /// Sleeps for `time`.
    ///
    /// # Errors
    /// As [`sleep`].
    pub fn sleep(&self, time: Duration) -> Result<(), CodedError> {
        sleep(self.signals, time)
    }

    /// Calls `poll` until it returns a value. Its errors are retried: a cluster responds again once it has a leader.
    ///
    /// # Errors
    /// Two minutes have passed, or the program was interrupted.
    pub fn until<T>(
        &self,
        what: &str,
        mut poll: impl FnMut(&Self) -> Result<Option<T>, CodedError>,
    ) -> Result<T, CodedError> {
        let deadline = Instant::now() + TIMEOUT;
        let mut cause = String::new();
        while Instant::now() < deadline {
            match poll(self) {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => {}
                Err(error) => cause = format!(" ({error})"),
            }
            self.sleep(POLL)?;
        }
        let seconds = TIMEOUT.as_secs();
        let text = format!("timed out after {seconds} s waiting until {what}{cause}");
        let fix = format!("see the daemons' logs in {}", self.dir.display());
        Err(CodedError::new(ErrorCode::TimedOut, text).with_fix(fix))
    }

    /// Leaves the cluster running after this program exits.
    pub fn keep_running(&mut self) {
        if let Some(claim) = self.claim.take() {
            claim.release();
        }
    }

    /// Kills all processes, and leaves the files for a diagnosis.
    pub fn keep_files(&mut self) {
        for index in 0..self.nodes.len() {
            self.kill_node(index);
        }
        // The mounts disappear with this process.
        for node in self.nodes.iter().filter(|node| node.disk.is_some()) {
            let vms = fs::read_dir(node.dir.join("guests"));
            for vm in vms.into_iter().flatten().flatten() {
                let copy = node.dir.with_extension("guests").join(vm.file_name());
                let _ = fs::create_dir_all(&copy);
                for log in ["guest.log", "serial.log"] {
                    let _ = fs::copy(vm.path().join(log), copy.join(log));
                }
            }
        }
        let _ = cleanup::stop(&self.dir);
        self.keep_running();
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.links.close();
        let Some(claim) = self.claim.take() else {
            return;
        };
        for index in 0..self.nodes.len() {
            self.kill_daemon(index);
        }
        if let Err(error) = cleanup::remove(&self.dir) {
            eprintln!("cannot remove {}: {error}", self.dir.display());
        }
        claim.release();
    }
}

impl Node {
    /// Runs a command on this node's data directory. Returns its output.
    fn run(&self, command: &mut Command, input: &[u8]) -> Result<Vec<u8>, CodedError> {
        let what = format!("cannot set up node {}", self.name);
        command.arg("--data-dir").arg(&self.dir).process_group(0);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let spawned = self.site.spawn(command.stdin(Stdio::piped()));
        let output = spawned.and_then(|mut child| {
            // A command that fails early closes its input, and its own message says more.
            let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input));
            child.wait_with_output()
        });
        let output = output.map_err(|error| failed(&what, &error))?;
        match output.status.success() {
            true => Ok(output.stdout),
            false => Err(failed(
                &what,
                &String::from_utf8_lossy(&output.stderr).trim(),
            )),
        }
    }
}

fn claim(options: &Options) -> Result<(PathBuf, Claim), CodedError> {
    let (Place::At(path) | Place::Below(path)) = &options.place;
    let claimed = || {
        let is_new = !path.exists();
        fs::create_dir_all(path)?;
        // Daemons resolve links, and their processes are found by their paths.
        let path = path.canonicalize()?;
        let (dir, is_new) = match options.place {
            Place::At(_) => (path, is_new),
            Place::Below(_) => {
                let prefix = format!("godwit-{}-", options.name);
                cleanup::sweep(&path, &prefix);
                let dir = tempfile::Builder::new().prefix(&prefix).tempdir_in(path)?;
                (dir.keep(), true)
            }
        };
        let files = |name: &String| ["", ".log", ".img"].map(|suffix| format!("{name}{suffix}"));
        let mut entries: Vec<_> = options.nodes.iter().flat_map(files).collect();
        entries.push(SHARED_POOL.into());
        let claim = Claim::new(&options.program, &dir, &entries, is_new)?;
        Ok((dir, claim))
    };
    claimed().map_err(|error: io::Error| {
        failed(&format!("cannot use {}", path.display()), &error)
            .with_fix("choose another directory with --dir")
    })
}
