//! The local APIC of one processor (Intel SDM vol. 3, chapter 11). Registers are numbered by their offset in
//! the page divided by 16, which equals the number of the x2APIC's MSR minus 0x800.
//!
//! As on KVM, the timer counts nanoseconds.

use std::sync::atomic::Ordering;

use godwit_memory::layout::LOCAL_APIC_START;

use super::clock::{Tsc, ticks};
use super::interrupts::MASKED;
use super::machine::Machine;
use super::mmu::ADDRESS;

const REGISTERS: usize = 64;
const ID: usize = 2;
const VERSION: usize = 3;
const TASK_PRIORITY: usize = 8;
const PROCESSOR_PRIORITY: usize = 0xa;
const END_OF_INTERRUPT: usize = 0xb;
const LOGICAL: usize = 0xd;
const DESTINATION_FORMAT: usize = 0xe;
const SPURIOUS: usize = 0xf;
const IN_SERVICE: usize = 0x10;
const TRIGGER_MODE: usize = 0x18;
const REQUESTED: usize = 0x20;
const ERROR_STATUS: usize = 0x28;
const COMMAND: usize = 0x30;
const COMMAND_HIGH: usize = 0x31;
const LVT_TIMER: usize = 0x32;
const LVT_LINT0: usize = 0x35;
const LVT_END: usize = 0x38;
const INITIAL_COUNT: usize = 0x38;
const CURRENT_COUNT: usize = 0x39;
const DIVIDE: usize = 0x3e;
const SELF_INTERRUPT: usize = 0x3f;

/// Bits of the base register: x2APIC mode, and the bootstrap processor.
const X2APIC: u64 = 1 << 10;
const FIRST: u64 = 1 << 8;
const ENABLED: u64 = 1 << 11;
/// Timer modes in the timer's local vector table entry.
const PERIODIC: u32 = 1;
const TSC_DEADLINE: u32 = 2;
/// The delivery mode of an entry whose vector comes from the PIC.
const EXTERNAL: u32 = 0x700;

/// Marks the logical ID of an xAPIC in the cluster model.
pub(super) const CLUSTERED: u32 = 1 << 31;

/// Whether a logical `destination` includes the processor with the ID `logical` (Intel SDM vol. 3, 11.6.2.2).
pub(super) fn is_addressed(logical: u32, destination: u32) -> bool {
    match logical & CLUSTERED {
        0 => logical & destination != 0,
        _ => {
            destination == 0xff
                || ((logical ^ destination) & 0xf0 == 0 && logical & destination & 0xf != 0)
        }
    }
}

pub(super) struct LocalApic {
    registers: [u32; REGISTERS],
    requested: [u64; 4],
    in_service: [u64; 4],
    /// The value of the guest's TSC at which the timer fires.
    pub(super) deadline: u64,
    /// `IA32_TSC_DEADLINE`, as the guest reads it.
    pub(super) tsc_deadline: u64,
    pub(super) base: u64,
    id: usize,
}

impl LocalApic {
    pub(super) fn new(id: usize) -> Self {
        let mut registers = [0; REGISTERS];
        registers[VERSION] = 0x5_0014;
        registers[SPURIOUS] = 0xff;
        registers[LVT_TIMER..LVT_END].fill(MASKED as u32);
        registers[DESTINATION_FORMAT] = u32::MAX;
        Self {
            registers,
            requested: [0; 4],
            in_service: [0; 4],
            deadline: u64::MAX,
            tsc_deadline: 0,
            base: LOCAL_APIC_START | ENABLED | if id == 0 { FIRST } else { 0 },
            id,
        }
    }

    fn is_x2apic(&self) -> bool {
        self.base & X2APIC != 0
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.base & ENABLED != 0
    }

    pub(super) fn is_mapped_at(&self, page: u64) -> bool {
        self.base & !FIRST == page | ENABLED
    }

    /// CR8 is the class of the task priority.
    pub(super) fn cr8(&self) -> u64 {
        u64::from(self.registers[TASK_PRIORITY] >> 4 & 0xf)
    }

    pub(super) fn set_cr8(&mut self, value: u64) {
        self.registers[TASK_PRIORITY] = (value as u32 & 0xf) << 4;
    }

    fn processor_priority(&self) -> u8 {
        let busy = highest(&self.in_service).unwrap_or(0) & 0xf0;
        busy.max(self.registers[TASK_PRIORITY] as u8)
    }

    /// Whether RDMSR can read `register` (Intel SDM vol. 3, table 11-6).
    pub(super) fn allows_read(&self, register: usize) -> bool {
        self.is_x2apic()
            && matches!(register, ID | VERSION | TASK_PRIORITY | PROCESSOR_PRIORITY | LOGICAL | SPURIOUS..=ERROR_STATUS | COMMAND | LVT_TIMER..=CURRENT_COUNT | DIVIDE)
    }

    /// Whether WRMSR can write `value` to `register`.
    pub(super) fn allows_write(&self, register: usize, value: u64) -> bool {
        self.is_x2apic()
            && match register {
                COMMAND => true,
                END_OF_INTERRUPT | ERROR_STATUS => value == 0,
                TASK_PRIORITY | SELF_INTERRUPT => value >> 8 == 0,
                SPURIOUS | LVT_TIMER..=INITIAL_COUNT | DIVIDE => value >> 32 == 0,
                _ => false,
            }
    }

    /// Whether the base register can change to `value` (Intel SDM vol. 3, 11.12.5).
    pub(super) fn allows_base(&self, value: u64) -> bool {
        value & !(ADDRESS | ENABLED | X2APIC | FIRST) == 0
            && match value & (ENABLED | X2APIC) {
                0 => true,
                ENABLED => !self.is_x2apic(),
                X2APIC => false,
                _ => self.is_enabled(),
            }
    }

    pub(super) fn set_base(&mut self, value: u64, machine: &Machine) {
        self.base = value;
        self.tell_logical(machine);
    }

    /// Publishes the logical destinations of this processor for the others.
    fn tell_logical(&self, machine: &Machine) {
        let logical = match self.is_x2apic() {
            true => 1 << self.id,
            false if self.registers[DESTINATION_FORMAT] >> 28 == 0 => {
                self.registers[LOGICAL] >> 24 | CLUSTERED
            }
            false => self.registers[LOGICAL] >> 24,
        };
        machine.processors[self.id]
            .logical
            .store(logical, Ordering::Relaxed);
    }

    /// Collects the interrupts that others have raised.
    pub(super) fn collect(&mut self, machine: &Machine) {
        let raised = &machine.processors[self.id].raised;
        for (word, theirs) in raised.iter().enumerate() {
            if theirs.load(Ordering::Relaxed) != 0 {
                let new = theirs.swap(0, Ordering::SeqCst);
                self.requested[word] |= new;
                let level = machine.interrupts.level_vectors[word].load(Ordering::SeqCst) & new;
                for (modes, shift) in self.registers[TRIGGER_MODE + 2 * word..]
                    .iter_mut()
                    .zip([0, 32])
                {
                    *modes = *modes & !(new >> shift) as u32 | (level >> shift) as u32;
                }
            }
        }
    }

    fn any_requested(&self) -> bool {
        self.requested != [0; 4]
    }

    fn request(&mut self, vector: u8) {
        self.requested[usize::from(vector / 64)] |= 1 << (vector % 64);
    }

    /// The interrupt to deliver now, provided that interrupts are enabled.
    pub(super) fn deliverable(&self) -> Option<u8> {
        let vector = highest(&self.requested)?;
        (vector >> 4 > self.processor_priority() >> 4).then_some(vector)
    }

    /// Whether the PIC's interrupts reach the processor.
    pub(super) fn passes_external(&self) -> bool {
        self.base & ENABLED == 0
            || self.registers[LVT_LINT0] & (MASKED as u32 | EXTERNAL) == EXTERNAL
    }

    pub(super) fn accept(&mut self, vector: u8) {
        self.requested[usize::from(vector / 64)] &= !(1 << (vector % 64));
        self.in_service[usize::from(vector / 64)] |= 1 << (vector % 64);
    }

    fn timer_mode(&self) -> u32 {
        self.registers[LVT_TIMER] >> 17 & 3
    }

    /// Fires the timer if it is due.
    pub(super) fn tick(&mut self, tsc: &Tsc) {
        let now = tsc.now();
        if now < self.deadline {
            return;
        }
        if self.timer_mode() == PERIODIC {
            self.deadline = self.next_period(now, tsc);
        } else {
            self.deadline = u64::MAX;
            self.tsc_deadline = 0;
        }
        let entry = self.registers[LVT_TIMER];
        if entry & MASKED as u32 == 0 {
            self.request(entry as u8);
        }
    }

    /// When a periodic timer that is due at `now` fires next. It skips the ticks that were missed.
    fn next_period(&self, now: u64, tsc: &Tsc) -> u64 {
        let period = self.period(tsc).max(1);
        now.saturating_add(period - (now - self.deadline) % period)
    }

    fn divider(&self) -> u64 {
        let bits = self.registers[DIVIDE] & 3 | self.registers[DIVIDE] >> 1 & 4;
        1 << ((bits + 1) & 7)
    }

    /// The timer's period, in ticks of the guest's TSC.
    fn period(&self, tsc: &Tsc) -> u64 {
        ticks(
            u64::from(self.registers[INITIAL_COUNT]) * self.divider(),
            tsc.khz(),
        )
    }

    pub(super) fn set_tsc_deadline(&mut self, value: u64) {
        if self.timer_mode() == TSC_DEADLINE {
            self.tsc_deadline = value;
            self.deadline = if value == 0 { u64::MAX } else { value };
        }
    }

    /// Keeps the remaining time of a countdown when the TSC jumps by `ticks`.
    pub(super) fn follow_tsc(&mut self, ticks: u64) {
        if self.deadline != u64::MAX && self.timer_mode() != TSC_DEADLINE {
            self.deadline = self.deadline.saturating_add_signed(ticks.cast_signed());
        }
    }

    fn current_count(&self, tsc: &Tsc) -> u32 {
        if self.deadline == u64::MAX || self.timer_mode() == TSC_DEADLINE {
            return 0;
        }
        let now = tsc.now();
        let deadline = match self.timer_mode() {
            PERIODIC if now >= self.deadline => self.next_period(now, tsc),
            _ => self.deadline,
        };
        let left = tsc.until(deadline).as_nanos() / u128::from(self.divider());
        u32::try_from(left).unwrap_or(u32::MAX)
    }

    pub(super) fn read(&self, register: usize, tsc: &Tsc) -> u64 {
        match register {
            ID if self.is_x2apic() => self.id as u64,
            ID => (self.id as u64) << 24,
            LOGICAL if self.is_x2apic() => 1 << self.id,
            IN_SERVICE..0x18 => half(&self.in_service, register - IN_SERVICE),
            REQUESTED..0x28 => half(&self.requested, register - REQUESTED),
            CURRENT_COUNT => self.current_count(tsc).into(),
            PROCESSOR_PRIORITY => self.processor_priority().into(),
            COMMAND if self.is_x2apic() => {
                u64::from(self.registers[COMMAND_HIGH]) << 32 | u64::from(self.registers[COMMAND])
            }
            _ => self
                .registers
                .get(register)
                .map_or(0, |&value| value.into()),
        }
    }

    pub(super) fn write(&mut self, register: usize, value: u64, tsc: &Tsc, machine: &Machine) {
        let mailbox = &machine.processors[self.id];
        match register {
            END_OF_INTERRUPT => {
                if let Some(vector) = highest(&self.in_service) {
                    self.in_service[usize::from(vector / 64)] &= !(1 << (vector % 64));
                    if self.registers[TRIGGER_MODE + usize::from(vector / 32)] >> (vector % 32) & 1
                        == 1
                    {
                        machine.end_of_interrupt(vector);
                    }
                    if self.any_requested() {
                        mailbox.attention.store(true, Ordering::Relaxed);
                    }
                }
            }
            TASK_PRIORITY => {
                self.registers[TASK_PRIORITY] = value as u32 & 0xff;
                if self.any_requested() {
                    mailbox.attention.store(true, Ordering::Relaxed);
                }
            }
            LVT_TIMER => {
                // A timer that is due has expired in its old mode.
                self.tick(tsc);
                let had_deadline = self.timer_mode() == TSC_DEADLINE;
                self.registers[LVT_TIMER] = value as u32;
                if had_deadline != (self.timer_mode() == TSC_DEADLINE) {
                    (self.deadline, self.tsc_deadline) = (u64::MAX, 0);
                    self.registers[INITIAL_COUNT] = 0;
                }
                mailbox.attention.store(true, Ordering::Relaxed);
            }
            INITIAL_COUNT if self.timer_mode() == TSC_DEADLINE => {}
            INITIAL_COUNT => {
                self.registers[INITIAL_COUNT] = value as u32;
                self.deadline = match value {
                    0 => u64::MAX,
                    _ => tsc.now().saturating_add(self.period(tsc)),
                };
                mailbox.attention.store(true, Ordering::Relaxed);
            }
            COMMAND => {
                // Clear the delivery status: the command is complete at once.
                self.registers[COMMAND] = value as u32 & !0x1000;
                let destination = match self.is_x2apic() {
                    false => self.registers[COMMAND_HIGH] >> 24,
                    true => {
                        self.registers[COMMAND_HIGH] = (value >> 32) as u32;
                        self.registers[COMMAND_HIGH]
                    }
                };
                machine.send(self.id, destination, value as u32);
            }
            LOGICAL | DESTINATION_FORMAT => {
                self.registers[register] = value as u32;
                self.tell_logical(machine);
            }
            SELF_INTERRUPT => mailbox.raise(value as u8),
            ID | VERSION | IN_SERVICE..=ERROR_STATUS | CURRENT_COUNT | REGISTERS.. => {}
            _ => self.registers[register] = value as u32,
        }
    }

    /// `kvm_lapic_state`: the page of registers.
    pub(super) fn save(&self, tsc: &Tsc) -> [u8; 1024] {
        let mut page = [0; 1024];
        for (register, bytes) in page.as_chunks_mut::<16>().0.iter_mut().enumerate() {
            let value = match register {
                // KVM uses this format for the x2APIC too, unless told otherwise.
                ID => (self.id as u32) << 24,
                COMMAND_HIGH => self.registers[COMMAND_HIGH],
                // A periodic timer that is due fires right after the restore.
                CURRENT_COUNT if tsc.now() >= self.deadline => 0,
                _ => self.read(register, tsc) as u32,
            };
            bytes[..4].copy_from_slice(&value.to_le_bytes());
        }
        page
    }

    /// Restores a page of registers. In TSC-deadline mode the timer's deadline is not part of it, but an MSR.
    pub(super) fn restore(&mut self, page: &[u8; 1024], tsc: &Tsc, machine: &Machine) {
        for (register, bytes) in self.registers.iter_mut().zip(page.as_chunks::<16>().0) {
            *register = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
        }
        let set = |from: usize, registers: &[u32; REGISTERS]| {
            std::array::from_fn(|word| {
                let at = from + word * 2;
                u64::from(registers[at]) | u64::from(registers[at + 1]) << 32
            })
        };
        self.in_service = set(IN_SERVICE, &self.registers);
        self.requested = set(REQUESTED, &self.registers);
        self.tsc_deadline = 0;
        let left = u64::from(self.registers[CURRENT_COUNT]) * self.divider();
        self.deadline = match self.registers[INITIAL_COUNT] {
            0 => u64::MAX,
            _ if self.timer_mode() == TSC_DEADLINE => u64::MAX,
            // A one-shot timer that has fired.
            _ if left == 0 && self.timer_mode() != PERIODIC => u64::MAX,
            _ => tsc.now().saturating_add(ticks(left, tsc.khz())),
        };
        self.tell_logical(machine);
    }
}

fn highest(set: &[u64; 4]) -> Option<u8> {
    let word = set.iter().rposition(|&word| word != 0)?;
    Some((word as u32 * 64 + 63 - set[word].leading_zeros()) as u8)
}

fn half(set: &[u64; 4], index: usize) -> u64 {
    set[index / 2] >> (32 * (index & 1)) & 0xffff_ffff
}
