//! Delivers interrupts from devices to processors: the I/O APIC, message-signalled interrupts, and doorbells.
//!
//! Devices raise interrupts from any thread; a processor collects its own between two blocks. This module
//! implements the traits of [`godwit_vcpu_interface::interrupt`], so devices work as on KVM.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use godwit_memory::layout::IOAPIC_START;
use godwit_vcpu_interface::interrupt::{
    Doorbells, InterruptError, IrqLine, LevelLine, MsiController, MsiMessage, MsiVector,
};
use kvm_bindings::kvm_ioapic_state;
use vmm_sys_util::eventfd::EventFd;

use super::machine::Machine;
use super::smp::event;
use crate::locked;

const PINS: usize = 24;
/// Mask bit, in an entry of the I/O APIC and in a local vector table.
pub(super) const MASKED: u64 = 1 << 16;
/// In a level-triggered entry: a processor has the interrupt, and has not ended it (82093AA, 3.2.4).
const REMOTE_IRR: u64 = 1 << 14;
/// Version 0x11, 24 entries (82093AA, 3.2.2).
const IOAPIC_VERSION: u32 = 23 << 16 | 0x11;

/// Offset of the entries in `kvm_ioapic_state`.
const IOAPIC_ENTRIES: usize = 24;

/// Destination shorthand and level of the interrupt command register (Intel SDM vol. 3, 11.6.1).
const ASSERT: u32 = 1 << 14;
const LEVEL: u32 = 1 << 15;
/// The sender of a device's interrupt, which is not a processor.
pub(super) const NO_PROCESSOR: usize = usize::MAX;

struct IoApic {
    select: u32,
    id: u32,
    entries: [u64; PINS],
    /// A bit for each pin that a device asserts. Restored devices assert theirs again.
    asserted: u32,
}

/// The part of the interrupt controllers that devices use.
pub(super) struct Interrupts {
    ioapic: Mutex<IoApic>,
    /// The vectors of the level-triggered entries, so that other interrupts need no lock.
    pub(super) level_vectors: [AtomicU64; 4],
    doorbells: RwLock<Vec<(u64, EventFd)>>,
}

impl Default for Interrupts {
    fn default() -> Self {
        let ioapic = IoApic {
            select: 0,
            id: 0,
            entries: [MASKED; PINS],
            asserted: 0,
        };
        Self {
            ioapic: Mutex::new(ioapic),
            level_vectors: Default::default(),
            doorbells: RwLock::default(),
        }
    }
}

impl Interrupts {
    /// Signals the doorbell at `address`; returns whether there is one.
    pub(super) fn ring(&self, address: u64) -> bool {
        let doorbells = self
            .doorbells
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        let found = doorbells.iter().find(|(at, _)| *at == address);
        // A write fails only when the counter is full, and then the doorbell is signalled already.
        found.is_some_and(|(_, event)| {
            let _ = event.write(1);
            true
        })
    }

    /// The I/O APIC's registers: an index, and a window to the register that it selects.
    pub(super) fn ioapic_read(&self, offset: u64) -> u32 {
        let chip = locked(&self.ioapic);
        match (offset, chip.select) {
            (0, select) => select,
            // The arbitration ID follows the ID.
            (0x10, 0 | 2) => chip.id << 24,
            (0x10, 1) => IOAPIC_VERSION,
            (0x10, select @ 0x10..0x40) => {
                (chip.entries[(select - 0x10) as usize / 2] >> (32 * (select & 1))) as u32
            }
            _ => 0,
        }
    }

    fn ioapic_write(&self, offset: u64, value: u32) {
        let mut chip = locked(&self.ioapic);
        match (offset, chip.select) {
            (0, _) => chip.select = value & 0xff,
            (0x10, 0) => chip.id = value >> 24 & 0xf,
            (0x10, select @ 0x10..0x40) => {
                let entry = &mut chip.entries[(select - 0x10) as usize / 2];
                let shift = 32 * (select & 1);
                let writable = 0xffff_ffff << shift & !REMOTE_IRR;
                *entry = *entry & !writable | u64::from(value) << shift & writable;
                // This version has no EOI register, so kernels switch to edge mode instead.
                if *entry as u32 & LEVEL == 0 {
                    *entry &= !REMOTE_IRR;
                }
                self.publish_level_vectors(&chip);
            }
            _ => {}
        }
    }

    fn publish_level_vectors(&self, chip: &IoApic) {
        let mut words = [0; 4];
        for entry in chip
            .entries
            .into_iter()
            .filter(|entry| *entry as u32 & LEVEL != 0)
        {
            words[usize::from(entry as u8 / 64)] |= 1 << (entry % 64);
        }
        for (published, word) in self.level_vectors.iter().zip(words) {
            published.store(word, Ordering::SeqCst);
        }
    }

    /// The state in the format of KVM's union with `kvm_ioapic_state`: base address, selected register, id,
    /// pending pins, padding, entries.
    pub(super) fn save_ioapic(&self) -> [u8; 512] {
        let chip = locked(&self.ioapic);
        let mut bytes = [0; 512];
        bytes[0..8].copy_from_slice(&IOAPIC_START.to_le_bytes());
        bytes[8..12].copy_from_slice(&chip.select.to_le_bytes());
        bytes[12..16].copy_from_slice(&chip.id.to_le_bytes());
        for (saved, entry) in bytes[IOAPIC_ENTRIES..]
            .as_chunks_mut::<8>()
            .0
            .iter_mut()
            .zip(chip.entries)
        {
            saved.copy_from_slice(&entry.to_le_bytes());
        }
        bytes
    }

    pub(super) fn restore_ioapic(&self, bytes: &[u8; 512]) {
        let mut chip = locked(&self.ioapic);
        chip.select = u32::from(bytes[8]);
        chip.id = u32::from(bytes[12] & 0xf);
        for (entry, saved) in chip
            .entries
            .iter_mut()
            .zip(bytes[IOAPIC_ENTRIES..].as_chunks::<8>().0)
        {
            *entry = u64::from_le_bytes(*saved);
        }
        self.publish_level_vectors(&chip);
    }
}

const _: () = {
    assert!(size_of::<kvm_ioapic_state>() == IOAPIC_ENTRIES + PINS * 8);
    assert!(std::mem::offset_of!(kvm_ioapic_state, ioregsel) == 8);
    assert!(std::mem::offset_of!(kvm_ioapic_state, redirtbl) == IOAPIC_ENTRIES);
};

impl Machine {
    /// Delivers an interrupt. `command` has the format of the low half of the interrupt command register. Entries
    /// of the I/O APIC and messages have vector, delivery and destination mode in the same bits.
    pub(super) fn send(&self, from: usize, destination: u32, command: u32) {
        let (vector, mode) = (command as u8, command >> 8 & 7);
        // INIT de-assert, which has had no effect since the P6.
        if mode == 5 && command & ASSERT == 0 && command & LEVEL != 0 {
            return;
        }
        for (id, processor) in self.present().iter().enumerate() {
            let is_meant = match command >> 18 & 3 {
                0 if command >> 11 & 1 == 1 => super::apic::is_addressed(
                    processor.logical.load(Ordering::Relaxed),
                    destination,
                ),
                0 => destination == id as u32 || destination == 0xff || destination == u32::MAX,
                1 => id == from,
                2 => true,
                _ => id != from,
            };
            if !is_meant {
                continue;
            }
            match mode {
                0 | 1 => processor.raise(vector),
                4 => processor.post(event::NMI),
                5 => processor.post(event::INIT),
                6 => processor.post(event::STARTUP | u32::from(vector) << 16),
                _ => {}
            }
            // With lowest priority delivery, any one processor gets the interrupt.
            if mode == 1 {
                return;
            }
        }
    }

    pub(super) fn ioapic_write(&self, offset: u64, value: u32) {
        self.interrupts.ioapic_write(offset, value);
        self.send_asserted(&mut locked(&self.interrupts.ioapic));
    }

    /// Ends a level-triggered interrupt, which repeats if its pin is still asserted.
    pub(super) fn end_of_interrupt(&self, vector: u8) {
        let mut chip = locked(&self.interrupts.ioapic);
        for entry in chip
            .entries
            .iter_mut()
            .filter(|entry| **entry as u8 == vector)
        {
            *entry &= !REMOTE_IRR;
        }
        self.send_asserted(&mut chip);
    }

    fn set_level(&self, pin: usize, is_asserted: bool) {
        let mut chip = locked(&self.interrupts.ioapic);
        let rises = is_asserted && chip.asserted >> pin & 1 == 0;
        chip.asserted = chip.asserted & !(1 << pin) | u32::from(is_asserted) << pin;
        self.send_asserted(&mut chip);
        let is_level = chip.entries[pin] as u32 & LEVEL != 0;
        drop(chip);
        match (rises, is_level) {
            (true, true) => self.raise_pc_line(pin),
            (true, false) => self.pulse(pin),
            (false, _) => {}
        }
    }

    /// As on KVM, the polarity is ignored.
    fn send_asserted(&self, chip: &mut IoApic) {
        let level = u64::from(LEVEL);
        for (pin, entry) in chip.entries.iter_mut().enumerate() {
            if chip.asserted >> pin & 1 == 1 && *entry & (level | MASKED | REMOTE_IRR) == level {
                *entry |= REMOTE_IRR;
                self.send(
                    NO_PROCESSOR,
                    (*entry >> 56) as u32,
                    *entry as u32 & 0xfff | LEVEL | ASSERT,
                );
            }
        }
    }

    /// Handles an edge on a pin of the I/O APIC, and on the PIC's line with the same number.
    pub(super) fn pulse(&self, pin: usize) {
        self.raise_pc_line(pin);
        let entry = locked(&self.interrupts.ioapic).entries[pin];
        if entry & MASKED == 0 {
            self.send(NO_PROCESSOR, (entry >> 56) as u32, entry as u32 & 0xfff);
        }
    }
}

/// The interrupt controllers and doorbells of a machine, as devices see them.
#[derive(Clone)]
pub struct InterruptPorts(pub(super) Arc<Machine>);

impl InterruptPorts {
    /// The line of I/O APIC pin `gsi`.
    pub fn line(&self, gsi: u32) -> Arc<dyn IrqLine> {
        self.pin(gsi)
    }

    /// The level-triggered line of I/O APIC pin `gsi`. The PIC sees only its rising edges.
    pub fn level_line(&self, gsi: u32) -> Arc<dyn LevelLine> {
        self.pin(gsi)
    }

    fn pin(&self, gsi: u32) -> Arc<Line> {
        assert!(
            (gsi as usize) < PINS,
            "interrupt line {gsi} is not a pin of the I/O APIC"
        );
        Arc::new(Line {
            machine: self.0.clone(),
            pin: gsi as usize,
        })
    }
}

struct Line {
    machine: Arc<Machine>,
    pin: usize,
}

impl IrqLine for Line {
    fn trigger(&self) -> Result<(), InterruptError> {
        self.machine.pulse(self.pin);
        Ok(())
    }
}

impl LevelLine for Line {
    fn set_level(&self, is_asserted: bool) -> Result<(), InterruptError> {
        self.machine.set_level(self.pin, is_asserted);
        Ok(())
    }
}

struct Message {
    machine: Arc<Machine>,
    message: Mutex<Option<MsiMessage>>,
}

impl Message {
    fn set(&self, message: Option<MsiMessage>) {
        *locked(&self.message) = message;
    }
}

impl MsiController for InterruptPorts {
    fn allocate(&self) -> Result<Arc<dyn MsiVector>, InterruptError> {
        Ok(Arc::new(Message {
            machine: self.0.clone(),
            message: Mutex::default(),
        }))
    }
}

impl MsiVector for Message {
    fn enable(&self, message: MsiMessage) -> Result<(), InterruptError> {
        self.set(Some(message));
        Ok(())
    }

    fn disable(&self) -> Result<(), InterruptError> {
        self.set(None);
        Ok(())
    }

    fn trigger(&self) -> Result<(), InterruptError> {
        let message = *locked(&self.message);
        if let Some(MsiMessage { address, data }) = message {
            let address = address as u32;
            let logical = (address >> 2 & 1) << 11;
            self.machine
                .send(NO_PROCESSOR, address >> 12 & 0xff, data & 0x7ff | logical);
        }
        Ok(())
    }
}

impl Doorbells for InterruptPorts {
    fn register(&self, address: u64, event: &EventFd) -> Result<(), InterruptError> {
        let event = event.try_clone().map_err(|source| InterruptError::Kernel {
            operation: format!("duplicate the eventfd of the doorbell at {address:#x}"),
            source,
        })?;
        let doorbells = &self.0.interrupts.doorbells;
        let mut doorbells = doorbells.write().unwrap_or_else(PoisonError::into_inner);
        doorbells.push((address, event));
        Ok(())
    }

    fn unregister(&self, address: u64, _event: &EventFd) -> Result<(), InterruptError> {
        let doorbells = &self.0.interrupts.doorbells;
        let mut doorbells = doorbells.write().unwrap_or_else(PoisonError::into_inner);
        doorbells.retain(|(at, _)| *at != address);
        Ok(())
    }
}
