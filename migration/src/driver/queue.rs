//! The pages of a round that nobody has taken yet.

use std::time::Instant;

use super::untouched::hole_at;
use crate::PageSet;
use crate::page::Run;
use crate::ports::GuestMemory;
use crate::source::MAX_HOLE_PAGES;

/// The most pages that a sender takes at a time: 2 MiB, some milliseconds on a fast link.
pub(super) const SHARE_PAGES: u64 = 512;

/// The same for a round that is to end soon.
pub(super) const HASTY_SHARE_PAGES: u64 = 64;

/// Senders take pages in rising order. When they reach the end, they start over with those that were deferred or put back.
pub(crate) struct Queue {
    pages: PageSet,
    next: u64,
    /// No pages are taken after this time.
    pub(super) until: Option<Instant>,
    /// Pages that the target may be able to read from its disks. Senders skip them on their first pass.
    deferred: PageSet,
    is_deferring: bool,
    /// Pages that the target turned out not to have. They come first after that pass.
    returned: PageSet,
    is_first_pass: bool,
}

impl Queue {
    pub(super) fn new(pages: PageSet) -> Self {
        Self {
            deferred: PageSet::empty(pages.capacity()),
            returned: PageSet::empty(pages.capacity()),
            is_first_pass: true,
            pages,
            next: 0,
            until: None,
            is_deferring: false,
        }
    }

    /// Takes the next rising runs, at most [`SHARE_PAGES`] or [`HASTY_SHARE_PAGES`] pages in all, or one hole of `memory`; none
    /// at the end of the round.
    pub(super) fn take(&mut self, memory: &dyn GuestMemory) -> Vec<Run> {
        if self.until.is_some_and(|until| Instant::now() >= until) {
            return Vec::new();
        }
        let room = match self.until {
            Some(_) => HASTY_SHARE_PAGES,
            None => SHARE_PAGES,
        };
        let mut runs = Vec::new();
        if self.is_first_pass {
            runs = self.next_share(memory, room);
            self.is_first_pass = !runs.is_empty();
        }
        if runs.is_empty() {
            runs = self.returned_share(room);
        }
        if runs.is_empty() {
            // Nothing else is left, so the link helps the disk.
            self.next = 0;
            runs = self.next_share(memory, room);
        }
        for &(first, count) in &runs {
            self.pages.remove_run(first, count);
            self.returned.remove_run(first, count);
        }
        runs
    }

    fn returned_share(&self, mut room: u64) -> Vec<Run> {
        let fitting = self.returned.runs().map_while(|(first, count)| {
            let count = count.min(room);
            room -= count;
            (count > 0).then_some((first, count))
        });
        fitting.collect()
    }

    fn next_share(&mut self, memory: &dyn GuestMemory, mut room: u64) -> Vec<Run> {
        let (mut runs, is_deferring) = (Vec::new(), self.is_deferring && self.is_first_pass);
        while room > 0
            && let Some((first, count)) = self.pages.next_run(self.next)
        {
            if runs.is_empty()
                && let Some(hole) = hole_at(memory, first, count.min(MAX_HOLE_PAGES))
            {
                self.next = first + hole.count;
                return vec![(first, hole.count)];
            }
            let end = first + count;
            self.next = first;
            while room > 0 && self.next < end {
                let deferred = is_deferring.then(|| self.deferred.next_run(self.next));
                let (skip_from, skipped) = deferred.flatten().unwrap_or((end, 0));
                let count = (skip_from.min(end) - self.next).min(room);
                if count > 0 {
                    runs.push((self.next, count));
                    room -= count;
                }
                self.next += if count > 0 { count } else { skipped };
            }
        }
        runs
    }

    /// The pages that nobody has taken.
    pub(crate) fn left(&self) -> &PageSet {
        &self.pages
    }

    /// Leaves `pages` out of the rest of the round.
    pub(super) fn leave_out(&mut self, pages: &PageSet) {
        self.pages.subtract(pages);
        self.returned.subtract(pages);
    }

    /// Takes one page, and returns whether it was there.
    pub(crate) fn remove(&mut self, page: u64) -> bool {
        let is_there = self.pages.contains(page);
        if is_there {
            self.pages.remove_run(page, 1);
            self.returned.remove_run(page, 1);
        }
        is_there
    }

    /// Returns a page that was removed, for the link to send.
    pub(crate) fn put_back(&mut self, page: u64) {
        self.pages.insert_run(page, 1);
        self.returned.insert_run(page, 1);
        self.deferred.remove_run(page, 1);
    }

    /// Sets the pages that senders skip on their first pass.
    pub(crate) fn defer(&mut self, pages: PageSet) {
        (self.deferred, self.is_deferring) = (pages, true);
    }

    /// Whether senders skip the deferred pages.
    pub(crate) const fn set_deferring(&mut self, is_deferring: bool) {
        self.is_deferring = is_deferring;
    }
}
