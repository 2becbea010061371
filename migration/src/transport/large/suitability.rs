//! Judges whether a path suits large packets. Pure.

use std::time::Duration;

use super::{MIN_WINDOW, PACKET_BYTES};

/// One lost fragment wastes a whole packet. A path may lose this many bytes at once, and one in [`LOSS_SHARE`] over time.
const LOSS_ALLOWANCE: u64 = 32 * PACKET_BYTES as u64;
const LOSS_SHARE: u64 = 50;
/// One overflow of a buffer loses many packets of any size, so it counts for at most this many bytes.
const LOSS_EVENT: u64 = 2 * PACKET_BYTES as u64;
/// The first packets say nothing about speed: a traffic shaper lets a burst through.
const IGNORED_PACKETS: u32 = 8;
/// A path is slow if none of this many packets was delayed by less than [`SLOW`]. The smallest window would then be a long queue
/// in front of the pages that a vCPU waits for.
const JUDGED_PACKETS: u32 = 128;
const SLOW: Duration = Duration::from_millis(4);

/// Packets are sent one at a time until this many have taken less than [`VERY_SLOW`]: on a very slow path, several would delay the
/// keep-alives of the other connections for too long. The path is rejected if [`MAX_FAILURES`] are late or lost before that.
const TRIAL_PACKETS: u32 = 2;
const VERY_SLOW: Duration = Duration::from_millis(35);
const MAX_FAILURES: u32 = 3;

/// What acknowledgements and losses have shown about a path.
#[derive(Clone, Debug, Default)]
pub(in crate::transport) struct Suitability {
    excess_loss: u64,
    packets: u32,
    is_fast: bool,
    passed: u32,
    failed: u32,
}

impl Suitability {
    /// Records a packet that took `delay` longer than the shortest round trip.
    pub(in crate::transport) fn acknowledged(&mut self, bytes: u64, delay: Duration) {
        self.excess_loss = self.excess_loss.saturating_sub(bytes / LOSS_SHARE);
        if bytes > u64::from(PACKET_BYTES / 2) {
            self.record_trial(delay < VERY_SLOW);
            self.packets = self.packets.saturating_add(1);
            self.is_fast |= self.packets > IGNORED_PACKETS && delay < SLOW;
        }
    }

    pub(in crate::transport) fn lost(&mut self, bytes: u64) {
        self.record_trial(false);
        self.excess_loss += bytes.min(LOSS_EVENT);
    }

    fn record_trial(&mut self, passed: bool) {
        if self.passed < TRIAL_PACKETS {
            self.passed += u32::from(passed);
            self.failed = self.failed.saturating_add((!passed).into());
        }
    }

    /// The congestion window, if congestion control alone would allow `window` bytes.
    pub(in crate::transport) fn window(&self, window: u64) -> u64 {
        match self.passed < TRIAL_PACKETS {
            true => u64::from(PACKET_BYTES) * 3 / 2,
            false => window.max(MIN_WINDOW),
        }
    }

    /// Why the path is unsuitable, if it is.
    pub(in crate::transport) fn objection(&self) -> Option<&'static str> {
        if self.excess_loss > LOSS_ALLOWANCE {
            return Some("the path loses packets");
        }
        (self.failed >= MAX_FAILURES || !self.is_fast && self.packets >= JUDGED_PACKETS)
            .then_some("the path is slow")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(loses_one_in: u32, delay_ms: impl Fn(u32) -> u64) -> Option<&'static str> {
        let mut path = Suitability::default();
        (1..10_000).find_map(|packet| {
            match packet % loses_one_in {
                0 => path.lost(PACKET_BYTES.into()),
                _ => {
                    path.acknowledged(PACKET_BYTES.into(), Duration::from_millis(delay_ms(packet)));
                }
            }
            path.objection()
        })
    }

    #[test]
    fn rare_loss_and_a_busy_target_are_tolerated() {
        assert_eq!(judge(100, |packet| if packet == 50 { 1 } else { 30 }), None);
    }

    #[test]
    fn a_very_slow_path_gets_three_packets_one_at_a_time() {
        let mut path = Suitability::default();
        for _ in 0..3 {
            assert!(
                path.objection().is_none() && path.window(1 << 20) < 2 * u64::from(PACKET_BYTES)
            );
            path.acknowledged(PACKET_BYTES.into(), Duration::from_millis(50));
        }
        assert_eq!(path.objection(), Some("the path is slow"));
    }

    #[test]
    fn steady_loss_and_slow_paths_are_not() {
        assert_eq!(judge(20, |_| 1), Some("the path loses packets"));
        assert_eq!(
            judge(1000, |packet| if packet < 4 { 0 } else { 10 }),
            Some("the path is slow")
        );
    }
}
