//! Decides which regions are marked together, and how long they stay marked (REP-22).
//!
//! A *miss* is a write to a region without a mark. It waits for a sync, whereas a mark costs a later resync the data in its
//! region. So regions are marked ahead, or kept marked, only within a limit on that data.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::time::Duration;

use super::{Medium, Peer, Regions, Replica, Request, Stage, Writer};

/// Misses within this time form one burst.
const BURST_TIME: Duration = Duration::from_secs(5);
/// The most regions that stay marked without a recent write: 1 GiB.
const WARM_REGIONS: usize = 64;
/// The most runs in one [`Request::Mark`].
const MESSAGE_RUNS: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Marking {
    /// The misses for the next batch, as the start and the end of their regions.
    wanted: BTreeSet<(u64, u64)>,
    burst_misses: u64,
    burst_ends_at: Duration,
    /// After a failed batch, writes mark their own regions until one succeeds, so that they get the error.
    pub(super) has_failed: bool,
    /// The regions that were written last, oldest first.
    history: VecDeque<Written>,
}

#[derive(Debug)]
struct Written {
    region: u64,
    at: Duration,
    /// Whether it was written in an earlier interval too.
    is_warm: bool,
}

/// The sync that makes a batch of marks durable on the primary. It may run beside a [`Job`](super::Job).
#[derive(Debug)]
pub struct MarkBatch<M> {
    primary: M,
    term: u64,
    /// The failed syncs before the marks were written.
    failures: u64,
}

impl<M: Medium> MarkBatch<M> {
    /// Runs the sync.
    ///
    /// # Errors
    /// The primary's disk is full or has failed.
    pub fn run(&self) -> io::Result<()> {
        self.primary.sync_metadata_since(self.failures)
    }
}

impl Marking {
    /// Takes the regions that were written in the last interval, and returns those that keep their marks.
    pub(super) fn retained<M: Medium>(&mut self, mut recent: Regions, now: Duration) -> Regions {
        self.history.retain(|one| now < one.at + M::WARM_TIME);
        let written: Vec<_> = recent
            .runs()
            .flatten()
            .take(WARM_REGIONS)
            .map(|region| Written {
                region,
                at: now,
                is_warm: self.history.iter().any(|one| one.region == region),
            })
            .collect();
        self.history.retain(|one| !recent.contains(one.region));
        self.history.extend(written);
        self.history
            .drain(..self.history.len().saturating_sub(WARM_REGIONS));
        for one in self.history.iter().filter(|one| one.is_warm) {
            recent.insert(one.region..one.region + 1);
        }
        recent
    }

    /// Counts the wanted misses, and returns the number of regions to mark around each.
    fn count_burst<M: Medium>(&mut self, primary: &M, now: Duration) -> u64 {
        if now >= self.burst_ends_at {
            (self.burst_misses, self.burst_ends_at) = (0, now + BURST_TIME);
        }
        self.burst_misses += self.wanted.len() as u64;
        // From here on, all data of the volume would fit into the regions that this burst has written.
        let threshold = (primary.allocated_bytes() / M::REGION_BYTES).max(M::BURST_MISSES);
        let doublings = self.burst_misses.saturating_sub(threshold) * 8 / M::BURST_MISSES;
        1 << doublings.min(32)
    }
}

impl<M: Medium> Writer<M> {
    /// Whether a write to `range` should start now. If not, the caller runs [`Writer::next_marks`] and asks again.
    /// This is optional: [`Writer::write`] syncs a missing mark itself.
    pub fn prepare_write(&mut self, range: &Range<u64>) -> bool {
        let regions = Replica::<M>::regions_of(range);
        if self.peers.is_empty()
            || self.failure.is_some()
            || self.is_detached()
            || self.marking.has_failed
            || self.primary.check(range).is_err()
            || self.primary.marks().covers(&regions)
        {
            return true;
        }
        let is_staged = |run: &Range<u64>| run.start <= regions.start && regions.end <= run.end;
        if !self.primary.staged_marks().iter().any(is_staged) {
            let wanted = self.primary.regions_to_mark(range);
            self.marking.wanted.insert((wanted.start, wanted.end));
        }
        false
    }

    /// Starts to mark all misses so far, on all replicas in parallel. The previous batch must have been finished.
    pub fn next_marks(&mut self, now: Duration) -> Option<MarkBatch<M>> {
        if self.is_detached() {
            self.marking.wanted.clear();
        }
        if self.marking.wanted.is_empty() {
            return None;
        }
        let width = self.marking.count_burst(self.primary.medium(), now);
        let mut runs: Vec<Range<u64>> = Vec::new();
        for (start, end) in std::mem::take(&mut self.marking.wanted) {
            let start = start - start % width;
            let end = end.next_multiple_of(width).min(self.primary.regions());
            match runs.last_mut() {
                Some(last) if start <= last.end => last.end = last.end.max(end),
                _ => runs.push(start..end),
            }
        }
        let failures = self.primary.medium().metadata_failures();
        if let Err(error) = self.primary.stage_marks(runs) {
            self.marks_failed(&error, now);
            return None;
        }
        for peer in &mut self.peers {
            send_marks(peer, self.primary.staged_marks());
        }
        Some(MarkBatch {
            primary: self.primary.medium().clone(),
            term: self.me.term,
            failures,
        })
    }

    /// Takes the result of [`MarkBatch::run`].
    pub fn finish_marks(&mut self, batch: &MarkBatch<M>, result: io::Result<()>, now: Duration) {
        if batch.term != self.me.term {
            return;
        }
        for run in self.primary.unstage_marks(result.is_ok()) {
            self.background.recent.insert(run);
        }
        if let Err(error) = result {
            self.marks_failed(&error, now);
        }
    }

    /// Gives a new connection the primary's marks. Otherwise each of those regions would cost that replica a sync.
    pub(super) fn share_marks(&mut self, index: usize) {
        let end = self.primary.regions();
        let runs = self.primary.marks().runs();
        let runs: Vec<_> = runs
            .filter(|run| run.start < end)
            .map(|run| run.start..run.end.min(end))
            .collect();
        send_marks(&mut self.peers[index], &runs);
        send_marks(&mut self.peers[index], self.primary.staged_marks());
    }

    /// The request that clears all marks except `keep` and the batch in progress.
    pub(super) fn clear_request(&self, mut keep: Regions) -> Request {
        // A mark that only another replica has would never cause another request.
        keep.intersect(self.primary.marks());
        keep.extend(self.primary.staged_marks());
        Request::Clear(keep)
    }

    fn marks_failed(&mut self, error: &io::Error, now: Duration) {
        self.marking.has_failed = true;
        self.background.clear_soon();
        self.write_failed(error, now);
    }
}

fn send_marks(peer: &mut Peer, runs: &[Range<u64>]) {
    if peer.stage >= Stage::Resyncing && !peer.is_legacy {
        for part in runs.chunks(MESSAGE_RUNS) {
            peer.send(Request::Mark(part.to_vec()));
        }
    }
}

#[cfg(test)]
mod tests;
