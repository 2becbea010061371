//! Requests to a disk on any bus. Each request slot has a data buffer of one block for good.

mod blk;
mod nvme;
mod scsi;

use crate::logic::span::PAGE;
use crate::pci::Function;
use crate::tasks::Site;
use crate::virtio::{self, Device, Refused, Vectors, take};
use blk::Blk;
use nvme::Nvme;
use scsi::Scsi;

const SECTOR: u64 = 512;

/// The length of a serial number (5.2.6).
pub const SERIAL_BYTES: usize = 20;

/// Most requests in flight.
pub const MAX_DEPTH: usize = 64;

/// What is asked of the disk, with its number in virtio-blk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Operation {
    Read = 0,
    Write = 1,
    Flush = 4,
    /// Reads the serial number.
    Identify = 8,
}

#[derive(Clone, Copy)]
struct Request {
    slot: u16,
    operation: Operation,
    sector: u64,
    data: u64,
    len: u32,
}

enum Driver {
    Blk(Blk),
    Scsi(Scsi),
    Nvme(Nvme),
}

/// Whether a function is the controller of a disk. It may be in use.
pub fn is_disk(function: Function) -> bool {
    virtio::is_kind(function, blk::KIND)
        || function.class() == nvme::CLASS
        || virtio::is_kind(function, scsi::KIND)
            && Device::map(function).is_ok_and(|host| host.offered() & scsi::CHANGE != 0)
}

/// A disk in blocks of a fixed size.
pub struct Disk {
    driver: Driver,
    data: u64,
    block: u64,
    stride: u64,
    /// Blocks in use.
    pub blocks: u64,
    pub read_only: bool,
    pub can_flush: bool,
}

impl Disk {
    /// Opens the `nth` block device for `depth` requests of `block` bytes over
    /// its first `size` bytes (0: all).
    pub fn open(
        site: &mut Site<'_>,
        nth: u32,
        block: u32,
        depth: u16,
        size: u64,
        poll: bool,
    ) -> Result<Self, Refused> {
        let function = virtio::claim(&site.pci, nth, is_disk)?;
        Self::drive(
            site,
            function,
            Vectors::reserve()?,
            block,
            depth,
            size,
            poll,
        )
    }

    /// As [`Self::open`], for a device that has been found.
    pub fn drive(
        site: &mut Site<'_>,
        function: Function,
        vectors: Vectors,
        block: u32,
        depth: u16,
        size: u64,
        poll: bool,
    ) -> Result<Self, Refused> {
        let (block, most) = (u64::from(block), depth.min(MAX_DEPTH as u16));
        let data = take(site.free, (u64::from(depth) * block).div_ceil(PAGE))?;
        let device = || Device::reset(function, Some(vectors));
        let (read_only, can_flush, driver) = if virtio::is_kind(function, blk::KIND) {
            let blk = Blk::new(site, device()?, most, poll)?;
            (blk.read_only, blk.can_flush, Driver::Blk(blk))
        } else if virtio::is_kind(function, scsi::KIND) {
            let scsi = Scsi::new(site, device()?, most, poll)?;
            (scsi.read_only, true, Driver::Scsi(scsi))
        } else {
            let nvme = Nvme::new(site, function, vectors, block, most, poll)?;
            (nvme.read_only, true, Driver::Nvme(nvme))
        };
        let mut disk = Self {
            driver,
            data,
            block,
            stride: block,
            blocks: 0,
            read_only,
            can_flush,
        };
        let capacity = disk.capacity().inspect_err(|_| disk.stop())?;
        let used = if size == 0 {
            capacity
        } else {
            size.min(capacity)
        };
        if used < block {
            disk.stop();
            return Err("disk-too-small");
        }
        disk.blocks = used / block;
        Ok(disk)
    }

    /// The size that the device reports now, in bytes.
    pub fn capacity(&mut self) -> Result<u64, Refused> {
        match &mut self.driver {
            Driver::Blk(blk) => Ok(blk.capacity()),
            Driver::Scsi(scsi) => scsi.capacity(),
            Driver::Nvme(nvme) => nvme.capacity(),
        }
    }

    /// Resets the device, so that its memory can be used for another.
    pub fn stop(&self) {
        match &self.driver {
            Driver::Blk(Blk { device, .. }) | Driver::Scsi(Scsi { device, .. }) => device.stop(),
            Driver::Nvme(nvme) => _ = nvme.configure(0),
        }
    }

    /// Uses only one block in every `stride` bytes.
    pub fn spread(&mut self, stride: u64) {
        self.stride = stride.max(self.block);
        self.blocks = self.blocks * self.block / self.stride;
    }

    /// A slot for a request.
    pub fn take(&mut self) -> Option<u16> {
        match &mut self.driver {
            Driver::Blk(Blk { queue, .. }) | Driver::Scsi(Scsi { queue, .. }) => queue.take(),
            Driver::Nvme(nvme) => nvme.slots.take(),
        }
    }

    /// The data buffer of a slot that is not in flight.
    pub fn data(&mut self, slot: u16) -> &mut [u64] {
        let at = self.data + u64::from(slot) * self.block;
        // SAFETY: `block` is a multiple of 512, so the buffer is aligned; the
        // slot's owner alone uses it while the device does not.
        unsafe { core::slice::from_raw_parts_mut(at as *mut u64, self.block as usize / 8) }
    }

    /// Sends the request; [`Self::kick`] tells the device.
    pub fn submit(&mut self, slot: u16, operation: Operation, index: u64) {
        self.submit_at(
            slot,
            operation,
            index,
            self.data + u64::from(slot) * self.block,
        );
    }

    /// As [`Self::submit`], with the data at this address instead of in the slot's buffer.
    pub fn submit_at(&mut self, slot: u16, operation: Operation, index: u64, data: u64) {
        let (sector, len) = match operation {
            Operation::Flush => (0, 0),
            Operation::Identify => (0, SERIAL_BYTES as u32),
            _ => (index * (self.stride / SECTOR), self.block as u32),
        };
        let request = Request {
            slot,
            operation,
            sector,
            data,
            len,
        };
        match &mut self.driver {
            Driver::Blk(blk) => blk.submit(request),
            Driver::Scsi(scsi) => scsi.submit(request),
            Driver::Nvme(nvme) => nvme.submit(request),
        }
    }

    pub fn kick(&self) {
        match &self.driver {
            Driver::Blk(Blk { queue, .. }) | Driver::Scsi(Scsi { queue, .. }) => queue.kick(),
            Driver::Nvme(nvme) => nvme.io.kick(),
        }
    }

    /// The next request that came back, and whether it succeeded. An error is
    /// a device that gave back what it did not hold.
    pub fn pop(&mut self) -> Option<Result<(u16, bool), Refused>> {
        match &mut self.driver {
            Driver::Blk(blk) => blk.pop(),
            Driver::Scsi(scsi) => scsi.pop(),
            Driver::Nvme(nvme) => nvme.pop(),
        }
    }
}
