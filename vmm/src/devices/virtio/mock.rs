//! A machine without a CPU, and a driver that uses the same registers as a guest.
//!
//! Everything except guest code is real: configuration ports, ECAM, BAR window, rings in guest
//! memory. Only KVM is replaced, by recorders of messages and doorbells. The convenience functions
//! of [`Driver`] follow the rules; with its raw functions a test can violate any of them.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use godwit_proto::device::Device;
use vm_memory::GuestAddress;
use vmm_sys_util::eventfd::EventFd;

use super::VirtioDevice;
use super::testing::{AVAIL, PATIENCE, TestRing, USED};
use super::transport::VirtioPciDevice;
use crate::bus::Bus;
use crate::devices::pci::{IntxLines, PciRoot, Socket, Topology};
use crate::interrupt::{Doorbells, InterruptError, MsiController, MsiMessage, MsiVector};
use crate::memory::GuestMemory;
use crate::memory::layout::{PCI_CONFIG_PORT, PCI_ECAM_START, Platform, pci_irq};
use crate::testing::{TestLevel, TestMemory, read};

/// Guest memory, bytes.
pub(crate) const MEMORY: u64 = 64 << 20;
/// Address of the first ring; each has 1 MiB.
const RINGS: u64 = 0x10_0000;
const RING_STRIDE: u64 = 0x10_0000;
/// Address from which tests may place buffers.
pub(crate) const BUFFERS: u64 = 0x200_0000;

pub(crate) const VERSION_1: u64 = 1 << 32;
pub(crate) const EVENT_IDX: u64 = 1 << 29;

#[derive(Default)]
struct MsiRecord {
    delivered: Mutex<Vec<MsiMessage>>,
    arrived: Condvar,
    refuse: AtomicBool,
}

/// Records delivered messages; interrupts that are raised while disabled are lost, as in the
/// kernel.
#[derive(Default)]
pub(crate) struct TestMsi(Arc<MsiRecord>);

struct TestVector {
    record: Arc<MsiRecord>,
    message: Mutex<Option<MsiMessage>>,
}

impl MsiController for TestMsi {
    fn allocate(&self) -> Result<Arc<dyn MsiVector>, InterruptError> {
        Ok(Arc::new(TestVector {
            record: self.0.clone(),
            message: Mutex::new(None),
        }))
    }
}

impl MsiVector for TestVector {
    fn enable(&self, message: MsiMessage) -> Result<(), InterruptError> {
        if self.record.refuse.load(Ordering::SeqCst) {
            return Err(InterruptError::Exhausted { limit: 0 });
        }
        *self.message.lock().unwrap() = Some(message);
        Ok(())
    }
    fn disable(&self) -> Result<(), InterruptError> {
        *self.message.lock().unwrap() = None;
        Ok(())
    }
    fn trigger(&self) -> Result<(), InterruptError> {
        if let Some(message) = *self.message.lock().unwrap() {
            self.record.delivered.lock().unwrap().push(message);
            self.record.arrived.notify_all();
        }
        Ok(())
    }
}

impl TestMsi {
    pub(crate) fn delivered(&self) -> Vec<MsiMessage> {
        self.0.delivered.lock().unwrap().clone()
    }

    pub(crate) fn delivered_count(&self) -> usize {
        self.0.delivered.lock().unwrap().len()
    }

    /// How many messages with `data` were delivered.
    pub(crate) fn count(&self, data: u32) -> usize {
        let delivered = self.0.delivered.lock().unwrap();
        delivered.iter().filter(|m| m.data == data).count()
    }

    pub(crate) fn refuse(&self, refuse: bool) {
        self.0.refuse.store(refuse, Ordering::SeqCst);
    }

    /// Waits until `done`, which is checked after each interrupt; false after [`PATIENCE`].
    pub(crate) fn wait(&self, mut done: impl FnMut() -> bool) -> bool {
        let start = Instant::now();
        while start.elapsed() < PATIENCE {
            if done() {
                return true;
            }
            let delivered = self.0.delivered.lock().unwrap();
            let period = Duration::from_millis(2);
            drop(self.0.arrived.wait_timeout(delivered, period).unwrap());
        }
        done()
    }
}

/// Doorbells that behave as those of KVM.
#[derive(Default)]
pub(crate) struct TestDoorbells {
    by_address: Mutex<HashMap<u64, EventFd>>,
    refuse: AtomicBool,
}

impl Doorbells for TestDoorbells {
    fn register(&self, address: u64, event: &EventFd) -> Result<(), InterruptError> {
        let mut map = self.by_address.lock().unwrap();
        if self.refuse.load(Ordering::SeqCst) || map.contains_key(&address) {
            return Err(InterruptError::Kernel {
                operation: format!("register a doorbell at {address:#x}"),
                source: io::ErrorKind::AlreadyExists.into(),
            });
        }
        map.insert(address, event.try_clone().unwrap());
        Ok(())
    }
    fn unregister(&self, address: u64, _event: &EventFd) -> Result<(), InterruptError> {
        match self.by_address.lock().unwrap().remove(&address) {
            Some(_) => Ok(()),
            None => Err(InterruptError::Kernel {
                operation: format!("unregister a doorbell at {address:#x}"),
                source: io::ErrorKind::NotFound.into(),
            }),
        }
    }
}

impl TestDoorbells {
    pub(crate) fn addresses(&self) -> Vec<u64> {
        let mut all: Vec<u64> = self.by_address.lock().unwrap().keys().copied().collect();
        all.sort_unstable();
        all
    }

    /// Makes every later registration fail, so that the guest's notifications arrive as exits.
    pub(crate) fn refuse(&self) {
        self.refuse.store(true, Ordering::SeqCst);
    }
}

/// Buses, memory, recorders, and devices in the slots from 1 on.
pub(crate) struct Machine {
    pub(crate) root: Arc<PciRoot>,
    pub(crate) memory: GuestMemory,
    pub(crate) msi: Arc<TestMsi>,
    pub(crate) doorbells: Arc<TestDoorbells>,
    pub(crate) pio: Bus,
    /// Only a PC has them.
    intx: Option<IntxLines>,
    levels: [Arc<TestLevel>; 24],
    mmio: Bus,
}

impl Machine {
    pub(crate) fn new() -> Self {
        let memory = GuestMemory::from_ranges(&[(GuestAddress(0), MEMORY as usize)]).unwrap();
        Self::with_memory(memory)
    }

    /// A machine with the given memory, which another machine may share: the target of a restore.
    pub(crate) fn with_memory(memory: GuestMemory) -> Self {
        Self::with_root(memory, PciRoot::new(Platform::Direct))
    }

    /// A machine of type `pc` that has places for these NICs.
    pub(crate) fn pc(named: &[Device]) -> Self {
        let root = PciRoot::with_topology(Platform::Q35, Topology::of(named));
        let mut machine = Self::with_root(Self::new().memory, root);
        machine.intx = Some(IntxLines::new(|gsi| machine.levels[gsi as usize].clone()));
        machine
    }

    pub(crate) fn socket(&self, slot: u8) -> Socket {
        match &self.intx {
            Some(lines) => Socket {
                pin: lines.pin(slot),
                ..Socket::new(slot, Platform::Q35)
            },
            None => Socket::new(slot, Platform::Direct),
        }
    }

    /// The level of the line that `slot` shares with others.
    pub(crate) fn is_asserted(&self, slot: u8) -> bool {
        self.levels[pci_irq(slot) as usize].is_asserted()
    }

    fn with_root(memory: GuestMemory, root: Arc<PciRoot>) -> Self {
        let (mut pio, mut mmio) = (Bus::new(), Bus::new());
        root.register(&mut pio, &mut mmio).unwrap();
        Self {
            root,
            memory,
            msi: Arc::new(TestMsi::default()),
            doorbells: Arc::new(TestDoorbells::default()),
            pio,
            intx: None,
            levels: Default::default(),
            mmio,
        }
    }

    pub(crate) fn add(&self, slot: u8, device: Box<dyn VirtioDevice>) {
        let function = VirtioPciDevice::new(
            self.socket(slot),
            device,
            self.memory.clone(),
            &*self.msi,
            self.doorbells.clone(),
        )
        .unwrap();
        self.root.add(slot, function).unwrap();
    }

    /// A machine with this device in slot 1.
    pub(crate) fn with_device(device: Box<dyn VirtioDevice>) -> Self {
        let machine = Self::new();
        machine.add(1, device);
        machine
    }

    /// Restores the state of the paused `source`, which must then be saved unchanged. The devices stay paused.
    pub(crate) fn restore_from(&self, source: &Self) {
        let (root, saved) = source.root.save().unwrap();
        self.root.restore(&root, &saved).unwrap().connect();
        assert_eq!(self.root.save().unwrap(), (root, saved));
    }

    /// Reads through configuration mechanism #1.
    pub(crate) fn port_read(&self, slot: u8, register: u8, data: &mut [u8]) {
        self.select(slot, register);
        let port = u64::from(PCI_CONFIG_PORT) + 4 + u64::from(register & 3);
        self.pio.read(port, data);
    }

    /// Writes through configuration mechanism #1.
    pub(crate) fn port_write(&self, slot: u8, register: u8, data: &[u8]) {
        self.select(slot, register);
        let port = u64::from(PCI_CONFIG_PORT) + 4 + u64::from(register & 3);
        self.pio.write(port, data);
    }

    fn select(&self, slot: u8, register: u8) {
        let address = 1 << 31 | u32::from(slot) << 11 | u32::from(register & !3);
        self.pio
            .write(u64::from(PCI_CONFIG_PORT), &address.to_le_bytes());
    }

    /// A guest's read of physical memory outside RAM.
    pub(crate) fn read(&self, address: u64, data: &mut [u8]) {
        self.mmio.read(address, data);
    }

    /// As [`Machine::read`], of `N` bytes.
    pub(crate) fn load<const N: usize>(&self, address: u64) -> [u8; N] {
        read(&self.mmio, address)
    }

    /// A guest's write outside RAM. As in KVM, doorbells come before the bus.
    pub(crate) fn write(&self, address: u64, data: &[u8]) {
        if let Some(event) = self.doorbells.by_address.lock().unwrap().get(&address) {
            event.write(1).unwrap();
            return;
        }
        self.mmio.write(address, data);
    }

    pub(crate) fn config<const N: usize>(&self, slot: u8, register: u64) -> [u8; N] {
        self.load(PCI_ECAM_START + (u64::from(slot) << 15) + register)
    }

    pub(crate) fn ecam_write(&self, slot: u8, register: u64, data: &[u8]) {
        self.write(PCI_ECAM_START + (u64::from(slot) << 15) + register, data);
    }

    /// A driver for the device in `slot`; finds its structures through the capability list.
    pub(crate) fn driver(&self, slot: u8) -> Driver<'_> {
        let mut driver = Driver {
            machine: self,
            slot,
            bar: 0,
            offsets: [0; 6],
            notify_stride: 0,
            window: 0,
            msix: 0,
            msix_table: 0,
        };
        driver.probe();
        driver
    }
}

/// A driver of a guest.
pub(crate) struct Driver<'a> {
    pub(crate) machine: &'a Machine,
    pub(crate) slot: u8,
    pub(crate) bar: u64,
    /// Offsets in the BAR, by `cfg_type`.
    offsets: [u64; 6],
    notify_stride: u64,
    /// Configuration offsets of the access window and of the MSI-X capability.
    pub(crate) window: u64,
    pub(crate) msix: u64,
    pub(crate) msix_table: u64,
}

impl<'a> Driver<'a> {
    fn config<const N: usize>(&self, register: u64) -> [u8; N] {
        self.machine.config(self.slot, register)
    }

    fn probe(&mut self) {
        self.bar = u64::from_le_bytes(self.config(0x10)) & !0xf;
        self.set_command(0x6);
        let mut at = u64::from(u8::from_le_bytes(self.config(0x34)));
        for _ in 0..48 {
            if at == 0 {
                return;
            }
            let [id, next] = self.config(at);
            let [kind] = self.config(at + 3);
            let offset = u64::from(u32::from_le_bytes(self.config(at + 8)));
            match (id, kind) {
                (0x11, _) => {
                    self.msix = at;
                    self.msix_table = u64::from(u32::from_le_bytes(self.config(at + 4)));
                }
                (0x09, 5) => self.window = at,
                (0x09, 1..=4) => {
                    self.offsets[usize::from(kind)] = offset;
                    if kind == 2 {
                        let stride = u32::from_le_bytes(self.config(at + 16));
                        self.notify_stride = u64::from(stride);
                    }
                }
                _ => panic!("unknown capability {id:#x} at {at:#x}"),
            }
            at = u64::from(next);
        }
        panic!("the capability list has no end");
    }

    pub(crate) fn set_command(&self, command: u16) {
        self.machine
            .ecam_write(self.slot, 4, &command.to_le_bytes());
    }

    pub(crate) fn read_common<const N: usize>(&self, offset: u64) -> [u8; N] {
        self.machine.load(self.bar + self.offsets[1] + offset)
    }

    pub(crate) fn write_common(&self, offset: u64, data: &[u8]) {
        self.machine
            .write(self.bar + self.offsets[1] + offset, data);
    }

    pub(crate) fn isr(&self) -> u8 {
        u8::from_le_bytes(self.machine.load(self.bar + self.offsets[3]))
    }

    pub(crate) fn read_device_config<const N: usize>(&self, offset: u64) -> [u8; N] {
        self.machine.load(self.bar + self.offsets[4] + offset)
    }

    pub(crate) fn write_device_config(&self, offset: u64, data: &[u8]) {
        self.machine
            .write(self.bar + self.offsets[4] + offset, data);
    }

    pub(crate) fn status(&self) -> u8 {
        self.read_common::<1>(0x14)[0]
    }

    pub(crate) fn set_status(&self, status: u8) {
        self.write_common(0x14, &[status]);
    }

    pub(crate) fn offered(&self) -> u64 {
        let half = |select: u32| {
            self.write_common(0x00, &select.to_le_bytes());
            u64::from(u32::from_le_bytes(self.read_common(0x04)))
        };
        half(0) | half(1) << 32
    }

    pub(crate) fn accept(&self, features: u64) {
        for select in [0u32, 1] {
            self.write_common(0x08, &select.to_le_bytes());
            let half = (features >> (32 * select)) as u32;
            self.write_common(0x0c, &half.to_le_bytes());
        }
    }

    /// Resets the device and negotiates up to FEATURES_OK; false when the device refused the
    /// features.
    pub(crate) fn negotiate(&self, features: u64) -> bool {
        self.set_status(0);
        self.set_status(1);
        self.set_status(3);
        self.accept(features);
        self.set_status(11);
        self.status() == 11
    }

    pub(crate) fn select(&self, queue: u16) {
        self.write_common(0x16, &queue.to_le_bytes());
    }

    /// Enables MSI-X with every entry unmasked; vector `n` delivers data `0x100 * slot + n`.
    pub(crate) fn enable_msix(&self) {
        let control = u16::from_le_bytes(self.config(self.msix + 2));
        for vector in 0..=u64::from(control & 0x7ff) {
            let data = 0x100 * u32::from(self.slot) + vector as u32;
            self.program_vector(vector, 0xfee0_0000, data, false);
        }
        self.set_msix_control(1 << 15);
    }

    pub(crate) fn set_msix_control(&self, control: u16) {
        self.machine
            .ecam_write(self.slot, self.msix + 2, &control.to_le_bytes());
    }

    pub(crate) fn program_vector(&self, vector: u64, address: u64, data: u32, masked: bool) {
        let at = self.bar + self.msix_table + vector * 16;
        let words = [address as u32, (address >> 32) as u32, data, masked.into()];
        for (at, word) in (at..).step_by(4).zip(words) {
            self.machine.write(at, &word.to_le_bytes());
        }
    }

    /// The number of interrupts of MSI-X vector `vector`.
    pub(crate) fn interrupts(&self, vector: u32) -> usize {
        let data = 0x100 * u32::from(self.slot) + vector;
        self.machine.msi.count(data)
    }

    /// Zeroes the ring's memory and writes the queue's registers, but does not enable the queue.
    /// Its interrupt is vector `queue + 1`.
    pub(crate) fn describe_queue(&self, queue: u16, size: u16) -> TestRing {
        let base = RINGS + u64::from(queue) * RING_STRIDE;
        let zero = vec![0; RING_STRIDE as usize];
        self.machine.memory.put(base, &zero);
        self.select(queue);
        self.write_common(0x18, &size.to_le_bytes());
        self.write_common(0x1a, &(queue + 1).to_le_bytes());
        for (register, address) in [(0x20, base), (0x28, base + AVAIL), (0x30, base + USED)] {
            self.write_common(register, &(address as u32).to_le_bytes());
            self.write_common(register + 4, &((address >> 32) as u32).to_le_bytes());
        }
        TestRing::new(&self.machine.memory, base, size)
    }

    pub(crate) fn enable_queue(&self, queue: u16) {
        self.select(queue);
        self.write_common(0x1c, &1u16.to_le_bytes());
    }

    /// Performs all steps of a driver up to `DRIVER_OK`, with `size` entries in each of the first
    /// `queues` queues.
    pub(crate) fn start(&self, features: u64, queues: u16, size: u16) -> Vec<TestRing> {
        assert!(self.negotiate(features), "features refused");
        self.enable_msix();
        self.write_common(0x10, &0u16.to_le_bytes());
        let rings = (0..queues)
            .map(|queue| {
                let ring = self.describe_queue(queue, size);
                self.enable_queue(queue);
                assert_eq!(u16::from_le_bytes(self.read_common(0x1c)), 1);
                ring
            })
            .collect();
        self.set_status(15);
        assert_eq!(self.status(), 15);
        rings
    }

    pub(crate) fn doorbell(&self, queue: u16) -> u64 {
        self.bar + self.offsets[2] + u64::from(queue) * self.notify_stride
    }

    pub(crate) fn kick(&self, queue: u16) {
        self.machine
            .write(self.doorbell(queue), &queue.to_le_bytes());
    }

    /// Makes a chain available as [`TestRing::push`] does, and rings the doorbell of its queue.
    pub(crate) fn offer(&self, ring: &mut TestRing, head: u16, buffers: &[(u64, u32, bool)]) {
        ring.push(head, buffers);
        self.kick(((ring.base - RINGS) / RING_STRIDE) as u16);
    }

    /// Waits for the next used element of `ring`: its head and length.
    pub(crate) fn wait_used(&self, ring: &mut TestRing) -> (u16, u32) {
        let arrived = self.machine.msi.wait(|| ring.has_used());
        assert!(arrived, "the device used no buffer");
        ring.pop_used().unwrap()
    }

    /// Waits until the device reports that it needs a reset.
    pub(crate) fn wait_needs_reset(&self) {
        let has_asked = self.machine.msi.wait(|| self.status() & 0x40 != 0);
        assert!(has_asked, "the device did not ask for a reset");
    }
}
