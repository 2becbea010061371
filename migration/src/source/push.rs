//! The order in which pages are sent in post-copy (MIG-40, MIG-41).

use std::ops::Range;

use godwit_proto::migrate::PageRun;

use crate::PageSet;

/// The most pages pushed at once: 2 MiB, so that a huge page of the target arrives whole.
pub const PUSH_PAGES: u64 = 512;
/// The most untouched pages that are sent at once: 4 GiB.
pub const MAX_HOLE_PAGES: u64 = 1 << 20;
/// The most pages of one request.
pub const MAX_REQUEST_PAGES: u64 = 512;

/// The pages that the target lacks, and the place of the next push: right behind the last request,
/// because a guest that needed a page will soon need its neighbours.
#[derive(Clone, Debug)]
pub struct PushPlan {
    /// Pages that the target lacked at the switch. No others are ever sent.
    missing: PageSet,
    unsent: PageSet,
    cursor: u64,
    /// The untouched pages that were found last.
    hole: Range<u64>,
}

impl PushPlan {
    /// A plan that has not sent any of the `missing` pages.
    pub fn new(missing: PageSet) -> Self {
        Self {
            unsent: missing.clone(),
            missing,
            cursor: 0,
            hole: 0..0,
        }
    }

    /// The number of pages not yet sent.
    pub fn unsent(&self) -> u64 {
        self.unsent.count()
    }

    /// Notes that the pages of `hole` were never touched.
    pub fn note_hole(&mut self, hole: PageRun) {
        self.hole = hole.first..hole.first.saturating_add(hole.count);
    }

    /// The next pages to push; `None` when all have been sent. They do not cross a 2 MiB boundary, unless they are whole
    /// huge pages in a hole.
    pub fn next_push(&mut self) -> Option<PageRun> {
        let (first, count) = self
            .unsent
            .next_run(self.cursor)
            .or_else(|| self.unsent.next_run(0))?;
        let mut to_boundary = PUSH_PAGES - first % PUSH_PAGES;
        if to_boundary == PUSH_PAGES && self.hole.contains(&first) {
            let untouched = count.min(self.hole.end - first).min(MAX_HOLE_PAGES);
            to_boundary *= (untouched / PUSH_PAGES).max(1);
        }
        Some(self.send(first, count.min(to_boundary)))
    }

    /// The pages to send for a request, also if a push has them under way: the fault stream may be
    /// faster. `None` if none of the requested pages was ever missing.
    pub fn request(&mut self, wanted: PageRun) -> Option<PageRun> {
        let end = wanted.first.checked_add(wanted.count)?;
        let (first, count) = self.missing.next_run(wanted.first)?;
        let end = end.min(first.saturating_add(count));
        (first < end).then(|| self.send(first, (end - first).min(MAX_REQUEST_PAGES)))
    }

    fn send(&mut self, first: u64, count: u64) -> PageRun {
        self.unsent.remove_run(first, count);
        self.cursor = first + count;
        PageRun { first, count }
    }

    /// After a reconnect: marks all pages that have not arrived to be sent again (MIG-52).
    pub fn resume(&mut self, received: &PageSet) {
        self.unsent = self.missing.clone();
        self.unsent.subtract(received);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(first: u64, count: u64) -> PageRun {
        PageRun { first, count }
    }

    #[test]
    fn a_request_moves_the_push_behind_it_and_all_is_pushed_in_the_end() {
        let mut plan = PushPlan::new(PageSet::full(2000));
        assert_eq!(plan.next_push(), Some(run(0, 512)));
        assert_eq!(plan.request(run(1100, 16)), Some(run(1100, 16)));
        assert_eq!(
            plan.next_push(),
            Some(run(1116, 420)),
            "up to the boundary at 1536"
        );
        assert_eq!(plan.next_push(), Some(run(1536, 464)));
        assert_eq!(
            plan.next_push(),
            Some(run(512, 512)),
            "from the beginning again"
        );
        assert_eq!(plan.next_push(), Some(run(1024, 76)));
        assert_eq!(plan.next_push(), None);
        assert_eq!(plan.unsent(), 0);
    }

    #[test]
    fn a_hole_is_pushed_in_large_runs_of_whole_huge_pages() {
        const MOST: u64 = MAX_HOLE_PAGES;
        let mut plan = PushPlan::new(PageSet::full(MOST + 3000));
        plan.note_hole(run(0, MOST + 2100));
        plan.request(run(1100, 1));
        let pushes: Vec<_> = std::iter::from_fn(|| plan.next_push()).collect();
        let expected = [
            run(1101, 435),
            run(1536, MOST),
            run(MOST + 1536, 512),
            run(MOST + 2048, 512),
            run(MOST + 2560, 440),
            run(0, 1024),
            run(1024, 76),
        ];
        assert_eq!(pushes, expected);
    }

    #[test]
    fn what_was_never_missing_is_not_sent_whatever_is_asked() {
        let mut missing = PageSet::empty(100);
        missing.insert_run(10, 5);
        let mut plan = PushPlan::new(missing);
        assert_eq!(plan.request(run(20, 5)), None);
        assert_eq!(plan.request(run(u64::MAX, 2)), None);
        assert_eq!(plan.request(run(0, 0)), None);
        assert_eq!(plan.request(run(8, 90)), Some(run(10, 5)));
        assert_eq!(
            plan.request(run(10, 1)),
            Some(run(10, 1)),
            "asked again, sent again"
        );
    }

    #[test]
    fn after_a_cut_exactly_what_did_not_arrive_is_sent_again() {
        let mut plan = PushPlan::new(PageSet::full(100));
        while plan.next_push().is_some() {}
        let mut received = PageSet::empty(100);
        received.insert_run(0, 40);
        plan.resume(&received);
        plan.cursor = 0;
        assert_eq!(plan.next_push(), Some(run(40, 60)));
    }
}
