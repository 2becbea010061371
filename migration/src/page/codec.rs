//! Chooses the codec that moves the guest's bytes fastest, by measurement.
//!
//! The link carries bytes while others are compressed, so a zstd level moves `min(speed of the loop, link / ratio)`
//! guest bytes a second, and raw pages move at the speed of the link. The chooser takes the best of
//! these, and raw in case of doubt: compression is never slower than none (MIG-78). Over fast links
//! a [`Comparison`] checks the prediction, which takes processors for granted.
//!
//! A link that never makes a loop wait may be fast, or just fast enough for what compressing leaves. A *burst* tells which: the
//! sender holds compressed pages back, and times how the link takes them all at once.
//!
//! Pure and deterministic: durations are passed in, no clock is read. What one level shows about
//! the content is assumed to hold for the others in proportion. Now and then a neighbour of the
//! current level is tried for one block, less and less often while that brings nothing.

use std::time::Duration;

use super::comparison::Comparison;

/// The user's choice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compression {
    /// The fastest codec, by measurement.
    #[default]
    Auto,
    /// No compression.
    Off,
    /// Always this zstd level, limited to -5 to 3, except for content that does not compress.
    Level(i8),
}

/// How to send a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Codec {
    /// Uncompressed.
    Raw,
    /// With zstd at this level.
    Zstd(i8),
}

/// The zstd levels to choose from, fastest first, each with typical figures that hold until
/// measured: bytes compressed per second, and bytes out for each byte in. Lower levels save less time
/// than sending their additional bytes takes.
const LEVELS: [(i8, f64, f64); 3] = [(-1, 560e6, 0.39), (1, 500e6, 0.36), (3, 330e6, 0.335)];

/// The levels that a user can ask for.
const LOWEST_LEVEL: i8 = -5;
const HIGHEST_LEVEL: i8 = 3;

/// The level until the link was measured, and the lowest for a narrow one. Buffers take the first writes whatever the speed of
/// the link, so these would go raw even if it is slow.
const USUAL_LEVEL: i8 = 1;

/// When this many bytes were written without a wait, a link counts as fast: several times what QUIC's buffer takes.
const UNKNOWN_BYTES: u64 = 8 << 20;

/// Shorter writes, as of memory that is mostly zeros, say nothing about a link.
const TELLING_BYTES: u64 = 16 << 10;

/// The link rate assumed until measured, bytes per second, for all streams together: 10 Gb/s.
const ASSUMED_LINK: f64 = 1.25e9;

/// Below this rate of all streams together, bytes per second, digests of the parts of each page pay.
/// They take about a microsecond for a page, and spare the link 4 KiB when the guest changes a little
/// of it, which happens to one page in 20 or so.
const SLOW_LINK: f64 = 200e6;

/// Up to this rate of all streams together, bytes per second, a link is the limit and not the processors:
/// what 1 Gb/s carries, and a little more. Sending raw there, if only to compare, costs more than it can
/// show.
const NARROW_LINK: f64 = 130e6;

/// A link that took writes faster than this, bytes per second, is not narrow, however few bytes compressing leaves for it.
/// Buffers make a narrow one look up to twice as fast as it is.
const WIDE_LINK: f64 = 3.0 * NARROW_LINK;

/// Guest bytes a second of what a loop does besides compressing: reading, digests, and sending the result.
const OTHER_WORK: f64 = 2.5e9;

/// The rate of all streams together is known once a round has sent this much: little beside it waits in
/// QUIC's buffers.
const MEASURED_BYTES: u64 = 32 << 20;

/// The least guest bytes that are compared.
const COMPARED_BYTES: u64 = 1 << 20;

/// The highest link rate that is ever assumed.
const MAX_LINK: f64 = 100e9;

/// The factor by which another codec must be better to be chosen.
const MIN_GAIN: f64 = 1.05;

/// The factor by which the assumed link rate grows when writes did not have to wait for the link.
const LINK_GROWTH: f64 = 1.5;

/// After this many writes that did not wait for the link, its assumed rate grows. It is more than one, because buffers take
/// the first writes whatever the speed of the link.
const GROWTH_PATIENCE: u32 = 4;

/// The same number after an assumption has proved wrong, at first and at most: finding that out has cost
/// some milliseconds. It doubles each time.
const FIRST_DISTRUST: u32 = 24;
const MAX_DISTRUST: u32 = 1024;

/// The part of an assumed link rate that must be reached to confirm the assumption.
const ASSUMED_REACHED: f64 = 0.8;

/// Blocks between two tries of a neighbouring level: at first, and at most.
const FIRST_TRY_BLOCKS: u32 = 32;
const MAX_TRY_BLOCKS: u32 = 2048;

/// The most time that tries may take, as a part of all time.
const TRY_SHARE: f64 = 0.01;

/// The weight of a new measurement: for the content, for the level itself, for the link.
const CONTENT_WEIGHT: f64 = 0.25;
const LEVEL_WEIGHT: f64 = 0.1;
const LINK_WEIGHT: f64 = 0.25;

/// The largest factor between an estimate and the typical figure.
const MAX_SCALE: f64 = 256.0;

/// Correction factors to the typical figures, for the content and for each level.
#[derive(Clone, Copy, Debug)]
struct Scale {
    content: f64,
    levels: [f64; LEVELS.len()],
}

impl Scale {
    const NEUTRAL: Self = Self {
        content: 1.0,
        levels: [1.0; LEVELS.len()],
    };

    fn at(&self, level: usize) -> f64 {
        self.content * self.levels[level]
    }

    /// Corrects the estimate of `level` by a part of `error`, the measured value divided by the
    /// estimate.
    fn correct(&mut self, level: usize, error: f64) {
        let moved =
            |scale: f64, weight| (scale * error.powf(weight)).clamp(1.0 / MAX_SCALE, MAX_SCALE);
        self.content = moved(self.content, CONTENT_WEIGHT);
        self.levels[level] = moved(self.levels[level], LEVEL_WEIGHT);
    }
}

/// Chooses the codec of one stream's blocks.
#[derive(Clone, Debug)]
pub struct CodecChooser {
    compression: Compression,
    link: f64,
    /// The rate of all streams together, once measured.
    together: Option<f64>,
    /// The bytes after which the link counts as measured: none once a write had to wait, or `together` is known.
    until_known: u64,
    /// Whether `link` is an assumption: the first guess, or a measurement that has grown since.
    link_assumed: bool,
    /// Whether the last measurement of `link` was above [`WIDE_LINK`].
    link_is_wide: bool,
    may_burst: bool,
    awaits_burst: bool,
    distrust: u32,
    until_growth: u32,
    speed: Scale,
    ratio: Scale,
    current: Codec,
    blocks_to_try: u32,
    try_blocks: u32,
    try_up: bool,
    comparison: Comparison,
}

impl CodecChooser {
    /// A chooser without measurements.
    #[must_use]
    pub fn new(compression: Compression) -> Self {
        let mut chooser = Self {
            compression,
            link: ASSUMED_LINK,
            together: None,
            until_known: UNKNOWN_BYTES,
            link_assumed: true,
            link_is_wide: false,
            may_burst: false,
            awaits_burst: false,
            distrust: FIRST_DISTRUST,
            until_growth: GROWTH_PATIENCE,
            speed: Scale::NEUTRAL,
            ratio: Scale::NEUTRAL,
            current: Codec::Raw,
            blocks_to_try: FIRST_TRY_BLOCKS,
            try_blocks: FIRST_TRY_BLOCKS,
            try_up: false,
            comparison: Comparison::new(),
        };
        chooser.decide();
        chooser
    }

    /// Makes this the chooser for one of `streams` streams that share the link: until measured,
    /// each is assumed to have an equal part of it.
    #[must_use]
    pub fn sharing(mut self, streams: usize) -> Self {
        self.link /= streams.max(1) as f64;
        self.decide();
        self
    }

    /// The current codec, apart from tries.
    #[must_use]
    pub fn current(&self) -> Codec {
        self.current
    }

    /// Whether the link may be so slow that it is worth the processor's time to prepare for deltas.
    #[must_use]
    pub fn link_is_slow(&self) -> bool {
        self.together.is_none_or(|rate| rate < SLOW_LINK)
    }

    /// Whether the link may be the limit, and not the processors.
    fn link_is_narrow(&self) -> bool {
        !self.link_is_wide && self.together.is_none_or(|rate| rate < NARROW_LINK)
    }

    /// The codec for the next block; it may be a try.
    pub fn next_block(&mut self) -> Codec {
        if self.compression != Compression::Auto {
            return self.current;
        }
        self.blocks_to_try = self.blocks_to_try.saturating_sub(1);
        if self.blocks_to_try > 0 {
            return self.current;
        }
        self.try_up = !self.try_up;
        let tried = match self.current {
            Codec::Raw => 0,
            Codec::Zstd(level) => match (index_of(level), self.try_up) {
                (Some(at), true) => (at + 1).min(LEVELS.len() - 1),
                (Some(at), false) => at.saturating_sub(1),
                (None, _) => 0,
            },
        };
        let tried = Codec::Zstd(LEVELS[tried].0);
        let slower =
            self.predicted_bytes_per_second(self.current) / self.predicted_bytes_per_second(tried);
        self.try_blocks = (self.try_blocks * 2).min(MAX_TRY_BLOCKS);
        // The cast saturates if the value is too large, and gives 0 for NaN.
        self.blocks_to_try = self.try_blocks.max((slower / TRY_SHARE) as u32);
        tried
    }

    /// Records that `bytes_in` bytes were compressed to `bytes_out` at `level` within `took`.
    pub fn observe_compress(&mut self, level: i8, bytes_in: u64, bytes_out: u64, took: Duration) {
        let Some(at) = index_of(level) else { return };
        if bytes_in == 0 || took.is_zero() {
            return;
        }
        let speed = bytes_in as f64 / took.as_secs_f64();
        let ratio = bytes_out.max(1) as f64 / bytes_in as f64;
        let (_, typical_speed, typical_ratio) = LEVELS[at];
        let estimate = typical_speed * self.speed.at(at);
        self.speed.correct(at, speed / estimate);
        let estimate = typical_ratio * self.ratio.at(at);
        self.ratio.correct(at, ratio / estimate);
        self.decide();
    }

    /// Records that this stream sent `bytes` within `took`. That time includes encoding them,
    /// because the link was busy with earlier bytes meanwhile. `waited` says whether the write had
    /// to wait for the link. If not, the link is at least that fast; after some such calls it is
    /// assumed to be faster, so that a slow codec cannot make the link look slow for ever.
    pub fn observe_link(&mut self, bytes: u64, took: Duration, waited: bool) {
        if bytes < TELLING_BYTES || took.is_zero() {
            return;
        }
        let speed = bytes as f64 / took.as_secs_f64();
        self.until_known = match waited {
            true => 0,
            false => self.until_known.saturating_sub(bytes),
        };
        if waited && self.link_assumed {
            let did_no_harm = speed >= self.link * ASSUMED_REACHED || self.current != Codec::Raw;
            (self.until_growth, self.distrust) = match did_no_harm {
                true => (GROWTH_PATIENCE, self.distrust),
                false => (self.distrust, (self.distrust * 2).min(MAX_DISTRUST)),
            };
            self.link = speed;
            self.link_assumed = false;
        } else if waited {
            self.link += (speed - self.link) * LINK_WEIGHT;
        } else {
            self.until_growth = self.until_growth.saturating_sub(1);
            if self.until_growth == 0 {
                self.link = (self.link * LINK_GROWTH).min(MAX_LINK);
                self.until_growth = GROWTH_PATIENCE;
                self.link_assumed = true;
            }
            if speed > self.link {
                (self.link, self.link_assumed) = (speed, true);
            }
        }
        if waited {
            self.link_is_wide = self.link > WIDE_LINK;
        }
        self.decide();
    }

    /// Says that the sender can make a burst, until [`CodecChooser::observe_burst`]. Returns whether one is wanted, because
    /// pages would otherwise go raw on a guess about the link.
    pub fn offer_burst(&mut self) -> bool {
        self.may_burst = true;
        self.decide();
        self.awaits_burst
    }

    /// Records that the link took a burst at this rate, bytes per second; `None` if the sender makes none.
    pub fn observe_burst(&mut self, rate: Option<f64>) {
        (self.may_burst, self.awaits_burst) = (false, false);
        if let Some(rate) = rate {
            self.link_is_wide = rate > WIDE_LINK;
            if !self.link_is_wide {
                (self.link, self.link_assumed) = (rate.min(NARROW_LINK), false);
                self.until_growth = self.distrust;
                self.distrust = (self.distrust * 2).min(MAX_DISTRUST);
            }
        }
        self.decide();
    }

    /// Records that all streams together sent `bytes` in the `took` since their round began.
    pub fn observe_together(&mut self, bytes: u64, took: Duration) {
        if bytes >= MEASURED_BYTES && !took.is_zero() {
            self.together = Some(bytes as f64 / took.as_secs_f64());
            self.until_known = 0;
        }
        if !self.link_is_narrow() {
            // Here a wrong assumption costs little, and compressing for too long much.
            self.until_growth = self.until_growth.min(GROWTH_PATIENCE);
        }
    }

    /// Records that this stream moved `bytes` bytes of pages with content within `took`, which includes
    /// encoding them and writing them to the link.
    pub fn observe_moved(&mut self, bytes: u64, took: Duration) {
        if bytes >= COMPARED_BYTES && !self.link_is_narrow() {
            self.comparison.observe(bytes, took);
            self.decide();
        }
    }

    /// Guest bytes per second that this codec is predicted to move.
    #[must_use]
    pub fn predicted_bytes_per_second(&self, codec: Codec) -> f64 {
        let Codec::Zstd(level) = codec else {
            // Buffers let single writes look faster than all streams together are.
            let is_inflated = self.link_is_narrow() && self.link <= WIDE_LINK;
            return if is_inflated {
                self.link.min(NARROW_LINK)
            } else {
                self.link
            };
        };
        let Some(at) = index_of(level) else {
            return 0.0;
        };
        let (_, speed, ratio) = LEVELS[at];
        of_loop(speed * self.speed.at(at)).min(self.link / (ratio * self.ratio.at(at)))
    }

    fn decide(&mut self) {
        self.current = match self.compression {
            Compression::Off => Codec::Raw,
            Compression::Level(level) => Codec::Zstd(level.clamp(LOWEST_LEVEL, HIGHEST_LEVEL)),
            Compression::Auto if self.until_known > 0 || self.awaits_burst => {
                Codec::Zstd(USUAL_LEVEL)
            }
            Compression::Auto => {
                let (mut best, mut gain) = (self.current, MIN_GAIN);
                let now = self.predicted_bytes_per_second(self.current);
                let others = LEVELS.iter().map(|&(level, ..)| level);
                let others = others.filter(|&level| level >= USUAL_LEVEL || !self.link_is_narrow());
                let others = others.map(Codec::Zstd);
                for codec in others.chain([Codec::Raw]) {
                    let codec_gain = self.predicted_bytes_per_second(codec) / now;
                    if codec_gain > gain {
                        (best, gain) = (codec, codec_gain);
                    }
                }
                // A codec barely faster than raw is not worth its CPU time, which the guest may
                // need.
                let raw = self.predicted_bytes_per_second(Codec::Raw);
                if self.predicted_bytes_per_second(best) < raw * MIN_GAIN
                    || !self.link_is_narrow() && self.comparison.wants_raw()
                {
                    best = Codec::Raw;
                }
                let is_guess = self.link_assumed && self.link > WIDE_LINK && self.link_is_narrow();
                if best == Codec::Raw && is_guess && self.may_burst {
                    (best, self.awaits_burst) = (Codec::Zstd(USUAL_LEVEL), true);
                }
                if best != self.current {
                    self.try_blocks = FIRST_TRY_BLOCKS;
                    self.blocks_to_try = FIRST_TRY_BLOCKS;
                }
                best
            }
        };
    }
}

/// Guest bytes a second of a loop that compresses at `speed`.
fn of_loop(speed: f64) -> f64 {
    1.0 / (1.0 / speed + 1.0 / OTHER_WORK)
}

fn index_of(level: i8) -> Option<usize> {
    LEVELS.iter().position(|&(known, ..)| known == level)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: u64 = 256 << 10;

    /// Simulates a machine whose levels are `speed` times as fast as the typical ones, with content
    /// that compresses to `ratio` times the typical ratio. Sends blocks over a link until the
    /// choice settles, and returns the guest bytes per second that the last blocks reached.
    fn run(chooser: &mut CodecChooser, link: f64, speed: f64, ratio: f64) -> f64 {
        let mut moved = (0.0, 0.0);
        for block in 0..4000 {
            let codec = chooser.next_block();
            let (compress_seconds, bytes_out) = match codec {
                Codec::Raw => (0.0, BLOCK as f64),
                Codec::Zstd(level) => {
                    let (_, typical_speed, typical_ratio) = LEVELS[index_of(level).unwrap()];
                    let seconds = BLOCK as f64 / (typical_speed * speed);
                    let bytes_out = BLOCK as f64 * (typical_ratio * ratio).min(1.0);
                    let took = Duration::from_secs_f64(seconds);
                    chooser.observe_compress(level, BLOCK, bytes_out as u64, took);
                    (seconds + BLOCK as f64 / OTHER_WORK, bytes_out)
                }
            };
            let link_seconds = bytes_out / link;
            let seconds = link_seconds.max(compress_seconds);
            let waited = link_seconds >= compress_seconds;
            chooser.observe_link(bytes_out as u64, Duration::from_secs_f64(seconds), waited);
            if block >= 2000 {
                moved = (moved.0 + BLOCK as f64, moved.1 + seconds);
            }
        }
        moved.0 / moved.1
    }

    fn best_possible(link: f64, speed: f64, ratio: f64) -> f64 {
        LEVELS.iter().fold(link, |best, &(_, s, r)| {
            best.max(of_loop(s * speed).min(link / (r * ratio).min(1.0)))
        })
    }

    #[test]
    fn whatever_the_link_and_the_machine_it_comes_close_to_the_best_codec() {
        for link in [10e6, 125e6, 400e6, 1.25e9, 3e9, 12e9] {
            for speed in [0.1, 0.5, 1.0, 3.0] {
                for ratio in [0.2, 1.0, 1.6, 3.0] {
                    let mut chooser = CodecChooser::new(Compression::Auto);
                    let reached = run(&mut chooser, link, speed, ratio);
                    let best = best_possible(link, speed, ratio);
                    assert!(
                        reached >= 0.85 * best && reached >= 0.95 * link,
                        "link {link} speed {speed} ratio {ratio}: {reached} of {best}, {chooser:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_link_that_turns_fast_is_noticed_although_the_codec_is_slow() {
        let mut chooser = CodecChooser::new(Compression::Auto);
        run(&mut chooser, 10e6, 1.0, 1.0);
        assert_eq!(chooser.current(), Codec::Zstd(3));
        run(&mut chooser, 12e9, 1.0, 1.0);
        assert_eq!(chooser.current(), Codec::Raw);
        run(&mut chooser, 10e6, 1.0, 1.0);
        assert_eq!(chooser.current(), Codec::Zstd(3));
    }

    #[test]
    fn raw_is_chosen_where_compressing_takes_the_processor_from_sending() {
        // One of four streams that share a fast link. Each byte on the wire takes a nanosecond of the
        // processor, a compressed one three more, and writing always waits for the processor.
        let moved = |bytes_per_second: f64| {
            let mut chooser = CodecChooser::new(Compression::Auto).sharing(4);
            let mut raw = 0;
            for _ in 0..500 {
                let guest_bytes = 8 * BLOCK;
                let is_raw = chooser.current() == Codec::Raw;
                raw += u32::from(is_raw);
                let (encoding, ratio) = if is_raw { (0.0, 1.0) } else { (3e-9, 0.45) };
                let wire_bytes = guest_bytes as f64 * ratio;
                let sending = (1e-9_f64).max(1.0 / bytes_per_second) * 4.0;
                let seconds = guest_bytes as f64 * encoding + wire_bytes * sending;
                let took = Duration::from_secs_f64(seconds);
                chooser.observe_link(wire_bytes as u64, took, true);
                let together = 4 * wire_bytes as u64;
                chooser.observe_together(together * 100, took * 100);
                chooser.observe_moved(guest_bytes, took);
            }
            raw
        };
        assert!(moved(12e9) > 400);
        assert!(moved(400e6) < 100);
        assert_eq!(moved(100e6), 0);
    }

    #[test]
    fn a_link_counts_as_slow_until_all_streams_together_were_fast() {
        let mut chooser = CodecChooser::new(Compression::Auto).sharing(4);
        let second = Duration::from_secs(1);
        chooser.observe_together(MEASURED_BYTES - 1, second / 1000);
        assert!(chooser.link_is_slow(), "not measured");
        for (rate, is_slow) in [(1_250_000_000, false), (125_000_000, true)] {
            chooser.observe_together(rate, second);
            assert_eq!(chooser.link_is_slow(), is_slow, "{rate}");
        }
    }

    #[test]
    fn the_same_observations_make_the_same_choices() {
        let choices = || {
            let mut chooser = CodecChooser::new(Compression::Auto);
            chooser.observe_link(1 << 20, Duration::from_millis(9), true);
            (0..500).map(|_| chooser.next_block()).collect::<Vec<_>>()
        };
        assert_eq!(choices(), choices());
        let tries = choices()
            .iter()
            .filter(|&&codec| codec != choices()[0])
            .count();
        assert!((1..10).contains(&tries), "{tries} tries in 500 blocks");
    }

    #[test]
    fn nothing_goes_raw_before_the_link_is_known() {
        let moment = Duration::from_micros(20);
        for streams in [0, 1, 4] {
            let mut chooser = CodecChooser::new(Compression::Auto).sharing(streams);
            // Memory begins with zeros, which take a few bytes for each write.
            for _ in 0..1_000_000 {
                chooser.observe_link(40, moment, false);
            }
            for _ in 1..UNKNOWN_BYTES / BLOCK {
                chooser.observe_link(BLOCK, moment, false);
                assert!(matches!(chooser.current(), Codec::Zstd(_)));
            }
            chooser.observe_link(BLOCK, moment, false);
            assert_eq!(chooser.current(), Codec::Raw);
        }
    }

    #[test]
    fn a_burst_and_no_raw_page_tells_a_narrow_link_from_a_fast_one() {
        for (link, is_raw) in [(240e6, false), (1.2e9, true)] {
            let mut chooser = CodecChooser::new(Compression::Auto);
            let (mut bursts, mut raw) = (0, 0);
            for _ in 0..1000 {
                if chooser.offer_burst() {
                    assert_eq!(chooser.current(), Codec::Zstd(USUAL_LEVEL));
                    chooser.observe_burst(Some(link));
                    bursts += 1;
                }
                raw += u32::from(chooser.current() == Codec::Raw);
                // Compressing leaves 100 MB/s, for which no write waits.
                chooser.observe_link(400_000, Duration::from_millis(4), false);
            }
            assert!((1..=6).contains(&bursts), "{bursts} at {link}");
            assert!(if is_raw { raw > 950 } else { raw == 0 }, "{raw} at {link}");
        }
    }

    #[test]
    fn the_users_choice_stands() {
        for (compression, codec) in [
            (Compression::Off, Codec::Raw),
            (Compression::Level(1), Codec::Zstd(1)),
            (Compression::Level(19), Codec::Zstd(3)),
        ] {
            let mut chooser = CodecChooser::new(compression);
            run(&mut chooser, 125e6, 1.0, 3.0);
            assert!(
                (0..5000).all(|_| chooser.next_block() == codec),
                "{compression:?}"
            );
        }
    }

    #[test]
    fn observations_of_nothing_change_nothing() {
        let mut chooser = CodecChooser::new(Compression::Auto);
        chooser.observe_compress(1, 0, 0, Duration::ZERO);
        chooser.observe_compress(99, 1, 1, Duration::from_secs(1));
        chooser.observe_link(0, Duration::from_secs(1), true);
        chooser.observe_link(1, Duration::ZERO, true);
        assert_eq!(chooser.predicted_bytes_per_second(Codec::Raw), ASSUMED_LINK);
    }
}
