//! Runs a guest in the foreground, with its console on this terminal, until it ends or the user
//! leaves.
//!
//! One loop waits for keys, signals and the end of the guest, and blocks on nothing else; snapshots
//! are written by a thread. If the guest does not read, keys typed at a terminal are lost after 64
//! KiB, so that Ctrl-A x always works. Other input waits.

pub mod keys;
pub(crate) mod screen;
pub mod terminal;

use std::fs;
use std::io::{self, ErrorKind, PipeWriter, Stdin, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::ExitReason;
use godwit_vmm::devices::terminal::InputPump;

use crate::cli::common::output::Output;
use godwit_guest::guest_process::guest_slot::GuestSlot;
use godwit_guest::guest_process::server::Server;
use godwit_system::signals::Signals;
use godwit_system::socket::Socket;
use godwit_system::wait::{self, Watched};
use keys::{Action, Input, Keys};
use terminal::RawTerminal;

/// Bytes read from stdin at once.
const CHUNK: usize = 1024;
/// The most snapshots in one directory.
const MAX_SNAPSHOTS: u32 = 9999;

const HELP: &str = "Ctrl-A x  stop the VM and exit\n\
                    Ctrl-A s  save a snapshot in --snapshot-dir\n\
                    Ctrl-A p  press the power button\n\
                    Ctrl-A r  reset the VM\n\
                    Ctrl-A h  show this help\n\
                    Ctrl-A Ctrl-A  send Ctrl-A to the guest";

/// A guest that runs in the foreground.
pub struct Foreground {
    machine: Arc<GuestSlot>,
    output: Output,
    snapshot_dir: Option<PathBuf>,
    keys: Keys,
    input: Source,
    snapshot: Option<JoinHandle<()>>,
}

/// Reads the user's input and passes it to the guest.
struct Source {
    stdin: Stdin,
    /// False after the end of the input.
    open: bool,
    is_terminal: bool,
    guest: Option<(PipeWriter, InputPump)>,
    /// Input for the guest that it has not read yet.
    held: Vec<u8>,
}

impl Foreground {
    /// Prepares to run the guest of `machine` in the foreground.
    #[must_use]
    pub(crate) fn new(
        machine: Arc<GuestSlot>,
        output: Output,
        snapshot_dir: Option<PathBuf>,
    ) -> Self {
        Self {
            machine,
            output,
            snapshot_dir,
            keys: Keys::default(),
            input: Source {
                stdin: io::stdin(),
                open: false,
                is_terminal: false,
                guest: None,
                held: Vec::new(),
            },
            snapshot: None,
        }
    }

    /// Starts the guest and returns when it has ended. Meanwhile clients are served at `socket`.
    ///
    /// # Errors
    /// The guest cannot be started, or its console cannot be connected. The guest has ended then.
    pub fn run(
        mut self,
        socket: Option<Socket>,
        signals: Signals,
    ) -> Result<ExitReason, CodedError> {
        let mut server = None;
        let ran = self.attach().and_then(|terminal| {
            // A guest that was moved here runs already.
            if !self.machine.is_running()? {
                self.machine.start()?;
            }
            // Clients are served only now, because a guest that a client moves away could not be
            // started.
            let started = socket.map(|socket| Server::start(socket, self.machine.clone()));
            let failed = |error: io::Error| CodedError::from_error(ErrorCode::Other, &error);
            server = started.transpose().map_err(failed)?;
            self.serve(&signals)?;
            Ok(terminal)
        });
        // This also waits for a snapshot that is being written.
        let reason = self.machine.end(ExitReason::Stopped);
        if let Some(snapshot) = self.snapshot.take()
            && snapshot.join().is_err()
        {
            tracing::error!("the snapshot thread panicked");
        }
        // Tells the clients that the guest has ended.
        drop(server);
        ran.map(|terminal| {
            drop(terminal);
            reason
        })
    }

    fn attach(&mut self) -> Result<Option<RawTerminal>, CodedError> {
        let failed = |error: io::Error| {
            CodedError::from_error(ErrorCode::Console, &error)
                .with_fix("run the VM without the terminal: --serial null")
        };
        self.input.guest = self.machine.stdin()?;
        self.input.open = terminal::is_ours(&self.input.stdin);
        if !self.input.open || self.input.guest.is_none() {
            // If the guest does not use the terminal, Ctrl-C and the other keys work as usual.
            return Ok(None);
        }
        let terminal = RawTerminal::enter(&self.input.stdin).map_err(failed)?;
        self.input.is_terminal = terminal.is_some();
        if self.input.is_terminal {
            self.output.say("Ctrl-A x to exit, Ctrl-A h for help");
        }
        Ok(terminal)
    }

    /// Returns when the guest has ended or must end.
    fn serve(&mut self, signals: &Signals) -> Result<(), CodedError> {
        let failed = |error: io::Error| CodedError::from_error(ErrorCode::Console, &error);
        let stdout = io::stdout();
        loop {
            let ended = self.machine.ended();
            let idle = ended;
            let blocked = !self.input.held.is_empty();
            let reads = self.input.open && (!blocked || self.input.is_terminal);
            let room = self.input.guest.as_ref().filter(|_| blocked);
            let watched = [
                Watched::readable(&ended),
                Watched::readable(signals),
                match reads {
                    true => Watched::readable(&self.input.stdin),
                    false => Watched::broken(&idle),
                },
                match &room {
                    Some((pipe, _)) => Watched::writable(pipe),
                    None => Watched::broken(&idle),
                },
                // If stdout is closed, the guest ends, as a filter in a pipeline does.
                match self.input.guest.is_some() {
                    true => Watched::broken(&stdout),
                    false => Watched::broken(&idle),
                },
            ];
            let [ended, signalled, keys, room, unheard] =
                wait::ready(watched, None).map_err(failed)?;
            if ended || signalled {
                return Ok(());
            }
            if unheard {
                let error = CodedError::new(ErrorCode::Console, "stdout is closed");
                return Err(error.with_fix(
                    "keep its reader running, or use --serial file:PATH or --serial null",
                ));
            }
            if room {
                self.input.deliver(&[]).map_err(failed)?;
            }
            if keys && self.read_keys().map_err(failed)? {
                return Ok(());
            }
        }
    }

    /// Reads input and carries out commands; true when the user leaves.
    fn read_keys(&mut self) -> io::Result<bool> {
        let mut chunk = [0; CHUNK];
        let length = self.input.read(&mut chunk)?;
        for input in self.keys.read(&chunk[..length]) {
            match input {
                Input::Guest(bytes) => self.input.deliver(&bytes)?,
                Input::Do(Action::Leave) => return Ok(true),
                Input::Do(Action::Help) => self.output.say(HELP),
                Input::Do(Action::Snapshot) => self.start_snapshot(),
                Input::Do(Action::PowerButton) => {
                    self.report(self.machine.press_power_button(), "power button pressed");
                }
                Input::Do(Action::Reset) => self.report(self.machine.reset(), "VM reset"),
            }
        }
        Ok(false)
    }

    fn report(&self, result: Result<(), CodedError>, done: &str) {
        match result {
            Ok(()) => self.output.say(done),
            Err(error) => self.output.error(&error),
        }
    }

    fn start_snapshot(&mut self) {
        if self
            .snapshot
            .as_ref()
            .is_some_and(|thread| !thread.is_finished())
        {
            return self.output.say("a snapshot is already in progress");
        }
        let Some(parent) = self.snapshot_dir.clone() else {
            let error = CodedError::new(ErrorCode::SnapshotWrite, "no snapshot directory is set");
            return self
                .output
                .error(&error.with_fix("start the VM with --snapshot-dir DIR"));
        };
        let (machine, output) = (self.machine.clone(), self.output);
        let writer = move || match snapshot_into(&machine, &parent) {
            Ok((dir, report)) => output.snapshot(&dir, &report),
            Err(error) => output.error(&error),
        };
        match thread::Builder::new().name("snapshot".into()).spawn(writer) {
            Ok(thread) => self.snapshot = Some(thread),
            Err(error) => {
                self.output
                    .error(&CodedError::from_error(ErrorCode::SnapshotWrite, &error));
            }
        }
    }
}

impl Source {
    fn read(&mut self, chunk: &mut [u8]) -> io::Result<usize> {
        // Not through `Stdin`, because `poll` does not see the bytes in its buffer.
        let length = match rustix::io::read(self.stdin.as_fd(), chunk) {
            Ok(length) => length,
            Err(rustix::io::Errno::INTR | rustix::io::Errno::AGAIN) => return Ok(0),
            // The other end of the terminal is closed.
            Err(rustix::io::Errno::IO) => 0,
            Err(error) => return Err(error.into()),
        };
        self.open = length > 0;
        Ok(length)
    }

    /// Passes the input that is held, and `bytes`, to the guest. Holds what the guest does not read;
    /// too much input from a terminal is lost.
    fn deliver(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some((pipe, _)) = &mut self.guest else {
            return Ok(());
        };
        if self.held.is_empty() || !self.is_terminal {
            self.held.extend_from_slice(bytes);
        }
        while !self.held.is_empty() {
            match pipe.write(&self.held) {
                Ok(taken) => drop(self.held.drain(..taken)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Writes a snapshot into the first free `NNNN` of `parent`, which is created if it is missing.
fn snapshot_into(
    machine: &GuestSlot,
    parent: &Path,
) -> Result<(PathBuf, godwit_proto::process::SnapshotReport), CodedError> {
    let failed = |error: io::Error| {
        let message = format!("cannot use the snapshot directory {}", parent.display());
        CodedError::new(ErrorCode::SnapshotWrite, format!("{message}: {error}"))
            .with_fix("check the path and its permissions")
    };
    fs::create_dir_all(parent).map_err(failed)?;
    let free = (1..=MAX_SNAPSHOTS)
        .map(|number| parent.join(format!("{number:04}")))
        .find(|dir| dir.symlink_metadata().is_err());
    let dir = free.ok_or_else(|| {
        let message = format!(
            "the snapshot directory {} has reached the limit of {MAX_SNAPSHOTS} snapshots",
            parent.display()
        );
        CodedError::new(ErrorCode::SnapshotWrite, message).with_fix("remove some of them")
    })?;
    machine.snapshot(&dir).map(|report| (dir, report))
}
