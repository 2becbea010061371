//! Reports free pages to the balloon (virtio 1.2, 5.5.6.7), and verifies that the host discards nothing next to them.

use super::Site;
use super::marks::Marks;
use crate::cpu::CpuBlock;
use crate::line;
use crate::logic::optional::REPORT_BYTES;
use crate::logic::span::PAGE;
use crate::schedule::Next;
use crate::virtio::{Device, Queue, Refused};

const KIND: u16 = 5;
const REPORTING: u64 = 1 << 5;
/// Without statistics, it follows the inflate and deflate queues.
const REPORTING_QUEUE: u16 = 2;

pub struct BalloonTask {
    queue: Queue,
    /// Ranges of `REPORT_BYTES`. The odd ones are reported, and the even ones are kept.
    start: u64,
    pairs: u64,
    /// The pair of this round that is next, or whose report is in flight.
    pair: u64,
    is_waiting: bool,
    rounds: u64,
    zeroed_pages: u64,
    wrong: u64,
    every: u64,
    due: u64,
}

impl BalloonTask {
    pub fn new(site: &mut Site<'_>, bytes: u64, every: u64) -> Result<Self, Refused> {
        let mut device = Device::open(&site.pci, KIND, 0)?;
        if device.negotiate(REPORTING)? & REPORTING == 0 {
            return Err("no-reporting");
        }
        device.route(site.cpu)?;
        for index in 0..REPORTING_QUEUE {
            device.queue(site.free, index, 1, 1, true)?;
        }
        let queue = device.queue(site.free, REPORTING_QUEUE, 1, 1, false)?;
        let memory = site.free.take(bytes / PAGE + REPORT_BYTES / PAGE);
        let start = memory.ok_or("no-memory")?.next_multiple_of(REPORT_BYTES);
        device.start();
        let task = Self {
            queue,
            start,
            pairs: bytes / REPORT_BYTES / 2,
            pair: 0,
            is_waiting: false,
            rounds: 0,
            zeroed_pages: 0,
            wrong: 0,
            every,
            due: 0,
        };
        (0..task.pairs).for_each(|pair| task.range(2 * pair).write());
        Ok(task)
    }

    pub fn poll(&mut self, cpu: &CpuBlock, now: u64) -> Next {
        let free = 2 * self.pair + 1;
        if !self.is_waiting {
            if now < self.due {
                return Next::At(self.due);
            }
            let Some(slot) = self.queue.take() else {
                line!(cpu, "error workload=balloon reason=used-id");
                return Next::Done;
            };
            self.range(free).write();
            let address = self.start + free * REPORT_BYTES;
            self.queue
                .offer(slot, &[(address, REPORT_BYTES as u32, true)]);
            self.queue.kick();
            self.is_waiting = true;
        }
        if self.queue.pop().is_none() {
            return Next::Interrupt;
        }
        self.is_waiting = false;
        // One page only, because reading a discarded page allocates it again.
        // SAFETY: as in `range`.
        let first = unsafe { Marks::new(self.start + free * REPORT_BYTES, PAGE) };
        self.zeroed_pages += first.count_zeroed();
        self.wrong += self.range(free - 1).count_wrong();
        self.pair += 1;
        if self.pair == self.pairs {
            self.rounds += 1;
            line!(
                cpu,
                "balloon rounds={} reported_bytes={} zeroed_bytes={} wrong={} time_ns={now}",
                self.rounds,
                self.pairs * REPORT_BYTES,
                self.zeroed_pages * REPORT_BYTES,
                self.wrong
            );
            (self.pair, self.zeroed_pages, self.due) = (0, 0, now + self.every);
        }
        Next::Busy
    }

    fn range(&self, index: u64) -> Marks {
        // SAFETY: within the memory that `new` took. A range is not touched while its report is in flight.
        unsafe { Marks::new(self.start + index * REPORT_BYTES, REPORT_BYTES) }
    }
}
