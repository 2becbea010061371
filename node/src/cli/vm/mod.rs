//! `godwit vm`: guests of the cluster.

mod backup_status;
mod control;
mod copy;
mod create;
mod delete;
mod disk;
mod eject;
mod explain;
mod forward;
mod from_image;
mod guest_agent;
mod hardware;
mod import;
mod iso;
mod list;
mod logs;
mod migrate;
pub(super) mod migration;
mod name;
mod new_volumes;
mod nic;
mod os;
mod outcome;
pub(super) mod receipt;
mod rescue;
mod resize;
mod screen;
pub(super) mod selection;
mod set;
mod settings;
mod snapshot;
mod ssh;
pub(super) mod ssh_user;
mod standby;
mod start;
mod status;
mod stop;
mod take_snapshot;
mod tpm;
mod tuning;
mod wait;
mod wait_for_port;
mod watch;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use godwit_client::Channel;
use godwit_proto::api::{Guest, GuestUsage, Processor};
use godwit_proto::codes::CodedError;
use godwit_proto::firmware::Firmware;

use godwit_system::size::bytes;

use self::create::Create;
use self::delete::Delete;
pub(in crate::cli) use self::disk::attach as attach_disk;
use self::eject::Eject;
use self::explain::explained;
use self::forward::Forward;
use self::migrate::{Forecast, Migrate};
use self::name::Name;
use self::screen::Screen;
use self::set::Set;
pub(in crate::cli) use self::snapshot::replace_disks;
use self::ssh::Ssh;
use self::standby::failover;
use self::status::{addresses, nic_addresses, place, port_conflicts, state};
use self::stop::Stop;
use crate::cli::common::console;
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::Listed;
use crate::cli::common::session::{Reach, Session};
use crate::cli::common::table::Facts;
use crate::cli::common::text::{age, labels, names, sign};
use crate::cli::storage::replica_text::{protection, summary};

pub(in crate::cli) use self::selection::Selection;
pub(super) use self::stop::{grace_of, parse_grace};

/// Create, run, migrate and inspect VMs in the cluster
#[derive(Args, Debug)]
pub(super) struct Vm {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
enum Command {
    Create(Box<Create>),
    Import(Box<import::Import>),
    #[command(visible_alias = "ls", alias = "ps")]
    List(list::List),
    /// Show VMs
    #[command(aliases = ["info", "status", "inspect", "dominfo", "domstate"])]
    Show(Selection),
    /// Show all settings of VMs, as of their next start
    Settings(Selection),
    Start(start::Start),
    Stop(Stop),
    #[command(flatten)]
    Controls(control::ControlCommand),
    Wait(wait::WaitFor),
    Set(Box<Set>),
    /// Add, remove, grow and list the disks of a running or stopped VM
    #[command(subcommand)]
    Disk(disk::DiskCommand),
    /// Add, remove and list the NICs of a running or stopped VM
    #[command(subcommand)]
    Nic(nic::NicCommand),
    /// Insert and eject ISO images
    #[command(subcommand)]
    Iso(iso::IsoCommand),
    Eject(Eject),
    #[command(visible_alias = "rm")]
    Delete(Delete),
    /// Attach this terminal to a VM's console; press Ctrl-A x to detach
    #[command(alias = "terminal")]
    Console {
        #[command(flatten)]
        guest: Name,
        /// Use the virtio console instead of the serial port
        #[arg(long)]
        r#virtio: bool,
    },
    Logs(logs::Logs),
    Screen(Screen),
    Ssh(Ssh),
    Forward(Forward),
    #[command(flatten)]
    Access(guest_agent::AccessCommand),
    Migrate(Migrate),
    Forecast(Forecast),
    #[command(flatten)]
    Snapshots(snapshot::SnapshotCommand),
    /// Show which node the scheduler would choose for a VM, and why not the others
    Explain(Selection),
}

impl Vm {
    pub(super) fn execute(&self) -> ExitCode {
        self.reach.run(|session| match &self.command {
            Command::Create(create) => create.run(session),
            Command::Import(import) => import.run(session),
            Command::List(list) => list.run(session),
            Command::Snapshots(command) => command.run(session),
            Command::Show(guests) => guests.show_each(session, |session, guest| {
                session.show(session.client.show(guest), |guest| {
                    facts(guest, &backup_status::agent(session, guest))
                })
            }),
            Command::Settings(guests) => {
                guests.show_each(session, |session, guest| settings::show(session, guest))
            }
            Command::Start(start) => start.run(session),
            Command::Stop(stop) => stop.run(session),
            Command::Controls(command) => command.run(session),
            Command::Wait(wait) => wait.run(session),
            Command::Set(set) => set.run(session),
            Command::Disk(command) => command.run(session),
            Command::Nic(command) => command.run(session),
            Command::Iso(command) => command.run(session),
            Command::Eject(eject) => eject.run(session),
            Command::Delete(delete) => delete.run(session),
            Command::Console { guest, r#virtio } => {
                let channel = match r#virtio {
                    true => Channel::Virtio,
                    false => Channel::Serial,
                };
                let guest = guest.find(session, Purpose::Use)?;
                console::attach(&session.client, &guest, channel)
            }
            Command::Access(command) => command.run(session),
            Command::Logs(logs) => logs.run(session),
            Command::Screen(screen) => screen.run(session, &self.reach),
            Command::Ssh(ssh) => ssh.run(session, &self.reach),
            Command::Forward(forward) => forward.run(session, &self.reach),
            Command::Migrate(migrate) => migrate.run(session),
            Command::Forecast(forecast) => forecast.run(session),
            Command::Explain(guests) => guests.show_each(session, |session, guest| {
                session.show(session.client.explain_guest(guest), explained)
            }),
        })
    }
}

impl Listed for Guest {
    const COLUMNS: &[&str] = &[
        "NAME", "STATE", "NODE", "VCPUS", "MEMORY", "FAILOVER", "AGE", "ADDRESS", "MAC",
    ];

    fn row(&self) -> Vec<String> {
        let macs = Vec::from_iter(self.networks.iter().map(|nic| nic.mac.as_str()));
        vec![
            self.name.clone(),
            state(self),
            place(self),
            self.vcpus.to_string(),
            bytes(self.memory_bytes),
            failover(self),
            age(self.created),
            addresses(self, None),
            macs.join(","),
        ]
    }

    fn rows(guests: &[Self], session: &Session) -> Vec<Vec<String>> {
        // Only the nodes know, and a read of old data must not wait for them.
        let usage = session.live_usage();
        let row = |guest: &Self| {
            let mut row = guest.row();
            let reported = usage.as_ref().and_then(|usage| usage.guests.get(&guest.id));
            row[7] = addresses(guest, reported);
            if reported.is_some_and(|usage| usage.outdated) {
                row[1].push_str(", old version");
            }
            row
        };
        guests.iter().map(row).collect()
    }
}

fn facts(guest: &Guest, agent: &str) -> String {
    let failure = guest.failure.clone().map(CodedError::from);
    let slot = |slot: Option<u8>| slot.map_or_else(String::new, |slot| format!(", slot {slot}"));
    let disks = guest.disks.iter().map(|disk| {
        let mode = match (disk.cdrom, disk.read_only) {
            (true, _) => ", CD-ROM",
            (false, true) => ", read-only",
            (false, false) => "",
        };
        let replicas = disk.replication.as_ref().map_or_else(String::new, |found| {
            format!(", replicas {}", summary(found))
        });
        let bus = disk.bus.map_or_else(String::new, |bus| format!(", {bus}"));
        format!(
            "{}: volume {}{mode}{bus}{}{replicas}",
            disk.id,
            disk.volume.name,
            slot(disk.slot)
        )
    });
    let cards = guest.networks.iter();
    let cards = cards.map(|card| {
        let mut address = nic_addresses(card, guest.usage.as_ref());
        address.push(&card.mac);
        let address = address.join(", ");
        let filters = [
            (card.anti_spoofing, ", anti-spoofing"),
            (card.host_isolation, ", host isolation"),
        ];
        let filters = filters
            .map(|(is_on, name)| if is_on { name } else { "" })
            .concat();
        let name = card.interface_name.as_ref();
        let name = name.map_or_else(String::new, |name| format!(", {name}"));
        format!(
            "{}: network {}, {address}{name}{}{filters}",
            card.id,
            card.network.name,
            slot(card.slot)
        )
    });
    let boot = &guest.boot;
    let firmware = guest.firmware.as_deref();
    let kernel = match (&boot.kernel, firmware) {
        (Some(kernel), _) => kernel,
        (None, Some(_)) => "",
        (None, None) if boot.cmdline.is_none() && !guest.disks.is_empty() => {
            "the OS on its disks, or else the built-in test guest"
        }
        (None, None) => "built-in test guest",
    };
    let (usage, pending) = (guest.usage.as_ref(), guest.pending.as_ref());
    let cpu = sign(&guest.cpu);
    let processor = guest.processor.filter(|kind| *kind != Processor::Kvm);
    let queues = guest.queues.filter(|count| *count > 1);
    let is_outdated = usage.is_some_and(|usage| usage.outdated);
    let facts = settings::add_others(Facts::default().add("name", &guest.name), guest)
        .add("id", &guest.id)
        .add("state", state(guest))
        .add_some("cause", guest.stall.as_ref().map(|stall| &stall.message))
        .add_some("failure", failure)
        .add("failed on", names(&guest.failed_on, ", "))
        .add("node", place(guest))
        .add("vcpus", guest.vcpus.to_string())
        .add_if(cpu != "cluster", "cpu", cpu)
        .add_some("accel", processor.map(Processor::name))
        .add("memory", bytes(guest.memory_bytes))
        .add_some("usage", guest.usage.as_ref().map(uses))
        .add("in guest", hardware::guest_memory(guest))
        .add_some("pending", pending.map(|it| hardware::pending(it, "\n")))
        .add("hardware", hardware::describe(guest))
        .add("machine", crate::cli::common::pc_args::describe(guest.pc))
        .add("uuid", guest.hardware.uuid.as_deref().unwrap_or(""))
        .add("firmware", firmware.map_or("", shown_firmware))
        .add("kernel", kernel)
        .add("initrd", boot.initrd.as_deref().unwrap_or(""))
        .add("cmdline", boot.cmdline.as_deref().unwrap_or(""))
        .add("disks", disks.collect::<Vec<_>>().join("\n"))
        .add("networks", cards.collect::<Vec<_>>().join("\n"))
        .add_some("queues", queues.map(|n| format!("{n} per disk and NIC")))
        .add_some("warning", port_conflicts(guest))
        .add("tuning", tuning::describe(&guest.tuning))
        .add_some("warning", usage.and_then(|it| it.limits_error.as_ref()))
        .add_if(is_outdated, "version", "old; run `godwit cluster upgrade`")
        .add("failover", failover(guest))
        .add("standby", standby::describe(guest))
        .add("protected", protection(guest))
        .add_if(guest.delete_protection, "deletion", "blocked")
        .add("backup", backup_status::describe(guest))
        .add("agent", agent)
        .add("firewall", guest.security_groups.join(", "))
        .add("labels", labels(&guest.labels))
        .add("selector", labels(&guest.node_selector))
        .add("created", guest.created.to_string());
    facts.to_string()
}

fn shown_firmware(firmware: &str) -> &str {
    match Firmware::from(firmware) {
        Firmware::Installed => "UEFI (installed on the node)",
        Firmware::Bios => "BIOS (installed on the node)",
        Firmware::File(_) => firmware,
    }
}

/// The resources that a guest uses now, in one line.
fn uses(usage: &GuestUsage) -> String {
    let mut parts = Vec::new();
    if let Some(permille) = usage.processor_permille {
        parts.push(format!("{:.2} CPUs", f64::from(permille) / 1e3));
    }
    parts.push(format!("{} of memory", bytes(usage.resident_bytes)));
    if let Some(huge) = usage.huge_page_bytes {
        parts.push(format!("{} in huge pages", bytes(huge)));
    }
    if let Some(rate) = usage.dirty_bytes_per_second {
        parts.push(format!("dirty rate {}/s", bytes(rate)));
    }
    parts.join(", ")
}
