//! Finds the processes of a lab. VM processes and replica servers outlive their daemon, so they are not children of the
//! lab's creator.

use std::ffi::OsStr;
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use godwit_system::wait::{self, Watched};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// Has a node's directory, in the environment of its daemon and of the helpers that the daemon starts.
pub(crate) const NODE_VARIABLE: &str = "GODWIT_LAB_NODE";
const KILL_TIMEOUT: Duration = Duration::from_secs(20);

/// What a process does for its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// `godwit node`.
    Daemon,
    /// Runs a VM.
    Vm,
    /// Retains the memory of a VM that has migrated away.
    MemoryKeeper,
    /// Serves a replica of a volume.
    ReplicaServer,
    /// Runs Ceph's client.
    CephClient,
    /// Forwards the NAT network's traffic between nodes.
    Forwarder,
}

/// A process of a lab. Signals use a pidfd, so they never reach a later process with the same id.
#[derive(Debug)]
pub struct Process {
    /// The process id.
    pub pid: i32,
    /// What it does.
    pub role: Role,
    /// The path that ties it to the lab; for a VM process, its socket; for a replica server, its directory.
    pub path: PathBuf,
    fd: OwnedFd,
}

impl Process {
    /// Sends a signal, unless the process has exited.
    pub fn signal(&self, signal: Signal) {
        let _ = pidfd_send_signal(&self.fd, signal);
    }
}

/// The processes of the nodes at or below `dir`, daemons first.
#[must_use]
pub fn below(dir: &Path) -> Vec<Process> {
    below_any(&[dir])
}

/// As [`below`], in one scan of all processes.
pub(crate) fn below_any(dirs: &[&Path]) -> Vec<Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let found = entries.filter_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        identify(&entry.path(), dirs)?;
        let fd = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
        // Again, because the id may have been reused before it was opened.
        let (role, path) = identify(&entry.path(), dirs)?;
        Some(Process {
            pid,
            role,
            path,
            fd,
        })
    });
    let mut found: Vec<_> = found.collect();
    found.sort_by_key(|process| (process.role, process.pid));
    found
}

/// Kills the processes of the nodes at or below `dirs`, and waits until they have exited.
pub(crate) fn kill_below(dirs: &[&Path]) {
    let deadline = Instant::now() + KILL_TIMEOUT;
    // A process that is inside `exec` has no command line yet, so one empty scan proves nothing.
    let mut empty_scans = 0;
    while empty_scans < 2 && Instant::now() < deadline {
        let found = below_any(dirs);
        found.iter().for_each(|found| found.signal(Signal::KILL));
        for process in &found {
            let _ = wait::ready([Watched::readable(&process.fd)], Some(deadline));
        }
        empty_scans = if found.is_empty() { empty_scans + 1 } else { 0 };
        thread::sleep(Duration::from_millis(10));
    }
}

fn identify(process: &Path, dirs: &[&Path]) -> Option<(Role, PathBuf)> {
    let line = fs::read(process.join("cmdline")).ok()?;
    let words: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
    let option = |name: &[u8]| Some(words.windows(2).find(|pair| pair[0] == name)?[1].to_vec());
    let (role, path) = match *words.get(1)? {
        b"node" => (Role::Daemon, option(b"--data-dir")?),
        b"vmm" => (Role::Vm, option(b"--socket")?),
        b"replica" => (Role::ReplicaServer, option(b"--dir")?),
        b"forwarder" => (Role::Forwarder, option(b"--dir")?),
        b"rbd-helper" => (Role::CephClient, option(b"--data-dir")?),
        b"keep-memory" => {
            let variables = fs::read(process.join("environ")).ok()?;
            let prefix = format!("{NODE_VARIABLE}=");
            let mut variables = variables.split(|byte| *byte == 0);
            let node = variables.find_map(|variable| variable.strip_prefix(prefix.as_bytes()))?;
            (Role::MemoryKeeper, node.to_vec())
        }
        _ => return None,
    };
    let path = Path::new(OsStr::from_bytes(&path));
    dirs.iter()
        .any(|dir| path.starts_with(dir))
        .then(|| (role, path.into()))
}
