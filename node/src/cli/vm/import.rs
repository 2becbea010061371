//! `godwit vm import`: creates a VM from the configuration and disks of another hypervisor.

mod copy;
mod hardware;
mod networks;
mod plan;
mod report;
mod settings;
mod source;
mod target;

use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use godwit_client::parse;
use godwit_import::{DiskFormat, Package, Search};
use godwit_proto::api::{Guest, Written};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::signals::Signals;
use godwit_system::size::Size;
use godwit_system::wait::{Watched, ready};
use serde_json::Value;

use self::copy::Copier;
use self::networks::Mapping;
use self::plan::Plan;
use self::source::coded;
use super::start::{start, tell_started};
use crate::cli::common::args::Assignment;
use crate::cli::common::output::Output;
use crate::cli::common::session::Session;
use crate::cli::common::waiting::Wait;

const EXAMPLES: &str = "\
Examples:
  godwit vm import web.xml --disk-dir /var/lib/libvirt/images --net lan --dry-run
  godwit vm import 100.conf --storage local=/var/lib/vz --net vmbr0=lan
  godwit vm import appliance.ova --name app --net default --start";

/// Import a VM from libvirt, Proxmox, or an OVA or OVF
///
/// Copies the disks to new volumes and creates a stopped VM with the same vCPUs, memory, MAC addresses, interface and disk
/// names, UUID, firmware, UEFI variables, TPM, description and limits. The source is never changed, and its VM must be shut down.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(super) struct Import {
    /// libvirt domain XML, Proxmox VM configuration, OVA or OVF; the format is detected by content
    file: PathBuf,
    /// VM name: a-z, 0-9 and dashes [default: derived from the source's name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Attach NICs to a network (name or ID); repeatable. SOURCE is a network or bridge of the source, or a NIC such as
    /// net0; without it, the option applies to all other NICs
    #[arg(
        long = "net",
        visible_alias = "network",
        value_name = "[SOURCE=]NETWORK"
    )]
    nets: Vec<Mapping>,
    /// Read disks from this directory, in addition to that of FILE; repeatable
    #[arg(long = "disk-dir", value_name = "DIR")]
    disk_dirs: Vec<PathBuf>,
    /// Directory of a Proxmox storage or a libvirt pool; repeatable
    #[arg(long = "storage", value_name = "STORAGE=DIR", value_parser = pair::<PathBuf>)]
    storages: Vec<(String, PathBuf)>,
    /// Read the disk with this ID, such as vda or scsi0, from a file or block device; repeatable
    #[arg(long = "disk", value_name = "ID=PATH", value_parser = pair::<PathBuf>)]
    disks: Vec<(String, PathBuf)>,
    /// Override the declared format of a disk: raw, qcow2, vmdk, vdi, vhd or vhdx; repeatable
    #[arg(long = "disk-format", value_name = "ID=FORMAT", value_parser = pair::<DiskFormat>)]
    disk_formats: Vec<(String, DiskFormat)>,
    /// Omit a disk, a CD-ROM, a NIC, uefi-variables or tpm-state; repeatable
    #[arg(long = "skip", value_name = "ID")]
    skipped: Vec<String>,
    /// Import the VM even if it loses something that it may rely on, such as a passthrough device
    #[arg(long)]
    accept_losses: bool,
    /// Number of vCPUs [default: as in the source]
    #[arg(long, visible_alias = "cpus", value_name = "N")]
    vcpus: Option<u32>,
    /// Memory size, in bytes or with a K, M, G or T suffix [default: as in the source, and at least 128M]
    #[arg(long, value_name = "SIZE")]
    memory: Option<Size>,
    #[command(flatten)]
    hardware: hardware::Overrides,
    /// Generate new MAC addresses
    #[arg(long)]
    new_macs: bool,
    /// Generate a new UUID
    #[arg(long)]
    new_uuid: bool,
    /// Pool for the VM's disks (name or ID) [default: the pool named default, or the only pool]
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,
    /// Node for the disks in a local pool, and for --start (name or ID) [default: this node if it can run the VM, otherwise
    /// chosen by the scheduler]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// VM label, which placement rules can match; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE")]
    labels: Vec<Assignment>,
    /// Start the VM after importing it
    #[arg(long)]
    start: bool,
    /// Show the VM, everything that cannot be carried over, and what would prevent the import, without creating anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: Wait,
}

impl Import {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let package = Package::open(&self.file).map_err(|error| {
            coded(&error).causing(format!("cannot import {}", self.file.display()))
        })?;
        let mut plan = Plan::new(session, self, &package)?;
        if self.dry_run {
            return session.done(&report::document(&plan), &report::text(&plan));
        }
        if let Some(last) = plan.problems.pop() {
            for problem in &plan.problems {
                session.output.error(problem);
            }
            return Err(last);
        }
        let target = plan
            .target
            .take()
            .expect("a plan without problems has a target");
        report::warn(session, &plan.losses);

        let signals =
            Signals::install().map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
        let mut copier = Copier::new(session, &plan.request.name, &target, signals);
        let created = copier.create_vm(self, &plan);
        let created = created.map_err(|error| copier.roll_back(&plan, error))?;
        let mut created: Written<Value> = parse(created)?;
        let name = plan.request.name.clone();
        if plan.settings.get("delete_protection").is_some() {
            let protected = session.change(session.client.set_delete_protection(&created.id, true));
            let failed = format!("VM {name} was imported but not protected");
            created = parse(protected.map_err(|error| error.causing(failed))?)?;
        }
        // This unlocks the source.
        drop(plan);
        exit_on_signal(signals, session.output, name.clone());

        if self.start {
            let started = start(session, &created.id, target.named_node, false, false);
            let started = started.map_err(|error| {
                error.causing(format!("VM {name} was imported but not started"))
            })?;
            return tell_started(session, &started, self.wait);
        }
        let guest = session.object::<Guest>(&created)?;
        let line = format!("imported VM {name}; start it with `godwit vm start {name}`");
        session.done(&guest, &line)
    }

    fn search(&self) -> Search {
        Search {
            directories: self.disk_dirs.clone(),
            storages: self.storages.clone(),
            files: self.disks.clone(),
            formats: self.disk_formats.clone(),
        }
    }

    fn skips(&self, id: &str) -> bool {
        self.skipped
            .iter()
            .any(|skipped| skipped.eq_ignore_ascii_case(id))
    }
}

/// The signal handlers cannot be removed, but Ctrl-C must still end the wait for the VM to start.
fn exit_on_signal(signals: Signals, output: Output, name: String) {
    std::thread::spawn(move || {
        if matches!(ready([Watched::readable(&signals)], None), Ok([true])) {
            output.say(&format!(
                "VM {name} was imported; see `godwit vm show {name}`"
            ));
            std::process::exit(ErrorCode::Cancelled.exit_code().into());
        }
    });
}

fn pair<T>(text: &str) -> Result<(String, T), String>
where
    T: FromStr,
    T::Err: ToString,
{
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() && !value.is_empty() => {
            let value = value.parse::<T>().map_err(|error| error.to_string())?;
            Ok((key.to_owned(), value))
        }
        _ => Err("expected a name, an equals sign and a value".into()),
    }
}
