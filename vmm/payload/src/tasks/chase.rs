//! Measures memory latency with random reads. Each address depends on the
//! previous value, so the CPU cannot overlap them.

use crate::cpu::CpuBlock;
use crate::logic::fill::{self, Content};
use crate::logic::random::Random;
use crate::logic::span::Span;
use crate::schedule::Next;
use crate::{clock, line};

/// Work per poll.
const FILL_PAGES: u64 = 16;
const READS: u64 = 1024;

pub struct ChaseTask {
    span: Span,
    filled: u64,
    state: u64,
    every: u64,
    /// Since the last report. The time excludes other tasks and serial output.
    reads: u64,
    spent: u64,
}

impl ChaseTask {
    /// Reports after each `every` ns of reading.
    pub fn new(span: Span, every: u64) -> Self {
        Self {
            span,
            filled: 0,
            state: 0,
            every,
            reads: 0,
            spent: 0,
        }
    }

    pub fn poll(&mut self, cpu: &CpuBlock, now: u64) -> Next {
        let pages = self.span.pages();
        if self.filled < pages {
            self.fill();
            return Next::Busy;
        }
        for _ in 0..READS {
            let mut random = Random::new(self.state);
            let Some(page) = self.span.address(random.below(pages)) else {
                return Next::Done;
            };
            let address = page + random.below(fill::WORDS as u64) * 8;
            // SAFETY: an aligned word of the span, which is mapped RAM.
            let value = unsafe { (address as *const u64).read_volatile() };
            // The value alone would soon lead into a cycle that fits the cache.
            self.state = random.next() ^ value;
        }
        self.reads += READS;
        self.spent += clock::now(cpu).saturating_sub(now);
        if self.spent >= self.every {
            let rate = u128::from(self.reads) * 1_000_000_000 / u128::from(self.spent);
            line!(cpu, "chase rate={rate} cpu={} time_ns={now}", cpu.number());
            (self.reads, self.spent) = (0, 0);
        }
        Next::Busy
    }

    /// Pages that were never written could all share the host's zero page.
    fn fill(&mut self) {
        for _ in 0..FILL_PAGES {
            let Some(address) = self.span.address(self.filled) else {
                return;
            };
            // SAFETY: the span is mapped RAM that this task alone uses.
            let words = unsafe { &mut *(address as *mut [u64; fill::WORDS]) };
            fill::write(words, Content::Entropy(100), self.filled);
            self.filled += 1;
        }
    }
}
