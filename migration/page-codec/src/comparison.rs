//! Compares how fast guest bytes really move when they are compressed and when they are not.
//!
//! The chooser's prediction takes processors for granted. Where they are the limit, because the link is
//! fast or the guest needs them, compressing takes time from sending, and a link that waits for the
//! processor looks slow. So some pieces in a row are sent the other way now and then, and the faster
//! way is kept. While that does not change, they become rarer.
//!
//! Pure and deterministic, as the chooser.

use std::time::Duration;

/// Pieces in a row that are sent the other way. The first is not counted: what was written before it
/// still waits in QUIC's buffer.
const TRIED_PIECES: u32 = 4;
/// Pieces between two comparisons: at first, and at most.
const FIRST_PATIENCE: u32 = 8;
const MAX_PATIENCE: u32 = 256;
/// The weight of a new piece in the rate of the current way.
const WEIGHT: f64 = 0.25;
/// The factor by which compressing must be faster: it takes processor time that the guest may need.
const MIN_GAIN: f64 = 1.05;

/// A way of sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Compressed,
    Raw,
}

impl Way {
    const fn other(self) -> Self {
        match self {
            Self::Compressed => Self::Raw,
            Self::Raw => Self::Compressed,
        }
    }
}

/// The ways of sending of one stream, and how fast they are.
#[derive(Clone, Debug)]
pub(super) struct Comparison {
    way: Way,
    /// Guest bytes a second of `way`; `None` until measured.
    rate: Option<f64>,
    until_try: u32,
    patience: u32,
    /// Pieces, guest bytes and seconds of the other way, while it is tried.
    tried: Option<(u32, f64, f64)>,
}

impl Comparison {
    /// Compressing is the faster way until measured.
    pub(super) const fn new() -> Self {
        Self {
            way: Way::Compressed,
            rate: None,
            until_try: FIRST_PATIENCE,
            patience: FIRST_PATIENCE,
            tried: None,
        }
    }

    /// Whether the next piece is to be sent raw, even if compressing is predicted to be faster.
    pub(super) fn wants_raw(&self) -> bool {
        let now = match self.tried {
            Some(_) => self.way.other(),
            None => self.way,
        };
        now == Way::Raw
    }

    /// Records that a piece of `bytes` guest bytes, which was sent as [`Comparison::wants_raw`] said, took
    /// `seconds`.
    pub(super) fn observe(&mut self, bytes: u64, took: Duration) {
        if took.is_zero() {
            return;
        }
        let (bytes, seconds) = (bytes as f64, took.as_secs_f64());
        let Some((pieces, sum, time)) = self.tried else {
            let rate = bytes / seconds;
            let before = self.rate.unwrap_or(rate);
            self.rate = Some(before + (rate - before) * WEIGHT);
            self.until_try = self.until_try.saturating_sub(1);
            if self.until_try == 0 {
                self.tried = Some((0, 0.0, 0.0));
            }
            return;
        };
        let counted = if pieces == 0 {
            (0.0, 0.0)
        } else {
            (bytes, seconds)
        };
        let (pieces, sum, time) = (pieces + 1, sum + counted.0, time + counted.1);
        if pieces < TRIED_PIECES {
            self.tried = Some((pieces, sum, time));
            return;
        }
        self.tried = None;
        let (now, other) = (self.rate.unwrap_or(0.0), sum / time);
        let other_is_better = match self.way {
            Way::Compressed => other * MIN_GAIN > now,
            Way::Raw => other > now * MIN_GAIN,
        };
        if other_is_better {
            self.way = self.way.other();
            self.rate = Some(other);
            self.patience = FIRST_PATIENCE;
        } else {
            self.patience = (self.patience * 2).min(MAX_PATIENCE);
        }
        self.until_try = self.patience;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: u64 = 2 << 20;

    /// Sends pieces that take these seconds compressed and raw; returns the part of them that went raw.
    fn run(comparison: &mut Comparison, pieces: u32, compressed: f64, raw: f64) -> f64 {
        let mut sent_raw = 0;
        for _ in 0..pieces {
            let is_raw = comparison.wants_raw();
            sent_raw += u32::from(is_raw);
            let seconds = if is_raw { raw } else { compressed };
            comparison.observe(PIECE, Duration::from_secs_f64(seconds));
        }
        f64::from(sent_raw) / f64::from(pieces)
    }

    #[test]
    fn the_faster_way_is_found_and_kept() {
        let mut comparison = Comparison::new();
        assert!(run(&mut comparison, 500, 0.010, 0.007) > 0.9);
        assert!(run(&mut comparison, 2000, 0.010, 0.020) < 0.2);
        assert!(run(&mut comparison, 2000, 0.010, 0.020) < 0.05);
        assert!(run(&mut comparison, 2000, 0.010, 0.005) > 0.8);
    }

    #[test]
    fn a_tie_spares_the_processor() {
        assert!(run(&mut Comparison::new(), 500, 0.010, 0.0102) > 0.9);
    }
}
