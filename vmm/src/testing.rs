//! What the tests of devices and loaders share: access to guest memory and buses, and recorders of their outputs.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use vm_memory::{ByteValued, Bytes, GuestAddress};

use crate::bus::Bus;
use crate::devices::terminal::Sink;
use crate::interrupt::{InterruptError, IrqLine, LevelLine};
use crate::memory::GuestMemory;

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
