//! The clock of a PC with its CMOS memory (Motorola MC146818A): an index at 0x70, the register at 0x71.
//!
//! The clock shows the host's time, in UTC. It cannot be set, has no alarm and interrupts nobody. No memory behind the
//! clock's registers is implemented: it reads zero. A guest with a [BIOS](super::bios) gets more.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, SystemTime};

use jiff::civil::{DateTime, datetime};

use crate::bus::BusDevice;

const SECONDS: u8 = 0x00;
const MINUTES: u8 = 0x02;
const HOURS: u8 = 0x04;
const WEEKDAY: u8 = 0x06;
const DAY: u8 = 0x07;
const MONTH: u8 = 0x08;
const YEAR: u8 = 0x09;
pub(super) const STATUS_A: u8 = 0x0a;
pub(super) const STATUS_B: u8 = 0x0b;
pub(super) const STATUS_D: u8 = 0x0d;
pub(super) const CENTURY: u8 = 0x32;

/// Status A: a 32.768 kHz crystal and the usual rate.
pub(super) const CRYSTAL: u8 = 0x26;
/// Status A: the registers change within 244 microseconds, so they must not be read.
const UPDATES: u8 = 1 << 7;
const UPDATE_MICROSECONDS: u32 = 244;
/// Status B: 24 hours; numbers are decimal.
const HOURS_24: u8 = 1 << 1;
/// Status D: the battery is good.
const VALID: u8 = 1 << 7;

const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);

/// The clock.
#[derive(Default)]
pub(super) struct CmosClock(AtomicU8);

impl CmosClock {
    pub(super) fn select(&self, index: u8) {
        self.0.store(index, Ordering::Relaxed);
    }

    pub(super) fn selected(&self) -> u8 {
        self.0.load(Ordering::Relaxed)
    }
}

impl BusDevice for CmosClock {
    fn read(&self, offset: u64, data: &mut [u8]) {
        data.fill(0xff);
        if let (1, [byte]) = (offset, data) {
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
            // Bit 7 of the index disables NMIs on a PC.
            *byte = register(self.selected() & 0x7f, now.unwrap_or_default());
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        if let (0, &[index, ..]) = (offset, data) {
            self.select(index);
        }
    }
}

/// The value of register `index` at the time `now` since 1970.
pub(super) fn register(index: u8, now: Duration) -> u8 {
    let time = EPOCH.saturating_add(now);
    let decimal = |value: i16| (((value / 10 % 10) << 4) | (value % 10)) as u8;
    match index {
        SECONDS => decimal(time.second().into()),
        MINUTES => decimal(time.minute().into()),
        HOURS => decimal(time.hour().into()),
        WEEKDAY => decimal(time.weekday().to_sunday_one_offset().into()),
        DAY => decimal(time.day().into()),
        MONTH => decimal(time.month().into()),
        YEAR => decimal(time.year() % 100),
        CENTURY => decimal(time.year() / 100),
        STATUS_A if now.subsec_micros() >= 1_000_000 - UPDATE_MICROSECONDS => CRYSTAL | UPDATES,
        STATUS_A => CRYSTAL,
        STATUS_B => HOURS_24,
        STATUS_D => VALID,
        _ => 0,
    }
}
