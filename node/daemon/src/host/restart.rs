//! Restarts the daemon with the installed binary, in the same process.
//!
//! That works with any supervisor, or none. The listening sockets stay open, so clients wait instead of being refused. They
//! reach the new binary as a message in a socket on its stdin.

use std::fs;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::cluster::FeatureLevel;
use godwit_proto::codes::{CodedError, ErrorCode};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use rustix::process::{Pid, WaitOptions, waitpid};
use tokio::sync::Notify;

use crate::config::{DataDir, NodeConfig};

/// Set in a daemon that has restarted itself.
const VARIABLE: &str = "GODWIT_RESTARTED";
/// How long the new binary may take for its check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The API's Unix socket, its TLS socket and the one for metrics.
const MAX_LISTENERS: usize = 3;

/// Where the daemon listens for peers, API clients and scrapers.
type Addresses = (SocketAddr, Option<SocketAddr>, Option<SocketAddr>);

fn configured_addresses(data: &DataDir) -> Option<Addresses> {
    let config = NodeConfig::load(data).ok()?;
    Some((config.listen, config.listen_api, config.listen_metrics))
}

/// Takes requests for a restart.
pub(crate) struct Restarter {
    program: PathBuf,
    data: DataDir,
    addresses: Option<Addresses>,
    pub(crate) requested: Notify,
}

impl Restarter {
    pub(crate) fn new(program: PathBuf, data: &DataDir) -> Self {
        Self {
            data: data.clone(),
            addresses: configured_addresses(data),
            program,
            requested: Notify::new(),
        }
    }

    pub(crate) fn is_outdated(&self) -> bool {
        super::binary::is_daemon_outdated(&self.program)
    }

    /// Checks that the installed binary accepts this daemon's options and configuration, and a cluster at `level`. It blocks.
    pub(crate) fn check(&self, level: FeatureLevel) -> Result<(), CodedError> {
        // Whether a new address is free shows only after the old daemon is gone.
        if configured_addresses(&self.data) != self.addresses {
            let text = "the node's config.json is unreadable, or its addresses have changed";
            return Err(CodedError::new(ErrorCode::WrongState, text)
                .with_fix("run `systemctl restart godwit` on the node"));
        }
        self.run_check(level).map_err(|error| {
            let text = format!(
                "{} cannot take over from the running daemon: {error}",
                self.program.display()
            );
            CodedError::new(ErrorCode::WrongState, text).with_fix(
                "the daemon keeps running; install a working binary of this or a later version",
            )
        })
    }

    fn run_check(&self, level: FeatureLevel) -> io::Result<()> {
        let mut command = self.command();
        command.arg(format!("--check-restart={level}"));
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            if Instant::now() >= deadline {
                child.kill().and_then(|()| child.wait())?;
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "it does not respond",
                ));
            }
            thread::sleep(Duration::from_millis(5));
        };
        let mut said = [0; 512];
        // A process that it has left behind may keep the pipe open.
        let length = child.stderr.take().map_or(Ok(0), |pipe| {
            rustix::io::ioctl_fionbio(&pipe, true).and_then(|()| rustix::io::read(&pipe, &mut said))
        });
        let said = String::from_utf8_lossy(&said[..length.unwrap_or(0)]);
        match said.lines().next().unwrap_or_default() {
            CHECK_PASSED if status.success() => Ok(()),
            line => Err(io::Error::other(format!(
                "{status}: {}",
                line.replace(char::is_control, " ")
            ))),
        }
    }

    /// Replaces this process, and so returns only with an error. The first listener must be the Unix socket.
    pub(crate) fn exec(&self, listeners: &[BorrowedFd<'_>]) -> CodedError {
        let error = match send(listeners) {
            Ok(stdin) => self.command().env(VARIABLE, "1").stdin(stdin).exec(),
            Err(error) => error,
        };
        let text = format!("cannot restart with {}: {error}", self.program.display());
        CodedError::new(ErrorCode::Other, text).with_fix("start the daemon again")
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.args(std::env::args_os().skip(1));
        command
    }
}

/// What `--check-restart` prints. An exit code alone would accept any program that ignores its arguments.
pub const CHECK_PASSED: &str = "ready to restart";

fn send(listeners: &[BorrowedFd<'_>]) -> io::Result<OwnedFd> {
    let (sender, receiver) = UnixDatagram::pair()?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_LISTENERS))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(listeners));
    sendmsg(
        &sender,
        &[IoSlice::new(&[0])],
        &mut ancillary,
        SendFlags::NOSIGNAL,
    )?;
    Ok(receiver.into())
}

/// What the daemon had before it restarted itself.
#[derive(Debug, Default)]
pub(crate) struct Inherited {
    pub(crate) unix: Option<UnixListener>,
    tcp: Vec<TcpListener>,
}

impl Inherited {
    /// Empty unless the daemon has restarted itself. Call this before starting any process.
    pub(crate) fn take() -> Self {
        if std::env::var_os(VARIABLE).is_none() {
            return Self::default();
        }
        reap_earlier_children();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_LISTENERS))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
        if let Err(error) = recvmsg(
            io::stdin(),
            &mut [IoSliceMut::new(&mut [0])],
            &mut ancillary,
            flags,
        ) {
            tracing::warn!(%error, "cannot take over the listening sockets; opening new ones");
        }
        let Some(RecvAncillaryMessage::ScmRights(mut listeners)) = ancillary.drain().next() else {
            return Self::default();
        };
        Self {
            unix: listeners.next().map(Into::into),
            tcp: listeners.map(Into::into).collect(),
        }
    }

    /// The listener for `address`. The configuration may have changed, so there may be none.
    pub(crate) fn tcp(&mut self, address: SocketAddr) -> Option<TcpListener> {
        let matches = |listener: &TcpListener| {
            listener.local_addr().is_ok_and(|own| {
                own.ip() == address.ip() && [0, own.port()].contains(&address.port())
            })
        };
        let index = self.tcp.iter().position(matches)?;
        Some(self.tcp.remove(index))
    }
}

/// The VM processes and replica servers are still this process's children, and would stay as zombies after their exit.
fn reap_earlier_children() {
    let me = std::process::id().to_string();
    let is_child = |dir: &Path| {
        let stat = fs::read_to_string(dir.join("stat")).unwrap_or_default();
        stat.rsplit_once(") ")
            .and_then(|(_, rest)| rest.split(' ').nth(1))
            == Some(me.as_str())
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let children = processes.filter_map(|entry| {
        Pid::from_raw(entry.file_name().to_str()?.parse().ok()?).filter(|_| is_child(&entry.path()))
    });
    let mut children: Vec<Pid> = children.collect();
    let reap = move || {
        while !children.is_empty() {
            children.retain(|pid| matches!(waitpid(Some(*pid), WaitOptions::NOHANG), Ok(None)));
            thread::sleep(Duration::from_secs(1));
        }
    };
    if let Err(error) = thread::Builder::new().name("reaper".into()).spawn(reap) {
        tracing::warn!(%error, "cannot wait for the processes that were started before the restart");
    }
}
