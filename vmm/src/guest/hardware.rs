//! The hardware of one guest, assembled from its configuration.
//!
//! The order matters: interrupt controllers before vCPUs, memory before anything that reads it,
//! devices before the buses become read-only, vCPU threads last.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use godwit_proto::state::vcpu::VcpuState;

use super::devices::{Builder, Handles, Taps};
use super::error::GuestError;
use super::event::{Signal, Signals};
use super::io_limits::Limiters;
use super::optional::OptionalDevices;
use super::power_on::PowerOn;
use super::{Attachments, InheritedResources, OutputGate, Screen};
use crate::boot::{self, BootRegisters, KernelSource};
use crate::bus::Bus;
use crate::config::{GuestConfig, KernelConfig};
use crate::devices::firmware::{FirmwarePorts, VariableFlash};
use crate::devices::pci::{PciRoot, Topology};
use crate::devices::power::{AcpiPower, PowerListener};
use crate::devices::serial::Serial;
use crate::devices::state_disk::StateDisk;
use crate::devices::tpm::Tpm;
use crate::devices::vga::Vga;
use crate::devices::virtio::block::DiskContent;
use crate::devices::virtio::console::AgentChannel;
use crate::devices::virtio::memory::MemoryHandle;
use crate::devices::virtio::net::{Announcer, NetHandle};
use crate::fence::Fence;
use crate::kvm::install_kick_handler;
use crate::locked;
use crate::memory::layout::{
    ACPI_GED_IRQ, FIRMWARE_START, KEYBOARD_IRQ, MOUSE_IRQ, Platform, SERIAL_IRQ, VARIABLES_BYTES,
    ram_ranges,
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
    pub(super) announcer: Mutex<Option<Announcer>>,
    pub(super) vcpus: Mutex<Vec<Arc<VcpuHandle>>>,
    /// Removed vCPUs, which KVM cannot destroy; the one with the lowest index is last.
    pub(super) spare_vcpus: Mutex<Vec<Arc<VcpuHandle>>>,
    pub(super) shared: Arc<VcpuShared>,
    pub(super) pci: Arc<PciRoot>,
    pub(super) serial: Arc<Serial>,
    pub(super) output: Arc<OutputGate>,
    pub(super) power: Arc<AcpiPower>,
    /// Only with firmware or Hyper-V enlightenments.
    pub(super) firmware: Option<Arc<FirmwarePorts>>,
    /// Only a Q35 has one.
    pub(super) flash: Option<Arc<VariableFlash>>,
    pub(super) tpm: Option<Tpm>,
    pub(super) optional: OptionalDevices,
    handles: Mutex<Handles>,
    vga: Weak<Vga>,
    agent: Option<Arc<AgentChannel>>,
    pub(super) interrupts: Interrupts,
    pub(super) dirty_log: Arc<DirtyLog>,
    pub(super) ram: Arc<GuestRam>,
    pub(super) vm: Arc<Vm>,
    pub(super) limiters: Limiters,
    power_on: Mutex<PowerOn>,
    /// Follows the changes of a running guest.
    pub(super) config: Mutex<GuestConfig>,
    pub(super) has_lease: bool,
    pub(super) retries_disk_errors: bool,
    /// The open files in which a reset finds the kernel again.
    pub(super) files: OpenedFiles,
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
        let max_vcpus = config.max_vcpus.unwrap_or(config.vcpus);
        let options = hypervisor.cpu_options(config.pc)?;
        let cpu = config.cpu.apply(&host, max_vcpus, options)?;
        let platform = config.platform;
        let (size, huge_pages) = (config.ram_size(), config.huge_pages);
        let (ram, inherited) = match attachments.inherited {
            Some(InheritedResources { memory, taps }) => {
                (GuestRam::adopt(platform, memory, size, huge_pages)?, taps)
            }
            None => (GuestRam::for_platform(platform, size, huge_pages)?, None),
        };
        let taps = match (inherited, attachments.taps) {
            (Some(taps), _) => Taps::Inherited(taps),
            (None, Some(taps)) => Taps::Made(taps),
            (None, None) => Taps::Named,
        };
        for range in size.ranges(platform) {
            cpu.check_addressable(range.start + range.len)?;
        }
        let ram = Arc::new(ram);
        // A guest that started on KVM may have more headroom than the emulator.
        let room = max_vcpus.min(crate::software::MAX_VCPUS).max(config.vcpus);
        let vm = hypervisor.create_vm(room, &ram, attachments.dirty_tracking)?;
        vm.set_vcpus(config.vcpus);
        if config.pc.is_pc() {
            vm.add_pc_chips();
        }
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
            // A guest with Hyper-V enlightenments has no kvmclock, so it needs the CMOS clock for the date.
            Platform::Direct if !config.pc.hyperv && !config.pc.is_pc() => {
                power.register_keyboard(&mut pio)?;
                None
            }
            Platform::Direct | Platform::CloudHv => {
                power.register_keyboard(&mut pio)?;
                Some(Arc::new(FirmwarePorts::new(&mut pio)?))
            }
            Platform::Q35 | Platform::Bios => {
                let items = config.firmware_items(u64::MAX, &ram)?;
                let keyboard = interrupts.line(KEYBOARD_IRQ)?;
                let ports = FirmwarePorts::of_q35(items, listener.clone(), keyboard, &mut pio)?;
                if config.pc.is_pc() {
                    ports.add_mouse(interrupts.line(MOUSE_IRQ)?);
                }
                Some(Arc::new(ports))
            }
        };
        let fence = Arc::<Fence>::default();
        let output = OutputGate::new(fence.clone(), ram.untracked_writers().clone());
        let serial = Serial::new(
            interrupts.line(SERIAL_IRQ)?,
            output.wrap(attachments.serial),
        )
        .map_err(GuestError::device("serial port"))?;
        serial.register(&mut pio)?;
        let pci = PciRoot::with_topology(platform, Topology::of(&config.devices));
        let report = signals.clone();
        fence.kick_with(move || report.send(Signal::Stalled));
        let limiters = Limiters::default();
        let mut builder = Builder {
            config: &config,
            ram: &ram,
            interrupts: &interrupts,
            fence: &fence,
            output: &output,
            files: &attachments.files,
            limiters: &limiters,
            claiming,
            has_lease: attachments.has_lease,
            retries_disk_errors: attachments.retries_disk_errors,
            mtus: attachments.mtus,
            mirrors: attachments.mirrors,
            console: attachments.console,
            taps,
        };
        let mut handles = Handles::default();
        for listed in config.devices.iter() {
            if let Some(function) = builder.build(listed, &mut handles)? {
                pci.add(listed.slot, function)?;
            }
        }
        let vga = super::screen::add_vga(&ram, vm.clone(), &pci, &mut pio, &mut mmio)?;
        pci.register(&mut pio, &mut mmio)?;
        let (is_pc, files) = (config.pc.is_pc(), &attachments.files);
        super::bios::add_devices(is_pc, firmware.as_deref(), &ram, &interrupts, &mut pio)?;
        let variables = builder.state_disk(config.variables.as_ref(), &mut handles)?;
        let tpm = builder.tpm(&mut handles, &mut mmio)?;
        drop(builder);
        let chipset =
            super::chipset::add(&config, files, &interrupts, listener, &mut pio, &mut mmio)?;
        let optional = OptionalDevices::new(
            &config,
            chipset,
            &pci,
            &interrupts,
            signals.clone(),
            &mut pio,
        )?;
        let flash = match platform {
            Platform::Direct | Platform::CloudHv | Platform::Bios => None,
            Platform::Q35 => {
                let flash = flash(variables, &config, claiming)?;
                mmio.insert(FIRMWARE_START, VARIABLES_BYTES, flash.clone())?;
                Some(flash)
            }
        };

        if let Some(attach) = attachments.test_devices {
            attach(&mut pio, &mut mmio, &|gsi| interrupts.level_line(gsi));
        }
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
            host: matches!(hypervisor, Hypervisor::Kvm(_)).then(|| host.clone()),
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
            vcpus: Mutex::new(vcpus),
            spare_vcpus: Mutex::default(),
            optional,
            agent: handles.agent.clone(),
            handles: Mutex::new(handles),
            vga,
            interrupts,
            has_lease: attachments.has_lease,
            retries_disk_errors: attachments.retries_disk_errors,
            shared,
            pci,
            serial,
            output,
            power,
            firmware,
            flash,
            tpm,
            dirty_log,
            ram,
            vm,
            limiters,
            power_on: Mutex::new(power_on),
            config: Mutex::new(config),
            files: attachments.files,
        })
    }

    pub(super) fn vcpus(&self) -> Vec<Arc<VcpuHandle>> {
        locked(&self.vcpus).clone()
    }

    /// The vCPUs, followed by the removed ones, whose TSCs KVM still compares with the others.
    pub(super) fn created_vcpus(&self) -> Vec<Arc<VcpuHandle>> {
        let mut vcpus = self.vcpus();
        vcpus.extend(locked(&self.spare_vcpus).iter().rev().cloned());
        vcpus
    }

    /// Not to be held while anything waits.
    pub(super) fn handles(&self) -> MutexGuard<'_, Handles> {
        locked(&self.handles)
    }

    /// The state to which a reset returns.
    pub(super) fn power_on(&self) -> MutexGuard<'_, PowerOn> {
        locked(&self.power_on)
    }

    /// Loads the kernel and sets the first vCPU to its entry. Memory must be zero.
    pub(super) fn boot(&self) -> Result<(), GuestError> {
        let registers = self.load()?;
        self.vcpus()[0].boot(registers)?.wait_done()?;
        Ok(())
    }

    fn load(&self) -> Result<BootRegisters, GuestError> {
        let memory = self.ram.memory();
        let config = locked(&self.config).clone();
        let rsdp =
            || boot::acpi::build(memory, config.acpi(self.optional.present_vcpus())).map(Some);
        let ranges = ram_ranges(self.ram.boot_bytes());
        let cmdline = &config.cmdline;
        if let Some(system) = config.smbios()
            && !config.platform.is_q35()
        {
            boot::smbios::write(memory, &system)?;
        }
        let entry = match &config.kernel {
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
                let found = boot::find_on_disk(disk, &self.files, self.ram.boot_bytes())?;
                let cmdline = cmdline.after(&found.cmdline)?;
                let source = KernelSource::Bytes(&found.kernel);
                let initrd = found.initrd.as_deref().map(KernelSource::Bytes);
                boot::load(memory, &ranges, source, initrd, &cmdline, rsdp()?)?
            }
            KernelConfig::Firmware(bios) if config.platform == Platform::Bios => {
                super::bios::load(memory, bios, &config, &self.files)?
            }
            KernelConfig::Firmware(firmware) => {
                let mut file = boot::open_firmware(firmware, &self.files)?;
                let keys = config.pc.secure_boot.then_some(&self.files);
                match &self.flash {
                    Some(flash) => boot::firmware::load(memory, flash, &mut file, keys)?,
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
        self.optional.reset();
        self.tpm.iter().try_for_each(Tpm::reset)?;
        self.handles()
            .memory
            .iter()
            .for_each(MemoryHandle::unplug_all);
        if let Some(firmware) = &self.firmware {
            firmware.reset();
            if self.optional.hot_plug.is_some() && self.ram.platform().is_q35() {
                firmware.replace_items(
                    locked(&self.config)
                        .firmware_items(self.optional.present_vcpus(), &self.ram)?,
                );
            }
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
        let each = self.created_vcpus().into_iter().zip(states);
        each.map(|(vcpu, state)| vcpu.restore(state, moment.clone()))
            .collect()
    }

    /// Claims the right to use each disk; does nothing for disks that this guest holds already.
    pub(super) fn claim_disks(&self) -> Result<(), GuestError> {
        let handles = self.handles();
        for (index, disk) in handles.disks.iter().enumerate() {
            if let Err(error) = disk.claim.claim() {
                // Claim all disks or none.
                for held in &handles.disks[..index] {
                    held.claim.release()?;
                }
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Releases the right to use each disk.
    pub(super) fn release_disks(&self) -> Result<(), GuestError> {
        for disk in &self.handles().disks {
            disk.content.history().abandon();
            disk.claim.release()?;
        }
        Ok(())
    }

    /// The content of the disk with this id.
    pub(super) fn disk_content(&self, id: &str) -> Option<DiskContent> {
        let handles = self.handles();
        let disk = handles.disks.iter().find(|disk| disk.id == id)?;
        Some(disk.content.clone())
    }

    /// Duplicates of the descriptors that another process needs to take over the guest: its memory
    /// and its taps.
    pub(super) fn inherited(&self) -> io::Result<InheritedResources> {
        let taps = self.handles().nets.clone().into_iter();
        let taps = taps.map(|(id, card)| Ok((id, card.tap_files()?)));
        Ok(InheritedResources {
            memory: self.ram.file().try_clone()?,
            taps: Some(taps.collect::<io::Result<_>>()?),
        })
    }

    /// Makes every network card announce its new location to its network, for `extra` longer than usual.
    pub(super) fn announce_for(&self, extra: Duration) -> Result<(), GuestError> {
        let cards = self.cards();
        if cards.is_empty() {
            return Ok(());
        }
        let announcer = Announcer::start(cards, extra)
            .map_err(GuestError::device("NIC announcement thread"))?;
        *locked(&self.announcer) = Some(announcer);
        Ok(())
    }

    /// The screen, the keyboard and the pointer; only a Q35 has them.
    pub(super) fn screen(&self) -> Option<Screen> {
        let (ports, tablet) = (self.firmware.clone()?, self.handles().tablet.clone()?);
        let (vga, output) = (self.vga.clone(), self.output.clone());
        Some(Screen::new(&self.ram, ports, tablet, vga, output))
    }

    pub(super) fn agent(&self) -> Option<&AgentChannel> {
        self.agent.as_deref()
    }

    /// The network cards.
    pub(super) fn cards(&self) -> Vec<NetHandle> {
        Vec::from_iter(self.handles().nets.iter().map(|(_, card)| card.clone()))
    }
}

/// The flash for the variables in `file`. A guest that waits for its state gets them with that: the disk is still another's.
fn flash(
    file: Option<StateDisk>,
    config: &GuestConfig,
    claiming: Claiming,
) -> Result<Arc<VariableFlash>, GuestError> {
    let flash = VariableFlash::new(file);
    if let (Some(disk), Claiming::Now) = (&config.variables, claiming) {
        flash.load(disk.path.clone())?;
    }
    Ok(Arc::new(flash))
}
