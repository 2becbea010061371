//! The client's end of the socket of a guest process.

mod control;
mod snapshot;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use godwit_proto::cluster::ResourceLimits;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::GuestSpec;
use godwit_proto::id::{Epoch, MigrationId};
use godwit_proto::process::{
    AwaitRequest, ConsoleKind, ConsoleSession, ExitReason, GuestStats, HandedTap, Mandate,
    MandateStatus, MigrateRequest, Overrides, Proof, RESPONSE_LIMITS, Request, Response, VERSIONS,
};
use godwit_vmm::guest::{GuestError, InheritedResources, TapQueues};

use super::connection::{Connection, ConnectionError, Received};
use super::handover;
use godwit_system::unix_path;

/// Limit for a response. The slowest one is for a snapshot of a large guest to a slow disk.
const ANSWER_TIME: Duration = Duration::from_secs(3600);

/// Why a request to a guest process failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No process listens on the socket.
    #[error("cannot connect to the VM process at {socket:?}")]
    Connect {
        /// The socket.
        socket: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The connection broke.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// The guest process refused.
    #[error(transparent)]
    Refused(CodedError),
    /// The guest has ended.
    #[error("the VM has exited: {}", super::exit::describe(.0))]
    Exited(ExitReason),
    /// The response does not fit the request.
    #[error("the VM process sent an unexpected response to {request}")]
    WrongAnswer {
        /// The request.
        request: &'static str,
    },
    /// No snapshot can be written to the directory.
    #[error(transparent)]
    Snapshot(#[from] Box<GuestError>),
    /// The caller stopped waiting for the response.
    #[error("interrupted before the VM process responded")]
    Interrupted,
}

impl ClientError {
    /// The error as reported to users.
    #[must_use]
    pub fn coded(&self) -> CodedError {
        match self {
            Self::Connect { .. } => CodedError::from_error(ErrorCode::Other, self)
                .with_fix("check that the VM is running, and try again"),
            Self::Connection(error) => error.coded(),
            Self::Refused(error) => error.clone(),
            Self::Exited(_) => CodedError::from_error(ErrorCode::WrongState, self),
            Self::WrongAnswer { .. } => CodedError::from_error(ErrorCode::PeerProtocol, self),
            Self::Snapshot(error) => error.coded(),
            Self::Interrupted => CodedError::from_error(ErrorCode::Other, self),
        }
    }
}

/// The result of a migration.
#[derive(Clone, Debug)]
pub struct Moved {
    /// Whether the guest runs at the target.
    pub moved: bool,
    /// The receipt as JSON.
    pub receipt: String,
    /// The receipt for people.
    pub table: String,
}

/// The forecast of a migration.
#[derive(Clone, Debug)]
pub struct Forecasted {
    /// The forecast as JSON.
    pub forecast: String,
    /// The forecast for people.
    pub table: String,
}

/// A client of a guest process.
#[derive(Debug)]
pub struct Client {
    connection: Connection,
    version: u16,
}

/// Between two requests, the descriptor becomes readable when the VM or its process has exited.
impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.connection.as_fd()
    }
}

impl Client {
    /// Connects, and settles on a version of the protocol.
    ///
    /// # Errors
    /// No process listens on the socket, or it does not speak the protocol.
    pub fn connect(socket: &Path) -> Result<Self, ClientError> {
        let stream = unix_path::connect(socket).map_err(|source| ClientError::Connect {
            socket: socket.into(),
            source,
        })?;
        Ok(Self::over(stream)?)
    }

    pub(super) fn over(stream: UnixStream) -> Result<Self, ConnectionError> {
        let mut connection = Connection::new(stream, RESPONSE_LIMITS)?;
        match connection.send_hello(VERSIONS) {
            // A server that turns a client away sends the reason and hangs up: the reason can still
            // be read.
            Ok(()) | Err(ConnectionError::Closed) => {}
            Err(error) => return Err(error),
        }
        let version = connection.receive_hello(VERSIONS)?;
        Ok(Self {
            connection,
            version,
        })
    }

    /// The version of the protocol in use.
    #[must_use]
    pub fn version(&self) -> u16 {
        self.version
    }

    /// Sends a request and waits for the response.
    ///
    /// # Errors
    /// [`ClientError::Refused`] and [`ClientError::Exited`] for those responses.
    pub fn request(&mut self, request: &Request) -> Result<Response, ClientError> {
        self.request_unless(request, None)
    }

    /// As [`Client::request`], but stops waiting when `stop` is readable.
    fn request_unless(
        &mut self,
        request: &Request,
        stop: Option<BorrowedFd<'_>>,
    ) -> Result<Response, ClientError> {
        self.request_within(request, stop, ANSWER_TIME)
    }

    fn request_within(
        &mut self,
        request: &Request,
        stop: Option<BorrowedFd<'_>>,
        limit: Duration,
    ) -> Result<Response, ClientError> {
        let frame = request
            .to_frame(self.version)
            .map_err(ConnectionError::from)?;
        match self.connection.send(&frame) {
            // A guest process that ends sends the reason and hangs up: the reason can still be
            // read.
            Ok(()) | Err(ConnectionError::Closed) => self.receive(stop, limit),
            Err(error) => Err(error.into()),
        }
    }

    /// Builds a guest.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn create(&mut self, spec: &GuestSpec) -> Result<(), ClientError> {
        self.done("create", &Request::create(spec.clone()))
    }

    /// Builds a guest from a snapshot.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn restore(
        &mut self,
        dir: &str,
        lazy: bool,
        overrides: Overrides,
    ) -> Result<(), ClientError> {
        let dir = dir.into();
        self.done(
            "restore",
            &Request::Restore {
                dir,
                lazy,
                overrides,
            },
        )
    }

    /// Starts a new guest.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn start(&mut self) -> Result<(), ClientError> {
        self.done("start", &Request::Start)
    }

    /// Pauses a running guest.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn pause(&mut self) -> Result<(), ClientError> {
        self.done("pause", &Request::Pause)
    }

    /// Resumes a paused guest.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn resume(&mut self) -> Result<(), ClientError> {
        self.done("resume", &Request::Resume)
    }

    /// Presses the power button.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn press_power_button(&mut self) -> Result<(), ClientError> {
        self.done("power-button", &Request::PowerButton)
    }

    /// Resets the guest.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn reset(&mut self) -> Result<(), ClientError> {
        self.done("reset", &Request::Reset)
    }

    /// The state of a paused guest, as records.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn save(&mut self) -> Result<Vec<u8>, ClientError> {
        match self.request(&Request::Save)? {
            Response::Saved(state) => Ok(state),
            _ => Err(wrong_answer("save")),
        }
    }

    /// Moves the guest, and waits for the end of the migration, however long it takes.
    ///
    /// # Errors
    /// As [`Client::request`]; the guest then runs on at the source.
    pub fn migrate(&mut self, request: MigrateRequest) -> Result<Moved, ClientError> {
        match self.request(&Request::Migrate(request))? {
            Response::Migrated {
                moved,
                receipt,
                table,
            } => Ok(Moved {
                moved,
                receipt,
                table,
            }),
            _ => Err(wrong_answer("migrate")),
        }
    }

    /// Forecasts what [`Client::migrate`] would do, watching the guest for about `watch`.
    ///
    /// # Errors
    /// As [`Client::request`], or every reason for which the target would refuse the guest.
    pub fn forecast(
        &mut self,
        migrate: MigrateRequest,
        watch: Duration,
    ) -> Result<Forecasted, ClientError> {
        let watch_ms = u64::try_from(watch.as_millis()).unwrap_or(u64::MAX);
        let migrate = Box::new(migrate);
        match self.request(&Request::Forecast { migrate, watch_ms })? {
            Response::Forecast { forecast, table } => Ok(Forecasted { forecast, table }),
            _ => Err(wrong_answer("forecast")),
        }
    }

    /// The progress of a migration under way as JSON; `None` when there is none.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn migration_progress(&mut self) -> Result<Option<String>, ClientError> {
        match self.request(&Request::MigrationProgress)? {
            Response::Migrating(progress) => Ok(progress),
            _ => Err(wrong_answer("migration-progress")),
        }
    }

    /// Cancels a migration, if that is still possible.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn cancel_migration(&mut self) -> Result<(), ClientError> {
        self.done("cancel-migration", &Request::CancelMigration)
    }

    /// Injects `faults`, each of the form `source:STEP[@N]=FAULT`, into the next migration, and resumes a held one.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn inject_faults(&mut self, faults: &[String]) -> Result<(), ClientError> {
        let faults = faults.to_vec();
        self.done("inject-faults", &Request::InjectFaults { faults })
    }

    /// Gives the process a mandate: the right to run its guest.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn mandate(&mut self, mandate: Mandate) -> Result<(), ClientError> {
        self.done("mandate", &Request::Mandate(mandate))
    }

    /// Extends the mandate with a new proof.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn prove(&mut self, proof: Proof) -> Result<(), ClientError> {
        self.done("prove", &Request::Prove(proof))
    }

    /// Sets whether the guest needs a proof to run, because it could be started on another node.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn set_leased(&mut self, leased: bool) -> Result<(), ClientError> {
        self.done("set-leased", &Request::SetLeased(leased))
    }

    /// Tells the process that the guest belongs to another process, under this epoch.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn revoke(&mut self, epoch: Epoch) -> Result<(), ClientError> {
        self.done("revoke", &Request::Revoke(epoch))
    }

    /// The state of the mandate, and of a move away.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn standing(&mut self) -> Result<MandateStatus, ClientError> {
        match self.request(&Request::MandateStatus)? {
            Response::MandateStatus(standing) => Ok(*standing),
            _ => Err(wrong_answer("standing")),
        }
    }

    /// Makes the process wait for a guest that is moved to it. Returns its address and a token.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn await_guest(&mut self, request: AwaitRequest) -> Result<(String, String), ClientError> {
        match self.request(&Request::Await(request))? {
            Response::Awaiting { address, token } => Ok((address, token)),
            _ => Err(wrong_answer("await")),
        }
    }

    /// Begins to move the guest, and returns at once.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn leave(
        &mut self,
        migration: MigrationId,
        request: MigrateRequest,
    ) -> Result<(), ClientError> {
        self.done("leave", &Request::Leave { migration, request })
    }

    /// Allows the migration under way to hand the guest over.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn open_window(&mut self) -> Result<(), ClientError> {
        self.done("open-window", &Request::OpenWindow)
    }

    /// Takes over the memory and the taps of a guest that is moving to this process of the same host; or
    /// the memory that a guest left behind, with the migration by which it left.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn take_over(self) -> Result<(InheritedResources, Option<MigrationId>), ClientError> {
        self.receive_files(&Request::HandOver)
    }

    /// Passes the memory of the VM in `source` to this process, for an in-place migration.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn share_memory_of(&mut self, source: Self) -> Result<(), ClientError> {
        let (shared, _) = source.receive_files(&Request::ShareMemory)?;
        let memory = [&shared.memory].into_iter();
        self.send_files("take-memory", &Request::TakeMemory, memory)?;
        expect_ok("take-memory", &self.response()?)
    }

    /// Limits the VM's disks and NICs.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn set_limits(&mut self, limits: ResourceLimits) -> Result<(), ClientError> {
        self.done("set-limits", &Request::SetLimits(Box::new(limits)))
    }

    fn receive_files(
        mut self,
        request: &Request,
    ) -> Result<(InheritedResources, Option<MigrationId>), ClientError> {
        let Response::HandedOver { taps, left_by } = self.request(request)? else {
            return Err(wrong_answer("hand-over"));
        };
        let queues: usize = taps.iter().map(|tap| usize::from(tap.queues)).sum();
        let (stream, _) = self.connection.into_stream();
        let mut files = handover::receive(&stream, 1 + queues)
            .map_err(ConnectionError::from)?
            .into_iter();
        let memory = files.next().expect("one more than the queues was received");
        let taps = taps.into_iter().map(|tap| {
            let queues = files.by_ref().take(tap.queues.into()).collect();
            (tap.id, queues)
        });
        let taps = left_by.is_none().then(|| taps.collect());
        Ok((InheritedResources { memory, taps }, left_by))
    }

    /// Passes the queues of taps to a process that has no guest yet, by the ids of the network cards
    /// that they are for. The guest then uses no other taps.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn hand_taps(&mut self, taps: &TapQueues) -> Result<(), ClientError> {
        let told = taps.iter().map(|(id, queues)| HandedTap {
            id: id.clone(),
            queues: u16::try_from(queues.len()).unwrap_or(u16::MAX),
        });
        let told = told.collect();
        let queues = taps.iter().flat_map(|(_, queues)| queues);
        self.send_files("take-taps", &Request::TakeTaps { taps: told }, queues)?;
        expect_ok("take-taps", &self.response()?)
    }

    /// The guest's counters.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn stats(&mut self) -> Result<GuestStats, ClientError> {
        match self.request(&Request::Stats)? {
            Response::Stats(stats) => Ok(stats),
            _ => Err(wrong_answer("stats")),
        }
    }

    /// Stops the guest and its process.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn stop(mut self) -> Result<ExitReason, ClientError> {
        match self.request(&Request::Stop) {
            Err(ClientError::Exited(reason)) => Ok(reason),
            Err(error) => Err(error),
            Ok(_) => Err(wrong_answer("stop")),
        }
    }

    /// Waits until the guest ends.
    ///
    /// # Errors
    /// The guest does not end within `patience`, or the connection breaks.
    pub fn wait_exit(mut self, patience: Duration) -> Result<ExitReason, ClientError> {
        match self.receive(None, patience) {
            Err(ClientError::Exited(reason)) => Ok(reason),
            Err(error) => Err(error),
            Ok(_) => Err(wrong_answer("nothing")),
        }
    }

    /// Attaches to a console: the stream then carries raw bytes both ways.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn attach_console(mut self, which: ConsoleKind) -> Result<ConsoleStream, ClientError> {
        self.done("attach-console", &Request::AttachConsole { which })?;
        self.into_console()
    }

    /// Starts or continues a console session.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub fn attach_session(mut self, session: ConsoleSession) -> Result<ConsoleStream, ClientError> {
        self.done(
            "console-session",
            &Request::ConsoleSession(Box::new(session)),
        )?;
        self.into_console()
    }

    fn into_console(self) -> Result<ConsoleStream, ClientError> {
        let (stream, received) = self.connection.into_stream();
        stream
            .set_nonblocking(false)
            .map_err(ConnectionError::from)?;
        Ok(ConsoleStream { stream, received })
    }

    fn done(&mut self, name: &'static str, request: &Request) -> Result<(), ClientError> {
        expect_ok(name, &self.request(request)?)
    }

    /// Sends a request, and then its files once the process is ready for them. A second response follows.
    fn send_files<'a>(
        &mut self,
        name: &'static str,
        request: &Request,
        files: impl Iterator<Item = &'a File>,
    ) -> Result<(), ClientError> {
        self.done(name, request)?;
        let sent = self.connection.aside(|stream| handover::put(stream, files));
        Ok(sent.map_err(ConnectionError::from)?)
    }

    fn response(&mut self) -> Result<Response, ClientError> {
        self.receive(None, ANSWER_TIME)
    }

    fn receive(
        &mut self,
        stop: Option<BorrowedFd<'_>>,
        patience: Duration,
    ) -> Result<Response, ClientError> {
        let frame = match self.connection.receive_from_vm(stop, patience)? {
            Received::Frame(frame) => frame,
            Received::Closed => return Err(ConnectionError::Closed.into()),
            Received::Woken => return Err(ClientError::Interrupted),
        };
        match Response::from_frame(&frame).map_err(ConnectionError::from)? {
            Response::Error(error) => Err(ClientError::Refused(error)),
            Response::Exited(reason) => Err(ClientError::Exited(reason)),
            response => Ok(response),
        }
    }
}

const fn wrong_answer(request: &'static str) -> ClientError {
    ClientError::WrongAnswer { request }
}

fn expect_ok(request: &'static str, response: &Response) -> Result<(), ClientError> {
    match response {
        Response::Ok => Ok(()),
        _ => Err(wrong_answer(request)),
    }
}

/// A stream of a console's raw bytes.
#[derive(Debug)]
pub struct ConsoleStream {
    /// Reads the guest's output, and writes its input.
    pub stream: UnixStream,
    /// The guest's first output, which came together with the response.
    pub received: Vec<u8>,
}
