//! A guest that checks each page before it writes to it, and memory with a dirty log.

use super::Random;
use crate::PageSet;

/// Pages of the guest: 8 MiB.
pub(crate) const PAGES: u64 = 2048;

/// The content that the guest expects in its memory, wherever it runs: each page holds the number
/// of its last write.
#[derive(Clone, Debug)]
pub(crate) struct Guest {
    pub(crate) truth: Vec<u64>,
    pub(crate) writes: u64,
    random: Random,
}

/// The memory of the guest on one host.
#[derive(Clone, Debug)]
pub(crate) struct Memory {
    pub(crate) pages: Vec<u64>,
    /// Pages on which an access must wait.
    pub(crate) missing: PageSet,
    /// The pages from here on are those of a local disk, on which a zero page is a hole.
    pub(crate) ram_pages: u64,
    logging: bool,
    armed: PageSet,
    dirty: PageSet,
}

impl Memory {
    pub(crate) fn new(pages: Vec<u64>) -> Self {
        let none = PageSet::empty(PAGES);
        Self {
            pages,
            missing: none.clone(),
            ram_pages: PAGES,
            logging: false,
            armed: none.clone(),
            dirty: none,
        }
    }

    /// As the kernel does with `KVM_DIRTY_LOG_INITIALLY_SET`: all pages of RAM are dirty, none is armed. The log
    /// of a disk starts out empty.
    pub(crate) fn start_log(&mut self) {
        self.logging = true;
        self.armed.clear();
        self.dirty.clear();
        self.dirty.insert_run(0, self.ram_pages);
    }

    /// RAM, and the disk without its holes.
    pub(crate) fn populated(&self) -> PageSet {
        let mut populated = PageSet::empty(PAGES);
        populated.insert_run(0, self.ram_pages);
        for page in (self.ram_pages..PAGES).filter(|page| self.pages[*page as usize] != 0) {
            populated.insert(page);
        }
        populated
    }

    pub(crate) fn collect(&mut self) -> PageSet {
        std::mem::replace(&mut self.dirty, PageSet::empty(PAGES))
    }

    /// Arms pages: only writes to armed pages are logged.
    pub(crate) fn arm(&mut self, pages: &PageSet) {
        // A page that is armed for the first time is no longer initially dirty.
        for (first, count) in pages.runs() {
            self.dirty.remove_run(first, count);
        }
        self.armed.union(pages);
    }

    pub(crate) fn is_logging(&self) -> bool {
        self.logging
    }

    pub(crate) fn stop_log(&mut self) {
        self.logging = false;
    }

    fn write(&mut self, page: u64, value: u64) {
        self.pages[page as usize] = value;
        if self.logging && (page >= self.ram_pages || self.armed.contains(page)) {
            self.armed.remove_run(page, 1);
            self.dirty.insert(page);
        }
    }
}

impl Guest {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            truth: vec![0; PAGES as usize],
            writes: 0,
            random: Random(seed ^ 0x6775_6573),
        }
    }

    /// Writes `count` pages of `memory`, and checks each of them first. Stops at a missing page and
    /// returns it.
    pub(crate) fn write(&mut self, memory: &mut Memory, count: u64, percent: u64) -> Option<u64> {
        for _ in 0..count * percent / 100 {
            let page = self.random.below(PAGES);
            if memory.missing.contains(page) {
                return Some(page);
            }
            let found = memory.pages[page as usize];
            assert_eq!(
                found, self.truth[page as usize],
                "the guest finds page {page} wrong"
            );
            self.writes += 1;
            self.truth[page as usize] = self.writes;
            memory.write(page, self.writes);
        }
        None
    }

    /// Checks that every page that is present has the guest's last content.
    pub(crate) fn check(&self, memory: &Memory) {
        for page in 0..PAGES {
            let at = page as usize;
            assert!(
                memory.missing.contains(page) || memory.pages[at] == self.truth[at],
                "page {page} is {} in place of {}",
                memory.pages[at],
                self.truth[at]
            );
        }
    }
}
