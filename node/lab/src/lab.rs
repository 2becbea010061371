//! The nodes of a lab and their daemons.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_client::{Client, Endpoint};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::signals::Signals;
use godwit_system::wait::{self, Watched};
use rustix::process::{Pid, Signal};

use crate::cleanup::{self, Claim, Owned};
use crate::disk::Format;
use crate::links::{Impaired, Links};
use crate::network::{self, Site};
use crate::processes::{self, NODE_VARIABLE, Process};
use crate::{Ceph, Disk, Host, Options, Place, failed, kernel};

/// The limit of [`Lab::until`]. Emulated VMs on a busy machine can delay a step by half a minute.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(20);
/// Longer than the 3 s that a node waits for a quorum.
pub const API_TIMEOUT: Duration = Duration::from_secs(6);

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) dir: PathBuf,
    pub(crate) site: Site,
    disk: Option<Disk>,
    command: Vec<OsString>,
    daemon: Option<Child>,
    /// Stands in for the boot ID of the kernel, which all nodes share.
    boots: u32,
    pub(crate) is_cable_pulled: bool,
}

/// A cluster on this machine. Dropping it kills its processes and removes its files.
#[derive(Debug)]
pub struct Lab {
    pub(crate) options: Options,
    signals: Option<Signals>,
    dir: PathBuf,
    pub(crate) nodes: Vec<Node>,
    links: Arc<Links>,
    /// Ceph's own namespace if there is a router, so that a node's network faults do not cut the others off from it.
    pub(crate) ceph_site: Option<Site>,
    pub(crate) ceph: Option<Ceph>,
    /// The namespace of clients and receivers, if there is a router.
    pub(crate) outside: Option<Site>,
    claim: Option<Claim>,
    pub(crate) has_second_pool: bool,
    /// The directory of the pool `default`, in each node's.
    pub(crate) default_pool: PathBuf,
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
    /// Prepares directories, disks and the network, and starts no node yet. With root, and faults or XFS, the calling thread
    /// enters a private mount namespace.
    ///
    /// # Errors
    /// The directory cannot be used, no port is free, or XFS is unavailable.
    pub fn new(options: Options) -> Result<Self, CodedError> {
        let signals = options.interruptible.then(Signals::install).transpose();
        let signals = signals.map_err(|e| failed("cannot install signal handlers", &e))?;
        let root = || match rustix::process::geteuid().is_root() {
            true => Ok(()),
            false => Err(io::Error::other("requires root")),
        };
        // Before the watchdog starts, so that it sees the mounts.
        let has_xfs = !options.xfs_nodes.is_empty();
        let mounts = (options.faults || has_xfs)
            .then(|| root().and_then(|()| kernel::enter_mount_namespace()));
        if has_xfs && let Some(Err(error)) = &mounts {
            return Err(no_xfs(error));
        }
        let (dir, claim) = claim(&options)?;
        let mut lab = Self {
            options,
            signals,
            dir,
            nodes: Vec::new(),
            links: Arc::default(),
            ceph_site: None,
            ceph: None,
            outside: None,
            claim: Some(claim),
            has_second_pool: false,
            default_pool: godwit_proto::cluster::Pool::IN_DATA_DIR.into(),
            no_disks: None,
            no_router: None,
        };
        let names = std::mem::take(&mut lab.options.nodes);
        let count = names.len();
        let sites = match lab.options.faults {
            false => network::direct(count),
            true => root()
                .and_then(|()| network::routed(count + 2, &lab.links))
                .map(|mut sites| {
                    lab.outside = sites.pop();
                    lab.ceph_site = sites.pop();
                    sites
                })
                .or_else(|error| {
                    lab.no_router = Some(error.to_string());
                    network::relayed(count, &lab.links)
                }),
        };
        let sites = sites
            .map_err(|error| failed("cannot find free ports on the loopback interface", &error))?;
        for (name, site) in names.iter().zip(sites) {
            lab.add(name, site, vec![lab.options.program.clone().into()])?;
        }
        if let Some(mounts) = mounts.filter(|_| lab.options.faults) {
            let created = mounts.and_then(|()| {
                let mut others = lab.nodes.iter_mut().filter(|node| node.disk.is_none());
                others.try_for_each(|node| {
                    let image = node.dir.with_extension("img");
                    node.disk = Some(Disk::create(image, &node.dir, Format::Ext4)?);
                    Ok(())
                })
            });
            lab.no_disks = created.err().map(|error| error.to_string());
        }
        Ok(lab)
    }

    /// Adds a node on `host`, and returns its index. Creates and starts nothing yet.
    ///
    /// # Errors
    /// The lab's directory already has a file of that name, or XFS is unavailable.
    pub fn add_node(&mut self, name: &str, host: Host) -> Result<usize, CodedError> {
        self.add(name, Site::at(host.listen), host.command)?;
        Ok(self.nodes.len() - 1)
    }

    fn add(&mut self, name: &str, site: Site, command: Vec<OsString>) -> Result<(), CodedError> {
        for suffix in ["", ".log", ".img"] {
            self.claim_entry(&format!("{name}{suffix}"))?;
        }
        let dir = self.dir.join(name);
        let is_xfs = self.options.xfs_nodes.iter().any(|node| node == name);
        let disk = is_xfs.then(|| Disk::create(dir.with_extension("img"), &dir, Format::Xfs));
        let disk = disk.transpose().map_err(|error| no_xfs(&error))?;
        self.options.nodes.push(name.into());
        self.nodes.push(Node {
            dir,
            site,
            disk,
            command,
            daemon: None,
            boots: 0,
            is_cable_pulled: false,
        });
        Ok(())
    }

    /// Puts the pool of each node that has a [`Disk`] on a second one. Call it before the nodes are created.
    ///
    /// # Errors
    /// The file system cannot be created.
    pub fn add_pool_disks(&mut self) -> Result<(), CodedError> {
        for index in 0..self.nodes.len() {
            let name = format!("{}.pool.img", self.names()[index]);
            self.claim_entry(&name)?;
            let image = self.dir.join(name);
            let added = self.disk(index).map_or(Ok(()), |disk| disk.add_pool(image));
            added.map_err(|error| failed("cannot create a disk for a pool", &error))?;
        }
        Ok(())
    }

    pub(crate) fn claim_entry(&mut self, entry: &str) -> Result<(), CodedError> {
        let claimed = self.claim.as_mut().map_or(Ok(()), |claim| claim.add(entry));
        claimed.map_err(|error| unusable(&self.dir, &error))
    }

    /// Makes all nodes and [`Self::operator_command`] use another `godwit` binary than the lab's watchdog.
    pub fn set_program(&mut self, program: &Path) {
        self.options.program = program.into();
        for node in &mut self.nodes {
            node.command = vec![program.into()];
        }
    }

    /// Sets [`Host::command`] for a node's next daemon, as an upgrade does.
    pub fn set_command(&mut self, index: usize, command: Vec<OsString>) {
        self.nodes[index].command = command;
    }

    pub(crate) fn command(&self, index: usize) -> Command {
        let words = &self.nodes[index].command;
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        // Ctrl-C is for the lab's creator, which then removes the nodes in order. And Linux shares CPU time by session:
        // daemons in the creator's session would together get no more than one VM, and starve the creator.
        kernel::start_in_new_session(&mut command);
        command
    }

    /// Starts a node's daemon, unless it is running. Does not wait until it listens.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start(&mut self, index: usize) -> Result<(), CodedError> {
        self.start_with(index, |_| {})
    }

    /// As [`Self::start`]; `adjust` may add options and variables.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start_with(
        &mut self,
        index: usize,
        adjust: impl FnOnce(&mut Command),
    ) -> Result<(), CodedError> {
        if self.has_daemon(index) {
            return Ok(());
        }
        let mut command = self.command(index);
        command.arg("node").args(&self.options.daemon_options);
        // The default list of allowed paths may not cover other places.
        if !self.dir.starts_with(std::env::temp_dir()) {
            command.arg("--guest-files").arg(&self.dir);
        }
        if self.has_second_pool {
            command.current_dir(&self.nodes[index].dir);
        }
        if self.options.relaxed_raft {
            command.env("GODWIT_TEST_RELAXED_RAFT", "1");
        }
        if !self.options.secure_boot {
            command.env("GODWIT_TEST_NO_SECURE_BOOT", "1");
        }
        adjust(&mut command);
        self.nodes[index].daemon = Some(self.spawn_on_node(index, command)?);
        Ok(())
    }

    /// Starts `godwit node prepare-shutdown` on a node, as its host does before a reboot. VMs get no grace period.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn prepare_shutdown(&self, index: usize) -> Result<Child, CodedError> {
        let mut command = self.command(index);
        command.args(["node", "prepare-shutdown", "--yes", "--grace", "0"]);
        self.spawn_on_node(index, command)
    }

    /// A `godwit` command that talks to a node, as an operator would run it.
    #[must_use]
    pub fn operator_command(&self, index: usize) -> Command {
        let mut command = Command::new(&self.options.program);
        // These would select the user's real cluster.
        for name in ["API", "TOKEN", "TOKEN_FILE", "PROJECT"] {
            command.env_remove(format!("GODWIT_{name}"));
        }
        command
            .env("GODWIT_SOCKET", self.socket(index))
            .stdin(Stdio::null());
        command
    }

    fn spawn_on_node(&self, index: usize, mut command: Command) -> Result<Child, CodedError> {
        let node = &self.nodes[index];
        let mut log = File::options();
        let log = log.create(true).append(true).custom_flags(libc::O_NOFOLLOW);
        let log = log.open(self.log(index));
        let log = log.map_err(|error| failed("cannot create the daemon log", &error))?;
        command.arg("--data-dir").arg(&node.dir);
        command.arg("--socket").arg(self.socket(index));
        command.env(NODE_VARIABLE, &node.dir);
        // No proxy can be reached from a namespace.
        if node.site.namespace.is_some() {
            command.env("NO_PROXY", "*").env("no_proxy", "*");
        }
        command.env("GODWIT_BOOT_ID", format!("lab-{}", node.boots));
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let child = node.site.spawn(command.stderr(log));
        child.map_err(|error| failed("cannot start a node process", &error))
    }

    /// The process id of a node's daemon.
    #[must_use]
    pub fn daemon(&self, index: usize) -> Option<Pid> {
        self.nodes[index].daemon.as_ref().map(Pid::from_child)
    }

    /// Runs `work` in a thread that is in a node's network. Sockets that it opens stay there.
    ///
    /// # Errors
    /// The error of `work`, or the namespace cannot be entered.
    pub fn in_network_of<T: Send>(
        &self,
        index: usize,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        self.nodes[index].site.run(work)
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

    /// Kills a node's daemon. Its VMs and replica servers keep running.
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
        processes::kill_below(&[&node.dir]);
        node.boots += 1;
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

    /// The Ceph cluster that [`Self::create_rbd_pool`] has started.
    #[must_use]
    pub fn ceph(&self) -> Option<&Ceph> {
        self.ceph.as_ref()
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

    /// A client of a node's API, as [`api`] creates it.
    #[must_use]
    pub fn api(&self, index: usize) -> Client {
        api(&self.socket(index))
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
        let fix = format!("see the daemon logs in {}", self.dir.display());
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
        self.ceph = None;
        // The mounts disappear with this process.
        for node in self.nodes.iter().filter(|node| node.disk.is_some()) {
            for kind in ["guests", "replica-servers"] {
                let processes = fs::read_dir(node.dir.join(kind));
                for process in processes.into_iter().flatten().flatten() {
                    let copy = node.dir.with_extension(kind).join(process.file_name());
                    let _ = fs::create_dir_all(&copy);
                    for log in ["guest.log", "serial.log", "replica.log"] {
                        let _ = fs::copy(process.path().join(log), copy.join(log));
                    }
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
        self.ceph = None;
        if let Err(error) = cleanup::remove(&self.dir) {
            eprintln!("cannot remove {}: {error}", self.dir.display());
        }
        claim.release();
    }
}

/// A client of the daemon at `socket` that never retries, so that each error shows whether its request may have taken effect.
#[must_use]
pub fn api(socket: &Path) -> Client {
    let client = Client::new(Endpoint::socket(socket));
    client.without_retries().with_timeout(API_TIMEOUT)
}

fn claim(options: &Options) -> Result<(PathBuf, Claim), CodedError> {
    let (Place::At(path) | Place::Below(path)) = &options.place;
    let claimed = || {
        let existed = path.exists();
        fs::create_dir_all(path)?;
        // Daemons resolve links, and their processes are found by their paths.
        let path = path.canonicalize()?;
        let (dir, owned) = match options.place {
            Place::At(_) if existed => (path, Owned::Entries),
            Place::At(_) => (path, Owned::DirectoryIfEmpty),
            Place::Below(_) => {
                let prefix = format!("godwit-{}-", options.name);
                cleanup::sweep(&path, &prefix);
                let dir = tempfile::Builder::new().prefix(&prefix).tempdir_in(path)?;
                (dir.keep(), Owned::Everything)
            }
        };
        let claim = Claim::new(&options.program, &dir, owned)?;
        Ok((dir, claim))
    };
    claimed().map_err(|error| unusable(path, &error))
}

fn no_xfs(error: &io::Error) -> CodedError {
    failed("cannot create an XFS file system for a node", error)
        .with_fix("run as root, on a host with loop devices and the package xfsprogs")
}

fn unusable(dir: &Path, error: &io::Error) -> CodedError {
    failed(&format!("cannot use {}", dir.display()), error)
        .with_fix("choose another directory with --dir")
}
