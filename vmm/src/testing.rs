//! What the tests of devices and loaders share: access to guest memory and buses, and recorders of their outputs.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};

use godwit_proto::device::{Connection, Device, DeviceKind};
use vm_memory::{ByteValued, Bytes, GuestAddress};

use crate::bus::Bus;
use crate::devices::terminal::Sink;
use crate::interrupt::{InterruptError, IrqLine, LevelLine};
use crate::memory::GuestMemory;
use crate::memory::iovec::Segment;
use crate::vcpu::Outside;

/// Accesses to guest memory that must succeed.
pub(crate) trait TestMemory {
    fn put(&self, address: u64, bytes: &[u8]);
    fn bytes_at(&self, address: u64, len: usize) -> Vec<u8>;
    fn value_at<T: ByteValued>(&self, address: u64) -> T;
}

impl TestMemory for GuestMemory {
    fn put(&self, address: u64, bytes: &[u8]) {
        self.write_slice(bytes, GuestAddress(address)).unwrap();
    }

    fn bytes_at(&self, address: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.read_slice(&mut bytes, GuestAddress(address)).unwrap();
        bytes
    }

    fn value_at<T: ByteValued>(&self, address: u64) -> T {
        self.read_obj(GuestAddress(address)).unwrap()
    }
}

/// A guest's read of `N` bytes.
pub(crate) fn read<const N: usize>(bus: &Bus, address: u64) -> [u8; N] {
    let mut data = [0; N];
    bus.read(address, &mut data);
    data
}

pub(crate) fn segment(address: u64, len: u32) -> Segment {
    let address = GuestAddress(address);
    Segment { address, len }
}

/// The surroundings of a vCPU that has only these ports.
pub(crate) fn outside(pio: Bus, yield_requested: Arc<AtomicBool>) -> Arc<Outside> {
    Arc::new(Outside {
        pio,
        mmio: Bus::new(),
        fence: Arc::default(),
        yield_requested,
    })
}

/// A NIC for which the guest is to find this interface name.
pub(crate) fn named_nic(slot: u8, name: &str) -> Device {
    Device {
        slot,
        kind: DeviceKind::Nic,
        id: name.into(),
        connection: Connection {
            name: name.parse().ok(),
            ..Connection::default()
        },
    }
}

/// Sends a message for each interrupt.
pub(crate) struct TestEdges(pub(crate) Sender<()>);

impl IrqLine for TestEdges {
    fn trigger(&self) -> Result<(), InterruptError> {
        let _ = self.0.send(());
        Ok(())
    }
}

/// Counts interrupts.
#[derive(Default)]
pub(crate) struct TestLine(AtomicUsize);

impl TestLine {
    pub(crate) fn count(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }

    /// The interrupts since the last call.
    pub(crate) fn taken(&self) -> usize {
        self.0.swap(0, Ordering::SeqCst)
    }
}

impl IrqLine for TestLine {
    fn trigger(&self) -> Result<(), InterruptError> {
        self.0.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

/// Records the level of a line.
#[derive(Default)]
pub(crate) struct TestLevel(AtomicBool);

impl TestLevel {
    pub(crate) fn is_asserted(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

impl LevelLine for TestLevel {
    fn set_level(&self, is_asserted: bool) -> Result<(), InterruptError> {
        self.0.store(is_asserted, Ordering::SeqCst);
        Ok(())
    }
}

/// Records output.
#[derive(Clone, Default)]
pub(crate) struct Tape(pub(crate) Arc<Mutex<Vec<u8>>>);

impl Sink for Tape {
    fn write(&mut self, bytes: &[u8]) {
        self.0.lock().unwrap().extend_from_slice(bytes);
    }
}
