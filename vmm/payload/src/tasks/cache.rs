//! Keeps a part of a disk in memory, like a page cache, and verifies that memory for ever.

use super::Site;
use crate::cpu::CpuBlock;
use crate::disk::{Disk, MAX_DEPTH, Operation};
use crate::line;
use crate::logic::fill::{self, Content};
use crate::logic::rate::Rate;
use crate::logic::span::{PAGE, Span};
use crate::logic::workload::Cache;
use crate::schedule::Next;
use crate::virtio::Refused;

/// Pages that are verified per poll.
const VERIFY_PAGES: u64 = 16;
/// A prime above any number of blocks, so that its multiples visit each block once.
const SCATTER: u64 = 2_654_435_761;

pub struct CacheTask {
    disk: Disk,
    options: Cache,
    span: Span,
    block_pages: u64,
    /// Requests so far: first one for each block, then the overwrites.
    submitted: u64,
    in_flight: u32,
    errors: u64,
    is_loaded: bool,
    rate: Rate,
    cursor: u64,
    sum: u64,
    /// The sum of the first pass.
    expected: Option<u64>,
    passes: u64,
    wrong: u64,
}

impl CacheTask {
    pub fn new(site: &mut Site<'_>, options: Cache) -> Result<Self, Refused> {
        let depth = (MAX_DEPTH as u32 * 4096 / options.block).max(2) as u16;
        let disk = Disk::open(
            site,
            options.device,
            options.block,
            depth,
            options.size,
            false,
        )?;
        let block_pages = u64::from(options.block) / PAGE;
        if disk.blocks * block_pages > site.free.pages() / 16 * 15 {
            return Err("no-memory");
        }
        Ok(Self {
            span: site.free.split_end(disk.blocks * block_pages),
            disk,
            options,
            block_pages,
            submitted: 0,
            in_flight: 0,
            errors: 0,
            is_loaded: false,
            rate: Rate::new(options.verify),
            cursor: 0,
            sum: 0,
            expected: None,
            passes: 0,
            wrong: 0,
        })
    }

    pub fn poll(&mut self, cpu: &CpuBlock, now: u64) -> Next {
        if !self.is_loaded {
            if !self.load() {
                return Next::Interrupt;
            }
            self.is_loaded = true;
            line!(
                cpu,
                "cache-loaded pages={} errors={}",
                self.span.pages(),
                self.errors
            );
        }
        // The first pass has no limit, so that the sum is known before any migration.
        let due = if self.expected.is_some() {
            self.rate.due(now)
        } else {
            u64::MAX
        };
        for _ in 0..due.min(VERIFY_PAGES) {
            self.verify_next(cpu, now);
        }
        self.expected
            .and_then(|_| self.rate.next(now))
            .map_or(Next::Busy, Next::At)
    }

    /// Returns whether all requests are complete.
    fn load(&mut self) -> bool {
        while let Some(result) = self.disk.pop() {
            self.in_flight -= 1;
            self.errors += u64::from(!matches!(result, Ok((_, true))));
        }
        let blocks = self.disk.blocks;
        let all = blocks + blocks.checked_div(self.options.overwrite).unwrap_or(0);
        // No overwrite may overtake the transfer of its block.
        while self.submitted < all
            && (self.submitted != blocks || self.in_flight == 0)
            && let Some(slot) = self.disk.take()
        {
            match self.submitted.checked_sub(blocks) {
                Some(nth) => self
                    .disk
                    .submit(slot, Operation::Write, nth * self.options.overwrite),
                None => self.transfer(slot, self.submitted),
            }
            self.submitted += 1;
            self.in_flight += 1;
        }
        self.disk.kick();
        self.in_flight == 0
    }

    /// Neighbors on the disk are far apart in memory, as they are in a guest that has run for some time.
    fn transfer(&mut self, slot: u16, block: u64) {
        let first = block * SCATTER % self.disk.blocks * self.block_pages;
        let part = self.span.part(first, self.block_pages);
        let &[(address, _)] = part.ranges() else {
            // It would cross a hole of the address map.
            return self.disk.submit(slot, Operation::Read, block);
        };
        let mut operation = Operation::Read;
        if self.options.fill {
            operation = Operation::Write;
            for page in first..first + self.block_pages {
                fill::write(self.words(page), Content::Entropy(100), page);
            }
        }
        self.disk.submit_at(slot, operation, block, address);
    }

    fn verify_next(&mut self, cpu: &CpuBlock, now: u64) {
        let sum = self.sum;
        self.sum = self
            .words(self.cursor)
            .iter()
            .fold(sum, |sum, word| sum.rotate_left(1).wrapping_add(*word));
        self.cursor += 1;
        self.rate.done(1);
        if self.cursor == self.span.pages() {
            self.wrong += u64::from(*self.expected.get_or_insert(self.sum) != self.sum);
            (self.cursor, self.sum, self.passes) = (0, 0, self.passes + 1);
            self.rate.start(now);
            line!(
                cpu,
                "cache passes={} wrong={} time_ns={now}",
                self.passes,
                self.wrong
            );
        }
    }

    fn words(&mut self, page: u64) -> &mut [u64; fill::WORDS] {
        let address = self.span.address(page).expect("a page of the span");
        // SAFETY: the span is mapped RAM of this task alone, and no request for this page is in flight.
        unsafe { &mut *(address as *mut [u64; fill::WORDS]) }
    }
}
