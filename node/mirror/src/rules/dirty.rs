//! Bounds the unsynced data of one file by what its disk syncs in a fraction of a second (REP-20).
//!
//! A sync begins when half a window is dirty. While it runs, writes continue at a falling rate, so the writer slows down
//! instead of stopping. Under full load, a sync takes about twice [`WINDOW_TIME`].

use std::ops::Range;
use std::time::Duration;

/// A window is what the disk syncs in this time.
const WINDOW_TIME: Duration = Duration::from_millis(100);
/// The windows that may be written without a delay, and how many more during a sync that never ends.
const FREE: f64 = 0.5;
const RESERVE: f64 = 2.0;
const INITIAL: Amount = Amount::new(8 << 20, 256);
/// A smaller window would not make a busy disk respond sooner.
const SMALLEST: Amount = Amount::new(4 << 20, 128);
/// A disk can slow down at any moment, such as an SSD whose cache is full. It must then sync its backlog before it counts as hung.
const LARGEST: Amount = Amount::new(24 << 20, 8 << 10);
/// The longest delay that is returned, because the sync may end at any time.
const RECHECK: Duration = Duration::from_millis(2);

/// Work for a disk: bytes, and writes that do not continue the previous one. No exchange rate between them suits all disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Amount([u64; 2]);

impl Amount {
    pub(crate) const fn new(bytes: u64, seeks: u64) -> Self {
        Self([bytes, seeks])
    }

    pub(crate) const fn minus(self, Self([bytes, seeks]): Self) -> Self {
        Self::new(
            self.0[0].saturating_sub(bytes),
            self.0[1].saturating_sub(seeks),
        )
    }

    fn share_of(self, Self([bytes, seeks]): Self) -> f64 {
        (self.0[0] as f64 / bytes as f64).max(self.0[1] as f64 / seeks as f64)
    }
}

#[derive(Debug)]
pub(crate) struct DirtyWindow {
    window: Amount,
    /// All writes so far, and those before the latest sync.
    written: Amount,
    covered: Amount,
    /// The end of the last write.
    position: u64,
    /// The number of running syncs. A guest's flushes count too.
    syncs: usize,
    began: Duration,
    /// What the sync since then has to write, if that is known.
    batch: Option<Amount>,
    busy: Duration,
}

impl Default for DirtyWindow {
    fn default() -> Self {
        Self {
            window: INITIAL,
            written: Amount::default(),
            covered: Amount::default(),
            position: 0,
            syncs: 0,
            began: Duration::ZERO,
            batch: None,
            busy: Duration::ZERO,
        }
    }
}

impl DirtyWindow {
    pub(crate) fn note_write(&mut self, range: &Range<u64>) {
        let [bytes, seeks] = &mut self.written.0;
        *bytes += range.end - range.start;
        *seeks += u64::from(std::mem::replace(&mut self.position, range.end) != range.start);
    }

    pub(crate) const fn written(&self) -> Amount {
        self.written
    }

    /// The total time during which a sync was running.
    pub(crate) const fn busy(&self) -> Duration {
        self.busy
    }

    pub(crate) fn is_sync_due(&self) -> bool {
        self.syncs == 0 && self.written.minus(self.covered).share_of(self.window) >= FREE
    }

    pub(crate) fn begin_sync(&mut self, now: Duration) {
        if self.syncs == 0 {
            self.batch = Some(self.written.minus(self.covered));
            (self.covered, self.began) = (self.written, now);
        }
        self.syncs += 1;
    }

    pub(crate) fn end_sync(&mut self, now: Duration) {
        let took = now.saturating_sub(self.began);
        self.busy += took;
        if let Some(batch) = self.batch.take() {
            self.adapt(batch, took);
        }
        self.syncs = self.syncs.saturating_sub(1);
        // Only the end of a sync makes room, or a guest could evade the limit by starting many flushes.
        if self.syncs > 0 {
            (self.covered, self.began) = (self.written, now);
        }
    }

    /// How long to wait before the next check, if a writer that has reached `written` is ahead of the disk.
    pub(crate) fn delay(&self, written: Amount, now: Duration) -> Option<Duration> {
        let excess = written.minus(self.covered).share_of(self.window) - FREE;
        if self.syncs == 0 || excess <= 0.0 {
            return None;
        }
        let due = WINDOW_TIME.as_secs_f64() * excess / (RESERVE - excess).max(0.0);
        let left = due - now.saturating_sub(self.began).as_secs_f64();
        (left > 0.0).then(|| Duration::from_secs_f64(left.min(RECHECK.as_secs_f64())))
    }

    fn adapt(&mut self, batch: Amount, took: Duration) {
        let speed = WINDOW_TIME.div_duration_f64(took.max(Duration::from_micros(1)));
        let load = batch.share_of(self.window);
        for (unit, limit) in self.window.0.iter_mut().enumerate() {
            let share = batch.0[unit] as f64 / *limit as f64;
            let achieved = share * speed;
            // A small or quick sync shows the disk's latency, not its capacity.
            let was_bottleneck = speed < 1.0 && share >= load.max(FREE);
            let factor = match was_bottleneck {
                true => achieved.sqrt(),
                false => achieved.clamp(1.0, 2.0),
            };
            *limit = ((*limit as f64 * factor) as u64).clamp(SMALLEST.0[unit], LARGEST.0[unit]);
        }
    }
}
