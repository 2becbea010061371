//! The state of the devices that only a guest with firmware has.

use rkyv::{Archive, Deserialize, Serialize};

use crate::field::{self, Optional};
use crate::record;
use crate::record::Kind;

/// The ports through which firmware learns about its machine.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirmwarePortsState {
    /// The selected item of the configuration device (QEMU, `docs/specs/fw_cfg.rst`).
    pub config_item: u16,
    /// The number of bytes that were read from the item.
    pub config_offset: u32,
    /// The selected register of the CMOS clock.
    pub cmos_index: u8,
    /// The value of the ACPI timer (ACPI 6.5, 4.8.3.3).
    pub timer_ticks: u32,
}
record!(FirmwarePortsState, Kind::FirmwarePorts, version = 1);

/// The flash memory in which firmware keeps its variables.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct VariableFlashState {
    /// The last command (Intel 28F640J3 datasheet, table 4).
    pub command: u8,
    /// The status register.
    pub status: u8,
    /// The pages of 4 KiB that are not erased, with their numbers.
    pub pages: Vec<(u32, Vec<u8>)>,
    /// Whether the guest waits for its last change to reach stable storage.
    #[rkyv(with = Optional<{ field::name("flash.waiting") }>)]
    pub is_waiting: bool,
}
record!(VariableFlashState, Kind::VariableFlash, version = 1);

/// The devices that only a guest with a BIOS has. Its PICs and its PIT are in [`IrqchipState`](super::irqchip::IrqchipState).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BiosState {
    /// The CMOS memory with the clock's status registers. The bytes of the time are not used.
    pub cmos: [u8; 128],
    /// The upper half of the address of the next DMA request to the configuration device.
    pub dma_address_high: u32,
    /// The PM1 enable register (ACPI 6.5, 4.8.3.1.2).
    pub acpi_enable: u16,
}
record!(BiosState, Kind::Bios, version = 1);
