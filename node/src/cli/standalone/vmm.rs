//! `godwit vmm`: a guest process.

use std::error::Error;
use std::fs::{File, OpenOptions};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use godwit_control_plane::grace;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::{ExitReason, Response, VERSIONS};
use godwit_vmm::jail;
use godwit_vmm::processor::{Hypervisor, Processor};
use tracing::level_filters::LevelFilter;

use godwit_guest::guest_process::assignment::Assignment;
use godwit_guest::guest_process::guest_slot::{GuestSlot, GuestSlotOptions};
use godwit_guest::guest_process::mirrors::Mirrors;
use godwit_guest::guest_process::server::Server;
use godwit_guest::guest_process::{changes, files, socket_buffers};
use godwit_system::log::GuestLog;
use godwit_system::signals::Signals;
use godwit_system::socket::Socket;
use godwit_system::wait::{self, Watched};
use godwit_system::write_behind::WriteBehind;

use super::chaos;
use crate::cli::common::output::{Output, log_to};
use crate::cli::common::processor::ProcessorArg;
use crate::priority;

/// Time between two checks whether the process is still needed.
const LOOK: Duration = Duration::from_secs(1);
/// Time between two checks of the log's length while there is a guest. Each message checks it too.
const LOOK_AT_LOG: Duration = Duration::from_secs(10);

/// Run a single VM, controlled through a Unix socket
///
/// The process outlives its parent and exits when the VM stops, with the corresponding exit code. It also exits after
/// being idle with no VM and no client.
#[derive(Args, Debug)]
pub(crate) struct Vmm {
    /// Unix socket to listen on, accessible to this user only; removed on exit
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
    /// Append the log to this file instead of stderr. If the log file, or a file that stderr is redirected to, exceeds 4
    /// MiB, only its first and last MiB are kept
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    /// Log level: off, error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    log: LevelFilter,
    /// Exit when the guest reboots
    #[arg(long)]
    no_reboot: bool,
    /// Exit after this many seconds with no VM and no client
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    idle: u64,
    /// Write the VM's exit reason to this file, in the client response format, for clients that are not connected
    #[arg(long, value_name = "FILE")]
    end_file: Option<PathBuf>,
    /// Start a new session, so that the VM is not affected by a terminal hangup or by the parent process exiting
    #[arg(long)]
    own_session: bool,
    /// Run only the VM described in this file, written by the node daemon, and open the VM's files immediately
    #[arg(long, value_name = "FILE", hide = true)]
    assignment: Option<PathBuf>,
    #[command(flatten)]
    processor: ProcessorArg,
    /// Allow clients to inject faults into migrations of the VM
    #[arg(long, help_heading = chaos::HEADING)]
    chaos: bool,
}

impl Vmm {
    pub(crate) fn execute(&self, beside: fn(&Arc<GuestSlot>)) -> ExitCode {
        let output = Output::default();
        match self.run(beside) {
            Ok(reason) => output.exit(&reason),
            Err(error) => output.fail(&error),
        }
    }

    fn run(&self, beside: fn(&Arc<GuestSlot>)) -> Result<ExitReason, CodedError> {
        let failed = |error: std::io::Error| CodedError::from_error(ErrorCode::Other, &error);
        let log_file = self.log_file.as_ref().map(|path| {
            let opened = OpenOptions::new().create(true).append(true).open(path);
            opened.map_err(|error| {
                let message = format!("cannot log to {}: {error}", path.display());
                CodedError::new(ErrorCode::Other, message).with_fix("check the path")
            })
        });
        let log = GuestLog::of_process(log_file.transpose()?).map_err(failed)?;
        let log = Arc::new(log);
        log_to(self.log, Some(log.clone()));
        priority::usual();
        if self.own_session {
            rustix::process::setsid().map_err(|error| {
                CodedError::from_error(ErrorCode::Other, &error)
                    .with_fix("omit --own-session when a shell starts the process as a job")
            })?;
        }
        let socket = Socket::bind(&self.socket).map_err(|error| error.coded())?;
        let end_file = self
            .end_file
            .as_ref()
            .map(|path| (File::create(path), path));
        let assignment = self.assignment.as_deref().map(Assignment::read);
        let mut options = GuestSlotOptions {
            end_on_reset: self.no_reboot,
            attachable: true,
            chaos: self.chaos,
            processor: self.processor.choice(),
            ..GuestSlotOptions::default()
        };
        // Without the file, the next backup reads everything.
        let changes = self
            .assignment
            .as_ref()
            .and_then(|path| File::create_new(path.with_file_name(changes::FILE)).ok());
        let mut mirror_socket = None;
        if let Some(assignment) = assignment.transpose()? {
            let open = match assignment.disks_arrive {
                true => files::open_for_arrival,
                false => files::open,
            };
            options.files = open(&assignment.described.spec, assignment.lease.as_deref());
            // A VM with hot plug may get a local disk later.
            if !assignment.local_disks.is_empty()
                || assignment.described.spec.hardware.headroom.is_some()
            {
                options.mirrors = Mirrors::new(&assignment, &options.files).map_err(failed)?;
                let path = self.socket.with_file_name(godwit_mirror::control::SOCKET);
                mirror_socket = Some(Socket::bind(&path).map_err(|error| error.coded())?);
            }
            options.described = Some(assignment.described);
            options.has_lease = assignment.lease.is_some();
            options.retries_disk_errors = true;
            options.mtus = assignment.mtus;
            if let (Some(jail), Some(dir)) = (assignment.jail, self.socket.parent()) {
                // A missing processor is reported when the guest is built.
                let found = Hypervisor::open(options.processor);
                let processor = found.map_or(Processor::Kvm, |found| found.processor());
                options.in_jail = true;
                socket_buffers::delegate_to_daemon(dir).map_err(|error| error.coded())?;
                // From here on the process can use only files that are open, and may start threads.
                for missing in jail::enter(&jail.room(dir, processor)) {
                    tracing::warn!("the jail is incomplete: {missing}");
                }
            }
        }
        log.write_behind().map_err(failed)?;
        let signals = Signals::install().map_err(failed)?;
        let mirrors = options.mirrors.clone();
        let machine = GuestSlot::new(options).map_err(failed)?;
        if let Some(file) = changes {
            machine.record_changes_in(file);
        }
        if let Some(socket) = &mirror_socket {
            mirrors
                .serve(&machine, socket.listener().try_clone().map_err(failed)?)
                .map_err(failed)?;
        }
        beside(&machine);
        let server = Server::start(socket, machine.clone()).map_err(failed)?;
        loop {
            let ended = machine.ended();
            let watched = [Watched::readable(&ended), Watched::readable(&signals)];
            let look = match machine.is_empty() {
                true => LOOK,
                false => LOOK_AT_LOG,
            };
            let look = Some(Instant::now() + look);
            let [ended, signalled] = wait::ready(watched, look).map_err(failed)?;
            log.shorten();
            if signalled && self.assignment.is_some() {
                shut_down_guest(&machine);
            }
            if ended || signalled {
                break;
            }
            if machine.is_empty() && server.idle_for(Duration::from_secs(self.idle)) {
                let message = format!("the VM process had no VM and no client for {} s", self.idle);
                let error = CodedError::new(ErrorCode::Other, message);
                machine.end(ExitReason::Failed(error));
                break;
            }
        }
        let reason = machine.end(ExitReason::Stopped);
        if let Some((file, path)) = end_file
            && let Err(error) = file
                .map_err(Into::into)
                .and_then(|file| write_end(file, &reason))
        {
            tracing::warn!(%error, path = %path.display(), "cannot write the VM's exit reason");
        }
        drop(server);
        Ok(reason)
    }
}

/// Gives the running guest of a cluster time to shut down, because a signal asks its process to exit. This is the last
/// resort on a host that shuts down without `godwit node prepare-shutdown`.
fn shut_down_guest(machine: &GuestSlot) {
    // A takeover undoes the shutdown, so that need not wait for the outcome.
    if machine.switch_over() {
        tracing::info!("received a termination signal; asked the standby to take over");
    }
    if machine.is_running() != Ok(true) {
        return;
    }
    machine.holder().set_terminating();
    machine.cancel_migration();
    let seconds = grace::DEFAULT.as_secs();
    tracing::info!("received a termination signal; the VM has {seconds} s to shut down");
    let deadline = Instant::now() + grace::DEFAULT;
    // A guest that is still booting misses the first press.
    while Instant::now() < deadline && machine.press_power_button().is_ok() {
        let ended = machine.ended();
        let ready = wait::ready([Watched::readable(&ended)], Some(Instant::now() + LOOK));
        if !matches!(ready, Ok([false])) {
            return;
        }
    }
}

/// Writes the frame that clients get. A reader can tell a half-written frame from a whole one.
fn write_end(file: File, reason: &ExitReason) -> Result<(), Box<dyn Error>> {
    let frame = Response::Exited(reason.clone()).to_frame(VERSIONS.newest())?;
    Ok(WriteBehind::write_once(file, &frame)?)
}
