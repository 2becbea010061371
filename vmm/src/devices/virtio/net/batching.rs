//! Decides when the transmit worker pauses between batches, like a hardware NIC's adaptive interrupt moderation.
//!
//! A guest's TCP merges small writes only while an earlier segment is outstanding. If each frame is sent and
//! acknowledged immediately, each write costs a segment, a notification and two interrupts. A short pause lets the
//! segments grow. It only delays request-response traffic, so it stays on only while it raises the throughput.

use std::time::{Duration, Instant};

/// Batches per measurement.
const WINDOW: u32 = 16;
/// The pause, as a multiple of the shortest time to send a batch. This adapts it to the host's speed, but not to
/// preemptions of the worker.
const PAUSE_FACTOR: u32 = 16;
/// Only emulated hosts are slow enough to reach this.
const MAX_PAUSE: Duration = Duration::from_millis(10);
/// Smaller batches are acknowledgements or requests, and larger ones gain nothing.
const STREAM_BYTES: std::ops::Range<u64> = 512..32 << 10;
/// The throughput with pauses must be this many times higher.
const MIN_GAIN: f64 = 1.1;
/// Windows after which the throughput without pauses is measured again.
const TRIAL_WINDOWS: u32 = 64;
/// The most windows between two trials that fail.
const MAX_BACKOFF: u32 = 1024;

/// The batching state of one transmit queue.
#[derive(Default)]
pub(super) struct Batching {
    window: Window,
    trial: Option<Trial>,
    /// Windows until the next trial.
    wait: u32,
    backoff: u32,
}

#[derive(Default)]
struct Window {
    start: Option<Instant>,
    batches: u32,
    bytes: u64,
    shortest: Option<Duration>,
}

struct Trial {
    pause: Duration,
    /// Bytes per second without pauses.
    baseline: f64,
    windows: u32,
}

impl Batching {
    /// Records a batch that emptied the ring. Returns how long to pause, or `None` to wait for a notification.
    pub(super) fn after_batch(
        &mut self,
        bytes: u64,
        start: Instant,
        end: Instant,
    ) -> Option<Duration> {
        if bytes == 0 {
            return None;
        }
        let elapsed = end - *self.window.start.get_or_insert(start);
        self.window.batches += 1;
        self.window.bytes += bytes;
        let shortest = self.window.shortest.get_or_insert(Duration::MAX);
        *shortest = (end - start).min(*shortest);
        if self.window.batches == WINDOW {
            let window = std::mem::take(&mut self.window);
            self.evaluate(&window, elapsed);
        }
        let trial = self.trial.as_ref()?;
        STREAM_BYTES.contains(&bytes).then_some(trial.pause)
    }

    fn evaluate(&mut self, window: &Window, elapsed: Duration) {
        let rate = window.bytes as f64 / elapsed.as_secs_f64();
        match &mut self.trial {
            Some(trial) if rate >= trial.baseline * MIN_GAIN => {
                self.backoff /= 2;
                trial.windows += 1;
                self.trial.take_if(|trial| trial.windows == TRIAL_WINDOWS);
            }
            Some(_) => {
                self.trial = None;
                self.wait = self.backoff;
                self.backoff = (self.backoff * 2).clamp(1, MAX_BACKOFF);
            }
            None if self.wait > 0 => self.wait -= 1,
            None => {
                let pause = (window.shortest.unwrap_or_default() * PAUSE_FACTOR).min(MAX_PAUSE);
                let is_stream = STREAM_BYTES.contains(&(window.bytes / u64::from(WINDOW)));
                // This also rules out a pause of zero, which would disarm the timer.
                let is_dense = elapsed / WINDOW < pause;
                self.trial = (is_stream && is_dense).then_some(Trial {
                    pause,
                    baseline: rate,
                    windows: 0,
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The share of batches that are followed by a pause. A batch has `bytes[1]` after a pause, else `bytes[0]`.
    fn paused_share(gap_us: u64, bytes: [u64; 2]) -> f64 {
        let (mut batching, mut now) = (Batching::default(), Instant::now());
        let (mut pause, mut pauses) = (None::<Duration>, 0);
        for _ in 0..100_000 {
            let start = now + Duration::from_micros(gap_us).max(pause.unwrap_or_default());
            now = start + Duration::from_micros(10);
            pause = batching.after_batch(bytes[usize::from(pause.is_some())], start, now);
            pauses += u32::from(pause.is_some());
        }
        f64::from(pauses) / 100_000.0
    }

    #[test]
    fn only_a_stream_of_small_writes_is_batched() {
        assert!(paused_share(20, [1000, 16_000]) > 0.95);
        assert!(paused_share(20, [1000, 1000]) < 0.005, "request-response");
        assert_eq!(paused_share(20, [66, 1000]), 0.0, "acknowledgements");
        assert_eq!(paused_share(20, [65_000, 500_000]), 0.0, "full segments");
        assert_eq!(paused_share(1000, [1000, 16_000]), 0.0, "light traffic");
    }
}
