//! Adds, removes and grows the disks and NICs of a running guest (`docs/spec/hot-plug.md`).

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::{Arc, MutexGuard};

use godwit_proto::device::{Connection, Device, DeviceKind, DiskBus};
use godwit_proto::guest::{DiskSpec, GuestSpec, NetSpec};
use godwit_proto::process::HardwareStatus;

use super::devices::{Builder, Handles, Taps};
use super::hardware::Claiming;
use super::{DiskMirror, Guest, GuestError, Phase, wrong_state};
use crate::config::{self, ConfigError, GuestConfig};
use crate::devices::hot_plug::{HotPlugController, Item};
use crate::devices::pci::PciFunction;
use crate::devices::virtio::block::Block;
use crate::locked;

/// Opens the file of a disk that is to be added, with the access that the guest needs.
///
/// # Errors
/// The kernel's error.
pub fn open_disk_file(disk: &DiskSpec) -> io::Result<File> {
    Block::open_file(&config::disk(disk))
}

impl Guest {
    /// Adds a disk in `slot`. Its file is in [`Attachments::files`](super::Attachments::files), or is opened by its path.
    ///
    /// # Errors
    /// The guest has no hot plug, the slot or the ID is in use, or the disk cannot be used. Nothing has changed then.
    pub fn plug_disk(
        &self,
        (slot, bus): (u8, DiskBus),
        disk: DiskSpec,
        mirror: Option<Arc<dyn DiskMirror>>,
    ) -> Result<(), GuestError> {
        let id = disk.id.clone();
        let mirrors = BTreeMap::from_iter(mirror.map(|mirror| (id.clone(), mirror)));
        self.plug(
            (slot, bus),
            &id,
            |spec| spec.disks.push(disk),
            |builder| builder.mirrors = mirrors,
        )
    }

    /// Adds a NIC in `slot`, with the queues of a tap that was created for it.
    ///
    /// # Errors
    /// As [`Guest::plug_disk`].
    pub fn plug_nic(
        &self,
        slot: u8,
        net: NetSpec,
        mtu: u16,
        queues: Vec<File>,
    ) -> Result<(), GuestError> {
        let id = net.id.clone();
        self.plug(
            (slot, DiskBus::Virtio),
            &id,
            |spec| spec.nets.push(net),
            |builder| {
                builder.mtus.insert(id.clone(), mtu);
                builder.taps = Taps::Made(vec![(id.clone(), queues)]);
            },
        )
    }

    fn plug(
        &self,
        (slot, bus): (u8, DiskBus),
        id: &str,
        add: impl FnOnce(&mut GuestSpec),
        connect: impl FnOnce(&mut Builder<'_>),
    ) -> Result<(), GuestError> {
        let (_turn, machine, controller) =
            (self.turn_to_change()?, &self.machine, self.controller()?);
        let fixed = [DeviceKind::Disk, DeviceKind::Nic].map(|kind| Device {
            connection: Connection::on(bus),
            slot,
            kind,
            id: id.into(),
        });
        let (spec, config) = self.changed(&fixed, add)?;
        let listed = config
            .devices
            .disk_or_nic(id)
            .ok_or(GuestError::WrongState {
                request: "add UEFI variables or TPM state to",
                is: "is running",
            })?;
        let mut builder = Builder {
            config: &config,
            ram: &machine.ram,
            interrupts: &machine.interrupts,
            fence: &machine.shared.outside.fence,
            output: &machine.output,
            files: &machine.files,
            limiters: &machine.limiters,
            claiming: Claiming::Now,
            has_lease: machine.has_lease,
            retries_disk_errors: machine.retries_disk_errors,
            mtus: BTreeMap::new(),
            mirrors: BTreeMap::new(),
            console: None,
            taps: Taps::Named,
        };
        connect(&mut builder);
        let mut new = Handles::default();
        let function = builder
            .build(listed, &mut new)?
            .expect("disks and NICs fill their slots");
        if self.current() == Phase::Paused {
            function.quiesce();
        }
        machine.pci.add(slot, function)?;
        let mut handles = machine.handles();
        for (disk, other) in new.disks.iter().zip(&handles.disks) {
            disk.content.history().number_like(&other.content.history());
        }
        handles.disks.append(&mut new.disks);
        handles.nets.append(&mut new.nets);
        handles.functions.append(&mut new.functions);
        drop((handles, builder));
        self.commit(spec, config);
        controller.insert(Item::Slot(slot));
        Ok(())
    }

    /// Asks the guest to eject a disk or a NIC, or takes that back. An unknown ID is ignored.
    pub fn request_removal(&self, id: &str, is_wanted: bool) {
        let _turn = self.turn();
        if let (Ok(controller), Some(slot)) = (self.controller(), self.slot_of(id)) {
            match is_wanted {
                true => controller.request_removal(Item::Slot(slot)),
                false => controller.cancel_removal(Item::Slot(slot)),
            }
        }
    }

    /// Whether the guest has ejected this disk or NIC, which then does no more I/O.
    pub fn has_ejected(&self, id: &str) -> bool {
        self.controller()
            .ok()
            .zip(self.slot_of(id))
            .is_some_and(|(controller, slot)| controller.is_ejected(Item::Slot(slot)))
    }

    /// Removes a disk or a NIC that the guest has ejected. The caller flushes a disk first, and closes its file afterwards.
    ///
    /// # Errors
    /// The guest has not ejected it.
    pub fn unplug(&self, id: &str) -> Result<(), GuestError> {
        let (_turn, controller) = (self.turn_to_change()?, self.controller()?);
        let slot = self.slot_of(id).filter(|_| self.has_ejected(id));
        let slot = slot.ok_or(GuestError::WrongState {
            request: "remove a device of",
            is: "still uses it",
        })?;
        let (spec, config) = self.changed(&[], |spec| {
            spec.disks.retain(|disk| disk.id != id);
            spec.nets.retain(|net| net.id != id);
        })?;
        let mut handles = self.machine.handles();
        if let Some(disk) = handles.disks.iter().find(|disk| disk.id == id) {
            disk.content.history().abandon();
            disk.claim.release()?;
        }
        handles.disks.retain(|disk| disk.id != id);
        handles.nets.retain(|(other, _)| other != id);
        handles.functions.retain(|(device, _)| device.slot != slot);
        drop(handles);
        // It keeps the taps of the last announcement open.
        *locked(&self.machine.announcer) = None;
        self.machine.pci.remove(slot);
        controller.remove(Item::Slot(slot));
        self.commit(spec, config);
        Ok(())
    }

    /// Makes a disk `bytes` long, unless it is as long already. Its file must have grown. Needs no hot plug.
    ///
    /// # Errors
    /// The file is shorter, or the size is not a multiple of the disk's blocks.
    pub fn grow_disk(&self, id: &str, bytes: u64) -> Result<(), GuestError> {
        let _turn = self.turn_to_change()?;
        let is_disk = |device: &Device| device.kind == DeviceKind::Disk && device.id == id;
        let found = self.find_function(is_disk);
        let content = self.disk_content(id).filter(|disk| disk.bytes() < bytes);
        let (Some((_, function)), Some(content)) = (found, content) else {
            return Ok(());
        };
        function.quiesce();
        let grown = content.grow(bytes);
        if self.current() == Phase::Running {
            function.resume();
        }
        function.notify_config();
        Ok(grown?)
    }

    /// What the guest has now.
    pub fn hardware_status(&self) -> HardwareStatus {
        let spec = self.spec();
        let disks = spec.disks.iter().map(|disk| disk.id.clone());
        let devices = Vec::from_iter(disks.chain(spec.nets.iter().map(|net| net.id.clone())));
        let (plugged, allowed) = self.added_memory();
        HardwareStatus {
            has_ejected: self.has_ejected_last_vcpu()
                || devices.iter().any(|id| self.has_ejected(id)),
            devices,
            vcpus: spec.vcpus,
            memory_bytes: spec.memory.size_bytes + allowed,
            plugged_memory_bytes: spec.memory.size_bytes + plugged,
            mounted: Vec::new(),
        }
    }

    /// Takes back all requests, for a guest that resumes from a snapshot, which the cluster knows with all that it had then.
    pub(super) fn cancel_removals(&self) {
        let Ok(controller) = self.controller() else {
            return;
        };
        let slots = (1..32).map(Item::Slot);
        slots
            .chain((1..self.spec().vcpus).map(Item::Vcpu))
            .for_each(|item| controller.cancel_removal(item));
        if let Some(memory) = &self.machine.handles().memory {
            memory.request(memory.bytes().1);
        }
    }

    fn slot_of(&self, id: &str) -> Option<u8> {
        let found = self.find_function(|device| device.kind.is_disk_or_nic() && device.id == id);
        found.map(|(slot, _)| slot)
    }

    /// The slot and the function of the first device that `matches`.
    fn find_function(
        &self,
        matches: impl Fn(&Device) -> bool,
    ) -> Option<(u8, Arc<dyn PciFunction>)> {
        let handles = self.machine.handles();
        let (device, function) = handles.functions.iter().find(|(of, _)| matches(of))?;
        Some((device.slot, function.clone()))
    }

    pub(super) fn controller(&self) -> Result<&HotPlugController, GuestError> {
        let controller = self.machine.optional.hot_plug.as_deref();
        controller.ok_or(GuestError::WrongState {
            request: "change the hardware of",
            is: "was started without hot plug",
        })
    }

    pub(super) fn turn_to_change(&self) -> Result<MutexGuard<'_, ()>, GuestError> {
        let turn = self.turn();
        match self.current() {
            Phase::Running | Phase::Paused => Ok(turn),
            other => Err(wrong_state("change the hardware of", other)),
        }
    }

    /// The guest's description after `change`, with its devices where they are and new ones as in `fixed`.
    pub(super) fn changed(
        &self,
        fixed: &[Device],
        change: impl FnOnce(&mut GuestSpec),
    ) -> Result<(GuestSpec, GuestConfig), ConfigError> {
        let mut spec = GuestSpec::clone(&self.spec());
        let before = [&spec.devices()?, fixed].concat();
        change(&mut spec);
        spec.slots = spec.device_set().keep(&before)?;
        let config = GuestConfig::try_from(&spec)?;
        Ok((spec, config))
    }

    pub(super) fn commit(&self, spec: GuestSpec, config: GuestConfig) {
        *locked(&self.spec) = Arc::new(spec);
        *locked(&self.machine.config) = config;
    }
}
