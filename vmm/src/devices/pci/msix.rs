//! MSI-X: the capability, the table, the pending bits (PCI Local Bus 3.0, 6.8.2).
//!
//! ```text
//! capability: enabled? function masked?  --+
//!                                          +--> per vector: off | masked | open
//! table entry: message, masked?          --+
//! ```
//!
//! An interrupt that is raised while *off* is dropped, while *masked* it sets the pending bit, while
//! *open* it is delivered. Pending interrupts are delivered when the vector opens, so none is lost
//! in any order of masking and raising. Raising on an open vector takes no lock.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use vmm_sys_util::eventfd::EventFd;

use super::ConfigSpace;
use crate::interrupt::{InterruptError, MsiController, MsiMessage, MsiVector};
use crate::locked;

/// Capability id.
pub(crate) const CAPABILITY_ID: u8 = 0x11;
/// Bytes per table entry.
pub(crate) const ENTRY_SIZE: usize = 16;
/// Message control, in the word after the capability's header: MSI-X is enabled.
pub(crate) const CONTROL_ENABLE: u16 = 1 << 15;
/// Message control: all vectors are masked.
pub(crate) const CONTROL_FUNCTION_MASK: u16 = 1 << 14;
/// Vector control: the vector is masked.
const ENTRY_MASKED: u32 = 1;

/// The treatment of an interrupt that is raised now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gate {
    /// MSI-X is disabled: interrupts are dropped.
    Off,
    /// The vector or the function is masked: interrupts become pending.
    Masked,
    /// Interrupts are delivered as this message.
    Open(MsiMessage),
}

#[derive(Debug)]
struct Slow {
    gate: Gate,
    pending: bool,
}

/// One interrupt vector of the device.
pub(crate) struct Vector {
    line: Arc<dyn MsiVector>,
    /// Even while the gate is open, odd otherwise; incremented with every change of the gate.
    epoch: AtomicU32,
    /// Whether [`Vector::irqfd`] was ever called. Other vectors save the system call that reads it.
    is_shared: AtomicBool,
    slow: Mutex<Slow>,
}

impl Vector {
    fn new(line: Arc<dyn MsiVector>) -> Self {
        Self {
            line,
            epoch: AtomicU32::new(1),
            is_shared: AtomicBool::new(false),
            slow: Mutex::new(Slow {
                gate: Gate::Off,
                pending: false,
            }),
        }
    }

    /// Raises the interrupt, or makes it pending while the vector is masked.
    ///
    /// # Errors
    /// [`InterruptError`] when the interrupt cannot be delivered.
    pub(crate) fn raise(&self) -> Result<(), InterruptError> {
        let epoch = self.epoch.load(Ordering::SeqCst);
        if epoch.is_multiple_of(2) {
            self.line.trigger()?;
            if self.epoch.load(Ordering::SeqCst) == epoch {
                return Ok(());
            }
            // The gate changed meanwhile, so the kernel may have dropped the interrupt. Raising it
            // twice is harmless.
        }
        let mut slow = locked(&self.slow);
        match slow.gate {
            Gate::Off => {}
            Gate::Masked => slow.pending = true,
            Gate::Open(_) => self.line.trigger()?,
        }
        Ok(())
    }

    /// The eventfd with which the kernel raises this vector. While the vector is masked, its counter is the pending bit.
    pub(crate) fn irqfd(&self) -> Option<&EventFd> {
        self.is_shared.store(true, Ordering::Release);
        self.line.irqfd()
    }

    /// Moves an interrupt that the kernel raised on a closed gate to the pending bit, or drops it if MSI-X is off.
    fn collect(&self, slow: &mut Slow) {
        if self.is_shared.load(Ordering::Acquire)
            && !matches!(slow.gate, Gate::Open(_))
            && self.line.irqfd().is_some_and(|irqfd| irqfd.read().is_ok())
        {
            slow.pending |= slow.gate == Gate::Masked;
        }
    }

    fn set_gate(&self, gate: Gate) -> Result<(), InterruptError> {
        let mut slow = locked(&self.slow);
        if slow.gate == gate {
            return Ok(());
        }
        self.collect(&mut slow);
        if matches!(slow.gate, Gate::Open(_)) {
            self.epoch.fetch_add(1, Ordering::SeqCst);
        }
        // If the kernel refuses the change, interrupts stay pending instead of being lost.
        let was_open = matches!(slow.gate, Gate::Open(_));
        slow.gate = Gate::Masked;
        match gate {
            Gate::Open(message) => {
                self.line.enable(message)?;
                slow.gate = gate;
                self.epoch.fetch_add(1, Ordering::SeqCst);
                if std::mem::take(&mut slow.pending) {
                    self.line.trigger()?;
                }
            }
            Gate::Off | Gate::Masked => {
                slow.gate = gate;
                slow.pending &= gate == Gate::Masked;
                if was_open {
                    self.line.disable()?;
                }
            }
        }
        Ok(())
    }

    fn raise_pending(&self) -> Result<(), InterruptError> {
        let mut slow = locked(&self.slow);
        if matches!(slow.gate, Gate::Open(_)) && std::mem::take(&mut slow.pending) {
            self.line.trigger()?;
        }
        Ok(())
    }

    fn pending(&self) -> bool {
        let mut slow = locked(&self.slow);
        self.collect(&mut slow);
        slow.pending
    }

    fn set_pending(&self, pending: bool) {
        locked(&self.slow).pending = pending;
    }
}

/// One entry of the table, as the guest wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// Message address.
    pub address: u64,
    /// Message data.
    pub data: u32,
    /// Vector control: bit 0 masks the vector; the others are reserved and always zero.
    pub control: u32,
}

impl Default for Entry {
    fn default() -> Self {
        Self {
            address: 0,
            data: 0,
            control: ENTRY_MASKED,
        }
    }
}

impl Entry {
    fn bytes(self) -> [u8; ENTRY_SIZE] {
        let mut bytes = [0; ENTRY_SIZE];
        bytes[..8].copy_from_slice(&self.address.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.data.to_le_bytes());
        bytes[12..].copy_from_slice(&self.control.to_le_bytes());
        bytes
    }

    fn from_bytes(bytes: [u8; ENTRY_SIZE]) -> Self {
        let [a, b, c, d] = [0, 4, 8, 12]
            .map(|at| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]));
        Self {
            address: u64::from(a & !3) | u64::from(b) << 32,
            data: c,
            control: d & ENTRY_MASKED,
        }
    }
}

/// The MSI-X state of one function. The default has no vectors.
#[derive(Default)]
pub(crate) struct Msix {
    vectors: Arc<[Vector]>,
    entries: Vec<Entry>,
    /// The two bits of message control that the guest may change.
    control: u16,
}

impl Msix {
    /// Allocates `count` vectors (1..=2048). MSI-X is disabled and every entry masked, as after a
    /// PCI reset.
    ///
    /// # Errors
    /// [`InterruptError`] when the controller does not have enough free vectors.
    pub(crate) fn new(count: u16, controller: &dyn MsiController) -> Result<Self, InterruptError> {
        assert!((1..=2048).contains(&count));
        let vectors = (0..count)
            .map(|_| controller.allocate().map(Vector::new))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            vectors,
            entries: vec![Entry::default(); usize::from(count)],
            control: 0,
        })
    }

    /// The vectors, which can be raised without a lock.
    pub(crate) fn vectors(&self) -> Arc<[Vector]> {
        self.vectors.clone()
    }

    /// Adds the capability, with the offsets of the table and of the pending bits in BAR 0.
    pub(crate) fn add_capability(&self, config: &mut ConfigSpace, table: u32, pba: u32) {
        let header = config.add_capability(CAPABILITY_ID, &self.capability(table, pba));
        let writable = CONTROL_ENABLE | CONTROL_FUNCTION_MASK;
        config.allow(header + 2, &writable.to_le_bytes());
    }

    /// The body of the capability (after id and next pointer). The table is at offset `table` and
    /// the pending bits are at `pba`, both in BAR 0.
    fn capability(&self, table: u32, pba: u32) -> [u8; 10] {
        let mut body = [0; 10];
        body[..2].copy_from_slice(&(self.entries.len() as u16 - 1).to_le_bytes());
        body[2..6].copy_from_slice(&table.to_le_bytes());
        body[6..].copy_from_slice(&pba.to_le_bytes());
        body
    }

    /// The enable and function mask bits.
    pub(crate) fn control(&self) -> u16 {
        self.control
    }

    /// Applies the message control that the guest wrote.
    pub(crate) fn set_control(&mut self, control: u16) {
        self.control = control & (CONTROL_ENABLE | CONTROL_FUNCTION_MASK);
        for index in 0..self.entries.len() {
            self.apply(index);
        }
    }

    /// Returns to the state after a PCI reset.
    pub(crate) fn reset(&mut self) {
        self.set_control(0);
        self.entries.fill(Entry::default());
    }

    /// The entries of the table.
    pub(crate) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The pending bits, one per vector.
    pub(crate) fn pending(&self) -> Vec<u64> {
        let mut words = vec![0; self.entries.len().div_ceil(64)];
        for (index, vector) in self.vectors.iter().enumerate() {
            words[index / 64] |= u64::from(vector.pending()) << (index % 64);
        }
        words
    }

    /// Says that the table will be restored with `entries`, and enabled.
    pub(crate) fn expect(&self, entries: impl Iterator<Item = Entry>) {
        for (vector, entry) in self.vectors.iter().zip(entries) {
            if entry.control & ENTRY_MASKED == 0 {
                let (address, data) = (entry.address, entry.data);
                vector.line.expect(MsiMessage { address, data });
            }
        }
    }

    /// Restores a saved table, and raises no interrupt. The caller has checked its length and the reserved bits.
    pub(crate) fn restore(&mut self, control: u16, entries: &[Entry], pending: &[u64]) {
        self.set_control(0);
        self.entries.copy_from_slice(entries);
        self.set_control(control);
        for (index, vector) in self.vectors.iter().enumerate() {
            vector.set_pending(pending[index / 64] >> (index % 64) & 1 == 1);
        }
    }

    /// Raises the interrupts that a restored table has pending although their vectors are open.
    pub(crate) fn raise_pending(&self) {
        for (index, vector) in self.vectors.iter().enumerate() {
            if let Err(error) = vector.raise_pending() {
                tracing::warn!(index, %error, "cannot raise an interrupt");
            }
        }
    }

    /// Serves a read of the table.
    pub(crate) fn read_table(&self, offset: u64, data: &mut [u8]) {
        read_words(offset, data, |index| {
            let entry = self.entries.get(index / 2)?;
            Some(entry.bytes().as_chunks().0[index % 2])
        });
    }

    /// Serves a write to the table. Only aligned accesses of 4 and 8 bytes are defined (6.8.2);
    /// others, and those beyond the last entry, are ignored.
    pub(crate) fn write_table(&mut self, offset: u64, data: &[u8]) {
        if !matches!(data.len(), 4 | 8) || !offset.is_multiple_of(data.len() as u64) {
            return;
        }
        let Ok(offset) = usize::try_from(offset) else {
            return;
        };
        let index = offset / ENTRY_SIZE;
        if let Some(entry) = self.entries.get_mut(index) {
            let mut bytes = entry.bytes();
            let at = offset % ENTRY_SIZE;
            bytes[at..at + data.len()].copy_from_slice(data);
            *entry = Entry::from_bytes(bytes);
            self.apply(index);
        }
    }

    /// Serves a read of the pending bits, which are read-only.
    pub(crate) fn read_pending(&self, offset: u64, data: &mut [u8]) {
        let pending = self.pending();
        read_words(offset, data, |index| {
            pending.get(index).map(|word| word.to_le_bytes())
        });
    }

    /// Sets a vector's gate according to the registers.
    fn apply(&self, index: usize) {
        let entry = self.entries[index];
        let gate = if self.control & CONTROL_ENABLE == 0 {
            Gate::Off
        } else if self.control & CONTROL_FUNCTION_MASK != 0 || entry.control & ENTRY_MASKED != 0 {
            Gate::Masked
        } else {
            Gate::Open(MsiMessage {
                address: entry.address,
                data: entry.data,
            })
        };
        if let Err(error) = self.vectors[index].set_gate(gate) {
            tracing::error!(index, ?gate, %error, "cannot route an MSI-X vector; it stays masked");
        }
    }
}

/// Reads bytes from an array of 8-byte words; bytes beyond it are zero.
fn read_words(offset: u64, data: &mut [u8], word: impl Fn(usize) -> Option<[u8; 8]>) {
    for (at, byte) in (offset..).zip(data) {
        *byte = usize::try_from(at / 8)
            .ok()
            .and_then(&word)
            .map_or(0, |word| word[(at % 8) as usize]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::virtio::mock::TestMsi;
    use proptest::prelude::*;
    use std::thread;

    const MESSAGE: MsiMessage = MsiMessage {
        address: 0xfee0_1000,
        data: 0x31,
    };

    fn msix(count: u16) -> (Msix, Arc<TestMsi>) {
        let controller = Arc::new(TestMsi::default());
        (Msix::new(count, &*controller).unwrap(), controller)
    }

    fn program(msix: &mut Msix, index: u64, message: MsiMessage, masked: bool) {
        let at = index * ENTRY_SIZE as u64;
        msix.write_table(at, &message.address.to_le_bytes());
        msix.write_table(at + 8, &message.data.to_le_bytes());
        msix.write_table(at + 12, &u32::from(masked).to_le_bytes());
    }

    fn pending(msix: &Msix) -> u64 {
        let mut word = [0; 8];
        msix.read_pending(0, &mut word);
        u64::from_le_bytes(word)
    }

    struct IrqfdLine(EventFd);

    impl MsiVector for IrqfdLine {
        fn enable(&self, _: MsiMessage) -> Result<(), InterruptError> {
            Ok(())
        }
        fn disable(&self) -> Result<(), InterruptError> {
            Ok(())
        }
        fn trigger(&self) -> Result<(), InterruptError> {
            self.0.write(1).unwrap();
            Ok(())
        }
        fn irqfd(&self) -> Option<&EventFd> {
            Some(&self.0)
        }
    }

    #[test]
    fn an_interrupt_of_vhost_is_pending_while_masked_and_dropped_while_off() {
        let line = IrqfdLine(EventFd::new(libc::EFD_NONBLOCK).unwrap());
        let vector = Vector::new(Arc::new(line));
        let irqfd = vector.irqfd().unwrap();
        irqfd.write(1).unwrap();
        vector.set_gate(Gate::Masked).unwrap();
        assert!(!vector.pending());
        irqfd.write(1).unwrap();
        assert!(vector.pending());
        vector.set_gate(Gate::Open(MsiMessage::default())).unwrap();
        assert!(!vector.pending());
        assert_eq!(irqfd.read().unwrap(), 1);
    }

    #[test]
    fn an_open_vector_delivers_the_message_in_its_entry() {
        let (mut msix, controller) = msix(2);
        program(&mut msix, 1, MESSAGE, false);
        msix.vectors()[1].raise().unwrap();
        assert_eq!(controller.delivered(), [], "MSI-X is disabled");
        msix.set_control(CONTROL_ENABLE);
        assert_eq!(controller.delivered(), [], "what was dropped stays dropped");
        msix.vectors()[1].raise().unwrap();
        assert_eq!(controller.delivered(), [MESSAGE]);
        let moved = MsiMessage {
            data: 0x32,
            ..MESSAGE
        };
        program(&mut msix, 1, moved, false);
        msix.vectors()[1].raise().unwrap();
        assert_eq!(controller.delivered(), [MESSAGE, moved]);
    }

    #[test]
    fn a_masked_vector_is_pending_and_fires_once_when_it_is_unmasked() {
        let (mut msix, controller) = msix(3);
        msix.set_control(CONTROL_ENABLE);
        program(&mut msix, 2, MESSAGE, true);
        for _ in 0..3 {
            msix.vectors()[2].raise().unwrap();
        }
        assert_eq!((pending(&msix), controller.delivered().len()), (0b100, 0));
        program(&mut msix, 2, MESSAGE, false);
        assert_eq!((pending(&msix), controller.delivered().len()), (0, 1));
    }

    #[test]
    fn the_function_mask_masks_every_vector_and_leaves_the_entries_alone() {
        let (mut msix, controller) = msix(2);
        program(&mut msix, 0, MESSAGE, false);
        program(&mut msix, 1, MESSAGE, true);
        msix.set_control(CONTROL_ENABLE | CONTROL_FUNCTION_MASK);
        msix.vectors()[0].raise().unwrap();
        msix.vectors()[1].raise().unwrap();
        assert_eq!((pending(&msix), controller.delivered().len()), (0b11, 0));
        msix.set_control(CONTROL_ENABLE);
        assert_eq!((pending(&msix), controller.delivered().len()), (0b10, 1));
        msix.set_control(0);
        assert_eq!(pending(&msix), 0, "disabling forgets what was pending");
    }

    #[test]
    fn a_restored_table_delivers_what_was_pending() {
        let (mut first, _) = msix(70);
        first.set_control(CONTROL_ENABLE);
        program(&mut first, 69, MESSAGE, true);
        first.vectors()[69].raise().unwrap();
        let (mut second, controller) = msix(70);
        second.restore(first.control(), first.entries(), &first.pending());
        assert_eq!(second.pending(), [0, 1 << 5]);
        program(&mut second, 69, MESSAGE, false);
        assert_eq!(controller.delivered(), [MESSAGE]);
        assert_eq!(second.pending(), [0, 0]);
    }

    #[test]
    fn a_vector_that_the_kernel_refuses_keeps_its_interrupt_pending() {
        let (mut msix, controller) = msix(1);
        msix.set_control(CONTROL_ENABLE);
        controller.refuse(true);
        program(&mut msix, 0, MESSAGE, false);
        msix.vectors()[0].raise().unwrap();
        assert_eq!((pending(&msix), controller.delivered().len()), (1, 0));
        controller.refuse(false);
        program(&mut msix, 0, MESSAGE, true);
        program(&mut msix, 0, MESSAGE, false);
        assert_eq!(controller.delivered(), [MESSAGE]);
    }

    #[test]
    fn no_interrupt_is_lost_while_another_thread_masks_and_unmasks() {
        const RAISED: usize = 3_000;
        let (mut msix, controller) = msix(1);
        msix.set_control(CONTROL_ENABLE);
        let vectors = msix.vectors();
        let seen = controller.clone();
        // Each raise must be followed by a delivery, since every mask is followed by an unmask. The
        // controller drops interrupts that are raised while it is disabled, as the kernel may.
        let raiser = thread::spawn(move || {
            (0..RAISED).all(|_| {
                let before = seen.delivered_count();
                vectors[0].raise().unwrap();
                seen.wait(|| seen.delivered_count() > before)
            })
        });
        while !raiser.is_finished() {
            program(&mut msix, 0, MESSAGE, true);
            thread::yield_now();
            program(&mut msix, 0, MESSAGE, false);
            thread::yield_now();
        }
        assert!(raiser.join().unwrap(), "an interrupt was lost");
    }

    proptest! {
        #[test]
        fn any_table_access_is_harmless(
            count in 1u16..80,
            accesses in proptest::collection::vec(
                (any::<bool>(), prop_oneof![0u64..1400, any::<u64>()],
                 proptest::collection::vec(any::<u8>(), 1..=8)), 0..60)
        ) {
            let (mut msix, _) = msix(count);
            msix.set_control(CONTROL_ENABLE);
            for (write, offset, mut data) in accesses {
                if write {
                    msix.write_table(offset, &data);
                } else {
                    msix.read_table(offset, &mut data);
                    msix.read_pending(offset, &mut data);
                }
            }
            for entry in msix.entries() {
                prop_assert_eq!(entry.address & 3, 0);
                prop_assert!(entry.control <= 1);
            }
        }
    }
}
