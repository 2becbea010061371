//! The parts of the MC146818A that a BIOS needs beside the [time](crate::devices::firmware::clock): memory that holds the
//! machine's size, and the periodic interrupt on which its service for waiting relies (INT 15h, AH=86h).

use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use crate::bus::BusDevice;
use crate::devices::firmware::clock::{CENTURY, CRYSTAL, CmosClock, STATUS_A, STATUS_B, STATUS_D};
use crate::interrupt::{InterruptError, IrqLine};
use crate::jail::calls::{Part, confine_thread};
use crate::locked;
use crate::memory::layout::{HIGH_RAM_START, RamRange};

const BYTES: usize = 128;
const STATUS_C: u8 = 0x0c;
/// Status A: the rate of the periodic interrupt.
const RATE: u8 = 0xf;
/// Status B: that interrupt is enabled. Status C: it has occurred.
const PERIODIC: u8 = 1 << 6;
/// Status C: the line is raised until this register is read.
const RAISED: u8 = 1 << 7;

/// The memory, and the thread that raises the interrupt.
pub(crate) struct Cmos {
    shared: Arc<Shared>,
    power_on: [u8; BYTES],
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    /// `None` tells the thread to exit.
    registers: Mutex<Option<[u8; BYTES]>>,
    changed: Condvar,
    line: Arc<dyn IrqLine>,
}

impl Cmos {
    /// The chip of a machine with the memory `ram`, which interrupts on `line`.
    ///
    /// # Errors
    /// The kernel's error when no thread can be created.
    pub(crate) fn start(ram: &[RamRange], line: Arc<dyn IrqLine>) -> io::Result<Self> {
        let power_on = cmos_memory(ram);
        let shared = Arc::new(Shared {
            registers: Mutex::new(Some(power_on)),
            changed: Condvar::new(),
            line,
        });
        let ticking = shared.clone();
        let thread = Builder::new().name("rtc".into()).spawn(move || {
            confine_thread(Part::Device);
            ticking.run();
        })?;
        Ok(Self {
            shared,
            power_on,
            thread: Some(thread),
        })
    }

    pub(super) fn reset(&self) {
        self.restore(self.power_on);
    }

    pub(super) fn save(&self) -> [u8; BYTES] {
        locked(&self.shared.registers).unwrap_or(self.power_on)
    }

    pub(super) fn restore(&self, registers: [u8; BYTES]) {
        *locked(&self.shared.registers) = Some(registers);
        self.shared.changed.notify_one();
    }

    /// Repeats an interrupt that may have been raised after the interrupt controllers were saved.
    pub(super) fn resume(&self) -> Result<(), InterruptError> {
        match self.save()[usize::from(STATUS_C)] & RAISED {
            0 => Ok(()),
            _ => self.shared.line.trigger(),
        }
    }
}

impl Drop for Cmos {
    fn drop(&mut self) {
        *locked(&self.shared.registers) = None;
        self.shared.changed.notify_one();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn run(&self) {
        let mut guard = locked(&self.registers);
        let mut last = Instant::now();
        while let Some(registers) = &mut *guard {
            let Some(period) = period(registers) else {
                let woken = self.changed.wait(guard);
                guard = woken.unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            let passed = last.elapsed();
            if passed < period {
                let woken = self.changed.wait_timeout(guard, period - passed);
                guard = woken.unwrap_or_else(PoisonError::into_inner).0;
                continue;
            }
            // Keep the phase, and drop the ticks that were missed.
            last += passed - Duration::from_nanos((passed.as_nanos() % period.as_nanos()) as u64);
            registers[usize::from(STATUS_C)] = RAISED | PERIODIC;
            if let Err(error) = self.line.trigger() {
                tracing::warn!(%error, "cannot raise a clock interrupt");
            }
        }
    }
}

/// The period of the interrupt; `None` if it is disabled, or the guest has not acknowledged the last one.
fn period(registers: &[u8; BYTES]) -> Option<Duration> {
    let [a, b, c] = [STATUS_A, STATUS_B, STATUS_C].map(|index| registers[usize::from(index)]);
    // The two fastest rates do not exist with this crystal, and select those of 8 and 9.
    let rate = match a & RATE {
        0 => return None,
        rate @ 1..=2 => rate + 7,
        rate => rate,
    };
    (b & PERIODIC != 0 && c & RAISED == 0).then(|| Duration::from_secs(1) / (0x1_0000 >> rate))
}

/// The memory after a reset, with the sizes where the PC/AT and QEMU have them.
pub(crate) fn cmos_memory(ram: &[RamRange]) -> [u8; BYTES] {
    let len = |start| {
        let range = ram.iter().find(|range| range.start == start);
        range.map_or(0, |range| range.len)
    };
    let mut registers = [0; BYTES];
    let mut put = |at: usize, bytes: usize, value: u64| {
        let value = value.min((1 << (8 * bytes)) - 1);
        registers[at..at + bytes].copy_from_slice(&value.to_le_bytes()[..bytes]);
    };
    put(STATUS_A.into(), 1, CRYSTAL.into());
    // KiB below 1 MiB, and twice those above it.
    put(0x15, 2, 640);
    put(0x17, 2, len(0).saturating_sub(1 << 20) >> 10);
    put(0x30, 2, len(0).saturating_sub(1 << 20) >> 10);
    // Units of 64 KiB above 16 MiB, and above 4 GiB.
    put(0x34, 2, len(0).saturating_sub(16 << 20) >> 16);
    put(0x5b, 3, len(HIGH_RAM_START) >> 16);
    registers
}

/// The index and the data port. The clock keeps the index and has the time.
pub(super) struct CmosPorts {
    clock: Arc<CmosClock>,
    shared: Arc<Shared>,
}

impl CmosPorts {
    pub(super) fn new(clock: Arc<CmosClock>, cmos: &Cmos) -> Self {
        let shared = cmos.shared.clone();
        Self { clock, shared }
    }

    fn index(&self) -> u8 {
        self.clock.selected() % BYTES as u8
    }
}

impl BusDevice for CmosPorts {
    fn read(&self, offset: u64, data: &mut [u8]) {
        self.clock.read(offset, data);
        let index = self.index();
        let mut guard = locked(&self.shared.registers);
        let (1, [byte], Some(registers)) = (offset, data, &mut *guard) else {
            return;
        };
        let stored = &mut registers[usize::from(index)];
        match index {
            ..STATUS_A | STATUS_D | CENTURY => {}
            STATUS_A => *byte = *byte & !RATE | *stored & RATE,
            STATUS_B => *byte |= *stored & PERIODIC,
            STATUS_C => {
                *byte = std::mem::take(stored);
                self.shared.changed.notify_one();
            }
            _ => *byte = *stored,
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        self.clock.write(offset, data);
        // A word at the index port has the data in its upper half.
        let ((0, &[_, byte]) | (1, &[byte])) = (offset, data) else {
            return;
        };
        let index = self.index();
        if let Some(registers) = &mut *locked(&self.shared.registers)
            && index != STATUS_C
        {
            registers[usize::from(index)] = byte;
            self.shared.changed.notify_one();
        }
    }
}
