//! How a disk or a NIC is connected, which determines its driver and its name in the guest.

use std::fmt;
use std::str::FromStr;

use rkyv::{Archive, Deserialize, Serialize};

use super::DeviceKind;

/// How a device is connected to its PCI slot. The default is a virtio device in the slot itself.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Connection {
    /// The controller of a disk or a CD-ROM drive. Each has its own.
    pub bus: DiskBus,
    /// The name that a Linux guest must derive for a NIC.
    pub name: Option<InterfaceName>,
}

impl Connection {
    /// That of a disk or a CD-ROM drive.
    #[must_use]
    pub const fn on(bus: DiskBus) -> Self {
        Self { bus, name: None }
    }

    /// Whether a device can be added to a running VM, and removed from it.
    #[must_use]
    pub fn is_hot_pluggable(self) -> bool {
        self.name.is_none() && self.bus != DiskBus::Sata
    }

    /// Why a device cannot be connected in this way.
    pub(super) const fn conflict(self, kind: DeviceKind, is_pc: bool) -> Option<&'static str> {
        use DeviceKind::{Cdrom, Disk, Nic};
        match (kind, self.bus, self.name) {
            (_, DiskBus::Virtio, None) | (Disk, DiskBus::Scsi | DiskBus::Nvme, None) => None,
            (Cdrom, DiskBus::Sata, None) | (Nic, DiskBus::Virtio, Some(_)) => match is_pc {
                true => None,
                false => Some("SATA and interface names need --machine pc"),
            },
            (Cdrom, ..) => Some("the bus of a CD-ROM drive must be virtio or sata"),
            (Disk, ..) => Some("the bus of a disk must be virtio, scsi or nvme"),
            _ => Some("only disks have a bus, and only NICs have an interface name"),
        }
    }
}

/// Where a user wants a disk or a NIC.
#[derive(Clone, Copy, Debug)]
pub struct Requested<'a> {
    /// The device.
    pub id: &'a str,
    /// Its slot, or `None` for any.
    pub slot: Option<u8>,
    /// Its connection.
    pub connection: Connection,
}

impl Requested<'_> {
    /// Whether it asks for anything but the defaults.
    #[must_use]
    pub fn is_specific(&self) -> bool {
        self.slot.is_some() || self.connection != Connection::default()
    }
}

keywords! {
    /// The controller of a disk or a CD-ROM drive.
    #[derive(Default)]
    pub enum DiskBus {
        /// virtio-blk for a disk (`vda`), and virtio-scsi for a CD-ROM drive.
        #[default]
        Virtio = "virtio",
        /// virtio-scsi (`sda`). Disks only.
        Scsi = "scsi",
        /// NVMe (`nvme0n1`). Disks only.
        Nvme = "nvme",
        /// AHCI. CD-ROM drives only.
        Sata = "sata",
    }
}

/// A name that udev derives from a NIC's place in the machine; see `systemd.net-naming-scheme(7)`.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterfaceName {
    /// `ens18`: the ACPI slot number.
    Slot(u16),
    /// `enp1s0`: the PCI address, without a slot number.
    Path {
        /// The bus.
        bus: u8,
        /// The device on it.
        device: u8,
    },
}

impl fmt::Display for InterfaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slot(number) => write!(f, "ens{number}"),
            Self::Path { bus, device } => write!(f, "enp{bus}s{device}"),
        }
    }
}

impl FromStr for InterfaceName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let slot = || Some(Self::Slot(text.strip_prefix("ens")?.parse().ok()?));
        let path = || {
            let (bus, device) = text.strip_prefix("enp")?.split_once('s')?;
            let (bus, device) = (bus.parse().ok()?, device.parse().ok()?);
            Some(Self::Path { bus, device })
        };
        slot()
            .or_else(path)
            .filter(|name| name.to_string() == text)
            .ok_or_else(|| format!("{text:?} is not an interface name like ens18 or enp1s0"))
    }
}
