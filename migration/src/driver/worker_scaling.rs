//! How many of a link's loops carry pages, found out while they do (MIG-98).
//!
//! A further loop is tried for a moment, and kept if pages then move faster. None is tried while the link is plainly the limit,
//! and one is given up when the loops have to wait for a processor: then a guest wants it too. Tries that bring nothing
//! become rarer.
//!
//! Pure and deterministic: times are passed in.

use std::time::Duration;

/// The time over which work is judged.
const PERIOD: Duration = Duration::from_millis(25);
/// Periods between two tries: after the first that brought nothing, and at most.
const FIRST_REST: u32 = 4;
const MAX_REST: u32 = 128;
/// The part of its share by which further loops must raise the rate: two instead of one, by 15 %.
const MIN_GAIN: f64 = 0.15;
/// Processors are scarce if work on pages had one for less than this part of its time.
const SCARCE: f64 = 0.7;
/// Below this rate of each loop, bytes per second on the wire, no target is the limit: loops that wait, wait for the link.
const NARROW: f64 = 150e6;
/// From this rate on, bytes per second on the wire, two loops work: one sends while the other's target is interrupted. A trial is too
/// short to show that gain. Loops that yield to busy guests do not reach this rate.
const FAST: f64 = 500e6;
/// The parts of their time that loops wait for a narrow link, from which on no further one is tried, and one is given up.
const ENOUGH: f64 = 0.2;
const TOO_MANY: f64 = 0.6;

/// Work of one loop or of several.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Work {
    /// Bytes of the guest's pages with content.
    pub(super) guest_bytes: u64,
    pub(super) wire_bytes: u64,
    /// The time that encoding them took, and the processor time that it got meanwhile.
    pub(super) encoding: Duration,
    pub(super) on_processor: Duration,
    /// The time until the link took them.
    pub(super) waited: Duration,
}

impl Work {
    pub(super) fn add(&mut self, other: &Self) {
        self.guest_bytes += other.guest_bytes;
        self.wire_bytes += other.wire_bytes;
        self.encoding += other.encoding;
        self.on_processor += other.on_processor;
        self.waited += other.waited;
    }
}

/// Further loops on trial.
#[derive(Clone, Copy, Debug)]
struct Trial {
    /// The number of loops before, and their guest bytes a second.
    before: (usize, f64),
    /// The first period does not count: QUIC's empty buffers take pages at any rate.
    has_settled: bool,
}

/// Decides the number of loops.
#[derive(Debug)]
pub(super) struct LoopCount {
    least: usize,
    most: usize,
    count: usize,
    since: Duration,
    work: Work,
    trial: Option<Trial>,
    until_try: u32,
    rest: u32,
}

impl LoopCount {
    /// Begins with `least` loops, one for each address, out of `most`.
    pub(super) fn new(least: usize, most: usize) -> Self {
        Self {
            least,
            most,
            count: least,
            since: Duration::ZERO,
            work: Work::default(),
            trial: None,
            until_try: 0,
            rest: FIRST_REST,
        }
    }

    pub(super) const fn count(&self) -> usize {
        self.count
    }

    /// Whether the loop of this rank always works, and no further one is on trial.
    pub(super) const fn is_settled(&self, rank: usize) -> bool {
        rank < self.least && self.trial.is_none()
    }

    /// Work begins again at `now`; the pause before it says nothing about the loops.
    pub(super) fn resume(&mut self, now: Duration) {
        self.since = now;
        self.work = Work::default();
    }

    /// Takes `work` that a loop has finished at `now`.
    pub(super) fn observe(&mut self, now: Duration, work: &Work) {
        self.work.add(work);
        let period = now.saturating_sub(self.since);
        if period >= PERIOD {
            let work = self.work;
            self.resume(now);
            self.judge(&work, period.as_secs_f64());
        }
    }

    fn judge(&mut self, work: &Work, seconds: f64) {
        let rate = work.guest_bytes as f64 / seconds;
        let loop_seconds = seconds * self.count as f64;
        let is_scarce = work.on_processor < work.encoding.mul_f64(SCARCE);
        let link_limits = match work.wire_bytes as f64 / loop_seconds < NARROW {
            true => work.waited.as_secs_f64() / loop_seconds,
            false => 0.0,
        };
        self.until_try = self.until_try.saturating_sub(1);
        let least = match work.wire_bytes as f64 / seconds >= FAST {
            true => self.least.max(2).min(self.most),
            false => self.least,
        };
        match self.trial.take() {
            _ if self.count < least => self.retreat(least),
            Some(trial) if !trial.has_settled => {
                self.trial = Some(Trial {
                    has_settled: true,
                    ..trial
                });
            }
            Some(Trial { before, .. }) => {
                let added = (self.count - before.0) as f64 / before.0 as f64;
                if !is_scarce && rate > before.1 * (1.0 + added * MIN_GAIN) {
                    self.rest = FIRST_REST;
                } else {
                    self.retreat(before.0.max(least));
                }
            }
            None if self.count > least && (is_scarce || link_limits > TOO_MANY) => {
                self.retreat(self.count - 1);
            }
            None if self.until_try == 0
                && !is_scarce
                && self.count < self.most
                && link_limits < ENOUGH
                && work.guest_bytes > 0 =>
            {
                self.trial = Some(Trial {
                    before: (self.count, rate),
                    has_settled: false,
                });
                self.count += 1;
            }
            None => {}
        }
    }

    fn retreat(&mut self, count: usize) {
        self.count = count;
        self.until_try = self.rest;
        self.rest = (self.rest * 2).min(MAX_REST);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes a second that a loop moves if nothing holds it back.
    const LOOP: f64 = 1e9;

    /// Lets `periods` pass; returns the number of loops in each.
    fn run(loops: &mut LoopCount, idle_processors: usize, link: f64, periods: usize) -> Vec<usize> {
        let one = |_| {
            let count = loops.count();
            let served = count.min(idle_processors) as f64;
            let rate = (served.max(0.1) * LOOP).min(link);
            let busy = PERIOD.mul_f64(rate / LOOP);
            let bytes = (rate * PERIOD.as_secs_f64()) as u64;
            let work = Work {
                guest_bytes: bytes,
                wire_bytes: bytes,
                encoding: busy.mul_f64(count as f64 / served.max(0.1)),
                on_processor: busy,
                waited: match rate < link {
                    true => Duration::ZERO,
                    false => (PERIOD * count as u32).saturating_sub(busy),
                },
            };
            loops.observe(loops.since + PERIOD, &work);
            count
        };
        (0..periods).map(one).collect()
    }

    /// The number of loops in nine of ten periods at least, once there was time to find it.
    fn usual(loops: &mut LoopCount, idle_processors: usize, link: f64) -> usize {
        run(loops, idle_processors, link, 200);
        let mut counts = run(loops, idle_processors, link, 400);
        counts.sort_unstable();
        assert_eq!(counts[20], counts[380], "{counts:?}");
        counts[200]
    }

    #[test]
    fn there_are_as_many_loops_as_the_link_needs_and_processors_are_idle() {
        for (idle_processors, link, expected) in [
            (16, 125e6, 1),
            (16, 300e6, 1),
            (16, 1e9, 2),
            (16, 3e9, 3),
            (16, 12.5e9, 8),
            (2, 12.5e9, 2),
            (0, 12.5e9, 1),
        ] {
            let found = usual(&mut LoopCount::new(1, 8), idle_processors, link);
            assert_eq!(found, expected, "{idle_processors} idle, {link} B/s");
        }
    }

    #[test]
    fn no_loop_is_tried_on_a_narrow_link_or_a_busy_host() {
        for (idle_processors, link) in [(16, 125e6), (0, 12.5e9)] {
            let counts = run(&mut LoopCount::new(1, 8), idle_processors, link, 100);
            assert_eq!(counts, [1; 100]);
        }
    }

    #[test]
    fn guests_get_their_processors_back_at_once_and_each_address_keeps_a_loop() {
        let mut loops = LoopCount::new(2, 8);
        assert_eq!(run(&mut loops, 8, 100e9, 20)[19], 8);
        assert_eq!(run(&mut loops, 0, 100e9, 9), [8, 7, 6, 5, 4, 3, 2, 2, 2]);
        assert_eq!(usual(&mut loops, 8, 100e9), 8);
    }
}
