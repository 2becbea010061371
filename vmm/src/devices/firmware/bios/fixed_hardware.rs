//! The ACPI PM1 registers (ACPI 6.5, 4.8.3.1 and 4.8.3.2): status, enable and control, two bytes each.
//!
//! No fixed event ever occurs. The power button is a device in the DSDT, as in every other guest.

use std::sync::atomic::{AtomicU8, Ordering};

use crate::bus::BusDevice;
use crate::devices::power::{PowerEvent, PowerListener};
use crate::memory::layout::ACPI_S5_SLEEP_TYPE;

pub(super) const PORTS: u64 = 6;
const ENABLE: u64 = 2;
const CONTROL: u64 = 4;
/// The low byte of the control register: the machine is in ACPI mode.
const ACPI_MODE: u8 = 1;
/// Its high byte: the sleep type and the bit that enters that state, and their value for power-off.
const SLEEP: u8 = 0b1111 << 2;
const POWER_OFF: u8 = (0b1000 | ACPI_S5_SLEEP_TYPE) << 2;

pub(super) struct FixedHardware {
    /// Drivers check that it holds its value.
    enable: [AtomicU8; 2],
    power: PowerListener,
}

impl FixedHardware {
    pub(super) fn new(power: PowerListener) -> Self {
        Self {
            enable: Default::default(),
            power,
        }
    }

    pub(super) fn save(&self) -> u16 {
        let bytes = self.enable.each_ref();
        u16::from_le_bytes(bytes.map(|byte| byte.load(Ordering::Relaxed)))
    }

    pub(super) fn restore(&self, enable: u16) {
        self.write(ENABLE, &enable.to_le_bytes());
    }
}

impl BusDevice for FixedHardware {
    fn read(&self, offset: u64, data: &mut [u8]) {
        for (at, byte) in (offset..).zip(data) {
            *byte = match at {
                ENABLE..CONTROL => self.enable[(at - ENABLE) as usize].load(Ordering::Relaxed),
                CONTROL => ACPI_MODE,
                _ => 0,
            };
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        for (at, &byte) in (offset..).zip(data) {
            if (ENABLE..CONTROL).contains(&at) {
                self.enable[(at - ENABLE) as usize].store(byte, Ordering::Relaxed);
            } else if at == CONTROL + 1 && byte & SLEEP == POWER_OFF {
                (self.power)(PowerEvent::PowerOff);
            }
        }
    }
}
