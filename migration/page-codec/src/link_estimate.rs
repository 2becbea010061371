//! What one loop knows about the speed of its link.
//!
//! A write that waits measures the link, or a busy target. A link that never makes a loop wait may be fast, or just fast enough
//! for what compressing leaves. A *burst* tells which: the sender holds compressed pages back, and times how the link takes
//! them all at once. A busy target can make a link look narrow but not wide, so one fast burst counts for more than many waits.
//!
//! Pure and deterministic: durations are passed in, no clock is read.

use std::time::Duration;

/// When this many bytes were written without a wait, a link counts as fast: several times what QUIC's buffer takes.
pub(super) const UNKNOWN_BYTES: u64 = 8 << 20;

/// Shorter writes, as of memory that is mostly zeros, say nothing about a link.
const TELLING_BYTES: u64 = 16 << 10;

/// The link rate assumed until measured, bytes per second, for all streams together: 10 Gb/s.
pub(super) const ASSUMED_LINK: f64 = 1.25e9;

/// The highest link rate that is ever assumed.
const MAX_LINK: f64 = 100e9;

/// Below this rate of all streams together, bytes per second, digests of the parts of each page pay.
/// They take about a microsecond for a page, and spare the link 4 KiB when the guest changes a little
/// of it, which happens to one page in 20 or so.
const SLOW_LINK: f64 = 200e6;

/// Up to this rate of all streams together, bytes per second, a link is the limit and not the processors:
/// what 1 Gb/s carries, and a little more. Sending raw there, if only to compare, costs more than it can
/// show.
const NARROW_LINK: f64 = 130e6;

/// How fast a narrow link can look over a single write, because its last packets are acknowledged together.
const NARROW_WRITE: f64 = 1.35 * NARROW_LINK;
/// A link that took writes faster than this, bytes per second, is not narrow, however few bytes compressing leaves for it.
/// Buffers make a narrow one look up to twice as fast as it is.
const WIDE_WRITES: f64 = 3.0 * NARROW_LINK;

/// A wide link is narrow again when this many writes of raw pages in a row were slower than [`NARROW_WRITE`].
const NARROW_WRITES: u32 = 3;

/// The rate of all streams together is known once a round has sent this much: little beside it waits in
/// QUIC's buffers.
const MEASURED_BYTES: u64 = 32 << 20;

/// The factor by which the assumed link rate grows when writes did not have to wait for the link.
const LINK_GROWTH: f64 = 1.5;

/// After this many writes that did not wait for the link, its assumed rate grows, and the first burst is due. It is more than
/// one, because buffers take the first writes whatever the speed of the link.
const PATIENCE: u32 = 4;

/// The same number after an assumption has proved wrong, at first and at most: finding that out has cost
/// some milliseconds. It doubles each time.
const FIRST_DISTRUST: u32 = 24;
const MAX_DISTRUST: u32 = 1024;

/// The factor by which bursts become rarer. A narrow link is idle while one is collected.
const BURST_BACKOFF: u32 = 4;

/// The writes after a burst that say nothing about the link: they wait until the target has decompressed it.
const BEHIND_BURST: u32 = 2;

/// The part of an assumed link rate that must be reached to confirm the assumption.
const ASSUMED_REACHED: f64 = 0.8;

/// The weight of a new measurement.
const WEIGHT: f64 = 0.25;

/// The speed of a link, as one of its loops sees it.
#[derive(Clone, Debug)]
pub(super) struct LinkEstimate {
    /// Bytes per second.
    rate: f64,
    /// Whether `rate` is an assumption: the first guess, or a measurement that has grown since.
    is_assumed: bool,
    /// The rate of all streams together, once measured.
    together: Option<f64>,
    /// The bytes after which the link counts as measured: none once a write had to wait, or `together` is known.
    until_known: u64,
    /// The slow writes after which the link no longer counts as wide; 0 while it does not.
    until_narrow: u32,
    /// Writes without a wait until `rate` grows, and their number after a wrong assumption.
    until_growth: u32,
    distrust: u32,
    /// Writes without a wait until a burst is due, and their number before the last one.
    until_burst: u32,
    burst_patience: u32,
    /// Writes that still stand behind the last burst.
    behind_burst: u32,
}

impl LinkEstimate {
    /// For one of `streams` streams that share the link: until measured, each is assumed to have an equal part of it.
    pub(super) fn new(streams: usize) -> Self {
        Self {
            rate: ASSUMED_LINK / streams.max(1) as f64,
            is_assumed: true,
            together: None,
            until_known: UNKNOWN_BYTES,
            until_narrow: 0,
            until_growth: PATIENCE,
            distrust: FIRST_DISTRUST,
            until_burst: PATIENCE,
            burst_patience: PATIENCE,
            behind_burst: 0,
        }
    }

    /// Bytes per second, measured or assumed.
    pub(super) const fn rate(&self) -> f64 {
        self.rate
    }

    /// The bytes per second that raw pages can count on. A sender that `can_burst` needs no guess about that.
    pub(super) fn rate_of_raw(&self, can_burst: bool) -> f64 {
        match self.is_narrow_for_raw(can_burst) {
            true => self.rate.min(NARROW_LINK),
            false => self.rate,
        }
    }

    /// Whether raw pages would fill a narrow link, and could not show that it is a wide one.
    pub(super) fn is_narrow_for_raw(&self, can_burst: bool) -> bool {
        self.is_narrow() && (can_burst || self.rate <= WIDE_WRITES)
    }

    pub(super) const fn is_known(&self) -> bool {
        self.until_known == 0
    }

    /// Whether the link may be so slow that it is worth the processor's time to prepare for deltas.
    pub(super) fn is_slow(&self) -> bool {
        self.together.is_none_or(|rate| rate < SLOW_LINK)
    }

    /// Whether the link may be the limit, and not the processors.
    pub(super) fn is_narrow(&self) -> bool {
        self.until_narrow == 0 && self.together.is_none_or(|rate| rate < NARROW_LINK)
    }

    /// Whether the link has had room for so long that it may not be narrow.
    pub(super) fn wants_burst(&self) -> bool {
        self.until_burst == 0 && self.is_narrow()
    }

    /// Records that `bytes` were sent within `took`. If the write did not have to wait, the link is at least that fast; after
    /// some such calls it is assumed to be faster, so that a slow codec cannot make the link look slow for ever.
    pub(super) fn observe(&mut self, bytes: u64, took: Duration, waited: bool, is_raw: bool) {
        if bytes < TELLING_BYTES || took.is_zero() {
            return;
        }
        if self.behind_burst > 0 {
            self.behind_burst -= 1;
            return;
        }
        let speed = bytes as f64 / took.as_secs_f64();
        match waited {
            true => self.measured(speed, is_raw),
            false => self.had_room(bytes, speed),
        }
        if waited && self.rate > WIDE_WRITES {
            self.until_narrow = NARROW_WRITES;
        } else if is_raw && self.until_narrow > 0 {
            self.until_narrow = match waited && speed < NARROW_WRITE {
                true => self.until_narrow - 1,
                false => NARROW_WRITES,
            };
        }
    }

    fn measured(&mut self, speed: f64, is_raw: bool) {
        self.until_known = 0;
        self.until_burst = self.burst_patience;
        if !std::mem::take(&mut self.is_assumed) {
            self.rate += (speed - self.rate) * WEIGHT;
            return;
        }
        self.until_growth = PATIENCE;
        if is_raw && speed < self.rate * ASSUMED_REACHED {
            self.until_growth = self.distrust;
            self.distrust = (self.distrust * 2).min(MAX_DISTRUST);
        }
        self.rate = speed;
    }

    fn had_room(&mut self, bytes: u64, speed: f64) {
        self.until_known = self.until_known.saturating_sub(bytes);
        self.until_burst = self.until_burst.saturating_sub(1);
        self.until_growth = self.until_growth.saturating_sub(1);
        if self.until_growth == 0 {
            self.rate = (self.rate * LINK_GROWTH).min(MAX_LINK);
            (self.until_growth, self.is_assumed) = (PATIENCE, true);
        }
        if speed > self.rate {
            (self.rate, self.is_assumed) = (speed, true);
        }
    }

    /// The next write began with raw pages and an empty buffer, and so would make any link look wide.
    pub(super) fn ignore_next_write(&mut self) {
        self.behind_burst = 1;
    }

    /// Records that a burst arrived at this rate, bytes per second. No buffer is in that figure.
    pub(super) fn observe_burst(&mut self, rate: f64) {
        self.until_known = 0;
        self.behind_burst = BEHIND_BURST;
        self.burst_patience = (self.burst_patience * BURST_BACKOFF).min(MAX_DISTRUST);
        self.until_burst = self.burst_patience;
        if rate > NARROW_WRITE {
            // The target was decompressing meanwhile. Raw pages show how much faster the link is.
            (self.rate, self.is_assumed) = (rate.max(ASSUMED_LINK), true);
            self.until_narrow = NARROW_WRITES;
        } else {
            (self.rate, self.is_assumed) = (rate.min(NARROW_LINK), false);
        }
    }

    /// Records that all streams together sent `bytes` in the `took` since their round began.
    pub(super) fn observe_together(&mut self, bytes: u64, took: Duration) {
        if bytes >= MEASURED_BYTES && !took.is_zero() {
            self.together = Some(bytes as f64 / took.as_secs_f64());
            self.until_known = 0;
        }
        if !self.is_narrow() {
            // Here a wrong assumption costs little, and compressing for too long much.
            self.until_growth = self.until_growth.min(PATIENCE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARE: u64 = 2 << 20;

    fn write(link: &mut LinkEstimate, rate: f64, waited: bool, is_raw: bool) {
        let took = Duration::from_secs_f64(SHARE as f64 / rate);
        link.observe(SHARE, took, waited, is_raw);
    }

    #[test]
    fn a_link_counts_as_slow_until_all_streams_together_were_fast() {
        let mut link = LinkEstimate::new(4);
        let second = Duration::from_secs(1);
        link.observe_together(MEASURED_BYTES - 1, second / 1000);
        assert!(link.is_slow(), "not measured");
        for (rate, is_slow) in [(1_250_000_000, false), (125_000_000, true)] {
            link.observe_together(rate, second);
            assert_eq!(link.is_slow(), is_slow, "{rate}");
        }
    }

    #[test]
    fn a_target_that_is_busy_does_not_make_a_wide_link_narrow_but_raw_pages_can() {
        let mut link = LinkEstimate::new(1);
        link.observe_burst(300e6);
        for _ in 0..100 {
            write(&mut link, 60e6, true, false);
            write(&mut link, 100e6, true, true);
            write(&mut link, 300e6, true, true);
            assert!(!link.is_narrow());
        }
        for _ in 0..NARROW_WRITES {
            write(&mut link, 120e6, true, true);
        }
        assert!(link.is_narrow());
    }

    #[test]
    fn a_link_that_is_kept_busy_gets_no_burst() {
        let mut link = LinkEstimate::new(1);
        for turn in 0..1000 {
            write(&mut link, 120e6, turn % PATIENCE == 0, false);
            assert!(!link.wants_burst());
        }
    }
}
