//! A common schedule for the daemon's periodic checks, so that they share wakeups instead of drifting apart.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps until the next multiple of `interval`. That may be very soon, so do not use it to back off.
pub(crate) async fn next_poll(interval: Duration) {
    sleep_until(*ORIGIN + next_multiple(ORIGIN.elapsed(), interval)).await;
}

fn next_multiple(elapsed: Duration, interval: Duration) -> Duration {
    let step = interval.as_nanos();
    Duration::from_nanos_u128((elapsed.as_nanos() / step + 1) * step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_that_start_apart_wake_together() {
        let ms = Duration::from_millis;
        for (elapsed, interval) in [(800, 200), (999, 200), (503, 500), (0, 1000)] {
            assert_eq!(next_multiple(ms(elapsed), ms(interval)), ms(1000));
        }
    }
}
