//! The host's end of a guest's serial port and console: stdin and stdout of this process, a file, a
//! socket, and attached clients.
//!
//! Output to stdout waits until stdout takes it. So a slow reader, such as a pager, slows the guest
//! down, but it cannot delay the end of the process. A regular file delays it only briefly, and clients of
//! a socket never do.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, PipeWriter};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::{GuestSpec, SerialSpec};
use godwit_proto::process::{ConsoleKind, ConsoleSession};
use godwit_vmm::devices::terminal::{
    Hub, HubSink, InputPort, InputPump, NullSink, Sink, WriteSink,
};
use godwit_vmm::devices::virtio::console::{Console, ConsoleHandle};
use godwit_vmm::guest::{Attachments, Guest};
use godwit_vmm::opened::OpenedFiles;

use super::screen::Viewers;
use godwit_system::socket::{Socket, SocketError};
use godwit_system::wait::{self, Flag, Watched};
use godwit_system::write_behind::WriteBehind;

/// Why a serial port or console cannot be connected.
#[derive(Debug, thiserror::Error)]
pub enum ConsoleError {
    /// Only one of the two can use the terminal.
    #[error("the serial port and the console cannot both be on stdio")]
    TwoOnStdio,
    /// The file cannot be opened.
    #[error("cannot open {path:?} for {which} output")]
    File {
        /// `serial port` or `console`.
        which: &'static str,
        /// The file.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The socket cannot be created.
    #[error("cannot create the {which} socket")]
    Socket {
        /// `serial port` or `console`.
        which: &'static str,
        /// The reason.
        #[source]
        source: SocketError,
    },
    /// A thread, pipe or event descriptor cannot be created.
    #[error("cannot connect the {which}")]
    Connect {
        /// `serial port` or `console`.
        which: &'static str,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
}

impl ConsoleError {
    /// The error as reported to users.
    #[must_use]
    pub fn coded(&self) -> CodedError {
        let code = match self {
            Self::TwoOnStdio => ErrorCode::ConfigInvalid,
            _ => ErrorCode::Console,
        };
        CodedError::from_error(code, self).with_fix(match self {
            Self::TwoOnStdio => "set one of them to null, file:PATH or socket:PATH",
            Self::File { .. } => "check the path and its permissions",
            Self::Socket { .. } => "use an unused path in a directory that exists",
            Self::Connect { .. } => "check this process's limits on open files and threads",
        })
    }
}

const SERIAL: &str = "serial port";
const CONSOLE: &str = "console";
/// How long the end of a migration waits for sessions to receive their last output.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The host's ends of a guest's consoles, before the guest is built. Dropping them removes the
/// files that they created.
pub(super) struct Ends {
    serial: End,
    console: Option<(End, ConsoleHandle)>,
    leaving: Arc<Flag>,
}

/// The host's end of one console.
struct End {
    name: &'static str,
    /// Passes output on to attached clients.
    clients: Option<HubSink>,
    socket: Option<Socket>,
    file: Option<NewFile>,
    stdio: bool,
}

impl Ends {
    /// Opens the ends that `spec` names, except files that are already open in `files`. Clients can
    /// attach later if `attachable`.
    pub(super) fn open(
        spec: &GuestSpec,
        attachable: bool,
        files: &OpenedFiles,
    ) -> Result<(Self, Attachments), ConsoleError> {
        if spec.serial == SerialSpec::Stdio && spec.console == Some(SerialSpec::Stdio) {
            return Err(ConsoleError::TwoOnStdio);
        }
        let connect = |which| move |source| ConsoleError::Connect { which, source };
        let leaving = Arc::new(Flag::new().map_err(connect(SERIAL))?);
        let (serial, sink) = End::open(SERIAL, &spec.serial, attachable, files, &leaving)?;
        let mut attachments = Attachments {
            serial: sink,
            ..Attachments::default()
        };
        let mut console = None;
        if let Some(spec) = &spec.console {
            let (end, sink) = End::open(CONSOLE, spec, attachable, files, &leaving)?;
            let (device, handle) = Console::new(sink, None).map_err(connect(CONSOLE))?;
            attachments.console = Some(device);
            console = Some((end, handle));
        }
        let ends = Self {
            serial,
            console,
            leaving,
        };
        Ok((ends, attachments))
    }

    /// Connects the ends to `guest`, which was built with their attachments.
    pub(super) fn connect(self, guest: &Guest) -> Result<Consoles, ConsoleError> {
        let console = self
            .console
            .map(|(end, handle)| end.connect(Arc::new(handle)));
        Ok(Consoles {
            serial: self.serial.connect(guest.serial().clone())?,
            console: console.transpose()?,
            screen: guest.screen().map(Viewers::new),
            leaving: self.leaving,
        })
    }
}

impl End {
    fn open(
        name: &'static str,
        spec: &SerialSpec,
        attachable: bool,
        files: &OpenedFiles,
        leaving: &Arc<Flag>,
    ) -> Result<(Self, Box<dyn Sink>), ConsoleError> {
        let connect = |source| ConsoleError::Connect {
            which: name,
            source,
        };
        let mut end = Self {
            name,
            clients: None,
            socket: None,
            file: None,
            stdio: *spec == SerialSpec::Stdio,
        };
        let own: Option<Box<dyn Sink>> = match spec {
            SerialSpec::Null => None,
            SerialSpec::Stdio => Some(Box::new(StdoutSink::new(leaving.clone()).map_err(connect)?)),
            SerialSpec::File(path) => {
                let path = Path::new(path);
                let opened = match files.find(path) {
                    // The code that opened the file decides whether to remove it.
                    Some(opened) => opened.map(|file| (file, None)),
                    None => append_to(path),
                };
                let (file, new) = opened.map_err(|source| ConsoleError::File {
                    which: name,
                    path: path.into(),
                    source,
                })?;
                end.file = new;
                // The reader of a pipe may slow the guest down, but a disk that hangs must not stop it.
                Some(match file.metadata().map_err(connect)?.is_file() {
                    true => Box::new(FileSink {
                        out: WriteBehind::new(file).map_err(connect)?,
                        has_warned: false,
                    }),
                    false => Box::new(WriteSink::new(file)),
                })
            }
            SerialSpec::Socket(path) => {
                let socket = Socket::bind(Path::new(path));
                end.socket = Some(socket.map_err(|source| ConsoleError::Socket {
                    which: name,
                    source,
                })?);
                None
            }
        };
        if attachable || end.socket.is_some() {
            end.clients = Some(HubSink::new().map_err(connect)?);
        }
        let sink: Box<dyn Sink> = match (own, &end.clients) {
            (None, None) => Box::new(NullSink),
            (None, Some(clients)) => Box::new(clients.clone()),
            (Some(own), None) => own,
            (Some(own), Some(clients)) => Box::new(Both(own, clients.clone())),
        };
        Ok((end, sink))
    }

    fn connect(self, port: Arc<dyn InputPort>) -> Result<Connected, ConsoleError> {
        let connect = |source| ConsoleError::Connect {
            which: self.name,
            source,
        };
        let listener = self
            .socket
            .as_ref()
            .map(|socket| socket.listener().try_clone());
        let listener = listener.transpose().map_err(connect)?;
        let hub = match &self.clients {
            Some(clients) => {
                Some(Hub::spawn(clients, listener, Some(port.clone())).map_err(connect)?)
            }
            None => None,
        };
        if let Some(file) = self.file {
            file.keep();
        }
        Ok(Connected {
            hub,
            port,
            stdio: self.stdio,
            _socket: self.socket,
        })
    }
}

/// The consoles of a guest.
pub(super) struct Consoles {
    serial: Connected,
    console: Option<Connected>,
    screen: Option<Viewers>,
    leaving: Arc<Flag>,
}

struct Connected {
    hub: Option<Hub>,
    port: Arc<dyn InputPort>,
    stdio: bool,
    _socket: Option<Socket>,
}

impl Consoles {
    /// Whether clients can attach to this console.
    pub(super) fn can_attach(&self, which: ConsoleKind) -> Result<(), CodedError> {
        match which {
            ConsoleKind::Screen => self.viewers()?.have_room(),
            _ => self.hub(which).map(|_| ()),
        }
    }

    /// Attaches a client.
    pub(super) fn attach(&self, which: ConsoleKind, stream: UnixStream) -> Result<(), CodedError> {
        match which {
            ConsoleKind::Screen => self.viewers()?.attach(stream, None),
            _ => self.hub(which).map(|hub| hub.attach(stream)),
        }
    }

    pub(super) fn attach_session(
        &self,
        session: ConsoleSession,
        stream: UnixStream,
    ) -> Result<(), CodedError> {
        match session.which {
            ConsoleKind::Screen => self.viewers()?.attach(stream, Some(session.state)),
            which => self
                .hub(which)
                .map(|hub| hub.attach_session(stream, session.id)),
        }
    }

    /// Sends all sessions on to the VM's next process. This is part of the downtime, so it waits for nothing.
    pub(super) fn hand_over(&self) {
        self.hubs().for_each(Hub::hand_over);
        self.screen.iter().for_each(Viewers::hand_over);
    }

    /// Waits for the result of [`Self::hand_over`], because the daemon kills a process whose migration has completed.
    pub(super) fn await_handover(&self) {
        let deadline = Instant::now() + HANDOVER_TIMEOUT;
        while self.hubs().any(Hub::has_sessions) || self.screen.iter().any(Viewers::has_sessions) {
            if Instant::now() >= deadline {
                return tracing::warn!("a console client reads too slowly to follow the VM");
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn hubs(&self) -> impl Iterator<Item = &Hub> {
        let all = std::iter::once(&self.serial).chain(&self.console);
        all.filter_map(|connected| connected.hub.as_ref())
    }

    fn viewers(&self) -> Result<&Viewers, CodedError> {
        self.screen.as_ref().ok_or_else(|| {
            CodedError::new(ErrorCode::Console, "the VM has no graphical console").with_fix(
                "only VMs that boot with UEFI (OVMF) have one; use the serial port instead",
            )
        })
    }

    /// A pipe to the console that is on stdio, and the pump that passes its bytes to the guest;
    /// `None` if no console is on stdio. The pipe is full when the guest does not read.
    pub(super) fn stdin(&self) -> io::Result<Option<(PipeWriter, InputPump)>> {
        let mut all = [Some(&self.serial), self.console.as_ref()]
            .into_iter()
            .flatten();
        let Some(connected) = all.find(|connected| connected.stdio) else {
            return Ok(None);
        };
        let (reader, writer) = io::pipe()?;
        rustix::io::ioctl_fionbio(&writer, true)?;
        let pump = InputPump::spawn(reader, connected.port.clone())?;
        Ok(Some((writer, pump)))
    }

    /// Stops waiting for the reader of stdout.
    pub(super) fn leave(&self) {
        self.leaving.raise();
    }

    fn hub(&self, which: ConsoleKind) -> Result<&Hub, CodedError> {
        let connected = match which {
            ConsoleKind::Serial => Some(&self.serial),
            ConsoleKind::Virtio => self.console.as_ref(),
            ConsoleKind::Screen => None,
        };
        let connected = connected.ok_or_else(|| {
            CodedError::new(ErrorCode::Console, "the VM has no virtio console")
                .with_fix("create the VM with a virtio console, or attach to the serial port")
        })?;
        connected.hub.as_ref().ok_or_else(|| {
            CodedError::new(
                ErrorCode::Console,
                "this VM's consoles do not accept client connections",
            )
        })
    }
}

/// Writes output to two sinks.
struct Both(Box<dyn Sink>, HubSink);

impl Sink for Both {
    fn write(&mut self, bytes: &[u8]) {
        self.0.write(bytes);
        self.1.write(bytes);
    }

    fn flush(&mut self) {
        self.0.flush();
    }
}

/// Writes output to a regular file.
struct FileSink {
    out: WriteBehind,
    has_warned: bool,
}

impl Sink for FileSink {
    fn write(&mut self, bytes: &[u8]) {
        if let Err(error) = self.out.append(bytes)
            && !std::mem::replace(&mut self.has_warned, true)
        {
            tracing::warn!(%error, "cannot write serial output; output is being dropped");
        }
    }

    fn flush(&mut self) {
        self.out.flush();
    }
}

/// Writes output to stdout, unbuffered.
struct StdoutSink {
    out: WriteSink<File>,
    fd: File,
    leaving: Arc<Flag>,
}

impl StdoutSink {
    /// The most bytes that a pipe or terminal takes without blocking when it reports room
    /// (`PIPE_BUF`).
    const PIECE: usize = 4096;

    fn new(leaving: Arc<Flag>) -> io::Result<Self> {
        let fd = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        Ok(Self {
            out: WriteSink::new(fd.try_clone()?),
            fd,
            leaving,
        })
    }
}

impl Sink for StdoutSink {
    fn write(&mut self, bytes: &[u8]) {
        for piece in bytes.chunks(Self::PIECE) {
            let watched = [
                Watched::writable(&self.fd),
                Watched::readable(&*self.leaving),
            ];
            match wait::ready(watched, None) {
                Ok([false, _]) => return,
                // After an error of `poll` the write fails too, and counts the error.
                _ => self.out.write(piece),
            }
        }
    }
}

/// A new file, which is removed again unless the guest is built.
struct NewFile(Option<PathBuf>);

impl NewFile {
    fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if let Some(path) = &self.0
            && let Err(error) = fs::remove_file(path)
        {
            tracing::warn!(%error, path = %path.display(), "cannot remove an empty console file");
        }
    }
}

/// Opens the files to which the consoles of `spec` write, and adds them to `files`, where [`Ends::open`] finds them.
pub(super) fn open_files(spec: &GuestSpec, files: &OpenedFiles) {
    for end in [Some(&spec.serial), spec.console.as_ref()] {
        if let Some(SerialSpec::File(path)) = end {
            let path = Path::new(path);
            let opened = append_to(path).map(|(file, new)| {
                if let Some(new) = new {
                    new.keep();
                }
                file
            });
            files.add(path, opened);
        }
    }
}

/// Opens a file to append to it. Returns a [`NewFile`] if the file did not exist.
fn append_to(path: &Path) -> io::Result<(File, Option<NewFile>)> {
    let mut options = OpenOptions::new();
    // Console output may be confidential, so only the user can read the file.
    options.append(true).mode(0o600);
    match options.clone().create_new(true).open(path) {
        Ok(file) => Ok((file, Some(NewFile(Some(path.into()))))),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            options.open(path).map(|file| (file, None))
        }
        Err(error) => Err(error),
    }
}
