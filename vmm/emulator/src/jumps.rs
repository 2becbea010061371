//! A cache of recently run blocks by linear address, which jumps check first.

use godwit_memory::layout::PAGE_SIZE as PAGE;

use super::code::Block;

const JUMPS: usize = 16384;
const FETCHES: usize = 1024;
/// Size of `seen` in words, each with the bits of 64 pages.
const SEEN: usize = 256;
/// Length of the longest instruction, bytes.
const LONGEST: u64 = 15;

#[derive(Clone, Copy)]
struct Jump {
    rip: u64,
    block: *const Block,
    /// The epoch in which the entry was added, see [`JumpCache::epoch`].
    epoch: u64,
}

/// The physical page from which the code of a linear page was fetched.
#[derive(Clone, Copy)]
struct Fetch {
    page: u64,
    frame: u64,
    epoch: u64,
}

const NOWHERE: Jump = Jump {
    rip: 0,
    block: std::ptr::null(),
    epoch: 0,
};
const NOT_FETCHED: Fetch = Fetch {
    page: 0,
    frame: 0,
    epoch: 0,
};

/// One table for each half of the address space: most flushes concern only the lower half, which belongs to
/// programs.
pub(super) struct JumpCache {
    halves: [Box<[Jump]>; 2],
    /// The number of flushes of each half, from 1. Compiled code reads it.
    pub(super) epochs: [u64; 2],
    fetches: Box<[Fetch]>,
    /// Pages with code that was run since their half was flushed, by the low bits of their number.
    seen: [[u64; SEEN]; 2],
    /// Whether code in the lower half was found in a large page, which is flushed as a whole.
    pub(super) has_large: bool,
    /// Incremented whenever an entry becomes invalid, from 1.
    pub(super) generation: u64,
}

impl JumpCache {
    pub(super) fn new() -> Box<Self> {
        let half = || vec![NOWHERE; JUMPS].into_boxed_slice();
        Box::new(Self {
            halves: [half(), half()],
            epochs: [1; 2],
            fetches: vec![NOT_FETCHED; FETCHES].into_boxed_slice(),
            seen: [[0; SEEN]; 2],
            has_large: false,
            generation: 1,
        })
    }

    fn index(rip: u64) -> usize {
        (rip ^ rip >> 14) as usize & (JUMPS - 1)
    }

    /// The epoch that a valid entry for `rip` must have: no flush since then, and the same privilege.
    #[inline(always)]
    fn epoch(&self, rip: u64, user: bool) -> u64 {
        self.epochs[(rip >> 63) as usize] << 1 | u64::from(user)
    }

    #[inline(always)]
    pub(super) fn find(&self, rip: u64, user: bool) -> Option<*const Block> {
        let jump = &self.halves[(rip >> 63) as usize][Self::index(rip)];
        (jump.rip == rip && jump.epoch == self.epoch(rip, user)).then_some(jump.block)
    }

    pub(super) fn insert(&mut self, rip: u64, user: bool, block: *const Block) {
        self.note(rip);
        // The last instruction may extend into the next page.
        self.note(rip.wrapping_add(LONGEST));
        let epoch = self.epoch(rip, user);
        self.halves[(rip >> 63) as usize][Self::index(rip)] = Jump { rip, block, epoch };
    }

    fn fetch_index(rip: u64, user: bool) -> usize {
        ((rip / PAGE) << 1 | u64::from(user)) as usize % FETCHES
    }

    /// The physical address of the code at `rip`, if its page was fetched since the last flush.
    pub(super) fn fetched(&self, rip: u64, user: bool) -> Option<u64> {
        let fetch = &self.fetches[Self::fetch_index(rip, user)];
        let is_same = fetch.page == rip & !(PAGE - 1) && fetch.epoch == self.epoch(rip, user);
        is_same.then_some(fetch.frame | (rip % PAGE))
    }

    pub(super) fn fetch(&mut self, rip: u64, physical: u64, user: bool) {
        self.note(rip);
        self.fetches[Self::fetch_index(rip, user)] = Fetch {
            page: rip & !(PAGE - 1),
            frame: physical & !(PAGE - 1),
            epoch: self.epoch(rip, user),
        };
    }

    fn note(&mut self, address: u64) {
        let page = address / PAGE;
        let word = (page / 64) as usize % SEEN;
        self.seen[(address >> 63) as usize][word] |= 1 << (page % 64);
    }

    /// Flushes the lower half, and the `upper` one if requested.
    pub(super) fn flush(&mut self, upper: bool) {
        self.flush_half(0);
        if upper {
            self.flush_half(1);
        }
    }

    fn flush_half(&mut self, half: usize) {
        self.generation += 1;
        self.epochs[half] += 1;
        self.seen[half].fill(0);
        self.has_large &= half == 1;
    }

    /// Flushes a page, if it has code: most pages that are flushed one by one contain data.
    pub(super) fn flush_page(&mut self, address: u64) {
        let (half, page) = ((address >> 63) as usize, address / PAGE);
        let is_seen = self.seen[half][(page / 64) as usize % SEEN] >> (page % 64) & 1 == 1;
        if is_seen || (half == 0 && self.has_large) {
            self.flush_half(half);
        }
    }
}
