//! A VM's PCI devices and their slots.
//!
//! Guests derive names such as `enp0s4` from slots, so a device must keep its slot for as long as it exists. A VM's
//! configuration determines which devices it has (a [`DeviceSet`]) and stores where they are ([`Slots`]). Readers use
//! [`GuestSpec::devices`] or [`GuestTemplate::devices`], which combine the two into a valid [`DeviceList`]. A device's
//! backend, such as a file or a tap, is found by the device's ID.

mod connection;
mod names;
mod queues;

use std::ops::Deref;

use rkyv::{Archive, Deserialize, Serialize};

use crate::api;
use crate::cluster::GuestTemplate;
use crate::field::{self, Required};
use crate::guest::{DiskSpec, GuestSpec};

pub use connection::{Connection, DiskBus, InterfaceName, Requested};
pub use queues::Queues;

/// The last slot of a PCI bus. Slot 0 is the host bridge.
const LAST_SLOT: u8 = 31;
/// A Q35 has its LPC bridge in slot 31.
const LAST_Q35_SLOT: u8 = 30;
/// The last slot that can be hot plugged. The pointer stays in the next one, so that no added device displaces it.
pub const LAST_HOT_PLUG_SLOT: u8 = 29;

/// A PCI device of a VM.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// Its slot on bus 0.
    pub slot: u8,
    /// What the guest sees.
    pub kind: DeviceKind,
    /// The ID of a disk or NIC, or the fixed name of any other device. A disk may have such a name too.
    pub id: String,
    /// How a disk or a NIC is connected to the slot.
    #[rkyv(with = Required<{ field::name("device.connect") }, 4>)]
    pub connection: Connection,
}

impl Device {
    /// The request for the same connection in any slot.
    #[must_use]
    pub fn in_any_slot(&self) -> Requested<'_> {
        Requested {
            id: &self.id,
            slot: None,
            connection: self.connection,
        }
    }
}

/// The kind of a device.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceKind {
    /// A block device.
    Disk,
    /// A SCSI host with a CD-ROM drive. Without firmware, a CD-ROM is a read-only [`DeviceKind::Disk`].
    Cdrom,
    /// A network interface.
    Nic,
    /// The entropy device.
    Rng,
    /// The virtio console.
    Console,
    /// The pointing device of a VM with a screen.
    Pointer,
    /// The virtio-serial port of the guest agent.
    GuestAgent,
    /// The memory balloon.
    Balloon,
    /// The device that adds and removes memory. Its slot stays empty while the VM has no room to grow.
    Memory,
}

impl DeviceKind {
    /// The virtio device type (virtio 1.2, section 5).
    #[must_use]
    pub const fn virtio_type(self) -> u32 {
        match self {
            Self::Nic => 1,
            Self::Disk => 2,
            Self::Console | Self::GuestAgent => 3,
            Self::Rng => 4,
            Self::Balloon => 5,
            Self::Cdrom => 8,
            Self::Pointer => 18,
            Self::Memory => 24,
        }
    }

    /// Whether it is a disk, a CD-ROM drive or a NIC.
    #[must_use]
    pub const fn is_disk_or_nic(self) -> bool {
        matches!(self, Self::Disk | Self::Cdrom | Self::Nic)
    }
}

/// Why devices cannot be in their slots.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeviceError {
    /// There are more devices than slots.
    #[error("{count} devices do not fit in the {last} PCI slots")]
    TooMany {
        /// The number of devices.
        count: usize,
        /// The last usable slot.
        last: u8,
    },
    /// The slot does not exist, or is reserved.
    #[error("PCI slot {slot} of {id:?} is out of range; use 1 to {last}")]
    OutOfRange {
        /// The device.
        id: String,
        /// Its slot.
        slot: u8,
        /// The last usable slot.
        last: u8,
    },
    /// Two devices have the same slot.
    #[error("{first:?} and {second:?} cannot both use PCI slot {slot}")]
    Duplicate {
        /// One device.
        first: String,
        /// The other.
        second: String,
        /// The slot.
        slot: u8,
    },
    /// A slot was requested for something that the guest does not see, such as the UEFI variables disk.
    #[error("{id:?} is not a PCI device and cannot have a slot")]
    NotPci {
        /// The requested ID.
        id: String,
    },
    /// The device, or the machine type, does not allow the connection.
    #[error("cannot connect {id:?}: {reason}")]
    Connection {
        /// The device.
        id: String,
        /// What is possible.
        reason: &'static str,
    },
    /// The stored list lacks a device, has an unknown one, or is not sorted.
    #[error("the device list must have exactly the VM's devices, in slot order")]
    Mismatch,
}

/// Exactly the devices of a VM, in distinct usable slots, in slot order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceList(Vec<Device>);

impl DeviceList {
    /// The disk or NIC with this ID.
    #[must_use]
    pub fn disk_or_nic(&self, id: &str) -> Option<&Device> {
        self.iter()
            .find(|device| device.kind.is_disk_or_nic() && device.id == id)
    }

    /// The connection of the disk or NIC with this ID; the default if there is none.
    #[must_use]
    pub fn connection(&self, id: &str) -> Connection {
        self.disk_or_nic(id)
            .map(|device| device.connection)
            .unwrap_or_default()
    }

    fn in_slot(&self, slot: u8) -> Option<&Device> {
        self.iter().find(|device| device.slot == slot)
    }

    /// The first free slot in `first..=last`.
    fn lowest_free(&self, first: u8, last: u8) -> Option<u8> {
        (first..=last).find(|slot| self.in_slot(*slot).is_none())
    }

    fn insert(&mut self, slot: u8, kind: DeviceKind, id: &str, connection: Connection) {
        let index = self.partition_point(|device| device.slot < slot);
        let id = id.into();
        self.0.insert(
            index,
            Device {
                slot,
                kind,
                id,
                connection,
            },
        );
    }
}

impl Deref for DeviceList {
    type Target = [Device];

    fn deref(&self) -> &[Device] {
        &self.0
    }
}

/// A device list as it is stored, unvalidated. The default is the [implied layout](DeviceSet::implied).
///
/// Only a [`DeviceSet`] creates another value, and never for the implied layout. Releases `0126b1b` and `249b1025` can
/// therefore read every VM that they can run.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Slots(Vec<Device>);

impl Slots {
    /// Whether this is the implied layout.
    #[must_use]
    pub const fn is_implied(&self) -> bool {
        self.0.is_empty()
    }

    /// The stored devices, to pass to [`DeviceSet::keep`]; none for the implied layout.
    #[must_use]
    pub fn stored(&self) -> &[Device] {
        &self.0
    }
}

/// The devices that a VM's configuration calls for, without their slots.
#[derive(Clone, Debug)]
pub struct DeviceSet<'a> {
    /// In the order of the implied layout.
    devices: Vec<(DeviceKind, &'a str)>,
    last_slot: u8,
    is_pc: bool,
}

impl<'a> DeviceSet<'a> {
    /// `disks` are IDs, and whether each is read-only.
    fn new(
        has_firmware: bool,
        disks: impl Iterator<Item = (&'a str, bool)>,
        nics: impl Iterator<Item = &'a str>,
        (rng, guest_agent): (bool, bool),
        last_slot: u8,
        is_pc: bool,
    ) -> Self {
        let disks = disks.filter_map(|(id, read_only)| match has_firmware {
            _ if is_pc && id == DiskSpec::TPM_STATE => None,
            true if id == DiskSpec::UEFI_VARIABLES => None,
            true if read_only && api::Disk::is_cdrom(id) => Some((DeviceKind::Cdrom, id)),
            _ => Some((DeviceKind::Disk, id)),
        });
        let nics = nics.map(|id| (DeviceKind::Nic, id));
        let rng = rng.then_some((DeviceKind::Rng, "rng"));
        let agent = guest_agent.then_some((DeviceKind::GuestAgent, "guest-agent"));
        let devices = disks.chain(nics).chain(rng).chain(agent).collect();
        Self {
            devices,
            last_slot,
            is_pc,
        }
    }

    fn with_memory_devices(mut self, has_balloon: bool, has_hot_plug: bool) -> Self {
        self.devices
            .extend(has_balloon.then_some((DeviceKind::Balloon, "balloon")));
        self.devices
            .extend(has_hot_plug.then_some((DeviceKind::Memory, "memory")));
        self
    }

    /// The layout of a VM that stores no slots: disks, NICs, entropy device, guest agent, balloon, memory device,
    /// console and pointer, from slot 1 without gaps. Existing VMs and snapshots rely on it, so it must never change.
    ///
    /// # Errors
    /// [`DeviceError::TooMany`].
    pub fn implied(&self) -> Result<DeviceList, DeviceError> {
        self.place(place_in(&[]))
    }

    /// Puts disks and NICs, given by ID, in the `requested` slots, and the other devices in free slots.
    ///
    /// # Errors
    /// A request cannot be met.
    pub fn request(&self, requested: &[(&str, u8)]) -> Result<Slots, DeviceError> {
        let requested = requested.iter().map(|&(id, slot)| Requested {
            id,
            slot: Some(slot),
            connection: Connection::default(),
        });
        self.arrange(&Vec::from_iter(requested))
    }

    /// Places and connects disks and NICs as `requested`, and puts the other devices in free slots.
    ///
    /// # Errors
    /// A request cannot be met.
    pub fn arrange(&self, requested: &[Requested<'_>]) -> Result<Slots, DeviceError> {
        self.change(&[], requested)
    }

    /// As [`DeviceSet::arrange`], but what is not requested stays as it was `before`.
    ///
    /// # Errors
    /// A request cannot be met, or the devices do not fit.
    pub fn change(
        &self,
        before: &[Device],
        requested: &[Requested<'_>],
    ) -> Result<Slots, DeviceError> {
        let requested = || requested.iter().filter(|request| request.is_specific());
        if before.is_empty() && requested().next().is_none() {
            return Ok(Slots::default());
        }
        let list = self.place(|kind, id| {
            let old = place_in(before)(kind, id);
            let found = requested().find(|request| request.id == id && kind.is_disk_or_nic());
            found.map_or(old, |request| {
                let slot = request.slot.or(request.connection.required_slot());
                (slot.or(old.0), request.connection)
            })
        })?;
        match requested().find(|request| list.disk_or_nic(request.id).is_none()) {
            Some(request) => Err(DeviceError::NotPci {
                id: request.id.into(),
            }),
            None => self.store(list),
        }
    }

    /// Leaves the devices where they were `before` a change, and puts new ones in free slots.
    ///
    /// # Errors
    /// The devices do not fit.
    pub fn keep(&self, before: &[Device]) -> Result<Slots, DeviceError> {
        self.change(before, &[])
    }

    fn store(&self, list: DeviceList) -> Result<Slots, DeviceError> {
        Ok(match list == self.implied()? {
            true => Slots::default(),
            false => Slots(list.0),
        })
    }

    fn load(&self, slots: &Slots) -> Result<DeviceList, DeviceError> {
        let list = self.place(place_in(&slots.0))?;
        match slots.is_implied() || list.0 == slots.0 {
            true => Ok(list),
            false => Err(DeviceError::Mismatch),
        }
    }

    /// Assigns the `fixed` slots, then free ones.
    fn place(
        &self,
        fixed: impl Fn(DeviceKind, &str) -> (Option<u8>, Connection),
    ) -> Result<DeviceList, DeviceError> {
        let (count, last) = (self.devices.len(), self.last_slot);
        // First, because the rest takes quadratic time, and the lists may come from a snapshot or a peer.
        if count > usize::from(last) {
            return Err(DeviceError::TooMany { count, last });
        }
        let (mut list, mut others) = (DeviceList::default(), Vec::new());
        for &(kind, id) in &self.devices {
            let (slot, connection) = fixed(kind, id);
            if let Some(reason) = connection.conflict(kind, self.is_pc) {
                let id = id.into();
                return Err(DeviceError::Connection { id, reason });
            }
            let Some(slot) = slot else {
                others.push((kind, id, connection));
                continue;
            };
            if !(1..=last).contains(&slot) {
                let id = id.into();
                return Err(DeviceError::OutOfRange { id, slot, last });
            }
            if let Some(first) = list.in_slot(slot) {
                return Err(DeviceError::Duplicate {
                    first: first.id.clone(),
                    second: id.into(),
                    slot,
                });
            }
            list.insert(slot, kind, id, connection);
        }
        for (kind, id, connection) in others {
            // The cluster does not store the slots of the devices that a node adds. They follow the last device, so that
            // they do not move into the gap that a removed one leaves.
            let first = match (kind, list.last()) {
                (DeviceKind::Pointer, _)
                    if list.iter().any(|device| device.kind == DeviceKind::Memory) =>
                {
                    LAST_HOT_PLUG_SLOT + 1
                }
                (DeviceKind::Console | DeviceKind::Pointer, Some(device)) => device.slot + 1,
                _ => 1,
            };
            let free = list.lowest_free(first, last);
            let free = free.or_else(|| list.lowest_free(1, last));
            list.insert(
                free.ok_or(DeviceError::TooMany { count, last })?,
                kind,
                id,
                connection,
            );
        }
        names::check(&list)?;
        Ok(list)
    }
}

fn place_in(devices: &[Device]) -> impl Fn(DeviceKind, &str) -> (Option<u8>, Connection) {
    move |kind, id| {
        let mut devices = devices.iter();
        // A read-only disk becomes a CD-ROM drive when its VM falls back to firmware.
        let is_disk = |kind| matches!(kind, DeviceKind::Disk | DeviceKind::Cdrom);
        let found = devices.find(|device| {
            device.id == id && (device.kind == kind || is_disk(device.kind) && is_disk(kind))
        });
        found
            .map(|device| (Some(device.slot), device.connection))
            .unwrap_or_default()
    }
}

impl GuestSpec {
    /// The VM's devices with their slots.
    ///
    /// # Errors
    /// The devices do not fit, or [`GuestSpec::slots`] is invalid.
    pub fn devices(&self) -> Result<DeviceList, DeviceError> {
        self.device_set().load(&self.slots)
    }

    /// The VM's devices, to compute a new value of [`GuestSpec::slots`].
    #[must_use]
    pub fn device_set(&self) -> DeviceSet<'_> {
        let is_q35 = self.boot.kernel.has_screen();
        let mut set = DeviceSet::new(
            self.boot.kernel.firmware().is_some(),
            self.disks.iter().map(|disk| (&*disk.id, disk.read_only)),
            self.nets.iter().map(|net| &*net.id),
            (self.rng, self.guest_agent),
            if is_q35 { LAST_Q35_SLOT } else { LAST_SLOT },
            self.hardware.pc.is_pc(),
        )
        .with_memory_devices(self.hardware.balloon, self.hardware.headroom.is_some());
        if self.console.is_some() {
            set.devices.push((DeviceKind::Console, "console"));
        }
        if is_q35 {
            set.devices.push((DeviceKind::Pointer, "pointer"));
        }
        set
    }
}

impl GuestTemplate {
    /// The VM's devices with their slots, except the console and the pointer, which its node adds.
    ///
    /// # Errors
    /// The devices do not fit, or [`GuestTemplate::slots`] is invalid.
    pub fn devices(&self) -> Result<DeviceList, DeviceError> {
        self.device_set().load(&self.slots)
    }

    /// The VM's devices, to compute a new value of [`GuestTemplate::slots`].
    #[must_use]
    pub fn device_set(&self) -> DeviceSet<'_> {
        // Only the node can read the firmware file, so any firmware may need a Q35.
        let has_firmware = self.firmware.is_some();
        DeviceSet::new(
            has_firmware,
            self.volumes.iter().map(|disk| (&*disk.id, disk.read_only)),
            self.networks.iter().map(|nic| &*nic.id),
            (self.rng, self.guest_agent),
            match (self.hardware.hot_plug, has_firmware) {
                (true, _) => LAST_HOT_PLUG_SLOT,
                (false, true) => LAST_Q35_SLOT,
                (false, false) => LAST_SLOT,
            },
            self.hardware.pc.is_pc(),
        )
        .with_memory_devices(self.hardware.balloon, self.hardware.hot_plug)
    }
}
