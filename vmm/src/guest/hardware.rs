//! The hardware of one guest, assembled from its configuration.
//!
//! The order matters: interrupt controllers before vCPUs, memory before anything that reads it,
//! devices before the buses become read-only, vCPU threads last.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use godwit_proto::device::DeviceKind;
use godwit_proto::process::{DeviceStats, NamedCounter};
use godwit_proto::state::vcpu::VcpuState;

use super::error::GuestError;
use super::event::{Signal, Signals};
use super::io_limits::Limiters;
use super::power_on::PowerOn;
use super::{Attachments, InheritedResources, Screen, TapQueues};
use crate::boot::{self, BootRegisters, KernelSource};
use crate::bus::Bus;
use crate::config::{GuestConfig, KernelConfig};
use crate::cpu;
use crate::devices::firmware::{FirmwarePorts, VariableFlash, VariablesFile};
use crate::devices::pci::PciRoot;
use crate::devices::power::{AcpiPower, PowerListener};
use crate::devices::serial::Serial;
use crate::devices::virtio::VirtioDevice;
use crate::devices::virtio::block::{
    Block, BlockConfig, BlockCounters, DiskClaim, DiskContent, DiskError,
};
use crate::devices::virtio::cdrom::Cdrom;
use crate::devices::virtio::console::{AgentChannel, AgentPort, Console};
use crate::devices::virtio::input::{Tablet, TabletHandle};
use crate::devices::virtio::net::{Announcer, Net, NetConfig, NetHandle, VhostFiles};
use crate::devices::virtio::rng::Rng;
use crate::devices::virtio::transport::VirtioPciDevice;
use crate::fence::Fence;
use crate::kvm::install_kick_handler;
use crate::memory::layout::{
    ACPI_GED_IRQ, FIRMWARE_START, KEYBOARD_IRQ, Platform, SERIAL_IRQ, VARIABLES_BYTES, ram_ranges,
};
use crate::memory::{DirtyLog, GuestRam};
use crate::opened::OpenedFiles;
use crate::payload;
use crate::processor::{Hypervisor, Interrupts, Moment, ProcessorError, Vm};
use crate::vcpu::{Outside, Restoring, VcpuError, VcpuHandle, VcpuShared};

/// When a guest claims the right to use its disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claiming {
    /// When it is built: no other guest may have them.
    Now,
    /// When it is resumed: until then the guest that it replaces has them.
    AtResume,
}

/// A guest's hardware. Fields are dropped in order: vCPUs stop before the parts that they use are
/// dropped.
pub(super) struct Hardware {
    /// The thread of the last announcement, which repeats it for a moment.
    announcer: Mutex<Option<Announcer>>,
    pub(super) vcpus: Vec<Arc<VcpuHandle>>,
    pub(super) shared: Arc<VcpuShared>,
    pub(super) pci: Arc<PciRoot>,
    pub(super) serial: Arc<Serial>,
    pub(super) power: Arc<AcpiPower>,
    /// `None` without firmware.
    pub(super) firmware: Option<Arc<FirmwarePorts>>,
    /// Only a Q35 has one.
    pub(super) flash: Option<Arc<VariableFlash>>,
    pub(super) dirty_log: Arc<DirtyLog>,
    pub(super) ram: Arc<GuestRam>,
    pub(super) vm: Arc<Vm>,
    pub(super) limiters: Limiters,
    counters: Counters,
    power_on: Mutex<PowerOn>,
    config: GuestConfig,
    /// The open files in which a reset finds the kernel again.
    files: OpenedFiles,
}

/// The counters and handles of the devices.
struct Counters {
    disks: Vec<DiskHandle>,
    nets: Vec<(String, NetHandle)>,
    /// Only a Q35 has one.
    tablet: Option<TabletHandle>,
    agent: Option<Arc<AgentChannel>>,
}

/// What is used of a disk beside its driver.
struct DiskHandle {
    id: String,
    /// `None` if the guest does not see the disk.
    counters: Option<Arc<BlockCounters>>,
    claim: DiskClaim,
    content: DiskContent,
}

impl Hardware {
    /// Builds the hardware, with vCPUs paused, memory zero and no kernel.
    pub(super) fn new(
        config: GuestConfig,
        attachments: Attachments,
        claiming: Claiming,
        signals: &Signals,
    ) -> Result<Self, GuestError> {
        install_kick_handler().map_err(ProcessorError::from)?;
        let hypervisor = Hypervisor::open(attachments.processor)?;
        let host = hypervisor.host_cpu()?;
        let cpu = config
            .cpu
            .apply(&host, config.vcpus, cpu::Options::default())?;
        let platform = config.platform;
        let (bytes, huge_pages) = (config.memory_bytes, config.huge_pages);
        let (ram, inherited) = match attachments.inherited {
            Some(InheritedResources { memory, taps }) => {
                (GuestRam::adopt(platform, memory, bytes, huge_pages)?, taps)
            }
            None => (GuestRam::for_platform(platform, bytes, huge_pages)?, None),
        };
        let taps = match (inherited, attachments.taps) {
            (Some(taps), _) => Taps::Inherited(taps),
            (None, Some(taps)) => Taps::Made(taps),
            (None, None) => Taps::Named,
        };
        for range in platform.ram_ranges(bytes) {
            cpu.check_addressable(range.start + range.len)?;
        }
        let ram = Arc::new(ram);
        let vm = hypervisor.create_vm(config.vcpus, &ram, attachments.dirty_tracking)?;
        let vm = Arc::new(vm);
        let interrupts = vm.interrupts()?;

        let (mut pio, mut mmio) = (Bus::new(), Bus::new());
        let yield_requested = Arc::new(AtomicBool::new(false));
        let listener: PowerListener = {
            let (signals, yield_requested) = (signals.clone(), yield_requested.clone());
            Arc::new(move |event| {
                // The vCPU that wrote to the register does not continue.
                yield_requested.store(true, Ordering::Release);
                signals.send(Signal::Power(event));
            })
        };
        let power = AcpiPower::new(interrupts.line(ACPI_GED_IRQ)?, listener.clone());
        power.register(&mut pio)?;
        let firmware = match platform {
            Platform::Direct => {
                power.register_keyboard(&mut pio)?;
                None
            }
            Platform::CloudHv => {
                power.register_keyboard(&mut pio)?;
                Some(Arc::new(FirmwarePorts::new(&mut pio)?))
            }
            Platform::Q35 | Platform::Bios => {
                let items = boot::firmware::config_items(config.vcpus, &ram, config.uuid)?;
                let keyboard = interrupts.line(KEYBOARD_IRQ)?;
                let ports = FirmwarePorts::of_q35(items, listener, keyboard, &mut pio)?;
                Some(Arc::new(ports))
            }
        };
        let serial =
            Serial::new(interrupts.line(SERIAL_IRQ)?, attachments.serial).map_err(|source| {
                GuestError::Device {
                    device: "serial port",
                    source,
                }
            })?;
        serial.register(&mut pio)?;
        let pci = PciRoot::new(platform);
        let fence = Arc::<Fence>::default();
        let report = signals.clone();
        fence.kick_with(move || report.send(Signal::Stalled));
        let limiters = Limiters::default();
        let access = Access {
            claiming,
            fence: fence.clone(),
            files: &attachments.files,
            has_lease: attachments.has_lease,
            mtus: &attachments.mtus,
            mirrors: &attachments.mirrors,
            limiters: &limiters,
        };
        let mut counters = add_devices(
            &config,
            &access,
            &pci,
            &ram,
            &interrupts,
            attachments.console,
            taps,
        )?;
        pci.register(&mut pio, &mut mmio)?;
        super::bios::add_devices(firmware.as_deref(), &ram, &interrupts, &mut pio)?;
        let variables = config.variables.as_ref();
        let variables = variables.map(|disk| add_variables(disk, &access, &mut counters));
        let variables = variables.transpose()?;
        let flash = match platform {
            Platform::Direct | Platform::CloudHv | Platform::Bios => None,
            Platform::Q35 => {
                let flash = flash(variables, &config, claiming)?;
                mmio.insert(FIRMWARE_START, VARIABLES_BYTES, flash.clone())?;
                Some(flash)
            }
        };

        let mut vcpus = Vec::new();
        let mut rings = Vec::new();
        for index in 0..config.vcpus {
            let (mut vcpu, kicker) = vm.create_vcpu(index)?;
            vcpu.set_cpuid(cpu.for_vcpu(index))?;
            vcpu.set_model_msrs(platform, cpu.arch_capabilities())?;
            rings.extend(vcpu.take_dirty_ring());
            vcpus.push((vcpu, kicker));
        }
        let dirty_log = Arc::new(DirtyLog::new(vm.clone(), ram.clone(), rings));
        let power_on = PowerOn {
            host_bits: matches!(hypervisor, Hypervisor::Kvm(_)).then(|| host.physical_bits()),
            irqchip: vm.save_irqchip()?,
            vcpus: vcpus
                .iter_mut()
                .map(|(vcpu, _)| vcpu.save(None, &vm))
                .collect::<Result<_, _>>()?,
        };
        let report = signals.clone();
        let shared = Arc::new(VcpuShared {
            outside: Arc::new(Outside {
                pio,
                mmio,
                fence,
                yield_requested,
            }),
            dirty_log: dirty_log.clone(),
            vm: vm.clone(),
            report: Box::new(move |event| report.send(Signal::Vcpu(event))),
        });
        let vcpus = vcpus
            .into_iter()
            .map(|(vcpu, kicker)| VcpuHandle::spawn(vcpu, kicker, shared.clone()).map(Arc::new))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            announcer: Mutex::default(),
            vcpus,
            shared,
            pci,
            serial,
            power,
            firmware,
            flash,
            dirty_log,
            ram,
            vm,
            limiters,
            counters,
            power_on: Mutex::new(power_on),
            config,
            files: attachments.files,
        })
    }

    /// The state to which a reset returns.
    pub(super) fn power_on(&self) -> MutexGuard<'_, PowerOn> {
        self.power_on.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Loads the kernel and sets the first vCPU to its entry. Memory must be zero.
    pub(super) fn boot(&self) -> Result<(), GuestError> {
        let registers = self.load()?;
        self.vcpus[0].boot(registers)?.wait_done()?;
        Ok(())
    }

    fn load(&self) -> Result<BootRegisters, GuestError> {
        let memory = self.ram.memory();
        let rsdp = || boot::acpi::build(memory, self.config.vcpus).map(Some);
        let ranges = ram_ranges(self.ram.bytes());
        let cmdline = &self.config.cmdline;
        if let Some(uuid) = self.config.uuid
            && !self.config.platform.is_q35()
        {
            boot::smbios::write(memory, uuid)?;
        }
        let entry = match &self.config.kernel {
            KernelConfig::BuiltIn => {
                let source = KernelSource::Bytes(payload::ELF);
                boot::load(memory, &ranges, source, None, cmdline, rsdp()?)?
            }
            KernelConfig::File { kernel, initrd } => {
                let mut kernel = boot::open_kernel(kernel, &self.files)?;
                let initrd = initrd.as_deref();
                let initrd = initrd.map(|initrd| boot::open_initrd(initrd, &self.files));
                let mut initrd = initrd.transpose()?;
                let source = KernelSource::File(&mut kernel);
                let initrd = initrd.as_mut().map(KernelSource::File);
                boot::load(memory, &ranges, source, initrd, cmdline, rsdp()?)?
            }
            KernelConfig::OnDisk(disk) => {
                let found = boot::find_on_disk(disk, &self.files, self.ram.bytes())?;
                let cmdline = cmdline.after(&found.cmdline)?;
                let source = KernelSource::Bytes(&found.kernel);
                let initrd = found.initrd.as_deref().map(KernelSource::Bytes);
                boot::load(memory, &ranges, source, initrd, &cmdline, rsdp()?)?
            }
            KernelConfig::Firmware(bios) if self.config.platform == Platform::Bios => {
                super::bios::load(memory, bios, &self.config, &self.files)?
            }
            KernelConfig::Firmware(firmware) => {
                let mut file = boot::open_firmware(firmware, &self.files)?;
                match &self.flash {
                    Some(flash) => boot::firmware::load(memory, flash, &mut file)?,
                    None => boot::cloudhv::load(memory, &ranges, &mut file, rsdp()?)?,
                }
            }
        };
        Ok(entry.registers())
    }

    /// Returns the machine to its power-on state and boots again. vCPUs and devices must be paused.
    pub(super) fn reset(&self) -> Result<(), GuestError> {
        self.pci.reset();
        self.serial.reset();
        self.power.reset();
        if let Some(firmware) = &self.firmware {
            firmware.reset();
        }
        self.shared
            .outside
            .yield_requested
            .store(false, Ordering::Release);
        self.ram.clear().map_err(GuestError::Clear)?;
        let PowerOn { irqchip, vcpus, .. } = self.power_on().clone();
        self.vm.restore_irqchip(&irqchip)?;
        for answer in self.restore_vcpus(vcpus, None)? {
            answer.wait_done()?;
        }
        self.boot()
    }

    /// Asks all vCPUs to restore their states, which were saved when kvmclock showed `clock_ns`, or are from power-on.
    pub(super) fn restore_vcpus(
        &self,
        states: Vec<VcpuState>,
        clock_ns: Option<u64>,
    ) -> Result<Vec<Restoring>, VcpuError> {
        let moment = clock_ns.map(|clock_ns| Arc::new(Moment::new(clock_ns)));
        let each = self.vcpus.iter().zip(states);
        each.map(|(vcpu, state)| vcpu.restore(state, moment.clone()))
            .collect()
    }

    /// The statistics of the devices.
    pub(super) fn device_stats(&self) -> Vec<DeviceStats> {
        let counter = |name: &str, value| NamedCounter {
            name: name.into(),
            value,
        };
        let disks = self.counters.disks.iter();
        let disks = disks.filter_map(|disk| Some((&disk.id, disk.counters.as_ref()?)));
        let disks = disks.map(|(id, c)| DeviceStats {
            id: id.clone(),
            counters: vec![
                counter("reads", c.reads()),
                counter("read_bytes", c.read_bytes()),
                counter("writes", c.writes()),
                counter("write_bytes", c.write_bytes()),
                counter("flushes", c.flushes()),
                counter("discards", c.discards()),
                counter("rejected", c.rejected()),
                counter("io_errors", c.io_errors()),
                counter("no_space", c.no_space()),
                counter(DeviceStats::SPACE_WAITS, c.space_waits()),
                counter(DeviceStats::SPACE_WAITS_ENDED, c.space_waits_ended()),
                counter("throttled", c.throttled()),
            ],
        });
        let nets = self.counters.nets.iter().map(|(id, handle)| {
            let c = handle.counters();
            DeviceStats {
                id: id.clone(),
                counters: vec![
                    counter("rx_packets", c.rx_packets()),
                    counter("rx_bytes", c.rx_bytes()),
                    counter("rx_dropped", c.rx_dropped()),
                    counter("rx_throttled", c.rx_throttled()),
                    counter("tx_packets", c.tx_packets()),
                    counter("tx_bytes", c.tx_bytes()),
                    counter("tx_dropped", c.tx_dropped()),
                    counter("tx_throttled", c.tx_throttled()),
                ],
            }
        });
        disks.chain(nets).collect()
    }

    /// Claims the right to use each disk; does nothing for disks that this guest holds already.
    pub(super) fn claim_disks(&self) -> Result<(), GuestError> {
        for (index, disk) in self.counters.disks.iter().enumerate() {
            if let Err(error) = disk.claim.claim() {
                // Claim all disks or none.
                for held in &self.counters.disks[..index] {
                    held.claim.release()?;
                }
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Releases the right to use each disk.
    pub(super) fn release_disks(&self) -> Result<(), GuestError> {
        for disk in &self.counters.disks {
            disk.content.history().abandon();
            disk.claim.release()?;
        }
        Ok(())
    }

    /// The content of the disk with this id.
    pub(super) fn disk_content(&self, id: &str) -> Option<DiskContent> {
        let disk = self.counters.disks.iter().find(|disk| disk.id == id)?;
        Some(disk.content.clone())
    }

    /// Duplicates of the descriptors that another process needs to take over the guest: its memory
    /// and its taps.
    pub(super) fn inherited(&self) -> io::Result<InheritedResources> {
        let taps = self.counters.nets.iter();
        let taps = taps.map(|(id, card)| Ok((id.clone(), card.tap_files()?)));
        Ok(InheritedResources {
            memory: self.ram.file().try_clone()?,
            taps: Some(taps.collect::<io::Result<_>>()?),
        })
    }

    /// Makes every network card announce its new location to its network.
    pub(super) fn announce(&self) -> Result<(), GuestError> {
        let cards: Vec<_> = self.cards().cloned().collect();
        if cards.is_empty() {
            return Ok(());
        }
        let announcer = Announcer::start(cards).map_err(|source| GuestError::Device {
            device: "NIC announcement thread",
            source,
        })?;
        *self
            .announcer
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = Some(announcer);
        Ok(())
    }

    /// The screen, the keyboard and the pointer; only a Q35 has them.
    pub(super) fn screen(&self) -> Option<Screen> {
        let (ports, tablet) = (self.firmware.clone()?, self.counters.tablet.clone()?);
        Some(Screen::new(&self.ram, ports, tablet))
    }

    pub(super) fn agent(&self) -> Option<&AgentChannel> {
        self.counters.agent.as_deref()
    }

    /// The network cards.
    pub(super) fn cards(&self) -> impl Iterator<Item = &NetHandle> {
        self.counters.nets.iter().map(|(_, handle)| handle)
    }
}

/// The source of the network cards' taps.
enum Taps {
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

/// The conditions for the use of disks and networks.
struct Access<'a> {
    claiming: Claiming,
    fence: Arc<Fence>,
    files: &'a OpenedFiles,
    has_lease: bool,
    mtus: &'a BTreeMap<String, u16>,
    mirrors: &'a BTreeMap<String, Arc<dyn super::DiskMirror>>,
    limiters: &'a Limiters,
}

/// Builds each device of the list and puts it in its slot.
fn add_devices(
    config: &GuestConfig,
    access: &Access<'_>,
    pci: &Arc<PciRoot>,
    ram: &GuestRam,
    interrupts: &Interrupts,
    mut console: Option<Console>,
    mut taps: Taps,
) -> Result<Counters, GuestError> {
    let mut counters = Counters {
        disks: Vec::new(),
        nets: Vec::new(),
        tablet: None,
        agent: None,
    };
    let failed = |device| move |source| GuestError::Device { device, source };
    for listed in config.devices.iter() {
        let (slot, id) = (listed.slot, &listed.id);
        let device: Box<dyn VirtioDevice> = match listed.kind {
            DeviceKind::Disk | DeviceKind::Cdrom => {
                let disk = config.disks.iter().find(|disk| disk.id == *id);
                let disk = disk.expect("each listed disk has a backend");
                let mut block = open_disk(disk, access)?;
                block.fence_by(access.fence.clone());
                block.limit_by(&access.limiters.disk);
                counters.disks.push(DiskHandle {
                    id: id.clone(),
                    counters: Some(block.counters()),
                    claim: block.claim(),
                    content: block.content(),
                });
                match disk.is_cdrom {
                    true => Box::new(Cdrom::new(block)),
                    false => Box::new(block),
                }
            }
            DeviceKind::Nic => {
                let net = config.nets.iter().find(|net| net.id == *id);
                let net = NetConfig {
                    mtu: access.mtus.get(id).copied(),
                    ..net.expect("each listed NIC has a backend").clone()
                };
                let mut nic = match &mut taps {
                    Taps::Named => Net::open(&net)?,
                    Taps::Made(taps) => Net::plugged(&net, take(taps, id))?,
                    Taps::Inherited(taps) => Net::adopt(&net, take(taps, id))?,
                };
                nic.limit_by(&access.limiters.receive, &access.limiters.transmit);
                // The emulator must see writes to code. It has no irqfds, so its NICs never switch.
                let vhost = VhostFiles::open(&net, access.files)
                    .and_then(|files| nic.enable_vhost(files, ram.untracked_writers()));
                if let Err(error) = vhost {
                    tracing::debug!(net = id, %error, "vhost-net is unavailable");
                }
                counters.nets.push((id.clone(), nic.handle()));
                Box::new(nic)
            }
            DeviceKind::Rng => Box::new(Rng::open().map_err(failed("entropy device"))?),
            DeviceKind::Console => match console.take() {
                Some(console) => Box::new(console),
                None => continue,
            },
            DeviceKind::GuestAgent => {
                let (port, channel) = AgentPort::new().map_err(failed("guest agent port"))?;
                counters.agent = Some(channel);
                Box::new(port)
            }
            DeviceKind::Pointer => {
                let tablet = Tablet::new().map_err(failed("pointer"))?;
                counters.tablet = Some(tablet.handle());
                Box::new(tablet)
            }
        };
        let memory = ram.memory().clone();
        let function = VirtioPciDevice::new(
            slot,
            ram.platform(),
            device,
            memory,
            &*interrupts.messages,
            interrupts.doorbells.clone(),
        )?;
        pci.add(slot, function)?;
    }
    Ok(counters)
}

fn open_disk(disk: &BlockConfig, access: &Access<'_>) -> Result<Block, DiskError> {
    let disk = BlockConfig {
        is_leased: access.has_lease,
        ..disk.clone()
    };
    let mut block = match access.claiming {
        Claiming::Now => Block::open(&disk, access.files),
        Claiming::AtResume => Block::open_unclaimed(&disk, access.files),
    }?;
    block.set_mirror(access.mirrors.get(&disk.id).cloned());
    Ok(block)
}

/// Opens the disk for the variables of firmware, which the guest does not see. It is claimed and moved as every disk, also
/// if the firmware keeps its variables elsewhere.
fn add_variables(
    disk: &BlockConfig,
    access: &Access<'_>,
    counters: &mut Counters,
) -> Result<VariablesFile, DiskError> {
    let block = open_disk(disk, access)?;
    counters.disks.push(DiskHandle {
        id: disk.id.clone(),
        counters: None,
        claim: block.claim(),
        content: block.content(),
    });
    Ok(VariablesFile {
        content: block.content(),
        fence: access.fence.clone(),
    })
}

/// The flash for the variables in `file`. A guest that waits for its state gets them with that: the disk is still another's.
fn flash(
    file: Option<VariablesFile>,
    config: &GuestConfig,
    claiming: Claiming,
) -> Result<Arc<VariableFlash>, GuestError> {
    let flash = VariableFlash::new(file);
    if let (Some(disk), Claiming::Now) = (&config.variables, claiming) {
        flash.load(disk.path.clone())?;
    }
    Ok(Arc::new(flash))
}
