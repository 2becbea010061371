//! Builds a guest from saved state, all of which is untrusted.

use std::fs::File;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use godwit_proto::guest::{GuestSpec, HugePages};
use godwit_proto::process::Overrides;
use godwit_proto::record::RecordReader;
use godwit_proto::state::chipset::ChipsetState;
use godwit_proto::state::clock::ClockState;
use godwit_proto::state::firmware::{BiosState, FirmwarePortsState, VariableFlashState};
use godwit_proto::state::hot_plug::HotPlugState;
use godwit_proto::state::irqchip::IrqchipState;
use godwit_proto::state::memory::{MemoryLayout, SnapshotMemory};
use godwit_proto::state::pci::{PciDeviceState, PciRootState};
use godwit_proto::state::power::{GedState, WatchdogState};

use godwit_proto::state::screen::ScreenState;
use godwit_proto::state::serial::SerialState;
use godwit_proto::state::tpm::TpmState;
use godwit_proto::state::vcpu::VcpuState;

use super::error::GuestError;
use super::event::{GuestEvent, Signal, Woken};
use super::hardware::Claiming;
use super::snapshot::{self, MEMORY_FILE};
use super::{Attachments, Guest, Phase, RestoreOptions, time};
use crate::devices::virtio::DeviceType;
use crate::memory::image;
use crate::memory::layout::{PAGE_SIZE, Platform, VARIABLES_BYTES};
use crate::memory::lazy::{LazyFill, Source};
use crate::memory::size::RamSize;
use crate::processor::Moment;
use crate::vcpu::Restoring;

/// The records that [`super::save`] wrote.
struct SavedGuest {
    spec: GuestSpec,
    layout: MemoryLayout,
    vcpus: Vec<VcpuState>,
    irqchip: IrqchipState,
    clock: ClockState,
    serial: SerialState,
    power: GedState,
    /// One if the guest has firmware or Hyper-V enlightenments, otherwise none.
    firmware: Vec<FirmwarePortsState>,
    /// On a Q35 only.
    screen: Option<ScreenState>,
    /// On a Q35 only. Builds without this device wrote none.
    flash: Option<VariableFlashState>,
    /// With a BIOS only.
    bios: Option<BiosState>,
    chipset: Option<ChipsetState>,
    hot_plug: Option<HotPlugState>,
    watchdog: Option<WatchdogState>,
    tpm: Option<TpmState>,
    pci_root: PciRootState,
    pci_devices: Vec<PciDeviceState>,
}

impl SavedGuest {
    fn take(records: &mut RecordReader<'_>) -> Result<Self, GuestError> {
        Ok(Self {
            spec: records.one()?,
            layout: records.one()?,
            vcpus: records.many()?,
            irqchip: records.one()?,
            clock: records.one()?,
            serial: records.one()?,
            power: records.one()?,
            firmware: records.many()?,
            screen: records.optional()?,
            flash: records.optional()?,
            bios: records.optional()?,
            chipset: records.optional()?,
            hot_plug: records.optional()?,
            watchdog: records.optional()?,
            tpm: records.optional()?,
            pci_root: records.one()?,
            pci_devices: records.many()?,
        })
    }

    /// Checks that the records describe the same machine.
    fn check(&self) -> Result<(), GuestError> {
        let size = file_bytes(&self.spec);
        check_same("bytes of memory", self.layout.size_bytes, size)?;
        let page_size = u64::from(self.layout.page_size);
        let huge = self.spec.memory.huge_pages == HugePages::Huge2M;
        let spec_page_size = if huge { 2 << 20 } else { PAGE_SIZE };
        check_same("bytes per page", page_size, spec_page_size)?;
        let found = self.firmware.len() as u64;
        let pc = self.spec.hardware.pc;
        let here = has_firmware(&self.spec).max((pc.hyperv || pc.is_pc()).into());
        check_same("sets of firmware ports", found, here)?;
        let found = self.bios.is_some().into();
        check_same("sets of BIOS devices", found, has_bios(&self.spec))?;
        let found = self.chipset.is_some().into();
        check_same("PC chipsets", found, pc.is_pc().into())?;
        let pointer = DeviceType::Input as u16;
        let mut devices = self.pci_devices.iter();
        let has_pointer = self.spec.boot.kernel.has_screen();
        if has_pointer && !devices.any(|device| device.transport.device_type == pointer) {
            return Err(GuestError::NoPointer);
        }
        let expected = RamSize::of(&self.spec).ranges(Platform::of(&self.spec.boot.kernel));
        let saved = self.layout.ranges.iter().map(|ram| (ram.start, ram.len));
        let same = saved.eq(expected.iter().map(|ram| (ram.start, ram.len)));
        if !same {
            return Err(GuestError::Mismatch {
                what: "memory ranges in a different address map",
                found: self.layout.ranges.len() as u64,
                here: expected.len() as u64,
            });
        }
        check_same("vCPUs", self.vcpus.len() as u64, self.spec.vcpus.into())?;
        for (index, vcpu) in (0_u32..).zip(&self.vcpus) {
            check_same("as a vCPU index", vcpu.index.into(), index.into())?;
        }
        Ok(())
    }

    /// Checks that the state belongs to a machine like that of `here`. Paths and taps may differ, as
    /// they depend on the host.
    fn check_fits(&self, here: &GuestSpec) -> Result<(), GuestError> {
        for ((what, found), (_, here)) in parts(&self.spec).into_iter().zip(parts(here)) {
            check_same(what, found, here)?;
        }
        Ok(())
    }
}

fn check_same(what: &'static str, found: u64, here: u64) -> Result<(), GuestError> {
    match found == here {
        true => Ok(()),
        false => Err(GuestError::Mismatch { what, found, here }),
    }
}

/// How many of each part a machine has.
fn parts(spec: &GuestSpec) -> [(&'static str, u64); 15] {
    let pc = spec.hardware.pc;
    [
        ("vCPUs", spec.vcpus.into()),
        ("firmware", has_firmware(spec)),
        ("sets of BIOS devices", has_bios(spec)),
        ("screens", spec.boot.kernel.has_screen().into()),
        ("bytes of memory", spec.memory.size_bytes),
        ("bytes of memory that can be added", RamSize::of(spec).added),
        ("PC chipsets", pc.is_pc().into()),
        ("vCPUs at most", max_vcpus(spec)),
        ("watchdogs", spec.hardware.watchdog.into()),
        ("disks", spec.disks.len() as u64),
        ("NICs", spec.nets.len() as u64),
        ("sets of Hyper-V enlightenments", pc.hyperv.into()),
        ("entropy devices", spec.rng.into()),
        ("guest agent ports", spec.guest_agent.into()),
        ("consoles", spec.console.is_some().into()),
    ]
}

/// The length of the guest's memory file.
fn file_bytes(spec: &GuestSpec) -> u64 {
    RamSize::of(spec).file_bytes(Platform::of(&spec.boot.kernel))
}

/// 0 without hot plug.
fn max_vcpus(spec: &GuestSpec) -> u64 {
    spec.hardware
        .headroom
        .map_or(0, |headroom| headroom.max_vcpus.into())
}

/// 1 if the guest has firmware, else 0.
fn has_firmware(spec: &GuestSpec) -> u64 {
    spec.boot.kernel.firmware().is_some().into()
}

/// 1 if that firmware is a BIOS, else 0.
fn has_bios(spec: &GuestSpec) -> u64 {
    (Platform::of(&spec.boot.kernel) == Platform::Bios).into()
}

/// The spec of the snapshot at `dir`, changed by `overrides` but not validated. The caller needs it
/// to prepare the attachments for a restore.
///
/// # Errors
/// [`GuestError`] when the state file cannot be read, or when an override names a device that the
/// snapshot does not have.
pub fn snapshot_spec(dir: &Path, overrides: &Overrides) -> Result<GuestSpec, GuestError> {
    let bytes = snapshot::read_state(dir)?;
    let mut spec = RecordReader::new(&bytes)?.one()?;
    apply_overrides(&mut spec, overrides)?;
    Ok(spec)
}

pub(super) fn restore(
    dir: &Path,
    options: &RestoreOptions,
    attachments: Attachments,
) -> Result<Guest, GuestError> {
    let bytes = snapshot::read_state(dir)?;
    let mut records = RecordReader::new(&bytes)?;
    let mut saved = SavedGuest::take(&mut records)?;
    let memory: SnapshotMemory = records.one()?;
    records.finish()?;
    apply_overrides(&mut saved.spec, &options.overrides)?;
    saved.check()?;
    if !options.keep_time {
        let passed = time::since(&saved.clock, SystemTime::now());
        time::pass(passed, &mut saved.clock, &mut saved.vcpus);
    }
    if let Some(chipset) = &mut saved.chipset {
        super::chipset::begin_generation(chipset, None)?;
        if options.keep_time {
            chipset.rtc.realtime_ns = crate::devices::chipset::realtime_ns();
        }
    }
    image::check(&memory, file_bytes(&saved.spec))?;
    let path = dir.join(MEMORY_FILE);
    let failed = |source| GuestError::SnapshotRead {
        path: path.clone(),
        source,
    };
    let file = File::open(&path).map_err(failed)?;
    // Detects a truncated file before anything is built.
    let len = file.metadata().map_err(failed)?.len();
    check_same("bytes in its memory file", len, memory.file_bytes)?;

    let spec = saved.spec.clone();
    let guest = Guest::assemble(spec, attachments, Claiming::Now, Phase::Waiting)?;
    if !options.ignore_cpu_features {
        guest.machine.power_on().check_cpu_model(&saved.vcpus)?;
    }
    let ram = &guest.machine.ram;
    if options.lazy {
        let source = Source {
            file,
            chunk_bytes: memory.chunk_bytes.into(),
            digests: memory.digests,
        };
        let signals = guest.signals.clone();
        let fill = LazyFill::start(ram, source, move |failure| {
            signals.send(Signal::Memory(failure));
        })?;
        *guest.lazy() = Some(fill);
    } else {
        ram.resume_huge_pages();
        image::read(ram, &file, &memory)?;
    }
    apply(&guest, saved)?;
    Ok(guest)
}

/// The host's own `spec` decides which files and taps the guest gets.
pub(super) fn from_capture(
    spec: &GuestSpec,
    attachments: Attachments,
    file: &File,
) -> Result<Guest, GuestError> {
    let bytes = super::capture::read_records(file, file_bytes(spec))?;
    let mut records = RecordReader::new(&bytes)?;
    let mut saved = SavedGuest::take(&mut records)?;
    let memory: SnapshotMemory = records.one()?;
    records.finish()?;
    let spec = super::boot_source::select_for_resume(spec, &attachments.files)?;
    saved.check()?;
    saved.check_fits(&spec)?;
    if let Some(chipset) = &mut saved.chipset {
        super::chipset::begin_generation(chipset, spec.hardware.generation_id)?;
    }
    image::check(&memory, file_bytes(&spec))?;
    let passed = time::since(&saved.clock, SystemTime::now());
    time::pass(passed, &mut saved.clock, &mut saved.vcpus);

    let guest = Guest::assemble(spec, attachments, Claiming::Now, Phase::Waiting)?;
    guest.machine.power_on().check_cpu_model(&saved.vcpus)?;
    guest.ram().resume_huge_pages();
    image::read(guest.ram(), file, &memory)?;
    apply(&guest, saved)?;
    guest.cancel_removals();
    Ok(guest)
}

/// Restores the state of the guest that a waiting guest replaces. The memory must be in place.
pub(super) fn take_state(guest: &Guest, bytes: &[u8], age: Duration) -> Result<(), GuestError> {
    let mut records = RecordReader::new(bytes)?;
    let mut saved = SavedGuest::take(&mut records)?;
    records.finish()?;
    saved.check()?;
    saved.check_fits(&guest.spec())?;
    time::pass(age, &mut saved.clock, &mut saved.vcpus);
    apply(guest, saved)
}

/// The order matters: interrupt controllers and clock before vCPUs, whose timers refer to them;
/// what raises interrupts after them.
fn apply(guest: &Guest, saved: SavedGuest) -> Result<(), GuestError> {
    let machine = &guest.machine;
    machine.power_on().adopt_cpu_model(&saved.vcpus)?;
    machine.vm.restore_irqchip(&saved.irqchip)?;
    machine.vm.restore_clock(&saved.clock)?;
    let is_lazy = guest.lazy().is_some();
    let has_all_memory = !is_lazy && guest.arriving().is_none();
    let vcpus = if let ([state], true) = (&saved.vcpus[..], has_all_memory) {
        let moment = Moment::new(saved.clock.clock_ns);
        machine.vcpus()[0].restore_here(state, &moment, &machine.vm)?;
        Vec::new()
    } else {
        // The vCPU threads restore their vCPUs at the same time, and this one the devices meanwhile.
        machine.restore_vcpus(saved.vcpus, Some(saved.clock.clock_ns))?
    };
    let devices = machine.pci.restore(&saved.pci_root, &saved.pci_devices);
    let tpm = match (&machine.tpm, saved.tpm) {
        (Some(tpm), Some(state)) => tpm.restore(state).map_err(GuestError::from),
        (None, None) => Ok(()),
        (here, found) => Err(GuestError::Mismatch {
            what: "TPMs",
            found: found.is_some().into(),
            here: here.is_some().into(),
        }),
    };
    await_vcpus(guest, vcpus)?;
    tpm?;
    devices?.connect();
    machine.serial.restore(&saved.serial)?;
    machine.power.restore(&saved.power)?;
    if let Some((chipset, state)) = machine.optional.chipset.as_ref().zip(saved.chipset) {
        chipset.restore(&state);
    }
    if let Some((controller, state)) = machine.optional.hot_plug.as_ref().zip(saved.hot_plug) {
        controller.restore(&state);
    }
    if let Some(((watchdog, _), state)) = machine.optional.watchdog.as_ref().zip(saved.watchdog) {
        watchdog.restore(&state);
    }
    if let (Some(firmware), Some(state)) = (&machine.firmware, saved.firmware.first()) {
        firmware.restore(state);
        if let Some(screen) = &saved.screen {
            firmware.restore_screen(screen);
        }
        if let Some(bios) = &saved.bios {
            firmware.restore_bios(bios);
        }
    }
    if let (Some(flash), Some(state)) = (&machine.flash, &saved.flash) {
        flash.restore(state).map_err(|page| GuestError::Mismatch {
            what: "as a UEFI variable page index (or that page has the wrong size)",
            found: page.into(),
            here: VARIABLES_BYTES / PAGE_SIZE,
        })?;
    }
    *guest.phase() = Phase::Paused;
    Ok(())
}

/// Restoring a vCPU accesses guest memory (kvmclock's page, for instance), which may be damaged.
fn await_vcpus(guest: &Guest, vcpus: Vec<Restoring>) -> Result<(), GuestError> {
    let progress = guest.lazy().as_ref().map(|fill| fill.progress().clone());
    let hopeless = || {
        progress
            .as_ref()
            .is_some_and(|p| p.failed.load(Ordering::Acquire))
    };
    let result = vcpus
        .into_iter()
        .try_for_each(|vcpu| vcpu.wait_done_unless(&hopeless));
    match result
        .is_err()
        .then(|| guest.inbox.wait(Some(Instant::now()), || ()))
    {
        Some(Woken::Event(GuestEvent::MemoryLost { cause })) => {
            Err(GuestError::MemoryLost { cause })
        }
        _ => Ok(result?),
    }
}

fn apply_overrides(spec: &mut GuestSpec, overrides: &Overrides) -> Result<(), GuestError> {
    let no_such = |id: &str| GuestError::NoSuchDevice { id: id.to_owned() };
    for change in &overrides.disks {
        if !spec.move_disk(&change.id, &change.path) {
            return Err(no_such(&change.id));
        }
    }
    for change in &overrides.nets {
        let net = spec.nets.iter_mut().find(|n| n.id == change.id);
        net.ok_or_else(|| no_such(&change.id))?
            .tap
            .clone_from(&change.tap);
    }
    if let Some(serial) = &overrides.serial {
        spec.serial = serial.clone();
    }
    if let Some(console) = &overrides.console {
        if spec.console.is_none() {
            return Err(no_such("console"));
        }
        spec.console = Some(console.clone());
    }
    Ok(())
}
