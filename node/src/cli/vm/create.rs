//! `godwit vm create`.

use std::str::FromStr;
use std::time::Duration;

use crate::cli::common::error::prefixed;
use crate::cli::common::setting_args::{Declared, GlobalOptions, SettingArgs};
use clap::Args;
use godwit_client::parse;
use godwit_proto::api::{CreateGuest, Guest, NewDisk, NewNetworkCard, Node, Written};
use godwit_proto::cluster::{FeatureLevel, PortMapping};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::settings::Setting;
use serde_json::Value;

use super::explain::explained;
use super::from_image::{self, FromImage};
use super::start::{start, tell_started};
use super::stop::{grace_label, parse_grace};
use super::{new_volumes, os};
use crate::cli::common::args::{parse_slot, parse_switch, split_commas};
use crate::cli::common::session::Session;
use crate::cli::common::waiting::Wait;
use crate::cli::storage::replica_text::report_pending_protection;

const MEMORY_HELP: &str = "Memory size, such as 2G. Without K, M, G or T, it is in bytes [default: 512M, or 1G with --image, --cdrom or --firmware]";

const EXAMPLES: &str = "\
Examples:
  godwit vm create web --image debian-13 --ssh-key ~/.ssh/id_ed25519.pub
  godwit vm create db --image debian-13 --ssh-key key.pub --failover restart
  godwit vm create setup --cdrom debian-13-netinst --disk-size 20G
  godwit vm create test --memory 256M
  godwit vm create web --vcpus 2 --memory 2G --failover restart \\
      --kernel /srv/vmlinuz --initrd /srv/initrd --disk web-root --net lan
  godwit vm create big --memory 512G --dry-run";

/// Create and start a VM
///
/// The scheduler chooses a node. If no node is eligible, the VM is not created, and the command prints the reasons for
/// each node.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, mut_arg("initrd", |option| option.requires("kernel")))]
#[command(mut_arg("memory", |option| option.help(MEMORY_HELP)), global_options_last())]
pub(super) struct Create {
    /// VM name: a-z, 0-9 and dashes
    name: String,
    #[command(flatten)]
    settings: SettingArgs<Self>,
    /// Boot the built-in test guest, even if a disk has an OS
    #[arg(long, conflicts_with_all = ["kernel", "initrd"])]
    payload: bool,
    /// Attach a volume (name or ID) as a disk; repeatable
    #[arg(
        long = "disk",
        value_name = "VOLUME[,id=ID][,readonly][,slot=N][,bus=BUS]"
    )]
    disks: Vec<DiskArg>,
    /// Attach a NIC to a network (name or ID); repeatable. Options: mac=MAC, id=ID, slot=N, name=ens18, anti-spoofing=off, and on NAT
    /// networks ip=ADDRESS and host-isolation=off
    #[arg(
        long = "net",
        visible_alias = "network",
        value_name = "NETWORK[,OPTION...]"
    )]
    nets: Vec<NetArg>,
    /// Forward a host port to the VM (NAT networks only); repeatable. A range is PORT-LAST. HOST is one address, `[::]` for
    /// IPv6, or `nodes` for every node. A single port without a host is stored as a label, and others in the setting `ports`
    #[arg(long = "publish", value_name = "[HOST:]PORT[:GUEST-PORT][/udp]")]
    published: Vec<PortMapping>,
    /// Add a channel for qemu-guest-agent, which freezes file systems for snapshots and backups, reports addresses and
    /// shuts the VM down [default with --image]
    #[arg(long)]
    guest_agent: bool,
    /// Omit the channel for qemu-guest-agent, which a VM from an image gets by default
    #[arg(long, conflicts_with = "guest_agent")]
    no_guest_agent: bool,
    /// Omit the virtio entropy device
    #[arg(long)]
    no_rng: bool,
    /// Number of replicas for each of the VM's local disks, 1 to 3 [default: 1 for new disks; at least 2 with failover]
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,
    /// Time allowed for a graceful shutdown before the VM is forced off, on `vm stop` or host shutdown; stored as the
    /// stop-grace label [default: 30]
    #[arg(long, value_name = "SECONDS", value_parser = parse_grace)]
    stop_grace: Option<Duration>,
    /// Node to start the VM on (name or ID) [default: chosen by the scheduler]
    #[arg(long, value_name = "NODE", conflicts_with = "no_start")]
    node: Option<String>,
    /// Create the VM without starting it
    #[arg(long)]
    no_start: bool,
    /// Start the VM even if this uses capacity reserved for failover (N+1)
    #[arg(long)]
    force: bool,
    /// If the VM fits nowhere, migrate a few other VMs so that it does
    #[arg(long, conflicts_with_all = ["no_start", "dry_run"])]
    make_room: bool,
    /// Validate the VM, and show which node the scheduler would choose, and why not the others, without creating the VM
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    from_image: FromImage,
    #[command(flatten)]
    wait: Wait,
}

impl Declared for Create {
    const CREATES: bool = true;

    fn settings() -> impl Iterator<Item = &'static Setting> {
        // Their released options take no value, or need none.
        Setting::of_vms().filter(|one| !matches!(one.name, "firmware" | "guest_agent" | "rng"))
    }
}

impl Create {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let mut request = self.request()?;
        request.node = session.find_given::<Node>(request.node.as_deref())?;
        let images = self.from_image.find(session, &mut request)?;
        if self.from_image.has_image() && !self.no_guest_agent {
            request.guest_agent |= session.feature_level()? >= FeatureLevel::COMMITTED;
        }
        self.explain_boot_source(session);
        self.from_image.check_replicas(session, &request)?;
        if self.dry_run {
            self.from_image.check_volumes(session, &images)?;
            let document = session.client.explain_new_guest(&request).raw().wait()?;
            let rehearsed = session.rehearse(|session| {
                self.from_image
                    .make_volumes(session, &mut request, images)?;
                session
                    .change(session.client.create(&request).force(self.force))
                    .map(drop)
            });
            // The explanation says why no node fits.
            if let Err(error) = rehearsed
                && (error.code() != ErrorCode::Unschedulable || !document["chosen"].is_null())
            {
                return Err(error);
            }
            return session.write(document, explained);
        }
        let volumes = self
            .from_image
            .make_volumes(session, &mut request, images)?;
        // Capacity can be freed only for a VM that exists.
        let node = request.node.take_if(|_| self.make_room);
        request.start &= !self.make_room;
        let made = session.change(session.client.create(&request).force(self.force));
        let mut made: Written<Value> =
            parse(made.inspect_err(|_| new_volumes::delete(session, &volumes))?)?;
        if self.settings.values.get("delete_protection") == Some(&true.into()) {
            let protected = session.change(session.client.set_delete_protection(&made.id, true));
            let failed = format!("VM {} was created but not protected", self.name);
            made = parse(protected.map_err(|error| error.causing(failed))?)?;
        }
        if self.make_room {
            let context = format!("VM {} was created but not started", self.name);
            let started = start(session, &self.name, node, self.force, true);
            made = started.map_err(|error| prefixed(&context, error))?;
        }
        if !self.no_start {
            tell_started(session, &made, self.wait)?;
            self.from_image.tell_of_cdrom(session, &self.name);
            return Ok(());
        }
        let guest = session.object::<Guest>(&made)?;
        report_pending_protection(session, &guest);
        session.done(&guest, &format!("created VM {}", guest.name))
    }

    /// Reports that the test guest may run, because a user who attaches disks may expect an OS.
    fn explain_boot_source(&self, session: &Session) {
        let is_explicit =
            self.is_given("boot.kernel") || self.payload || self.from_image.is_given();
        if is_explicit || self.disks.is_empty() {
            return;
        }
        let source = match self.is_given("boot.cmdline") {
            true => {
                "the built-in test guest because of --cmdline; add `--kernel disk` to boot from its first disk"
            }
            false => "the OS on its disks, or the built-in test guest if none is found",
        };
        session.say(&format!("VM {} boots {source}", self.name));
    }

    fn is_given(&self, setting: &str) -> bool {
        self.settings.values.get(setting).is_some()
    }

    fn request(&self) -> Result<CreateGuest, CodedError> {
        let mut request = CreateGuest {
            disks: self.disks.iter().map(|disk| disk.0.clone()).collect(),
            networks: self.nets.iter().map(|net| net.0.clone()).collect(),
            guest_agent: self.guest_agent,
            rng: !self.no_rng,
            replicas: self.replicas,
            start: !self.no_start,
            node: self.node.clone(),
            ..CreateGuest::new(&self.name)
        };
        if self.from_image.os.is_windows() {
            (request.vcpus, request.memory_bytes) = (2, os::WINDOWS_MEMORY);
        } else if self.from_image.is_given() {
            request.memory_bytes = from_image::MEMORY;
        }
        // Any command line, even an empty one, keeps the VM from searching its disks for an OS.
        request.boot.cmdline = (self.payload && !self.disks.is_empty()).then(String::new);
        let mut values = self.settings.values.clone();
        let unlabeled = self
            .published
            .iter()
            .filter(|port| port.as_label().is_none());
        let listed = values
            .get("ports")
            .and_then(|list| list.as_str())
            .map(String::from);
        let list = Vec::from_iter(listed.into_iter().chain(unlabeled.map(ToString::to_string)));
        values.insert("ports", list.join(",").into());
        let mut request = request.with_settings(&values)?;
        let ports = self
            .published
            .iter()
            .filter_map(|port| Some(port.as_label()?.label()));
        request
            .labels
            .extend(ports.chain(self.stop_grace.map(grace_label)));
        Ok(request)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct DiskArg(NewDisk);

impl FromStr for DiskArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = split_commas(text).into_iter();
        let volume = parts.next().filter(|volume| !volume.is_empty());
        let mut disk = NewDisk::new(volume.ok_or("the volume is missing")?);
        for part in parts {
            match part.split_once('=').unwrap_or((&part, "")) {
                ("id", id) => disk.id = Some(id.into()),
                ("bus", bus) => disk.bus = Some(bus.parse()?),
                ("readonly", "") => disk.read_only = true,
                ("slot", slot) => disk.slot = Some(parse_slot(slot)?),
                _ => {
                    return Err(format!(
                        "unknown option {part:?}; use id=ID, readonly, slot=N or bus=virtio|scsi|nvme"
                    ));
                }
            }
        }
        Ok(Self(disk))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NetArg(pub(super) NewNetworkCard);

impl FromStr for NetArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = split_commas(text).into_iter();
        let network = parts.next().filter(|network| !network.is_empty());
        let mut card = NewNetworkCard {
            network: network.ok_or("the network is missing")?,
            ..NewNetworkCard::default()
        };
        for part in parts {
            match part.split_once('=').unwrap_or((&part, "")) {
                ("id", id) => card.id = Some(id.into()),
                ("ip", address) => card.address = Some(address.into()),
                ("anti-spoofing", value) => card.anti_spoofing = Some(parse_switch(value)?),
                ("host-isolation", value) => card.host_isolation = Some(parse_switch(value)?),
                ("name", name) => card.interface_name = Some(name.into()),
                ("mac", mac) => card.mac = Some(mac.into()),
                ("slot", slot) => card.slot = Some(parse_slot(slot)?),
                _ => {
                    return Err(format!(
                        "unknown option {part:?}; use ip=ADDRESS, mac=MAC, id=ID, slot=N, name=ens18, anti-spoofing=on|off or host-isolation=on|off"
                    ));
                }
            }
        }
        Ok(Self(card))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_a_volume_and_options() {
        let disk: DiskArg = "root,id=boot,readonly".parse().unwrap();
        assert_eq!(
            (disk.0.volume.as_str(), disk.0.id.as_deref()),
            ("root", Some("boot"))
        );
        assert!(disk.0.read_only);
        for text in ["", ",readonly", "root,direct", "root,readonly=1"] {
            assert!(text.parse::<DiskArg>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_card_is_a_network_and_options() {
        let card: NetArg = "lan,mac=52:54:00:12:34:56".parse().unwrap();
        assert_eq!(card.0.network, "lan");
        assert_eq!(card.0.mac.as_deref(), Some("52:54:00:12:34:56"));
        for text in ["", "lan,queues=2"] {
            assert!(text.parse::<NetArg>().is_err(), "{text:?}");
        }
    }
}
