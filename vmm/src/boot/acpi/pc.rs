//! How the tables of a guest with a BIOS differ: they describe a PC, and not a hardware-reduced machine.
//!
//! A BIOS hands over with its timer running and the PIC's vectors on top of the CPU's exceptions. An OS that believes that
//! there is no PIC does not reprogram it, and takes the first tick for a double fault.

use acpi_tables::fadt::{FADTBuilder, Flags};
use acpi_tables::sdt::Sdt;

use crate::memory::layout::{BIOS_PM_PORT, BIOS_SCI_IRQ, FIRMWARE_PM_PORT};

/// The MADT's flags (ACPI 6.5, 5.2.12): their offset, and the one for two 8259s.
const MADT_FLAGS: usize = 40;
const PCAT_COMPAT: u32 = 1;

/// Adds the fixed hardware (ACPI 6.5, 5.2.9).
pub(super) fn add_fixed_hardware(fadt: &mut FADTBuilder) {
    let registers = u32::from(BIOS_PM_PORT);
    fadt.flags = (u32::from(fadt.flags) & !(Flags::HwReducedAcpi as u32)).into();
    fadt.sci_int = BIOS_SCI_IRQ.into();
    (fadt.pm1a_evt_blk, fadt.pm1_evt_len) = (registers.into(), 4);
    (fadt.pm1a_cnt_blk, fadt.pm1_cnt_len) = ((registers + 4).into(), 2);
    (fadt.pm_tmr_blk, fadt.pm_tmr_len) = ((u32::from(FIRMWARE_PM_PORT) + 8).into(), 4);
    // Latencies above 100 and 1000 microseconds mean that there is no C2 and no C3 state.
    (fadt.p_lvl2_lat, fadt.p_lvl3_lat) = (u16::MAX.into(), u16::MAX.into());
}

pub(super) fn add_pics(madt: &mut Sdt) {
    madt.write_u32(MADT_FLAGS, PCAT_COMPAT);
}
