//! Chooses the codec that moves the guest's bytes fastest, by measurement.
//!
//! The link carries bytes while others are compressed, so a zstd level moves `min(speed of the loop, link / ratio)`
//! guest bytes a second, and raw pages move at the speed of the link. The chooser takes the best of
//! these once the [`FastStart`] has ended (MIG-78). Over fast links a [`Comparison`] checks
//! the prediction, which takes processors for granted. Over narrow ones raw pages must be much faster: they
//! take several times the bytes from a link that others need too.
//!
//! Pure and deterministic: durations are passed in, no clock is read. What one level shows about
//! the content is assumed to hold for the others in proportion. Now and then a neighbour of the
//! current level is tried for one block, less and less often while that brings nothing.

use std::time::Duration;

use super::comparison::Comparison;
use super::fast_start::FastStart;
use super::link_estimate::LinkEstimate;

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

/// Guest bytes a second of what a loop does besides compressing: reading, digests, and sending the result.
const OTHER_WORK: f64 = 2.5e9;

/// The least guest bytes that are compared.
const COMPARED_BYTES: u64 = 1 << 20;

/// The factor by which another codec must be better to be chosen.
const MIN_GAIN: f64 = 1.05;

/// A level above the usual one saves a few percent, and must be this many times faster than the link needs: a busy CPU at either
/// end makes the link look slower than it is.
const HEADROOM: f64 = 2.0;
/// The factor by which raw pages must be faster on a narrow link, instead of content that shrinks below this ratio.
const NARROW_RAW_GAIN: f64 = 1.5;
const WORTHWHILE_RATIO: f64 = 0.8;

/// The blocks in a row after which raw pages must look better before a narrow link gets them. A few are often slow: their
/// content is hard, or their thread lost its processor. Raw pages show nothing of that, so the choice would outlast it.
const POOR_BLOCKS: u32 = 32;

/// Blocks between two tries of a neighbouring level: at first, and at most.
const FIRST_TRY_BLOCKS: u32 = 32;
const MAX_TRY_BLOCKS: u32 = 2048;

/// The most time that tries may take, as a part of all time.
const TRY_SHARE: f64 = 0.01;

/// The weight of a new measurement: for the content, and for the level itself.
const CONTENT_WEIGHT: f64 = 0.25;
const LEVEL_WEIGHT: f64 = 0.1;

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
    link: LinkEstimate,
    can_burst: bool,
    speed: Scale,
    ratio: Scale,
    current: Codec,
    blocks_to_try: u32,
    try_blocks: u32,
    try_up: bool,
    /// The last blocks in a row after which raw pages looked better for a narrow link.
    poor_blocks: u32,
    comparison: Comparison,
    fast_start: FastStart,
}

impl CodecChooser {
    /// A chooser without measurements.
    #[must_use]
    pub fn new(compression: Compression) -> Self {
        let mut chooser = Self {
            compression,
            link: LinkEstimate::new(1),
            can_burst: false,
            speed: Scale::NEUTRAL,
            ratio: Scale::NEUTRAL,
            current: Codec::Raw,
            blocks_to_try: FIRST_TRY_BLOCKS,
            try_blocks: FIRST_TRY_BLOCKS,
            try_up: false,
            poor_blocks: 0,
            comparison: Comparison::new(),
            fast_start: FastStart::new(),
        };
        chooser.decide();
        chooser
    }

    /// Makes this the chooser for one of `streams` streams that share the link: until measured,
    /// each is assumed to have an equal part of it.
    #[must_use]
    pub fn sharing(mut self, streams: usize) -> Self {
        self.link = LinkEstimate::new(streams);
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
        self.link.is_slow() && !self.fast_start.link_is_fast()
    }

    /// The codec for the next block; it may be a try.
    pub fn next_block(&mut self) -> Codec {
        if self.compression != Compression::Auto || self.fast_start.sends_raw() {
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
        self.poor_blocks = match self.is_poor_for_a_narrow_link() {
            true => self.poor_blocks.saturating_add(1),
            false => 0,
        };
        self.decide();
    }

    /// Records that this stream sent `bytes` within `took`. That time includes encoding them,
    /// because the link was busy with earlier bytes meanwhile. `waited` says whether the write had
    /// to wait for the link.
    pub fn observe_link(&mut self, bytes: u64, took: Duration, waited: bool) {
        if self.fast_start.sends_raw() && !self.fast_start.link_is_fast() {
            // So far QUIC's buffer took the pages, which says nothing about the link.
            return;
        }
        let is_raw = self.current == Codec::Raw;
        self.link.observe(bytes, took, waited, is_raw);
        self.decide();
    }

    /// Records one write for the fast start, which must react sooner than the estimate of the link.
    pub fn observe_write(&mut self, guest_bytes: u64, wire_bytes: u64, waited: Duration) {
        let was_raw = self.fast_start.sends_raw();
        self.fast_start.observe(guest_bytes, wire_bytes, waited);
        if was_raw && !self.fast_start.sends_raw() {
            self.link.ignore_next_write();
        }
        self.decide();
    }

    /// Says whether the sender measures the link by bursts. If so, no page goes raw on a guess about it.
    pub fn allow_bursts(&mut self, can_burst: bool) {
        self.can_burst = can_burst;
        self.decide();
    }

    /// Whether a burst is to show that the link is too fast for compressing.
    #[must_use]
    pub fn wants_burst(&self) -> bool {
        let compresses = self.compression == Compression::Auto && self.current != Codec::Raw;
        self.can_burst && compresses && self.link.wants_burst()
    }

    /// Records that a burst arrived at this rate, bytes per second.
    pub fn observe_burst(&mut self, rate: f64) {
        self.link.observe_burst(rate);
        self.decide();
    }

    /// Records that all streams together sent `bytes` in the `took` since their round began.
    pub fn observe_together(&mut self, bytes: u64, took: Duration) {
        self.link.observe_together(bytes, took);
    }

    /// Records that this stream moved `bytes` bytes of pages with content within `took`, which includes
    /// encoding them and writing them to the link.
    pub fn observe_moved(&mut self, bytes: u64, took: Duration) {
        if bytes >= COMPARED_BYTES && !self.link.is_narrow() && !self.fast_start.sends_raw() {
            self.comparison.observe(bytes, took);
            self.decide();
        }
    }

    /// Guest bytes per second that this codec is predicted to move.
    #[must_use]
    pub fn predicted_bytes_per_second(&self, codec: Codec) -> f64 {
        let Codec::Zstd(level) = codec else {
            return self.link.rate_of_raw(self.can_burst);
        };
        let Some(at) = index_of(level) else {
            return 0.0;
        };
        let (_, speed, ratio) = LEVELS[at];
        of_loop(speed * self.speed.at(at)).min(self.link.rate() / (ratio * self.ratio.at(at)))
    }

    fn decide(&mut self) {
        self.current = match self.compression {
            Compression::Off => Codec::Raw,
            Compression::Level(level) => Codec::Zstd(level.clamp(LOWEST_LEVEL, HIGHEST_LEVEL)),
            Compression::Auto if self.fast_start.sends_raw() => Codec::Raw,
            Compression::Auto if !self.link.is_known() => Codec::Zstd(USUAL_LEVEL),
            Compression::Auto => {
                let level = self.best_level();
                let best = match self.prefers_raw_to(level) {
                    true => Codec::Raw,
                    false => Codec::Zstd(level),
                };
                if best != self.current {
                    self.try_blocks = FIRST_TRY_BLOCKS;
                    self.blocks_to_try = FIRST_TRY_BLOCKS;
                }
                best
            }
        };
    }

    /// The level in use, unless another is better by [`MIN_GAIN`].
    fn best_level(&self) -> i8 {
        let speed = |level| {
            let predicted = self.predicted_bytes_per_second(Codec::Zstd(level));
            let higher = index_of(level).filter(|_| level > USUAL_LEVEL);
            higher.map_or(predicted, |at| {
                predicted.min(of_loop(LEVELS[at].1 * self.speed.at(at)) / HEADROOM)
            })
        };
        let mut best = match self.current {
            Codec::Zstd(level) => (level, speed(level) * MIN_GAIN),
            Codec::Raw => (USUAL_LEVEL, 0.0),
        };
        for (level, ..) in LEVELS {
            if (level >= USUAL_LEVEL || !self.link.is_narrow()) && speed(level) > best.1 {
                best = (level, speed(level));
            }
        }
        best.0
    }

    fn prefers_raw_to(&self, level: i8) -> bool {
        if self.link.is_narrow_for_raw(self.can_burst) {
            return self.poor_blocks >= POOR_BLOCKS && self.is_poor_for_a_narrow_link();
        }
        // A codec barely faster than raw is not worth its CPU time, which the guest may need.
        self.gain_over_raw(level) < MIN_GAIN
            || !self.link.is_narrow() && self.comparison.wants_raw()
    }

    fn is_poor_for_a_narrow_link(&self) -> bool {
        let level = self.best_level();
        let ratio = index_of(level).map_or(1.0, |at| LEVELS[at].2 * self.ratio.at(at));
        let least = match ratio < WORTHWHILE_RATIO {
            true => 1.0 / NARROW_RAW_GAIN,
            false => MIN_GAIN,
        };
        self.gain_over_raw(level) < least
    }

    fn gain_over_raw(&self, level: i8) -> f64 {
        self.predicted_bytes_per_second(Codec::Zstd(level))
            / self.predicted_bytes_per_second(Codec::Raw)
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
    use super::super::link_estimate::{ASSUMED_LINK, UNKNOWN_BYTES};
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

    /// Sends blocks over 1 Gb/s, each of which compresses at the given speed and ratio; returns how many went raw.
    fn raw_at_one_gigabit(blocks: impl Iterator<Item = (f64, f64)>) -> usize {
        const LINK: f64 = 120e6;
        let mut chooser = CodecChooser::new(Compression::Auto);
        chooser.allow_bursts(true);
        chooser.observe_burst(LINK);
        let is_raw = |&(speed, ratio): &(f64, f64)| {
            let codec = chooser.next_block();
            let (mut seconds, mut bytes) = (0.0, BLOCK as f64);
            if let Codec::Zstd(level) = codec {
                (seconds, bytes) = (bytes / speed, bytes * ratio);
                let took = Duration::from_secs_f64(seconds);
                chooser.observe_compress(level, BLOCK, bytes as u64, took);
            }
            let took = Duration::from_secs_f64(seconds.max(bytes / LINK));
            chooser.observe_link(bytes as u64, took, bytes / LINK > seconds);
            codec == Codec::Raw
        };
        blocks.filter(is_raw).count()
    }

    #[test]
    fn a_narrow_link_gets_raw_pages_only_if_they_are_much_faster_or_hardly_longer() {
        let steady = |speed, ratio| raw_at_one_gigabit(std::iter::repeat_n((speed, ratio), 1000));
        assert_eq!(steady(130e6, 0.4), 0, "as fast as the link");
        assert_eq!(steady(100e6, 0.4), 0, "a little slower");
        assert!(steady(50e6, 0.4) > 900, "much slower");
        assert!(steady(300e6, 0.99) > 900, "hardly shorter");
    }

    #[test]
    fn a_few_poor_blocks_do_not_make_a_narrow_link_raw() {
        for poor in [(30e6, 0.4), (200e6, 1.0)] {
            let blocks = (0..1000).map(|block| match block % 100 < 16 {
                true => poor,
                false => (200e6, 0.4),
            });
            assert_eq!(raw_at_one_gigabit(blocks), 0, "{poor:?}");
        }
    }

    #[test]
    fn blocks_that_were_too_slow_for_a_faster_link_do_not_count_for_a_narrower_one() {
        // The speed of zstd, whether 1 Gb/s is measured or 10 Gb/s assumed, and the link afterwards.
        for (speed, is_measured, link) in [(200e6, false, 120e6), (50e6, true, 10e6)] {
            let mut chooser = CodecChooser::new(Compression::Auto);
            if is_measured {
                chooser.observe_burst(120e6);
            }
            let took = Duration::from_secs_f64(BLOCK as f64 / speed);
            for _ in 0..100 {
                chooser.observe_compress(1, BLOCK, BLOCK / 3, took);
            }
            chooser.observe_burst(link);
            assert_ne!(chooser.current(), Codec::Raw, "{link}");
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
        for (link, is_raw) in [(120e6, false), (140e6, false), (200e6, true)] {
            let mut chooser = CodecChooser::new(Compression::Auto);
            chooser.allow_bursts(true);
            let (mut bursts, mut raw) = (0, 0);
            for _ in 0..1000 {
                if chooser.wants_burst() {
                    chooser.observe_burst(link);
                    bursts += 1;
                }
                raw += u32::from(chooser.current() == Codec::Raw);
                // Compressing leaves 100 MB/s, for which no write waits.
                chooser.observe_link(400_000, Duration::from_millis(4), false);
            }
            assert!((1..=8).contains(&bursts), "{bursts} at {link}");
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
