//! Direct memory access to the configuration device (QEMU, `docs/specs/fw_cfg.rst`). The video BIOS knows no other way.
//!
//! The guest writes the address of a request in two big-endian halves. The low half starts the transfer, which is complete
//! when that write returns.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use vm_memory::{Bytes, GuestAddress};

use crate::bus::BusDevice;
use crate::devices::firmware::config::ConfigPorts;
use crate::memory::{GuestMemory, GuestRam};

/// The address register's offset from the device's first port, and its length.
pub(super) const OFFSET: u64 = 4;
pub(super) const PORTS: u64 = 8;
const SIGNATURE: &[u8; PORTS as usize] = b"QEMU CFG";

/// Bits of a request's control field, whose upper half is the item to select.
const ERROR: u32 = 1;
const READ: u32 = 1 << 1;
const SKIP: u32 = 1 << 2;
const SELECT: u32 = 1 << 3;
const WRITE: u32 = 1 << 4;
/// More than any item has. It bounds the time for which a request keeps its vCPU.
const MAX_BYTES: u32 = 1 << 20;

pub(super) struct ConfigDma {
    config: Arc<ConfigPorts>,
    /// A viewer of the screen may hold the ports after the guest has stopped.
    ram: Weak<GuestRam>,
    address_high: AtomicU32,
}

impl ConfigDma {
    pub(super) fn new(config: Arc<ConfigPorts>, ram: &Arc<GuestRam>) -> Self {
        Self {
            config,
            ram: Arc::downgrade(ram),
            address_high: AtomicU32::new(0),
        }
    }

    pub(super) fn save(&self) -> u32 {
        self.address_high.load(Ordering::Relaxed)
    }

    pub(super) fn restore(&self, address_high: u32) {
        self.address_high.store(address_high, Ordering::Relaxed);
    }

    /// Carries out the request at `at`; `None` if it fails.
    fn transfer(&self, memory: &GuestMemory, at: GuestAddress) -> Option<()> {
        let mut request = [0; 16];
        memory.read_slice(&mut request, at).ok()?;
        let request = u128::from_be_bytes(request);
        let (control, len) = ((request >> 96) as u32, (request >> 64) as u32);
        let buffer = GuestAddress(request as u64);
        if control & SELECT != 0 {
            self.config.select((control >> 16) as u16, 0);
        }
        let mut bytes = (len <= MAX_BYTES).then(|| vec![0; len as usize])?;
        if control & READ != 0 {
            self.config.read_item(&mut bytes);
            memory.write_slice(&bytes, buffer).ok()?;
        } else if control & WRITE != 0 {
            memory.read_slice(&mut bytes, buffer).ok()?;
            self.config.write_item(&bytes).then_some(())?;
        } else if control & SKIP != 0 {
            self.config.read_item(&mut bytes);
        }
        Some(())
    }
}

impl BusDevice for ConfigDma {
    fn read(&self, offset: u64, data: &mut [u8]) {
        data.copy_from_slice(&SIGNATURE[offset as usize..][..data.len()]);
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let (Ok(half), Some(ram)) = (data.try_into().map(u32::from_be_bytes), self.ram.upgrade())
        else {
            return;
        };
        if offset == 0 {
            self.address_high.store(half, Ordering::Relaxed);
        } else if offset == 4 {
            let high = self.address_high.swap(0, Ordering::Relaxed);
            let at = GuestAddress(u64::from(high) << 32 | u64::from(half));
            let control = self.transfer(ram.memory(), at).map_or(ERROR, |()| 0);
            // A request outside of memory has no place for its result.
            let _ = ram.memory().write_slice(&control.to_be_bytes(), at);
        }
    }
}
