//! Starts, finds and stops forwarder processes. Each has a numbered directory, because two run during a handover.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use godwit_guest::guest_process::assignment::FIRST_USER;
use godwit_guest::guest_process::spawn::GuestProgram;
use godwit_network::forwarder::control::{Connection, SOCKET};
use godwit_system::wait::{self, Watched};
use godwit_system::{process_ids, unix_path};
use rustix::process::{
    PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid,
};

use crate::host::{binary, server};

const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The daemon's binary. The installed one may be broken, or of another version.
const BINARY: &str = "/proc/self/exe";

/// A running forwarder. Dropping this only disconnects from it.
pub(super) struct Process {
    pub(super) connection: Connection,
    dir: PathBuf,
    pidfd: OwnedFd,
}

impl Process {
    /// The processes that earlier daemons have left in `parent`, the oldest first.
    pub(super) fn find_all(parent: &Path) -> Vec<Self> {
        let dirs = numbers(parent)
            .into_iter()
            .map(|number| parent.join(number.to_string()));
        dirs.filter_map(|dir| Self::connect(&dir).inspect_err(|_| remove(&dir)).ok())
            .collect()
    }

    /// Starts a process, and waits until it listens.
    pub(super) fn spawn(parent: &Path, program: &GuestProgram) -> io::Result<Self> {
        let number = numbers(parent)
            .last()
            .map_or(0, |last| last.wrapping_add(1));
        let dir = parent.join(number.to_string());
        fs::create_dir_all(&dir)?;
        Self::spawn_in(&dir, &parent.join("forwarder.log"), program).inspect_err(|_| remove(&dir))
    }

    fn spawn_in(dir: &Path, log_path: &Path, program: &GuestProgram) -> io::Result<Self> {
        binary::record(dir, Path::new(BINARY))?;
        let mut command = Command::new(BINARY);
        command
            .arg0(&program.path)
            .args(["forwarder", "--dir"])
            .arg(dir);
        let user = program.jail.then_some(FIRST_USER + 1);
        let mut child = server::start(&mut command, log_path, user, &dir.join(SOCKET))?;
        Self::connect(dir).map_err(|_| {
            drop(child.kill().and_then(|()| child.wait()));
            io::Error::other(format!(
                "the forwarder did not start; see {}",
                log_path.display()
            ))
        })
    }

    fn connect(dir: &Path) -> io::Result<Self> {
        let stream = unix_path::connect_at_once(&dir.join(SOCKET))?;
        Ok(Self {
            pidfd: pidfd_open(process_ids::peer(&stream)?, PidfdFlags::empty())?,
            connection: Connection::new(stream)?,
            dir: dir.into(),
        })
    }

    /// Whether it runs another binary than this daemon.
    pub(super) fn is_outdated(&self) -> bool {
        binary::recorded(&self.dir) != binary::identity(Path::new(BINARY)).ok()
    }

    /// Ends the process, and waits until it has closed its files.
    pub(super) fn stop(self) {
        // Errors mean that it has exited, or that it is the child of an earlier daemon.
        for signal in [Signal::TERM, Signal::KILL] {
            let _ = pidfd_send_signal(&self.pidfd, signal);
            let _ = wait::ready(
                [Watched::readable(&self.pidfd)],
                Some(Instant::now() + EXIT_TIMEOUT),
            );
        }
        let _ = waitid(
            WaitId::PidFd(self.pidfd.as_fd()),
            WaitIdOptions::EXITED | WaitIdOptions::NOHANG,
        );
        remove(&self.dir);
    }
}

fn numbers(parent: &Path) -> Vec<u64> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let mut numbers: Vec<u64> = entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    numbers.sort_unstable();
    numbers
}

fn remove(dir: &Path) {
    if let Err(error) = fs::remove_dir_all(dir)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, dir = %dir.display(), "cannot remove the directory of a forwarder");
    }
}
