//! Drives the memory device (virtio 1.2, 5.15): keeps the first blocks of its range plugged, as many as the host requests.

use super::Site;
use super::marks::Marks;
use crate::cpu::CpuBlock;
use crate::schedule::Next;
use crate::virtio::{Device, Queue, Refused, take};
use crate::{line, paging};

pub(super) const KIND: u16 = 24;
const UNPLUGGED_INACCESSIBLE: u64 = 1 << 1;

// Offsets in the configuration (5.15.4).
const BLOCK_SIZE: u64 = 0;
const ADDRESS: u64 = 16;
const REQUESTED_SIZE: u64 = 48;

const PLUG: u64 = 0;
const UNPLUG: u64 = 1;
const REQUEST_BYTES: u32 = 24;
const RESPONSE_OFFSET: u64 = 32;
const RESPONSE_BYTES: u32 = 10;
const ACK: u16 = 0;

const BLOCKS_PER_CHECK: u64 = 8;

pub(super) struct AddedMemory {
    device: Device,
    queue: Queue,
    /// A page for the request and its response.
    buffer: u64,
    start: u64,
    block_bytes: u64,
    is_started: bool,
    may_unplug: bool,
    /// In blocks.
    plugged: u64,
    wanted: u64,
    /// The type of the request in flight.
    request: Option<u64>,
    next_to_verify: u64,
    passes: u64,
    wrong: u64,
    every: u64,
    report: u64,
}

impl AddedMemory {
    pub(super) fn new(
        site: &mut Site<'_>,
        mut device: Device,
        may_unplug: bool,
        every: u64,
    ) -> Result<Self, Refused> {
        device.negotiate(UNPLUGGED_INACCESSIBLE)?;
        device.route(site.cpu)?;
        let block_bytes = device.config64(BLOCK_SIZE);
        if block_bytes < 4096 || !block_bytes.is_power_of_two() {
            return Err("bad-block-size");
        }
        Ok(Self {
            queue: device.queue(site.free, 0, 2, 1, false)?,
            buffer: take(site.free, 1)?,
            start: device.config64(ADDRESS),
            device,
            block_bytes,
            is_started: false,
            may_unplug,
            plugged: 0,
            wanted: 0,
            request: None,
            next_to_verify: 0,
            passes: 0,
            wrong: 0,
            every,
            report: 0,
        })
    }

    /// The periodic part: reads the requested size, and verifies some blocks.
    pub(super) fn check(&mut self, cpu: &CpuBlock, now: u64) {
        self.wanted = self.device.config64(REQUESTED_SIZE) / self.block_bytes;
        if !self.may_unplug {
            self.wanted = self.wanted.max(self.plugged);
        }
        // The last block may be on its way out.
        if self.plugged == 0 || self.request.is_some() {
            return;
        }
        let first = self.next_to_verify.min(self.plugged);
        let end = self.plugged.min(first + BLOCKS_PER_CHECK);
        for block in first..end {
            self.wrong += self.block(block).count_wrong();
        }
        self.passes += u64::from(end == self.plugged);
        self.next_to_verify = end % self.plugged;
        if now >= self.report {
            self.say(cpu, now);
        }
    }

    /// Takes the next step towards the requested size.
    pub(super) fn poll(&mut self, cpu: &CpuBlock, now: u64) -> Next {
        if let Some(request) = self.request {
            if self.queue.pop().is_none() {
                return Next::Interrupt;
            }
            self.request = None;
            // SAFETY: within the buffer; the device is done with it.
            let reply = unsafe { ((self.buffer + RESPONSE_OFFSET) as *const u16).read_volatile() };
            match (reply, request) {
                (ACK, PLUG) => {
                    self.block(self.plugged).write();
                    self.plugged += 1;
                }
                (ACK, _) => self.plugged -= 1,
                // The host is busy during a migration. The next check tries again.
                _ => {
                    self.wanted = self.plugged;
                    return Next::Interrupt;
                }
            }
            if self.plugged == self.wanted {
                self.say(cpu, now);
            }
        }
        if self.plugged > self.wanted {
            self.wrong += self.block(self.plugged - 1).count_wrong();
            self.send(UNPLUG, self.plugged - 1);
        } else if self.plugged < self.wanted {
            if !paging::map(self.address(self.plugged), self.block_bytes) {
                line!(cpu, "error workload=added-memory reason=no-page-tables");
                self.wanted = self.plugged;
                return Next::Interrupt;
            }
            self.send(PLUG, self.plugged);
        }
        Next::Interrupt
    }

    fn send(&mut self, request: u64, block: u64) {
        let Some(slot) = self.queue.take() else {
            return;
        };
        // Not before, because a started device has a thread that each pause must stop, which benchmarks would measure.
        if !core::mem::replace(&mut self.is_started, true) {
            self.device.start();
        }
        // SAFETY: the buffer is ours while no request is in flight.
        unsafe { (self.buffer as *mut [u64; 3]).write_volatile([request, self.address(block), 1]) };
        let response = (self.buffer + RESPONSE_OFFSET, RESPONSE_BYTES, true);
        self.queue
            .offer(slot, &[(self.buffer, REQUEST_BYTES, false), response]);
        self.queue.kick();
        self.request = Some(request);
    }

    fn address(&self, block: u64) -> u64 {
        self.start + block * self.block_bytes
    }

    fn block(&self, block: u64) -> Marks {
        // SAFETY: callers name only blocks that are plugged, and that were mapped before.
        unsafe { Marks::new(self.address(block), self.block_bytes) }
    }

    fn say(&mut self, cpu: &CpuBlock, now: u64) {
        self.report = now + self.every;
        line!(
            cpu,
            "added-memory bytes={} passes={} wrong={} time_ns={now}",
            self.plugged * self.block_bytes,
            self.passes,
            self.wrong
        );
    }
}
