//! Options that describe a guest.

use std::io::IsTerminal;
use std::str::FromStr;

use clap::{Args, ValueEnum};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::{Connection, DeviceKind, DiskBus, InterfaceName, Queues, Requested};
use godwit_proto::guest::{
    BootSpec, DiskSpec, GuestSpec, HugePages, Kernel, MemorySpec, NetSpec, SerialSpec,
};
use godwit_proto::hardware::HardwareOptions;
use godwit_proto::id::GuestId;
use godwit_vmm::devices::virtio::is_multiqueue_tap;

use godwit_image::disk_format;
use godwit_system::size::Size;

use crate::cli::common::args::{Assignment, one_line, parse_queues, parse_slot, split_commas};
use crate::cli::common::pc_args::PcArgs;

/// The memory of a guest for which no size is given, in bytes.
const MEMORY: u64 = 512 << 20;

/// Options that describe a guest.
#[derive(Args, Clone, Debug)]
pub(crate) struct GuestArgs {
    /// Kernel: an x86-64 ELF (PVH or 64-bit Linux entry point) or a bzImage [default: the OS on the disks; the built-in
    /// test guest if they have none, or with --cmdline]
    #[arg(long, value_name = "FILE")]
    kernel: Option<String>,
    /// Initrd for the kernel
    #[arg(long, value_name = "FILE")]
    initrd: Option<String>,
    /// Kernel command line [default: `console=ttyS0 panic=-1` with --kernel, otherwise empty]
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, value_parser = one_line)]
    cmdline: Option<String>,
    /// Attach a raw image or block device as a disk; repeatable. Write a comma in PATH as `,,`. With format=raw, the
    /// file is used as is, even if its header looks like another image format. slot=N selects the PCI slot
    #[arg(
        long = "disk",
        value_name = "PATH[,id=ID][,readonly][,discard][,direct][,format=raw][,slot=N][,bus=virtio|scsi|nvme]"
    )]
    disks: Vec<DiskArg>,
    /// Attach a NIC backed by a tap interface; repeatable. slot=N selects the PCI slot, and name=NAME the name that a
    /// Linux guest derives, such as ens18
    #[arg(
        long = "net",
        value_name = "tap=NAME[,mac=MAC][,id=ID][,queues=N][,offload=off][,slot=N][,name=NAME]"
    )]
    nets: Vec<NetArg>,
    /// Queues per disk and queue pairs per NIC: 1 to 16, or auto for one per vCPU, up to 8. With auto, a NIC has one pair
    /// unless its tap was created with multi_queue [default: 1]
    #[arg(long, value_name = "N", value_parser = parse_queues)]
    queues: Option<u16>,
    /// Number of vCPUs, 1 to 64
    #[arg(long, value_name = "N", default_value_t = 1)]
    cpus: u32,
    /// Memory size, 16M to 1T. Without K, M, G or T, it is in bytes [default: 512M, or 1G with an image]
    #[arg(long, value_name = "SIZE")]
    memory: Option<Size>,
    /// Type of host pages backing guest memory
    #[arg(long, value_enum, default_value_t = HugePagesArg::Transparent, value_name = "KIND")]
    huge_pages: HugePagesArg,
    /// CPU profile presented to the guest: host, x86-64-v2, x86-64-v3, x86-64-v4, or baseline:TEXT
    #[arg(long, value_name = "PROFILE", default_value = "host")]
    cpu_profile: String,
    /// VM name
    #[arg(long, value_name = "NAME", default_value = "guest")]
    name: String,
    /// System UUID that the guest reads from SMBIOS [default: random]
    #[arg(long, value_name = "UUID")]
    uuid: Option<GuestId>,
    /// Backend of the first serial port: stdio, null, file:PATH or socket:PATH
    #[arg(long, value_name = "BACKEND", default_value = "stdio")]
    serial: SerialArg,
    /// Add a virtio console with this backend: stdio, null, file:PATH or socket:PATH
    #[arg(long, value_name = "BACKEND")]
    console: Option<SerialArg>,
    /// Omit the virtio entropy device
    #[arg(long)]
    no_rng: bool,
    /// Controller of the CD-ROM drives
    #[arg(long, value_name = "virtio|sata", default_value_t)]
    cdrom_bus: DiskBus,
    #[command(flatten)]
    pc: PcArgs,
}

impl GuestArgs {
    /// Refuses images for other programs. An archive may be on a disk on purpose, so it is only named to a person at a terminal:
    /// scripts may read each line of stderr.
    pub(crate) fn check_disks(&self) -> Result<(), CodedError> {
        for disk in self.disks.iter().filter(|disk| !disk.is_raw) {
            let path = disk.path.as_ref();
            disk_format::check_used(path)?;
            if let Err(error) = disk_format::check(path)
                && std::io::stderr().is_terminal()
            {
                eprintln!("godwit: warning: {error}");
            }
        }
        Ok(())
    }

    /// Whether the size of the guest's memory is given.
    pub(crate) const fn has_memory(&self) -> bool {
        self.memory.is_some()
    }

    /// The guest as asked for. Devices without an id get `disk0`, `net0` and so on.
    pub(crate) fn spec(&self) -> GuestSpec {
        let kernel = self.kernel.clone().map_or(Kernel::BuiltIn, Kernel::File);
        let disks = (0..).zip(&self.disks);
        let nets = (0..).zip(&self.nets);
        GuestSpec {
            name: self.name.clone(),
            vcpus: self.cpus,
            memory: MemorySpec {
                size_bytes: self.memory.map_or(MEMORY, |size| size.0),
                huge_pages: self.huge_pages.into(),
            },
            cpu_profile: self.cpu_profile.clone(),
            boot: BootSpec {
                kernel,
                initrd: self.initrd.clone(),
                cmdline: self.cmdline.clone(),
            },
            serial: self.serial.0.clone(),
            disks: disks.map(|(index, disk)| disk.spec(index)).collect(),
            nets: nets.map(|(index, net)| net.spec(index)).collect(),
            rng: !self.no_rng,
            console: self.console.as_ref().map(|end| end.0.clone()),
            slots: Default::default(),
            uuid: self.uuid,
            fallback_firmware: godwit_system::firmware::fallback(),
            guest_agent: false,
            hardware: HardwareOptions {
                pc: self.pc.request().over(Default::default()),
                ..HardwareOptions::default()
            },
        }
    }

    /// Applies `--queues`, once `spec` has all of its devices. A NIC's own `queues=` takes precedence.
    pub(crate) fn assign_queues(&self, spec: &mut GuestSpec) {
        // The command line is all that defines a standalone VM, so the same one must keep giving the same devices.
        let queues = self.queues.map_or(Queues::default(), Queues::requested);
        let count = queues.count(spec.vcpus);
        for disk in &mut spec.disks {
            disk.set_queue_count(count);
        }
        for (net, arg) in spec.nets.iter_mut().zip(&self.nets) {
            // A missing tap is created with one queue by default, because only then does the kernel keep a second VM off it.
            if arg.queues.is_none()
                && count > 1
                && (queues != Queues::PerVcpu || is_multiqueue_tap(&net.tap))
            {
                net.queue_pairs = count;
            }
        }
    }

    /// Applies the slots, buses and interface names, once `spec` has all of its devices.
    pub(crate) fn assign_slots(&self, spec: &mut GuestSpec) -> Result<(), CodedError> {
        let own = self.spec();
        let disks = own.disks.iter().zip(&self.disks);
        let disks = disks.map(|(disk, arg)| (&disk.id, arg.slot, Connection::on(arg.bus)));
        let nets = own.nets.iter().zip(&self.nets);
        let named = |name| Connection {
            name,
            ..Connection::default()
        };
        let nets = nets.map(|(net, arg)| (&net.id, arg.slot, named(arg.name)));
        let all = spec.device_set().implied().unwrap_or_default();
        let cdroms = all.iter().filter(|device| device.kind == DeviceKind::Cdrom);
        let cdroms = cdroms.map(|cdrom| (&cdrom.id, None, Connection::on(self.cdrom_bus)));
        let requested = disks
            .chain(nets)
            .chain(cdroms)
            .map(|(id, slot, connection)| Requested {
                id,
                slot,
                connection,
            });
        let slots = spec.device_set().arrange(&Vec::from_iter(requested));
        spec.slots =
            slots.map_err(|error| CodedError::from_error(ErrorCode::ConfigInvalid, &error))?;
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum HugePagesArg {
    /// 4 KiB pages
    None,
    /// Transparent 2 MiB huge pages, when available
    Transparent,
    /// 2 MiB huge pages reserved on the host
    #[value(name = "2m")]
    Huge2M,
}

impl From<HugePagesArg> for HugePages {
    fn from(arg: HugePagesArg) -> Self {
        match arg {
            HugePagesArg::None => Self::None,
            HugePagesArg::Transparent => Self::Transparent,
            HugePagesArg::Huge2M => Self::Huge2M,
        }
    }
}

/// The host's end of a serial port or console.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SerialArg(pub(crate) SerialSpec);

impl FromStr for SerialArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(Self(match text.split_once(':') {
            None if text == "stdio" => SerialSpec::Stdio,
            None if text == "null" => SerialSpec::Null,
            Some(("file", path)) if !path.is_empty() => SerialSpec::File(path.into()),
            Some(("socket", path)) if !path.is_empty() => SerialSpec::Socket(path.into()),
            _ => return Err("use stdio, null, file:PATH or socket:PATH".into()),
        }))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct DiskArg {
    path: String,
    id: Option<String>,
    read_only: bool,
    discard: bool,
    direct: bool,
    /// Whatever it looks like.
    is_raw: bool,
    bus: DiskBus,
    slot: Option<u8>,
}

impl DiskArg {
    fn spec(&self, index: usize) -> DiskSpec {
        DiskSpec {
            id: self.id.clone().unwrap_or_else(|| format!("disk{index}")),
            path: self.path.clone(),
            read_only: self.read_only,
            discard: self.discard,
            direct: self.direct,
            queues: None,
        }
    }
}

impl FromStr for DiskArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = split_commas(text).into_iter();
        let path = parts.next().filter(|path| !path.is_empty());
        let mut disk = Self {
            path: path.ok_or("the path is missing")?,
            id: None,
            read_only: false,
            discard: false,
            direct: false,
            is_raw: false,
            bus: DiskBus::Virtio,
            slot: None,
        };
        for part in parts {
            match part.split_once('=').unwrap_or((&part, "")) {
                ("id", id) => disk.id = Some(id.into()),
                ("readonly", "") => disk.read_only = true,
                ("discard", "") => disk.discard = true,
                ("bus", bus) => disk.bus = bus.parse()?,
                ("direct", "") => disk.direct = true,
                ("format", "raw") => disk.is_raw = true,
                ("slot", slot) => disk.slot = Some(parse_slot(slot)?),
                _ => {
                    return Err(format!(
                        "invalid option {part:?}; use id=ID, readonly, discard, direct, format=raw, slot=N or bus=BUS"
                    ));
                }
            }
        }
        Ok(disk)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct NetArg {
    tap: String,
    id: Option<String>,
    mac: Option<[u8; 6]>,
    queues: Option<u16>,
    offload: bool,
    name: Option<InterfaceName>,
    slot: Option<u8>,
}

impl NetArg {
    fn spec(&self, index: usize) -> NetSpec {
        NetSpec {
            id: self.id.clone().unwrap_or_else(|| format!("net{index}")),
            tap: self.tap.clone(),
            mac: self.mac,
            queue_pairs: self.queues.unwrap_or(1),
            offload: self.offload,
        }
    }
}

impl FromStr for NetArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut net = Self {
            tap: String::new(),
            id: None,
            mac: None,
            queues: None,
            offload: true,
            name: None,
            slot: None,
        };
        for part in split_commas(text) {
            match part.split_once('=').unwrap_or((&part, "")) {
                ("name", name) => net.name = Some(name.parse()?),
                ("tap", tap) => net.tap = tap.into(),
                ("id", id) => net.id = Some(id.into()),
                ("mac", mac) => net.mac = Some(parse_mac(mac)?),
                ("queues", count) => {
                    let bad = |_| format!("{count:?} is not a valid queue count");
                    net.queues = Some(count.parse().map_err(bad)?);
                }
                ("offload", "on") => net.offload = true,
                ("offload", "off") => net.offload = false,
                ("slot", slot) => net.slot = Some(parse_slot(slot)?),
                _ => {
                    return Err(format!(
                        "invalid option {part:?}; use tap=NAME, mac=MAC, id=ID, queues=N, offload=on|off, slot=N or name=NAME"
                    ));
                }
            }
        }
        match net.tap.is_empty() {
            true => Err("the tap device is missing; use tap=NAME".into()),
            false => Ok(net),
        }
    }
}

fn parse_mac(text: &str) -> Result<[u8; 6], String> {
    let byte = |part: &str| match part.len() {
        2 => u8::from_str_radix(part, 16).ok(),
        _ => None,
    };
    let bytes: Option<Vec<u8>> = text.split(':').map(byte).collect();
    bytes
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or_else(|| {
            format!("{text:?} is not a valid MAC address; use the form 52:54:00:12:34:56")
        })
}

/// Refuses files that are to take the place of a guest's disks, `ID=PATH`, and that it could not read.
pub(crate) fn check_replaced(disks: &[Assignment]) -> Result<(), CodedError> {
    let mut disks = disks.iter();
    disks.try_for_each(|disk| disk_format::check_used(disk.value.as_ref()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        guest: GuestArgs,
    }

    #[test]
    fn a_standalone_vm_has_one_queue_unless_an_option_sets_more() {
        for (options, disk, pairs) in [
            ("--cpus 4", None, 1),
            ("--cpus 4 --queues auto", Some(4), 1),
            ("--cpus 64 --queues auto", Some(8), 1),
            ("--cpus 4 --queues 1", None, 1),
            ("--queues 16", Some(16), 16),
        ] {
            let text = format!("run --disk a --net tap=gw-missing --net tap=b,queues=3 {options}");
            let args = Line::try_parse_from(text.split(' ')).unwrap().guest;
            let mut spec = args.spec();
            args.assign_queues(&mut spec);
            assert_eq!(spec.disks[0].queues, disk, "{options}");
            assert_eq!(spec.nets[0].queue_pairs, pairs, "{options}");
            assert_eq!(spec.nets[1].queue_pairs, 3);
        }
        for text in ["0", "17", "many"] {
            assert!(parse_queues(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_disk_is_a_path_and_options() {
        let disk: DiskArg = "a,,b.img,id=root,readonly,direct".parse().unwrap();
        assert_eq!(
            (disk.path.as_str(), disk.id.as_deref()),
            ("a,b.img", Some("root"))
        );
        assert!(disk.read_only && disk.direct && !disk.discard);
        for text in [
            "",
            ",readonly",
            "a,readonly=1",
            "a,cache=none",
            "a,",
            "a,slot=x",
        ] {
            assert!(text.parse::<DiskArg>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_network_card_names_its_tap() {
        let text = "tap=tap0,mac=52:54:00:12:34:56,queues=2,offload=off";
        let net: NetArg = text.parse().unwrap();
        assert_eq!(net.mac, Some([0x52, 0x54, 0, 0x12, 0x34, 0x56]));
        assert_eq!(
            (net.tap.as_str(), net.queues, net.offload),
            ("tap0", Some(2), false)
        );
        for text in [
            "",
            "mac=52:54:00:12:34:56",
            "tap=t,mac=1:2",
            "tap=t,queues=-1",
            "tap0",
        ] {
            assert!(text.parse::<NetArg>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_disk_is_looked_at_unless_it_is_said_to_be_raw() {
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("image.qcow2");
        std::fs::write(&image, b"QFI\xfb").unwrap();
        let image = image.to_str().unwrap();
        let archive = dir.path().join("data.tar");
        std::fs::write(&archive, [&[0; 257][..], b"ustar\0", &[0; 761]].concat()).unwrap();
        let archive = archive.to_str().unwrap();
        let check = |disk: &str| {
            let line = Line::try_parse_from(["guest", "--disk", disk]).unwrap();
            line.guest.check_disks()
        };
        let error = check(image).unwrap_err().to_string();
        assert!(error.contains("qcow2 format"), "{error}");
        check(archive).unwrap();
        check(&format!("{image},format=raw")).unwrap();
        assert!(format!("{image},format=qcow2").parse::<DiskArg>().is_err());
        // A guest may have written the archive there.
        let replaced: Assignment = format!("root={archive}").parse().unwrap();
        check_replaced(&[replaced]).unwrap();
    }

    #[test]
    fn a_command_line_from_a_file_is_one_line() {
        for (text, line) in [
            (" root=/dev/vda1  quiet", " root=/dev/vda1  quiet"),
            ("\u{feff}root=/dev/vda1\r\n", "root=/dev/vda1"),
            ("root=/dev/vda1\r\n  quiet\r\n\r\n", "root=/dev/vda1 quiet"),
        ] {
            assert_eq!(one_line(text).unwrap(), line);
        }
    }

    #[test]
    fn a_serial_port_leads_somewhere() {
        let file: SerialArg = "file:/tmp/a:b".parse().unwrap();
        assert_eq!(file.0, SerialSpec::File("/tmp/a:b".into()));
        for text in ["", "file:", "socket", "pty"] {
            assert!(text.parse::<SerialArg>().is_err(), "{text:?}");
        }
    }
}
