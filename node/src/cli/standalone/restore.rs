//! `godwit restore`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use godwit_proto::codes::CodedError;
use godwit_proto::process::{DiskOverride, NetOverride, Overrides};
use godwit_vmm::guest::RestoreOptions;

use super::guest_args::{SerialArg, check_replaced};
use super::run::{ForegroundArgs, KEYS};
use crate::cli::common::args::Assignment;

const EXAMPLES: &str = "\
Examples:
  godwit restore snaps/0001
  godwit restore snaps/0001 --eager --disk disk0=/srv/copy.img --serial file:guest.log

A snapshot does not include disk contents. The disks must be in the same state as
when the snapshot was taken. See `godwit --help` for exit codes.";

/// Resume a VM from a snapshot
#[derive(Args, Debug)]
#[command(after_help = format!("{KEYS}\n\n{EXAMPLES}"))]
pub(crate) struct Restore {
    /// Snapshot directory
    dir: PathBuf,
    #[command(flatten)]
    options: RestoreArgs,
    #[command(flatten)]
    foreground: ForegroundArgs,
}

impl Restore {
    pub(crate) fn execute(&self) -> ExitCode {
        let options = RestoreOptions {
            lazy: self.options.lazy(),
            overrides: self.options.overrides(),
            keep_time: self.options.keep_time,
            ignore_cpu_features: self.options.ignore_cpu_features,
        };
        self.foreground.execute(None, |machine, _signals| {
            self.options.check_disks()?;
            machine.restore(&self.dir, &options)?;
            self.foreground.announce_processor("")
        })
    }
}

/// Options of a restore.
#[derive(Args, Clone, Debug)]
pub(crate) struct RestoreArgs {
    /// Start the VM immediately and load memory on demand [default]
    #[arg(long, conflicts_with = "eager")]
    lazy: bool,
    /// Load and verify all memory before starting the VM
    #[arg(long)]
    eager: bool,
    /// Resume guest clocks from the time of the snapshot instead of advancing them to the current time
    #[arg(long)]
    keep_time: bool,
    /// Resume the VM even if this host's CPU lacks features that it has seen. The guest crashes if it uses one
    #[arg(long)]
    ignore_cpu_features: bool,
    /// Override the path of a disk; repeatable
    #[arg(long = "disk", value_name = "ID=PATH")]
    disks: Vec<Assignment>,
    /// Override the tap interface of a NIC; repeatable
    #[arg(long = "net", value_name = "ID=TAP")]
    nets: Vec<Assignment>,
    /// Override the serial port backend: stdio, null, file:PATH or socket:PATH
    #[arg(long, value_name = "BACKEND")]
    serial: Option<SerialArg>,
    /// Override the virtio console backend: stdio, null, file:PATH or socket:PATH
    #[arg(long, value_name = "BACKEND")]
    console: Option<SerialArg>,
}

impl RestoreArgs {
    pub(crate) fn lazy(&self) -> bool {
        !self.eager
    }

    /// Refuses disks that the guest could not read.
    pub(crate) fn check_disks(&self) -> Result<(), CodedError> {
        check_replaced(&self.disks)
    }

    pub(crate) fn overrides(&self) -> Overrides {
        Overrides {
            disks: self.disks.iter().map(disk_override).collect(),
            nets: self.nets.iter().map(net_override).collect(),
            serial: self.serial.as_ref().map(|end| end.0.clone()),
            console: self.console.as_ref().map(|end| end.0.clone()),
        }
    }
}

pub(super) fn disk_override(disk: &Assignment) -> DiskOverride {
    DiskOverride {
        id: disk.id.clone(),
        path: disk.value.clone(),
    }
}

pub(super) fn net_override(net: &Assignment) -> NetOverride {
    NetOverride {
        id: net.id.clone(),
        tap: net.value.clone(),
    }
}
