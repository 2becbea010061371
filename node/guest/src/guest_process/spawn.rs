//! Starts guest processes, and finds those that run.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_vmm::devices::virtio::net::VHOST_VARIABLE;
use godwit_vmm::jail;
use godwit_vmm::processor::ProcessorChoice;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::assignment::Assignment;
use super::client::{Client, ClientError};
use godwit_system::log::shorten;
use godwit_system::wait::{self, Watched};
use godwit_system::{process_ids, unix_path};

/// How long a process may take from its start until it listens.
const START_TIME: Duration = Duration::from_secs(10);
/// How often to check whether the process listens.
const START_STEP: Duration = Duration::from_millis(1);
/// The names of the socket and the log in the directory of the process.
const SOCKET: &str = "guest.sock";
const LOG: &str = "guest.log";
/// With `1`, a debug build holds no output for its standby, to prove that the tests notice.
pub(super) const UNHELD_OUTPUT: &str = "GODWIT_TEST_UNHELD_OUTPUT";
/// The variables of this process's environment that a process in a jail keeps: the loader, the
/// Rust runtime and the VMM read them.
const KEPT: [&str; 5] = [
    UNHELD_OUTPUT,
    "LD_LIBRARY_PATH",
    "LD_PRELOAD",
    "RUST_BACKTRACE",
    VHOST_VARIABLE,
];

/// Why there is no guest process.
#[derive(Debug, thiserror::Error)]
pub enum SpawnError {
    /// The process cannot be started.
    #[error("cannot start {program:?}")]
    Start {
        /// The program.
        program: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The process ended before it listened.
    #[error("the VM process exited during startup ({status}); last error: {said}")]
    Ended {
        /// How it ended.
        status: ExitStatus,
        /// The last error in its log.
        said: String,
    },
    /// The process does not listen in time.
    #[error("the VM process did not start listening on {socket:?} within {} s", START_TIME.as_secs())]
    Silent {
        /// Its socket.
        socket: PathBuf,
    },
    /// The process cannot be reached.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The process that listens on the socket is not known.
    #[error("cannot determine which process is listening on {socket:?}")]
    Identify {
        /// Its socket.
        socket: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
}

impl SpawnError {
    /// The error as reported to users.
    #[must_use]
    pub fn coded(&self) -> CodedError {
        match self {
            Self::Client(error) => error.coded(),
            _ => CodedError::from_error(ErrorCode::Other, self)
                .with_fix("see guest.log in the socket's directory"),
        }
    }
}

/// How the guest processes of a node are started.
#[derive(Clone, Debug)]
pub struct GuestProgram {
    /// The program, which is this one.
    pub path: PathBuf,
    /// The processor that runs the guests' vCPUs.
    pub processor: ProcessorChoice,
    /// Whether the processes enter a jail.
    pub jail: bool,
    /// Whether the jail allows TCP, for migrations.
    pub allows_tcp: bool,
    /// Whether faults can be injected through the sockets of the processes.
    pub chaos: bool,
}

impl GuestProgram {
    /// Starts a process in `dir` for `assignment`, with additional `arguments`.
    ///
    /// # Errors
    /// As [`GuestProcess::spawn`].
    pub fn spawn(
        &self,
        dir: &Path,
        assignment: &Assignment,
        arguments: &[OsString],
    ) -> Result<GuestProcess, SpawnError> {
        let written = assignment.write(dir).map_err(|source| SpawnError::Start {
            program: self.path.clone(),
            source,
        })?;
        let first: [OsString; 4] = [
            "--processor".into(),
            self.processor.name().into(),
            "--assignment".into(),
            written.into(),
        ];
        let mut arguments = [&first, arguments].concat();
        arguments.extend(self.chaos.then(|| "--chaos".into()));
        GuestProcess::start(&self.path, dir, &arguments, assignment.jail.is_some())
    }
}

/// A guest process that was started or found.
#[derive(Debug)]
pub struct GuestProcess {
    socket: PathBuf,
    pid: Pid,
    /// Set if the process is a child of this one, which must wait for it.
    child: Option<Child>,
    kill_on_drop: bool,
}

impl GuestProcess {
    /// Starts `program vmm` with its socket (`guest.sock`) and log (`guest.log`) in `dir`, which must exist, and
    /// waits until it listens.
    ///
    /// The process has a session of its own. So it gets neither the signals of keys that are typed at this
    /// process's terminal, nor the signal that the kernel sends to a stopped process whose parent dies.
    ///
    /// # Errors
    /// [`SpawnError`]; no process is left then.
    pub fn spawn(program: &Path, dir: &Path) -> Result<Self, SpawnError> {
        Self::spawn_with(program, dir, &[])
    }

    /// As [`GuestProcess::spawn`], with additional arguments.
    ///
    /// # Errors
    /// As [`GuestProcess::spawn`].
    pub fn spawn_with(
        program: &Path,
        dir: &Path,
        arguments: &[OsString],
    ) -> Result<Self, SpawnError> {
        Self::start(program, dir, arguments, false)
    }

    /// With `apart` the process sees no other process, and not this process's environment.
    fn start(
        program: &Path,
        dir: &Path,
        arguments: &[OsString],
        apart: bool,
    ) -> Result<Self, SpawnError> {
        let failed = |source| SpawnError::Start {
            program: program.into(),
            source,
        };
        let socket = dir.join(SOCKET);
        // The log may name the guest's files.
        let log = File::options()
            .read(true)
            .create(true)
            .append(true)
            .mode(0o600)
            .open(dir.join(LOG))
            .map_err(failed)?;
        let mut command = Command::new(program);
        command
            .arg("vmm")
            .arg("--socket")
            .arg(&socket)
            .arg("--own-session")
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(failed)?)
            .stderr(log.try_clone().map_err(failed)?);
        let child = match apart {
            true => spawn_jailed(&mut command),
            false => command.spawn(),
        };
        let child = child.map_err(failed)?;
        let pid = Pid::from_child(&child);
        let mut process = Self {
            socket,
            pid,
            child: Some(child),
            kill_on_drop: true,
        };
        process.await_socket(&log)?;
        process.kill_on_drop = false;
        Ok(process)
    }

    /// Finds the process that listens on `socket`. Does not check whether it responds.
    ///
    /// # Errors
    /// No process listens on `socket`.
    pub fn adopt(socket: &Path) -> Result<Self, SpawnError> {
        let identify = |source: io::Error| SpawnError::Identify {
            socket: socket.into(),
            source,
        };
        let pid = peer(socket).map_err(identify)?;
        Ok(Self {
            socket: socket.into(),
            pid,
            child: None,
            kill_on_drop: false,
        })
    }

    /// Sets whether the process is killed when this is dropped. By default it is not.
    #[must_use]
    pub fn kill_on_drop(mut self, kill: bool) -> Self {
        self.kill_on_drop = kill;
        self
    }

    /// Its socket.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Its process id.
    #[must_use]
    pub fn pid(&self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    /// Opens a new connection to the process.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub fn client(&self) -> Result<Client, ClientError> {
        Client::connect(&self.socket)
    }

    /// Waits for the end of the process; `None` if it still runs after `patience`. The exit status
    /// is known only of a child.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn wait(&mut self, patience: Duration) -> io::Result<Option<Option<ExitStatus>>> {
        if let Some(child) = &mut self.child
            && let Some(status) = child.try_wait()?
        {
            return Ok(Some(Some(status)));
        }
        let process = match pidfd_open(self.pid, PidfdFlags::empty()) {
            Ok(process) => process,
            Err(rustix::io::Errno::SRCH) => return Ok(Some(None)),
            Err(error) => return Err(error.into()),
        };
        let deadline = Instant::now() + patience;
        if wait::ready([Watched::readable(&process)], Some(deadline))? == [false] {
            return Ok(None);
        }
        match &mut self.child {
            Some(child) => child.wait().map(|status| Some(Some(status))),
            None => Ok(Some(None)),
        }
    }

    /// Kills the process; the guest is not notified.
    fn kill(&mut self) {
        match &mut self.child {
            Some(child) => {
                // A child's pid is not used again before it was waited for.
                let killed = child.kill().and_then(|()| child.wait());
                if let Err(error) = killed {
                    tracing::warn!(%error, "cannot kill the VM process");
                }
            }
            None => {
                if let Ok(process) = pidfd_open(self.pid, PidfdFlags::empty()) {
                    let _ = pidfd_send_signal(&process, Signal::KILL);
                }
            }
        }
    }

    fn await_socket(&mut self, log: &File) -> Result<(), SpawnError> {
        let deadline = Instant::now() + START_TIME;
        while Instant::now() < deadline {
            // If another process has the socket, the new one ends and reports that.
            if peer(&self.socket).is_ok_and(|pid| pid == self.pid) {
                return Ok(());
            }
            let ended = self.child.as_mut().map(Child::try_wait);
            // The process shortens its log itself once it listens. An error is ignored: the next
            // turn tries again.
            let _ = shorten(log);
            if let Some(Ok(Some(status))) = ended {
                let said = last_error(log).unwrap_or_else(|| "nothing".into());
                return Err(SpawnError::Ended { status, said });
            }
            thread::sleep(START_STEP);
        }
        Err(SpawnError::Silent {
            socket: self.socket.clone(),
        })
    }
}

/// Starts a process that will enter a jail: in its own PID namespace, and without this process's environment.
///
/// # Errors
/// The process cannot be started.
pub fn spawn_jailed(command: &mut Command) -> io::Result<Child> {
    let kept = |(name, _): &(OsString, OsString)| KEPT.iter().any(|kept| name == kept);
    jail::spawn_apart(command.env_clear().envs(std::env::vars_os().filter(kept)))
}

/// The last error in a log.
fn last_error(mut log: &File) -> Option<String> {
    let mut bytes = Vec::new();
    log.rewind().ok()?;
    log.read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let mut lines = text.lines().rev();
    lines
        .find(|line| line.starts_with("error: "))
        .map(str::to_owned)
}

/// The process that listens on `socket`.
fn peer(socket: &Path) -> io::Result<Pid> {
    process_ids::peer(&unix_path::connect(socket)?)
}

impl Drop for GuestProcess {
    fn drop(&mut self) {
        if self.kill_on_drop {
            self.kill();
        }
    }
}
