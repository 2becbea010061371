//! The source's side: decides which pages of the first round the target is to read from its disks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::migrate::{DiskPages, DiskPagesFound};

use super::plan::{self, Group};
use super::{MAX_REQUESTS, REQUEST_PAGES, hints_of, runs_of, wire_bytes};
use crate::PageSet;
use crate::driver::UnderWay;
use crate::page::{DigestTable, is_zero};
use crate::ports::{GuestDisks, GuestMemory, PAGE_BYTES, PortError};

/// So many pages may always be unanswered, and as many more as were answered within [`RECENT`]. That keeps a fast disk busy
/// across a round trip. It also leaves little with a slow one, where the flush before the handover waits behind those reads.
const MIN_WINDOW_PAGES: usize = 32;
const RECENT: Duration = Duration::from_millis(100);
/// A small window is divided into about so many requests, which the disk can serve concurrently.
const REQUESTS_PER_WINDOW: usize = 4;
/// A request, or the disk beside the link, is worthwhile if it delivers one page in this many.
const WORTHWHILE: u64 = 8;
/// The most groups that are skipped after a request that was not worthwhile, as on an encrypted disk.
const MAX_SKIPPED: u32 = 64;
/// The longest wait for answers after the link has finished.
const MAX_GRACE: Duration = Duration::from_millis(200);

/// The result of the first round's requests.
#[derive(Debug)]
pub(crate) struct Savings {
    /// The number of pages that the target has read from its disks.
    pub(crate) found_pages: u64,
    /// The size of the requests.
    pub(crate) wire_bytes: u64,
    /// The pages whose hint the target has, or has shown to be wrong.
    pub(crate) checked: PageSet,
}

/// Its methods take the time since the round began.
pub(crate) struct Referrer {
    round: UnderWay,
    memory: Arc<dyn GuestMemory>,
    digests: Arc<DigestTable>,
    groups: Box<dyn Iterator<Item = Group> + Send>,
    has_groups: bool,
    /// The rest of a group that the window was too small for.
    rest: Option<Group>,
    next_id: u32,
    unanswered: BTreeMap<u32, DiskPages>,
    /// The time and the pages of recent answers.
    answered: VecDeque<(Duration, usize)>,
    answered_pages: usize,
    backoff: BTreeMap<String, Backoff>,
    savings: Savings,
}

#[derive(Default)]
struct Backoff {
    groups: u32,
    left: u32,
}

impl Referrer {
    /// The dirty log must be armed for `round`, and `digests` describe the target's memory.
    pub(crate) fn new(
        round: UnderWay,
        memory: Arc<dyn GuestMemory>,
        disks: Arc<dyn GuestDisks>,
        digests: Arc<DigestTable>,
    ) -> Self {
        let pages = memory.ram_pages();
        round.queue().defer(plan::hinted(&*disks, pages));
        Self {
            round,
            memory,
            digests,
            groups: Box::new(plan::groups(disks, pages)),
            has_groups: true,
            rest: None,
            next_id: 0,
            unanswered: BTreeMap::new(),
            answered: VecDeque::new(),
            answered_pages: 0,
            backoff: BTreeMap::new(),
            savings: Savings {
                found_pages: 0,
                wire_bytes: 0,
                checked: PageSet::empty(pages),
            },
        }
    }

    /// Whether [`Self::request`] is due. Also tells the link whether to leave the pages with hints until last: that cuts its
    /// runs into pieces, which only a useful disk makes up for.
    pub(crate) fn poll(&mut self, now: Duration) -> bool {
        let is_useful =
            now < RECENT || self.savings.found_pages * WORTHWHILE >= self.round.content_pages();
        self.round
            .queue()
            .set_deferring(is_useful && self.has_groups);
        while let Some((_, pages)) = self.answered.pop_front_if(|(at, _)| *at + RECENT < now) {
            self.answered_pages -= pages;
        }
        // The kernel may read ahead by several MiB. A slow disk has the second half of the round to finish that.
        let is_early = || self.round.queue().left().count() > self.round.content_pages();
        self.has_groups
            && self.unanswered.len() < MAX_REQUESTS
            && self.unanswered_pages() + self.request_pages() <= self.window_pages()
            && (is_useful || is_early())
    }

    const fn window_pages(&self) -> usize {
        MIN_WINDOW_PAGES + self.answered_pages
    }

    fn request_pages(&self) -> usize {
        (self.window_pages() / REQUESTS_PER_WINDOW).min(REQUEST_PAGES)
    }

    fn unanswered_pages(&self) -> usize {
        let requests = self.unanswered.values();
        requests.map(|request| request.digests.len()).sum()
    }

    /// Takes the next group's pages from the queue. `None` if the target needs none of them.
    ///
    /// # Errors
    /// Memory cannot be read. The round must fail then.
    pub(crate) fn request(&mut self) -> Result<Option<DiskPages>, PortError> {
        let Some(Group { disk, mut hints }) = self.rest.take().or_else(|| self.groups.next())
        else {
            self.has_groups = false;
            return Ok(None);
        };
        let request_pages = self.request_pages();
        let backoff = self
            .backoff
            .get_mut(&disk)
            .filter(|backoff| backoff.left > 0);
        if backoff.is_none() && hints.len() > request_pages {
            self.rest = Some(Group {
                disk: disk.clone(),
                hints: hints.split_off(request_pages),
            });
        }
        let mut queue = self.round.queue();
        hints.retain(|&(page, _)| queue.remove(page));
        if let Some(backoff) = backoff {
            backoff.left -= 1;
            hints.iter().for_each(|&(page, _)| queue.put_back(page));
            return Ok(None);
        }
        drop(queue);
        let (mut wanted, mut digests, mut content) = (Vec::new(), Vec::new(), [0; PAGE_BYTES]);
        for (page, sector) in hints {
            self.memory.read(page, &mut content)?;
            let digest = self.digests.seed().digest(&content);
            if is_zero(&content) {
                self.round.queue().put_back(page);
            } else if self.digests.known(page) == Some(digest) {
                self.round.note_without_link(1, 0);
            } else {
                // Until it has answered, the target may have either version.
                self.digests.forget(page, 1);
                wanted.push((page, sector));
                digests.push(digest);
            }
        }
        if wanted.is_empty() {
            return Ok(None);
        }
        let request = DiskPages {
            id: self.next_id,
            disk,
            runs: runs_of(wanted.into_iter()),
            digests,
        };
        self.next_id += 1;
        self.savings.wire_bytes += wire_bytes(&request);
        self.round.note_without_link(0, wire_bytes(&request));
        self.unanswered.insert(request.id, request.clone());
        Ok(Some(request))
    }

    /// Takes an answer, and returns the pages that it lacks to the queue.
    pub(crate) fn answer(&mut self, answer: &DiskPagesFound, now: Duration) {
        let Some(request) = self.unanswered.remove(&answer.id) else {
            return;
        };
        self.answered.push_back((now, request.digests.len()));
        self.answered_pages += request.digests.len();
        let mut found = 0;
        for (index, ((page, _), &digest)) in
            hints_of(&request.runs).zip(&request.digests).enumerate()
        {
            if answer
                .found
                .get(index / 64)
                .is_some_and(|word| word >> (index % 64) & 1 == 1)
            {
                self.digests.note(page, digest);
                found += 1;
            } else {
                self.round.queue().put_back(page);
            }
        }
        for run in &request.runs {
            self.savings
                .checked
                .insert_run(run.first.into(), run.count.into());
        }
        self.savings.found_pages += found;
        self.round.note_without_link(found, 0);
        let backoff = self.backoff.entry(request.disk).or_default();
        backoff.groups = match found * WORTHWHILE >= request.digests.len() as u64 {
            true => 0,
            false => (backoff.groups * 2 + 1).min(MAX_SKIPPED),
        };
        // One such request is normal: a guest reuses the memory of a file that it has dropped from its cache.
        backoff.left = backoff.groups / 2;
    }

    /// Whether any request is unanswered.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.unanswered.is_empty()
    }

    /// How long to wait for answers once the link has finished: as long as the link would take for their pages, unless the disk
    /// has been slower than the link.
    pub(crate) fn grace(&self, now: Duration) -> Duration {
        let sent = self.round.content_pages();
        if self.savings.found_pages < sent {
            return Duration::ZERO;
        }
        now.mul_f64(self.unanswered_pages() as f64 / sent.max(1) as f64)
            .min(MAX_GRACE)
    }

    /// Returns the pages of unanswered requests to the queue. They must not be sent before the target has closed its filler.
    pub(crate) fn finish(self) -> Savings {
        let mut queue = self.round.queue();
        for request in self.unanswered.values() {
            hints_of(&request.runs).for_each(|(page, _)| queue.put_back(page));
        }
        self.savings
    }
}
