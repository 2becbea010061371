//! Records the digests of regions that have been idle for a while (DIG-03).
//!
//! As in a scrub, the primary is read first, the replicas are then compared, and only readings that all of them confirm become
//! digests. Otherwise a block that had rotted on the primary would later outvote its intact copies.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::audit::Finding;
use super::{LinkId, Medium, Pass, Regions, Request, Stage, Writer};
use crate::rules::digests::{EMPTY, NONE};

/// The limits of a batch: for regions with data, for all regions, and for runs of them. Each run costs the other replicas a sync.
const MAX_DATA_REGIONS: usize = 64;
const MAX_REGIONS: usize = 1 << 16;
const MAX_RUNS: usize = 16;
/// How many times longer than a step its pause is: while the guest writes, and otherwise.
const BUSY_PAUSE: u32 = 24;
const IDLE_PAUSE: u32 = 1;
/// A late step, as on a host that was suspended, must not stop the work for long.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// How long the guest counts as writing.
const BUSY_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Recorder {
    /// A region is idle after a whole period without a write. `None` if nothing is to be recorded.
    period: Option<Duration>,
    /// The daemon lets only a few volumes of its node begin a batch at a time.
    has_turn: bool,
    period_end: Duration,
    /// The regions that were written in the previous period.
    recent: Regions,
    has_work: bool,
    /// Whether the guest has written since the last tick.
    pub(super) was_written: bool,
    busy_until: Duration,
    next_at: Duration,
    batch: Option<Batch>,
    /// Tells the jobs of a batch from those of an earlier one.
    number: u64,
}

#[derive(Debug)]
struct Batch {
    runs: Vec<Range<u64>>,
    /// The next offset to read, until the primary is read and synced.
    offset: Option<u64>,
    /// By region, unless it has only zeros.
    sums: BTreeMap<u64, u64>,
    /// The connections at its start.
    links: Vec<LinkId>,
}

impl Recorder {
    /// The time of the next step, after one that has just ended.
    pub(super) fn pace(&mut self, now: Duration) -> Duration {
        let factor = match now < self.busy_until {
            true => BUSY_PAUSE,
            false => IDLE_PAUSE,
        };
        self.next_at = now + (now.saturating_sub(self.next_at) * factor).min(LONGEST_PAUSE);
        self.next_at
    }
}

impl<M: Medium> Writer<M> {
    /// Sets how long a region must be idle before it gets a digest, and whether the writer may read for that now.
    pub fn set_recording(&mut self, idle_time: Option<Duration>, has_turn: bool) {
        if std::mem::replace(&mut self.recorder.period, idle_time) != idle_time {
            self.recorder.period_end = Duration::ZERO;
        }
        self.recorder.has_turn = has_turn;
    }

    /// Whether there are digests to record, and nothing but [the turn](Self::set_recording) is missing for that.
    #[must_use]
    pub fn wants_to_record(&self) -> bool {
        self.recorder.has_work && self.can_record()
    }

    pub(super) const fn is_recording(&self) -> bool {
        self.recorder.batch.is_some()
    }

    /// Whether a batch waits for the direct writes in flight. One that began before the last period could change its region.
    pub(super) fn is_batch_due(&self) -> bool {
        self.recorder.has_turn && !self.is_recording() && self.wants_to_record()
    }

    pub(super) fn tick_recorder(&mut self, now: Duration) {
        if std::mem::take(&mut self.recorder.was_written) {
            self.recorder.busy_until = now + BUSY_TIME;
        }
        if !self.is_batch_valid() {
            self.end_batch();
        }
        let recorder = &mut self.recorder;
        if let Some(period) = recorder.period
            && now >= recorder.period_end
            && recorder.batch.is_none()
        {
            recorder.period_end = now + period;
            recorder.recent = std::mem::take(&mut self.primary.digests.changed);
            let has_work = self.primary.digests.is_unsaved() || self.candidates().next().is_some();
            self.recorder.has_work = has_work;
        }
    }

    /// Begins a batch if one is due. No direct write is in flight.
    pub(super) fn begin_batch(&mut self, now: Duration) {
        if !self.is_batch_due() || self.peers.iter().any(|peer| peer.pass.is_some()) {
            return;
        }
        let (mut runs, mut data, mut data_regions) = (Vec::<Range<u64>>::new(), None, 0);
        for region in self.candidates().take(MAX_REGIONS) {
            let start = region * M::REGION_BYTES;
            if data.is_none_or(|offset| offset < start) {
                data = Some(self.primary.medium().next_data(start));
            }
            data_regions += usize::from(data < Some(start + M::REGION_BYTES));
            let is_full = runs.len() == MAX_RUNS;
            match runs.last_mut() {
                _ if data_regions > MAX_DATA_REGIONS => break,
                Some(last) if last.end == region => last.end += 1,
                _ if is_full => break,
                _ => runs.push(region..region + 1),
            }
        }
        let recorder = &mut self.recorder;
        // An empty batch stores the digests that an earlier one could not.
        recorder.has_work = !runs.is_empty();
        if recorder.has_work || self.primary.digests.is_unsaved() {
            (recorder.number, recorder.next_at) = (recorder.number + 1, now.max(recorder.next_at));
            recorder.batch = Some(Batch {
                runs,
                offset: Some(0),
                sums: BTreeMap::new(),
                links: self.peers.iter().map(|peer| peer.link).collect(),
            });
        }
    }

    /// When the next reading or the end of the batch is due.
    pub(super) fn next_batch_step_at(&self) -> Option<Duration> {
        let batch = self.recorder.batch.as_ref()?;
        let is_due = batch.offset.is_some() || self.peers.iter().all(|peer| peer.pass.is_none());
        is_due.then_some(self.recorder.next_at)
    }

    /// The number of the batch and the range that is left of its current run, if a job is due. Ends a batch that is compared.
    pub(super) fn advance_batch(&mut self, now: Duration) -> Option<(u64, Range<u64>)> {
        if !self.is_batch_valid() {
            self.end_batch();
        }
        self.next_batch_step_at().filter(|at| now >= *at)?;
        // The wait for this call is no work.
        self.recorder.next_at = now;
        let size = self.size();
        let batch = self.recorder.batch.as_mut()?;
        let Some(offset) = &mut batch.offset else {
            self.conclude_batch(now);
            return None;
        };
        let bytes =
            |run: &Range<u64>| run.start * M::REGION_BYTES..size.min(run.end * M::REGION_BYTES);
        let run = batch.runs.iter().map(bytes).find(|run| *offset < run.end);
        let run = run.unwrap_or(*offset..*offset);
        *offset = run.start.max(*offset);
        Some((self.recorder.number, *offset..run.end))
    }

    pub(super) fn take_reading(
        &mut self,
        number: u64,
        left: &Range<u64>,
        finding: Finding,
        now: Duration,
    ) {
        let (size, recorder) = (self.size(), &mut self.recorder);
        let Some(batch) = recorder
            .batch
            .as_mut()
            .filter(|_| number == recorder.number)
        else {
            return;
        };
        let region = left.start / M::REGION_BYTES;
        batch.offset = match finding {
            Finding::Hole(end) => Some(end.min(left.end)),
            Finding::Chunk(Some(sum), _) => {
                *batch.sums.entry(region).or_default() ^= sum;
                Some(left.start + M::CHUNK_BYTES)
            }
            Finding::Chunk(None, _) => {
                self.primary.digests.changed.insert(region..region + 1);
                self.verification.note_mismatch(left.start, 0);
                Some((region + 1) * M::REGION_BYTES)
            }
            Finding::End => None,
        };
        let mut regions = Regions::default();
        if batch.offset.is_some() {
            recorder.pace(now);
            return;
        }
        regions.extend(&batch.runs);
        for index in 0..self.peers.len() {
            let mut pass = Pass::new(regions.clone(), size);
            pass.is_recording = true;
            (self.peers[index].pass, self.peers[index].next_at) = (Some(pass), now);
            self.advance_pass(index);
        }
    }

    /// Takes a difference that the comparison of a batch has found. Unless a write explains it, a scrub must decide.
    pub(super) fn reject_reading(&mut self, range: &Range<u64>) {
        for region in range.start / M::REGION_BYTES..range.end.div_ceil(M::REGION_BYTES) {
            if self.is_recording() && !self.primary.digests.changed.contains(region) {
                self.primary.digests.changed.insert(region..region + 1);
                self.verification.note_mismatch(range.start, 0);
            }
        }
    }

    fn conclude_batch(&mut self, now: Duration) {
        let Some(batch) = self.recorder.batch.take() else {
            return;
        };
        let (digests, mut confirmed) = (&mut self.primary.digests, Regions::default());
        for region in batch.runs.into_iter().flatten() {
            if !digests.changed.contains(region) {
                digests.set(region, EMPTY ^ batch.sums.get(&region).unwrap_or(&0));
                confirmed.insert(region..region + 1);
            }
        }
        for run in confirmed.runs() {
            let record = Request::Record(run.start, run.map(|region| digests.of(region)).collect());
            self.peers
                .iter_mut()
                .for_each(|peer| peer.send(record.clone()));
        }
        let saved = match self.me.epoch {
            None if self.peers.is_empty() => digests.seal(),
            _ => digests.save_in_use(),
        };
        if let Err(error) = saved {
            self.write_failed(&error, now);
        }
        self.recorder.pace(now);
        let has_work = self.candidates().next().is_some();
        self.recorder.has_work = has_work;
    }

    fn end_batch(&mut self) {
        if self.recorder.batch.take().is_some() {
            let passes = self.peers.iter_mut().filter_map(|peer| peer.pass.as_mut());
            passes.for_each(|pass| pass.is_canceled |= pass.is_recording);
        }
    }

    fn is_batch_valid(&self) -> bool {
        self.recorder.batch.as_ref().is_none_or(|batch| {
            let links = self.peers.iter().map(|peer| &peer.link);
            self.can_record() && links.eq(&batch.links)
        })
    }

    /// Whether all replicas should be equal, and nothing else needs the digests or the disks.
    fn can_record(&self) -> bool {
        self.recorder.period.is_some()
            && self.failure.is_none()
            && self.catch_up.is_none()
            && self.view.successor.is_none()
            && self.view.writer.term == self.me.term
            && !self.view.scrub.is_requested
            && !self.view.has_dispute()
            && !self.is_detached()
            && !self.is_growing()
            && !self.verification.is_active()
            && self.peers.iter().all(|peer| {
                peer.stage == Stage::Synced
                    && peer.logged.is_in_sync()
                    && !peer.is_legacy
                    && peer.suspect.is_none()
                    && peer.pass.as_ref().is_none_or(|pass| pass.is_recording)
            })
    }

    /// The idle regions without a digest. One with a mark may not be durable on every replica.
    fn candidates(&self) -> impl Iterator<Item = u64> {
        let digests = &self.primary.digests;
        (0..self.primary.regions()).filter(move |region| {
            digests.of(*region) == NONE
                && !digests.changed.contains(*region)
                && !self.recorder.recent.contains(*region)
                && (self.peers.is_empty() || !self.primary.marks().contains(*region))
        })
    }
}
