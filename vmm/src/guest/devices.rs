//! Builds a guest's PCI devices, and keeps what is used of them besides their drivers.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use godwit_proto::device::{Device, DeviceKind, DiskBus};

use super::error::GuestError;
use super::hardware::Claiming;
use super::io_limits::Limiters;
use super::{DiskMirror, OutputGate, TapQueues};
use crate::bus::Bus;
use crate::config::GuestConfig;
use crate::devices::ahci::AhciCdrom;
use crate::devices::pci::{PciFunction, Socket, Topology};
use crate::devices::state_disk::StateDisk;
use crate::devices::tpm::{Tpm, crb};
use crate::devices::virtio::VirtioDevice;
use crate::devices::virtio::balloon::{Balloon, BalloonHandle};
use crate::devices::virtio::block::{
    Block, BlockConfig, BlockCounters, DiskClaim, DiskContent, DiskError, Nvme, ScsiDisk,
};
use crate::devices::virtio::cdrom::Cdrom;
use crate::devices::virtio::console::{AgentChannel, AgentPort, Console};
use crate::devices::virtio::input::{Tablet, TabletHandle};
use crate::devices::virtio::memory::{MemoryDevice, MemoryHandle};
use crate::devices::virtio::net::{Net, NetConfig, NetHandle, VhostFiles};
use crate::devices::virtio::rng::Rng;
use crate::devices::virtio::transport::VirtioPciDevice;
use crate::fence::Fence;
use crate::memory::GuestRam;
use crate::memory::discard::Discarder;
use crate::opened::OpenedFiles;
use crate::processor::Interrupts;

/// The handles of a guest's devices.
#[derive(Default)]
pub(super) struct Handles {
    pub(super) disks: Vec<DiskHandle>,
    pub(super) nets: Vec<(String, NetHandle)>,
    /// Only a Q35 has one.
    pub(super) tablet: Option<TabletHandle>,
    pub(super) agent: Option<Arc<AgentChannel>>,
    pub(super) balloon: Option<BalloonHandle>,
    pub(super) memory: Option<MemoryHandle>,
    pub(super) functions: Vec<(Device, Arc<dyn PciFunction>)>,
}

/// What is used of a disk beside its driver.
pub(super) struct DiskHandle {
    pub(super) id: String,
    /// `None` if the guest does not see the disk.
    pub(super) counters: Option<Arc<BlockCounters>>,
    pub(super) claim: DiskClaim,
    pub(super) content: DiskContent,
}

/// The source of the network cards' taps.
pub(super) enum Taps {
    /// The host's taps, opened by name.
    Named,
    /// Taps that were created for this guest and have not been used.
    Made(TapQueues),
    /// Taps of another process of the same guest, which may still use them.
    Inherited(TapQueues),
}

/// The queues of the card `id`; empty if there are none for it.
fn take(taps: &mut TapQueues, id: &str) -> Vec<File> {
    let found = taps.iter().position(|(of, _)| of == id);
    found.map_or_else(Vec::new, |index| taps.swap_remove(index).1)
}

/// What devices are built from.
pub(super) struct Builder<'a> {
    pub(super) config: &'a GuestConfig,
    pub(super) ram: &'a Arc<GuestRam>,
    pub(super) interrupts: &'a Interrupts,
    pub(super) fence: &'a Arc<Fence>,
    pub(super) output: &'a Arc<OutputGate>,
    pub(super) files: &'a OpenedFiles,
    pub(super) limiters: &'a Limiters,
    pub(super) claiming: Claiming,
    pub(super) has_lease: bool,
    pub(super) retries_disk_errors: bool,
    pub(super) mtus: BTreeMap<String, u16>,
    pub(super) mirrors: BTreeMap<String, Arc<dyn DiskMirror>>,
    pub(super) console: Option<Console>,
    pub(super) taps: Taps,
}

impl Builder<'_> {
    /// Builds a device of the configuration's list, which the caller puts on the bus. `None` if its slot stays empty.
    pub(super) fn build(
        &mut self,
        listed: &Device,
        handles: &mut Handles,
    ) -> Result<Option<Arc<dyn PciFunction>>, GuestError> {
        let function = self.function(listed, handles)?;
        handles
            .functions
            .extend(function.clone().map(|function| (listed.clone(), function)));
        Ok(function)
    }

    fn socket(&self, listed: &Device) -> Socket {
        let mut socket = Socket::new(listed.slot, self.ram.platform());
        if self.config.pc.is_pc() {
            socket.pin = self.interrupts.intx.pin(listed.slot);
        }
        let topology = Topology::of(std::slice::from_ref(listed));
        if let Some(nic) = topology.relocated().next() {
            socket.bar = nic.window().start;
        }
        socket
    }

    fn function(
        &mut self,
        listed: &Device,
        handles: &mut Handles,
    ) -> Result<Option<Arc<dyn PciFunction>>, GuestError> {
        let failed = GuestError::device;
        let (memory, messages) = (self.ram.memory().clone(), &*self.interrupts.messages);
        let device: Box<dyn VirtioDevice> = match listed.kind {
            DeviceKind::Cdrom if listed.connection.bus == DiskBus::Sata => {
                let disk = self.disk(&listed.id, handles)?;
                let drive = AhciCdrom::new(self.socket(listed), disk, memory);
                return Ok(Some(drive.map_err(failed("SATA controller"))?));
            }
            DeviceKind::Disk => {
                let disk = self.disk(&listed.id, handles)?;
                match listed.connection.bus {
                    DiskBus::Nvme => {
                        let controller = Nvme::new(self.socket(listed), disk, memory, messages)?;
                        return Ok(Some(controller));
                    }
                    DiskBus::Scsi => Box::new(ScsiDisk::new(disk)),
                    _ => Box::new(disk),
                }
            }
            DeviceKind::Cdrom => Box::new(Cdrom::new(self.disk(&listed.id, handles)?)),
            DeviceKind::Nic => Box::new(self.nic(&listed.id, handles)?),
            DeviceKind::Rng => Box::new(Rng::open().map_err(failed("entropy device"))?),
            DeviceKind::Console => match self.console.take() {
                Some(console) => {
                    console.gate_by(self.output);
                    Box::new(console)
                }
                None => return Ok(None),
            },
            DeviceKind::GuestAgent => {
                let (port, channel) = AgentPort::new().map_err(failed("guest agent port"))?;
                handles.agent = Some(channel);
                Box::new(port)
            }
            DeviceKind::Pointer => {
                let tablet = Tablet::new().map_err(failed("pointer"))?;
                handles.tablet = Some(tablet.handle());
                Box::new(tablet)
            }
            DeviceKind::Balloon => {
                let balloon = Balloon::new(Discarder::new(self.ram));
                handles.balloon = Some(balloon.handle());
                Box::new(balloon)
            }
            DeviceKind::Memory => {
                let Some(range) = self.config.ram_size().added_range(self.config.platform) else {
                    return Ok(None);
                };
                let memory = MemoryDevice::new(range, Discarder::new(self.ram));
                handles.memory = Some(memory.handle());
                Box::new(memory)
            }
        };
        let (socket, doorbells) = (self.socket(listed), self.interrupts.doorbells.clone());
        let function = VirtioPciDevice::new(socket, device, memory, messages, doorbells)?;
        Ok(Some(function))
    }

    fn disk(&self, id: &str, handles: &mut Handles) -> Result<Block, DiskError> {
        let disk = self.config.disks.iter().find(|disk| disk.id == id);
        let mut block = self.open_disk(disk.expect("each listed disk has a backend"))?;
        block.fence_by(self.fence.clone());
        block.limit_by(&self.limiters.disk);
        block.record_in(self.ram.disk_hints());
        handles.disks.push(DiskHandle {
            id: id.into(),
            counters: Some(block.counters()),
            claim: block.claim(),
            content: block.content(),
        });
        Ok(block)
    }

    fn nic(&mut self, id: &str, handles: &mut Handles) -> Result<Net, GuestError> {
        let net = self.config.nets.iter().find(|net| net.id == id);
        let net = NetConfig {
            mtu: self.mtus.get(id).copied(),
            ..net.expect("each listed NIC has a backend").clone()
        };
        let mut nic = match &mut self.taps {
            Taps::Named => Net::open(&net)?,
            Taps::Made(taps) => Net::plugged(&net, take(taps, id))?,
            Taps::Inherited(taps) => Net::adopt(&net, take(taps, id))?,
        };
        nic.handle().gate_by(self.output);
        nic.limit_by(&self.limiters.receive, &self.limiters.transmit);
        // The emulator must see writes to code. It has no irqfds, so its NICs never switch.
        let vhost = VhostFiles::open(&net, self.files)
            .and_then(|files| nic.enable_vhost(files, self.ram.untracked_writers()));
        if let Err(error) = vhost {
            tracing::debug!(net = id, %error, "vhost-net is unavailable");
        }
        handles.nets.push((id.into(), nic.handle()));
        Ok(nic)
    }

    fn open_disk(&self, disk: &BlockConfig) -> Result<Block, DiskError> {
        let disk = BlockConfig {
            is_leased: self.has_lease,
            retries_errors: self.retries_disk_errors,
            ..disk.clone()
        };
        let mut block = match self.claiming {
            Claiming::Now => Block::open(&disk, self.files),
            Claiming::AtResume => Block::open_unclaimed(&disk, self.files),
        }?;
        block.set_mirror(self.mirrors.get(&disk.id).cloned());
        Ok(block)
    }

    /// Builds the TPM, if the VM has one. A VM that waits for its state gets the TPM's with it.
    pub(super) fn tpm(
        &self,
        handles: &mut Handles,
        mmio: &mut Bus,
    ) -> Result<Option<Tpm>, GuestError> {
        let config = self.config.tpm_state.as_ref();
        let disk = self.state_disk(config, handles)?;
        if !self.config.pc.tpm {
            return Ok(None);
        }
        let tpm = Tpm::new(disk.zip(config.map(|disk| &*disk.path)), self.files)?;
        if self.claiming == Claiming::Now {
            tpm.load()?;
        }
        mmio.insert(crb::START, crb::BYTES, tpm.registers())?;
        Ok(Some(tpm))
    }

    /// Opens a disk that the guest does not see. It is claimed and moved as every disk, also if no device uses it.
    pub(super) fn state_disk(
        &self,
        disk: Option<&BlockConfig>,
        handles: &mut Handles,
    ) -> Result<Option<StateDisk>, DiskError> {
        let Some(disk) = disk else {
            return Ok(None);
        };
        let block = self.open_disk(disk)?;
        handles.disks.push(DiskHandle {
            id: disk.id.clone(),
            counters: None,
            claim: block.claim(),
            content: block.content(),
        });
        Ok(Some(StateDisk {
            content: block.content(),
            fence: self.fence.clone(),
        }))
    }
}
