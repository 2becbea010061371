//! A lower bound for the congestion window, which keeps a long path busy despite random loss (MIG-105). Pure.
//!
//! Cubic takes every loss for congestion. With a round trip of 20 ms and 0.1% loss it reaches about 3 MB/s on any link. The floor
//! follows delay instead: it rises while the path has almost no queue, and falls when it has one. So it claims idle capacity,
//! and leaves a contested link to Cubic, as Compound TCP does. A very small buffer overflows before it causes delay, so heavy loss
//! lowers the floor too.

use std::time::{Duration, Instant};

/// Shorter paths have no floor: Cubic recovers quickly there, and their queues are too short to measure.
pub(super) const LONG_PATH: Duration = Duration::from_millis(2);
/// The floor aims at a queue of one part in this many of the round trip, and grows by at most that part in a round.
const PARTS: u32 = 8;
/// A large packet and the timers of both hosts cause less delay than this without any queue.
const MIN_QUEUE: Duration = Duration::from_millis(2);
/// Below the 5 ms at which active queue management usually starts to drop packets.
const MAX_QUEUE: Duration = Duration::from_millis(4);
/// Loss is heavy if it exceeds one byte in this many by more than [`LOSS_ALLOWANCE`] packets.
const LOSS_SHARE: u64 = 50;
const LOSS_ALLOWANCE: u64 = 8;
/// Delay counts as a queue once it has lasted this many round trips. A host that waits for a CPU causes shorter delays.
pub(super) const LATE_ROUNDS: u32 = 3;
/// A round of fewer bytes can be late because of one delayed acknowledgement.
const FEW_BYTES: u64 = 64 << 10;
/// What remains after congestion, as in Cubic.
const BACKOFF: f64 = 0.7;
/// The most rounds without growth after congestion. The pause doubles each time, until twice this many pass without congestion.
const MAX_PAUSE: u32 = 64;

/// The acknowledgements of one round trip.
#[derive(Clone, Copy, Debug)]
struct Round {
    began: Instant,
    bytes: u64,
    shortest: Duration,
}

/// The least congestion window of a connection.
#[derive(Clone, Debug, Default)]
pub(super) struct Floor {
    bytes: u64,
    round: Option<Round>,
    /// Until the path was full once, the floor doubles in each round.
    was_full: bool,
    excess_loss: u64,
    backed_off: Option<Instant>,
    late_rounds: u32,
    calm_rounds: u32,
    pause_rounds: u32,
}

impl Floor {
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Records an acknowledged packet. `empty` is the shortest round trip so far.
    pub(super) fn acknowledged(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        empty: Duration,
    ) {
        if empty < LONG_PATH {
            self.bytes = 0;
            return;
        }
        self.excess_loss = self.excess_loss.saturating_sub(bytes / LOSS_SHARE);
        let shortest = now.saturating_duration_since(sent);
        if let Some(round) = self.round.take_if(|round| sent >= round.began) {
            self.adjust(round, empty);
        }
        let round = self.round.get_or_insert(Round {
            began: now,
            bytes: 0,
            shortest,
        });
        round.bytes += bytes;
        round.shortest = round.shortest.min(shortest);
        if !self.was_full && self.late_rounds == 0 {
            self.bytes = self.bytes.max(2 * round.bytes);
        }
    }

    fn adjust(&mut self, round: Round, empty: Duration) {
        self.calm_rounds = self.calm_rounds.saturating_add(1);
        let allowed = (empty / PARTS).clamp(MIN_QUEUE, MAX_QUEUE);
        let queue = round.shortest.saturating_sub(empty);
        self.late_rounds = match queue > allowed {
            true => self.late_rounds.saturating_add(1),
            false => 0,
        };
        if self.late_rounds >= LATE_ROUNDS {
            self.was_full |= round.bytes > FEW_BYTES;
            let fitting = scale(
                round.bytes,
                (empty + allowed).div_duration_f64(round.shortest),
            );
            self.bytes = fitting.clamp(scale(self.bytes, BACKOFF), self.bytes);
        } else if self.late_rounds == 0 && self.calm_rounds > self.pause_rounds {
            let growth = (1.0 - queue.div_duration_f64(allowed)) / f64::from(PARTS);
            // Only a window that is in use grows. A busy host misses timers for pacing, and so uses only a part.
            let used = 2 * round.bytes;
            let grown = scale(self.bytes.max(round.bytes), 1.0 + growth);
            self.bytes = self.bytes.max(grown.min(used));
        }
    }

    /// Records the loss of `bytes` in packets of `packet_bytes`, the last of which was sent at `sent`.
    pub(super) fn lost(&mut self, now: Instant, sent: Instant, bytes: u64, packet_bytes: u64) {
        if self.backed_off.is_some_and(|at| sent <= at) {
            return;
        }
        self.excess_loss += bytes;
        // No bytes are lost if a router marked the packet (ECN), which is never random.
        if bytes > 0 && self.excess_loss <= LOSS_ALLOWANCE * packet_bytes {
            return;
        }
        *self = Self {
            bytes: scale(self.bytes, BACKOFF),
            was_full: true,
            backed_off: Some(now),
            pause_rounds: match self.calm_rounds > 2 * MAX_PAUSE {
                true => 2,
                false => (self.pause_rounds * 2).clamp(2, MAX_PAUSE),
            },
            ..Self::default()
        };
    }
}

fn scale(bytes: u64, factor: f64) -> u64 {
    (bytes as f64 * factor) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::Tuning;

    const PACKET: u64 = 1500;
    const EMPTY: Duration = Duration::from_millis(20);
    /// The packets that the path holds without a queue.
    const FULL: u64 = 400;

    /// The floor in packets, in each of 200 rounds. From round 50 on, other traffic adds a queue of `others`.
    fn run(empty: Duration, loses_one_in: u64, buffer: u64, others: Duration) -> Vec<u64> {
        let (mut floor, mut now, mut count) = (Floor::default(), Instant::now(), 0_u64);
        let round = |round| {
            let (sent, window) = (
                now + Duration::from_nanos(1),
                (floor.bytes() / PACKET).max(10),
            );
            now += empty * window.clamp(FULL, FULL + buffer) as u32 / FULL as u32;
            now += others * u32::from(round >= 50);
            for packet in 0..window {
                count += 1;
                match count.is_multiple_of(loses_one_in) || packet >= FULL + buffer {
                    true => floor.lost(now, sent, PACKET, PACKET),
                    false => floor.acknowledged(now, sent, PACKET, empty),
                }
            }
            floor.bytes() / PACKET
        };
        (0..200).map(round).collect()
    }

    #[test]
    fn random_loss_leaves_the_link_full_and_the_queue_short() {
        for loses_one_in in [100, 1000] {
            let floors = run(EMPTY, loses_one_in, FULL, Duration::ZERO);
            assert!(
                floors[20..]
                    .iter()
                    .all(|floor| (FULL..FULL * 5 / 4).contains(floor)),
                "{floors:?}"
            );
        }
    }

    #[test]
    fn a_contested_link_heavy_loss_and_a_short_path_are_left_to_cubic() {
        for floors in [
            run(EMPTY, 1000, FULL, EMPTY / 4),
            run(EMPTY, 20, FULL, Duration::ZERO),
            run(LONG_PATH / 2, 1000, FULL, Duration::ZERO),
        ] {
            assert!(floors[199] <= 10, "{floors:?}");
        }
    }

    #[test]
    fn a_small_buffer_rarely_overflows() {
        let floors = run(EMPTY, u64::MAX, 4, Duration::ZERO);
        let overflows = floors[100..].iter().filter(|&&floor| floor > FULL + 4);
        assert!(
            overflows.count() <= 5 && floors[199] > FULL / 2,
            "{floors:?}"
        );
    }

    #[test]
    fn a_congestion_mark_lowers_the_floor_once_in_a_round_trip() {
        let (mut floor, sent) = (Floor::default(), Instant::now());
        floor.acknowledged(sent + EMPTY, sent, 500, EMPTY);
        (0..3).for_each(|_| floor.lost(sent + EMPTY, sent, 0, PACKET));
        assert_eq!(floor.bytes(), 700);
    }

    #[test]
    fn only_a_long_path_gets_wider_windows_and_their_sum_is_bounded() {
        let mib = |round_trip, streams| {
            Some(
                Tuning::default()
                    .widened(round_trip, streams)?
                    .stream_window_bytes
                    >> 20,
            )
        };
        assert_eq!(mib(LONG_PATH / 2, 4), None);
        assert_eq!(
            [1, 4, 16].map(|streams| mib(EMPTY, streams)),
            [8, 8, 2].map(Some)
        );
    }
}
