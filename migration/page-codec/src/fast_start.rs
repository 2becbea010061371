//! Sends raw pages from the start for as long as the link takes them faster than a thread can compress (MIG-78).
//!
//! On a fast link, compressing until the link has been measured takes as long as the rest of a small migration. Trying raw pages
//! first costs a slow link 2 to 3 MiB once. Unlike a remembered speed, it works the first time and is never out of date.
//!
//! Pure and deterministic: durations are passed in.

use std::time::Duration;

/// Guest bytes that are compressed first, so that a nearly empty VM is sent compressed on any link.
const LEAD_BYTES: u64 = 512 << 10;
/// About the guest bytes a second of a thread that compresses.
const COMPRESSING_RATE: f64 = 400e6;
/// How long the link may fall behind that rate: at first, and at most, however far ahead it has been.
const FIRST_CREDIT: Duration = Duration::from_millis(10);
const MAX_CREDIT: Duration = Duration::from_millis(200);
/// This much credit cannot come from QUIC's buffer alone.
const CONFIRMED: Duration = Duration::from_millis(24);

/// The state of the attempt.
#[derive(Clone, Copy, Debug)]
pub(super) enum FastStart {
    /// Begins after this many more guest bytes.
    Pending(u64),
    /// Ends when writes have waited this much longer than compressing would have taken.
    Raw(Duration),
    Ended,
}

impl FastStart {
    pub(super) const fn new() -> Self {
        Self::Pending(LEAD_BYTES)
    }

    pub(super) const fn sends_raw(self) -> bool {
        matches!(self, Self::Raw(_))
    }

    pub(super) fn link_is_fast(self) -> bool {
        matches!(self, Self::Raw(credit) if credit >= CONFIRMED)
    }

    /// Records that `guest_bytes` became `wire_bytes`, which `waited` for the link.
    pub(super) fn observe(&mut self, guest_bytes: u64, wire_bytes: u64, waited: Duration) {
        *self = match *self {
            Self::Pending(left) if left > guest_bytes => Self::Pending(left - guest_bytes),
            Self::Pending(_) => Self::Raw(FIRST_CREDIT),
            Self::Raw(_) if guest_bytes == 0 => return,
            Self::Raw(credit) => {
                let saved = Duration::from_secs_f64(wire_bytes as f64 / COMPRESSING_RATE);
                (credit + saved)
                    .min(MAX_CREDIT)
                    .checked_sub(waited)
                    .map_or(Self::Ended, Self::Raw)
            }
            Self::Ended => Self::Ended,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: u64 = 256 << 10;

    /// How many of 1,000 blocks go raw over a link of `rate` bytes a second.
    fn raw_blocks(start: &mut FastStart, rate: f64) -> usize {
        let send = |_: &u32| {
            let is_raw = start.sends_raw();
            start.observe(BLOCK, BLOCK, Duration::from_secs_f64(BLOCK as f64 / rate));
            is_raw
        };
        (0..1000).filter(send).count()
    }

    #[test]
    fn a_slow_link_gets_few_raw_blocks() {
        assert_eq!(raw_blocks(&mut FastStart::new(), 1.25e6), 1);
        assert_eq!(raw_blocks(&mut FastStart::new(), 125e6), 7);
    }

    #[test]
    fn a_fast_link_gets_raw_blocks_despite_a_stall_and_until_it_turns_slow() {
        let mut start = FastStart::new();
        assert_eq!(raw_blocks(&mut start, 1.25e9), 998);
        start.observe(BLOCK, BLOCK, Duration::from_millis(100));
        assert!(start.link_is_fast());
        assert!(raw_blocks(&mut start, 125e6) < 80);
    }
}
