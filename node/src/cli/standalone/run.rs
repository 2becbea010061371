//! `godwit run`, and the code that it shares with `godwit restore`: runs a guest in the foreground, in
//! this process.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::{Args, ValueEnum};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::{GuestSpec, SerialSpec};
use godwit_proto::process::{ConsoleKind, ExitReason};
use godwit_vmm::guest::DirtyTracking;
use godwit_vmm::jail::{self, Room};
use godwit_vmm::processor::{Hypervisor, Processor, ProcessorChoice};
use tracing::level_filters::LevelFilter;

use godwit_guest::guest_process::files;
use godwit_guest::guest_process::guest_slot::{GuestSlot, GuestSlotOptions};
use godwit_system::log::GuestLog;
use godwit_system::signals::Signals;
use godwit_system::socket::Socket;

use super::chaos;
use super::guest_args::GuestArgs;
use super::run_firmware::FirmwareArgs;
use super::run_image::{Disks, ImageArgs};
use crate::cli::common::error::usage;
use crate::cli::common::format::FormatArgs;
use crate::cli::common::output::{Output, log_to};
use crate::cli::common::processor::ProcessorArg;
use crate::foreground::{Foreground, screen};

/// The keys, for help texts.
pub(crate) const KEYS: &str = "\
Keys (even if stdin is not a terminal):
  Ctrl-A x       stop the VM and exit
  Ctrl-A s       save a snapshot in --snapshot-dir, as DIR/0001 and so on
  Ctrl-A p       press the power button
  Ctrl-A r       reset the VM
  Ctrl-A h       show these keys
  Ctrl-A Ctrl-A  send Ctrl-A to the guest
The VM keeps running when stdin closes, and stops when the reader of stdout exits.";

/// The memory of a guest that runs a whole distribution, if no size is given, in bytes.
const IMAGE_MEMORY: u64 = 1 << 30;

const EXAMPLES: &str = "\
Examples:
  godwit run
      run the built-in test guest, with a heartbeat every 100 ms
  godwit run debian-13-genericcloud-amd64.qcow2
      boot an unmodified cloud image and log in on this terminal; changes are discarded
  godwit run debian-13-genericcloud-amd64.qcow2 --keep web.img --memory 4G --cpus 4
      the same, but keep disk changes for the next run
  godwit run debian-13-genericcloud-amd64.qcow2 --firmware auto
      boot the same image with its own boot loader
  godwit run --cmdline 'heartbeat=1000 dirty=64M,rate:1000'
      run the test guest and make it dirty memory
  godwit run --kernel vmlinuz --initrd initrd.img --memory 1G --cpus 2 \\
      --disk root.img --net tap=tap0 --cmdline 'console=ttyS0 root=/dev/vda1'
      boot a Linux kernel directly
  godwit run --snapshot-dir snaps     (Ctrl-A s, Ctrl-A x, and then)
  godwit restore snaps/0001

See `godwit --help` for exit codes.";

/// Run a standalone VM in the foreground, with its console on this terminal
#[derive(Args, Debug)]
#[command(after_help = format!("{KEYS}\n\n{EXAMPLES}"))]
pub(crate) struct Run {
    #[command(flatten)]
    image: ImageArgs,
    #[command(flatten)]
    firmware: FirmwareArgs,
    #[command(flatten)]
    guest: GuestArgs,
    #[command(flatten)]
    foreground: ForegroundArgs,
    /// Do not jail this process. By default it is jailed if it needs only the VM's files, that is, if none of --socket,
    /// --snapshot-dir and --net is used
    #[arg(long)]
    no_jail: bool,
}

impl Run {
    pub(crate) fn execute(&self) -> ExitCode {
        let (spec, _disks) = match self.prepare() {
            Ok(prepared) => prepared,
            Err(error) => return self.foreground.begin().fail(&error),
        };
        let mut foreground = self.foreground.clone();
        if self.firmware.has_cdrom() && spec.boot.kernel.has_screen() {
            // Installers show themselves on the screen.
            foreground.screen.get_or_insert(None);
        }
        foreground.execute((!self.no_jail).then_some(&spec), |machine, _signals| {
            machine.create(&spec)?;
            self.foreground.announce_processor("")
        })
    }

    /// The guest, and the disks that exist only as long as they are open.
    fn prepare(&self) -> Result<(GuestSpec, Option<Disks>), CodedError> {
        self.guest.check_disks()?;
        let may_leave = self.foreground.socket.is_some() || self.foreground.snapshot_dir.is_some();
        if self.image.is_scratch() && may_leave {
            let text = "the image copy is deleted when this process exits, so a snapshot or migration cannot use it";
            return Err(usage(text, "keep the disk in a file, with --keep FILE"));
        }
        let mut spec = self.guest.spec();
        let is_whole_system = self.image.is_given() || self.firmware.is_given();
        if is_whole_system && !self.guest.has_memory() {
            spec.memory.size_bytes = IMAGE_MEMORY;
        }
        let output = self.foreground.format.output();
        let disks = self
            .image
            .prepare(&mut spec, self.firmware.has_cdrom(), output)?;
        self.firmware.prepare(&mut spec, self.image.keep())?;
        if spec.hardware.pc.tpm
            && spec.hardware.pc.is_pc()
            && spec.tpm_state().is_none()
            && !self.image.is_scratch()
        {
            output.say("the TPM loses its keys when the VM stops; use --keep, or add an empty 1 MiB file with --disk FILE,id=tpm-state");
        }
        super::run_uuid::assign(&mut spec, self.image.keep())?;
        self.guest.assign_queues(&mut spec);
        self.guest.assign_slots(&mut spec)?;
        Ok((spec, disks))
    }
}

/// How the pages that a guest writes are found.
#[derive(ValueEnum, Clone, Copy, Debug)]
enum DirtyLogArg {
    /// The best method for the host kernel
    Auto,
    /// Dirty bitmap, with one bit per page
    Bitmap,
    /// Dirty ring, with one ring per vCPU
    Ring,
}

impl From<DirtyLogArg> for DirtyTracking {
    fn from(arg: DirtyLogArg) -> Self {
        match arg {
            DirtyLogArg::Auto => Self::Auto,
            DirtyLogArg::Bitmap => Self::Bitmap,
            DirtyLogArg::Ring => Self::Ring,
        }
    }
}

/// How a guest runs in the foreground.
#[derive(Args, Clone, Debug)]
pub(crate) struct ForegroundArgs {
    /// Directory for snapshots taken with Ctrl-A s; created if missing
    #[arg(long, value_name = "DIR")]
    snapshot_dir: Option<PathBuf>,
    /// Listen on this Unix socket so that `godwit migrate` and `godwit vmm-ctl` can control the VM
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Serve the screen of a UEFI or BIOS VM over VNC, to the current user only, on this port of 127.0.0.1 or the first free
    /// port from 5900. Implied by --cdrom
    #[arg(long, value_name = "PORT", num_args = 0..=1, require_equals = true)]
    screen: Option<Option<u16>>,
    /// How to track dirty pages during migration
    #[arg(long, value_enum, default_value_t = DirtyLogArg::Auto, value_name = "KIND")]
    dirty_log: DirtyLogArg,
    #[command(flatten)]
    processor: ProcessorArg,
    /// Exit when the guest reboots
    #[arg(long)]
    no_reboot: bool,
    /// Log level on stderr: off, error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", default_value = "warn")]
    log: LevelFilter,
    #[command(flatten)]
    format: FormatArgs,
    /// Allow fault injection into migrations of this VM, which can also kill this process (see
    /// `godwit migrate --inject`)
    #[arg(long, help_heading = chaos::HEADING)]
    chaos: bool,
}

impl ForegroundArgs {
    /// The processor that runs the guest's vCPUs.
    pub(crate) fn processor(&self) -> ProcessorChoice {
        self.processor.choice()
    }

    /// Warns that the guest is slow here, with the reason and the `consequence`, unless the user asked for that.
    ///
    /// # Errors
    /// Guests cannot run here.
    pub(crate) fn announce_processor(&self, consequence: &str) -> Result<(), CodedError> {
        if let Some(notice) = self.processor.notice()? {
            self.format.output().say(&format!("{notice}{consequence}"));
        }
        Ok(())
    }

    /// Logs as asked from here on; how to talk to the user.
    pub(crate) fn begin(&self) -> Output {
        // Without stderr there is no place for messages.
        log_to(self.log, GuestLog::to_stderr().ok().map(Arc::new));
        self.format.output()
    }

    /// Builds a guest with `build`, and runs it to its end. If `spec` is given and names all of the guest's files, the process
    /// enters a jail first, if it can.
    pub(crate) fn execute(
        &self,
        spec: Option<&GuestSpec>,
        build: impl FnOnce(&Arc<GuestSlot>, Signals) -> Result<(), CodedError>,
    ) -> ExitCode {
        let output = self.begin();
        match self.run(output, spec, build) {
            Ok(reason) => output.exit(&reason),
            Err(error) => output.fail(&error),
        }
    }

    /// Whether the process needs no other files than those of the guest. A client or a snapshot could need more.
    fn can_lock_in(&self, spec: &GuestSpec) -> bool {
        let has_socket = [Some(&spec.serial), spec.console.as_ref()]
            .into_iter()
            .flatten()
            .any(|end| matches!(end, SerialSpec::Socket(_)));
        let is_alone = self.socket.is_none() && self.snapshot_dir.is_none();
        is_alone && !has_socket && spec.nets.is_empty()
    }

    fn room(&self) -> Room {
        // A missing processor is reported when the guest is built.
        let found = Hypervisor::open(self.processor());
        Room {
            allows_tcp: false,
            at: std::env::temp_dir(),
            user: None,
            processor: found.map_or(Processor::Kvm, |found| found.processor()),
            sockets: Vec::new(),
        }
    }

    fn run(
        &self,
        output: Output,
        spec: Option<&GuestSpec>,
        build: impl FnOnce(&Arc<GuestSlot>, Signals) -> Result<(), CodedError>,
    ) -> Result<ExitReason, CodedError> {
        let failed = |error: std::io::Error| CodedError::from_error(ErrorCode::Other, &error);
        let screen = self.screen.map(screen::bind).transpose()?;
        let files = spec.filter(|spec| self.can_lock_in(spec));
        let files = files.map(|spec| {
            let files = files::open(spec, None);
            for missing in jail::enter(&self.room()) {
                tracing::info!("the jail is incomplete: {missing}");
            }
            files
        });
        let signals = Signals::install().map_err(failed)?;
        let machine = GuestSlot::new(GuestSlotOptions {
            end_on_reset: self.no_reboot,
            attachable: self.socket.is_some(),
            dirty_tracking: self.dirty_log.into(),
            processor: self.processor.choice(),
            chaos: self.chaos,
            files: files.unwrap_or_default(),
            ..GuestSlotOptions::default()
        })
        .map_err(failed)?;
        let socket = self.socket.as_deref().map(Socket::bind).transpose();
        let socket = socket.map_err(|error| error.coded())?;
        build(&machine, signals)?;
        if let Some(port) = screen {
            machine.can_attach(ConsoleKind::Screen)?;
            screen::serve(port, machine.clone(), output).map_err(failed)?;
        }
        Foreground::new(machine, output, self.snapshot_dir.clone()).run(socket, signals)
    }
}
