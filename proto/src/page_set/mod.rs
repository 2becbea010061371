//! A set of guest pages, as a sparse bitmap.
//!
//! The pages of a VM include those of its local disks, which may be terabytes of holes. So the memory of a set, and the
//! time of every operation, depend on how fragmented the set is and not on its capacity.

mod node;

use std::fmt;

use node::{FANOUT, LEAF_PAGES, LEAF_WORDS, Node, Operation};

/// The largest capacity: the span of the highest tree that a `u64` can number.
const MAX_PAGES: u64 = 1 << 61;

/// Pages of a guest. They are numbered from the start of RAM, without the PCI hole, as in the memory file.
/// Cloning takes constant time.
#[derive(Clone, PartialEq, Eq)]
pub struct PageSet {
    root: Node,
    /// The pages that `root` covers; at least `pages`.
    span: u64,
    pages: u64,
}

impl PageSet {
    /// Aligned groups of this many pages take no memory if all or none of their pages are in the set.
    pub const GROUP_PAGES: u64 = LEAF_PAGES;

    /// The empty set, for a guest with `pages` pages.
    pub fn empty(pages: u64) -> Self {
        let pages = pages.min(MAX_PAGES);
        let mut span = LEAF_PAGES;
        while span < pages {
            span *= FANOUT;
        }
        Self {
            root: Node::Empty,
            span,
            pages,
        }
    }

    /// The set of all pages, for a guest with `pages` pages.
    pub fn full(pages: u64) -> Self {
        let mut set = Self::empty(pages);
        set.insert_run(0, pages);
        set
    }

    /// How many pages the guest has.
    pub fn capacity(&self) -> u64 {
        self.pages
    }

    /// How many pages are in the set.
    pub fn count(&self) -> u64 {
        self.root.count(self.span)
    }

    /// Whether no page is in the set.
    pub fn is_empty(&self) -> bool {
        matches!(self.root, Node::Empty)
    }

    /// Whether `page` is in the set; `false` if the guest has no such page.
    pub fn contains(&self, page: u64) -> bool {
        page < self.pages && self.root.word(self.span, page) >> (page % 64) & 1 == 1
    }

    /// Bytes that the set has allocated, including those that it shares with clones.
    pub fn memory_bytes(&self) -> u64 {
        self.root.memory_bytes() as u64
    }

    /// The bitmap of `count` pages from `first` on, a multiple of 64, in whole words: page `first` is the lowest bit of
    /// the first word. It ends with the guest's last page at the latest.
    pub fn words(&self, first: u64, count: u64) -> Vec<u64> {
        let end = first.saturating_add(count).min(self.pages);
        let mut words = vec![0; end.saturating_sub(first).div_ceil(64) as usize];
        if !words.is_empty() {
            self.root.copy_words(self.span, first / 64 * 64, &mut words);
        }
        words
    }

    /// Adds the pages of a bitmap that begins with page `first`, a multiple of 64; ignores those that the
    /// guest does not have.
    pub fn insert_words(&mut self, first: u64, mut words: &[u64]) {
        let mut page = first / 64 * 64;
        while !words.is_empty() && page < self.pages {
            let in_leaf = ((LEAF_PAGES - page % LEAF_PAGES) / 64) as usize;
            let (now, later) = words.split_at(in_leaf.min(words.len()));
            if *now != [0; LEAF_WORDS][..now.len()] {
                self.root.insert_words(self.span, page, now);
            }
            (page, words) = (page + now.len() as u64 * 64, later);
        }
        let end = page.min(self.span);
        self.root.set(self.span, self.pages, end, false);
    }

    /// Adds `page` and returns whether it is new in the set; does nothing if the guest has no such page.
    pub fn insert(&mut self, page: u64) -> bool {
        let is_new = page < self.pages && !self.contains(page);
        if is_new {
            self.insert_run(page, 1);
        }
        is_new
    }

    /// Adds `count` pages from `first` on; ignores those that the guest does not have.
    pub fn insert_run(&mut self, first: u64, count: u64) {
        let end = first.saturating_add(count).min(self.pages);
        self.root.set(self.span, first, end, true);
    }

    /// Removes `count` pages from `first` on.
    pub fn remove_run(&mut self, first: u64, count: u64) {
        let end = first.saturating_add(count).min(self.pages);
        self.root.set(self.span, first, end, false);
    }

    /// Widens the set to whole units: aligned groups of `unit` pages of which at least one is in
    /// the set.
    pub fn widen(&mut self, unit: u64) {
        if unit <= 1 {
            return;
        }
        let mut from = 0;
        while let Some((first, count)) = self.next_run(from) {
            let start = first / unit * unit;
            let end = (first + count).div_ceil(unit) * unit;
            self.insert_run(start, end - start);
            from = end;
        }
    }

    /// Removes all pages.
    pub fn clear(&mut self) {
        self.root = Node::Empty;
    }

    /// Adds all pages of `other`, a set over the same guest.
    pub fn union(&mut self, other: &Self) {
        self.combine(other, Operation::Union);
    }

    /// Removes all pages of `other`, a set over the same guest.
    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, Operation::Subtract);
    }

    /// Removes the pages that are not in `other`, a set over the same guest.
    pub fn intersect(&mut self, other: &Self) {
        self.combine(other, Operation::Intersect);
    }

    /// Whether all pages of `other`, a set over the same guest, are in this one.
    pub fn contains_all(&self, other: &Self) -> bool {
        let mut rest = other.clone();
        rest.subtract(self);
        rest.is_empty()
    }

    /// The first run at or after `from`, as (first page, pages).
    pub fn next_run(&self, from: u64) -> Option<(u64, u64)> {
        let first = self.next(from, true)?;
        let end = self.next(first, false).unwrap_or(self.pages);
        Some((first, end - first))
    }

    /// All runs, rising, as (first page, pages).
    pub fn runs(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let mut from = 0;
        std::iter::from_fn(move || {
            let run = self.next_run(from)?;
            from = run.0 + run.1;
            Some(run)
        })
    }

    fn combine(&mut self, other: &Self, operation: Operation) {
        assert_eq!(self.pages, other.pages, "sets of one guest");
        self.root.combine(&other.root, operation);
    }

    fn next(&self, from: u64, value: bool) -> Option<u64> {
        if from >= self.pages {
            return None;
        }
        let found = self.root.next(self.span, from, value);
        found.filter(|page| *page < self.pages)
    }
}

impl fmt::Debug for PageSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let runs = self.runs().map(|(first, count)| first..first + count);
        f.debug_list().entries(runs).finish()?;
        write!(f, " of {} pages", self.pages)
    }
}
