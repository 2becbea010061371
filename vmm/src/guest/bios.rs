//! Assembles the parts that only a guest with a BIOS has.

use std::path::Path;
use std::sync::Arc;

use super::error::GuestError;
use crate::boot::{self, BootError, Entry};
use crate::bus::Bus;
use crate::config::GuestConfig;
use crate::devices::firmware::{Cmos, FirmwarePorts};
use crate::memory::layout::{Platform, RTC_IRQ};
use crate::memory::{GuestMemory, GuestRam};
use crate::opened::OpenedFiles;
use crate::processor::Interrupts;

/// Adds the devices for a BIOS, if the guest has one. The PCI root must have registered its ports.
pub(super) fn add_devices(
    is_pc: bool,
    firmware: Option<&FirmwarePorts>,
    ram: &Arc<GuestRam>,
    interrupts: &Interrupts,
    pio: &mut Bus,
) -> Result<(), GuestError> {
    let (Platform::Bios, Some(firmware)) = (ram.platform(), firmware) else {
        return Ok(());
    };
    if is_pc {
        return Ok(firmware.add_bios(None, ram, pio)?);
    }
    let cmos = Cmos::start(&ram.system_ranges(), interrupts.line(RTC_IRQ)?);
    let cmos = cmos.map_err(GuestError::device("CMOS clock"))?;
    Ok(firmware.add_bios(Some(cmos), ram, pio)?)
}

/// Loads the BIOS at `path`, which tries the disks in the order of their list.
pub(super) fn load(
    memory: &GuestMemory,
    path: &Path,
    config: &GuestConfig,
    files: &OpenedFiles,
) -> Result<Entry, BootError> {
    let disks = config.disks.iter();
    let devices = disks.filter_map(|disk| config.devices.disk_or_nic(&disk.id));
    boot::bios::load(
        memory,
        path,
        config.platform.has_vga(config.pc),
        files,
        devices.map(|device| (device.slot, device.connection.bus)),
    )
}
