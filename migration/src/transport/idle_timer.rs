//! QUIC timers for connections that are idle for most of their life.
//!
//! Tokio's timer wheel wakes its thread up to three times for a deadline that is seconds away, and once more for each deadline
//! that was postponed. A timerfd wakes it once.

use std::io;
use std::net::UdpSocket;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Sleep, sleep_until};

/// A busy connection changes its deadline with every packet, which must not cost a system call.
const REARM_INTERVAL: Duration = Duration::from_secs(1);

/// Tokio, with timerfds for keep-alives.
#[derive(Clone, Copy, Debug)]
pub(super) struct IdleRuntime {
    /// Deadlines that are further away are keep-alives.
    pub(super) distant: Duration,
    /// They expire at the next multiple of this on the host's clock, so that processes wake together. Zero for no delay.
    pub(super) slack: Duration,
}

impl Runtime for IdleRuntime {
    #[expect(deprecated, reason = "the descriptor is owned, and never replaced")]
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let created = timerfd_create(
            TimerfdClockId::Monotonic,
            TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK,
        );
        match created
            .map_err(io::Error::from)
            .and_then(|fd| AsyncFd::with_interest(fd, Interest::READABLE))
        {
            Ok(timerfd) => Box::pin(IdleTimer {
                settings: *self,
                deadline,
                sleep: Some(Box::pin(sleep_until(deadline.into()))),
                timerfd,
                rearm_at: Instant::now(),
            }),
            Err(error) => {
                tracing::debug!(%error, "cannot create a timerfd; an idle connection wakes more often");
                TokioRuntime.new_timer(deadline)
            }
        }
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }
}

#[derive(Debug)]
struct IdleTimer {
    settings: IdleRuntime,
    deadline: Instant,
    /// `None` while `timerfd` has the deadline.
    sleep: Option<Pin<Box<Sleep>>>,
    timerfd: AsyncFd<OwnedFd>,
    rearm_at: Instant,
}

impl IdleTimer {
    fn arm(&self, left: Duration) -> Option<()> {
        let at = Duration::try_from(clock_gettime(ClockId::Monotonic)).ok()? + left;
        let at = at
            .as_nanos()
            .next_multiple_of(self.settings.slack.as_nanos().max(1));
        let time = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Duration::from_nanos_u128(at).try_into().ok()?,
        };
        timerfd_settime(&self.timerfd, TimerfdTimerFlags::ABSTIME, &time)
            .ok()
            .map(drop)
    }
}

impl AsyncTimer for IdleTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        let now = Instant::now();
        let left = deadline.saturating_duration_since(now);
        self.deadline = deadline;
        if left > self.settings.distant && now >= self.rearm_at && self.arm(left).is_some() {
            self.sleep = None;
            self.rearm_at = now + REARM_INTERVAL;
        } else if let Some(sleep) = &mut self.sleep {
            Sleep::reset(sleep.as_mut(), deadline.into());
        } else {
            self.sleep = Some(Box::pin(sleep_until(deadline.into())));
        }
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if let Some(sleep) = &mut self.sleep {
            return Future::poll(sleep.as_mut(), context);
        }
        // The readiness may stem from an earlier deadline, so only the clock counts.
        while Instant::now() < self.deadline {
            match ready!(self.timerfd.poll_read_ready(context)) {
                Ok(mut readiness) => readiness.clear_ready(),
                // The runtime is shutting down, and drops this task.
                Err(_) => return Poll::Pending,
            }
        }
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn the_latest_deadline_expires_and_never_early() {
        let ms = Duration::from_millis;
        let runtime = IdleRuntime {
            distant: ms(10),
            slack: ms(7),
        };
        for deadlines in [[1, 30], [3_600_000, 1], [3_600_000, 30], [20, 60]] {
            let now = Instant::now();
            let mut timer = runtime.new_timer(now);
            for after in deadlines {
                timer.as_mut().reset(now + ms(after));
            }
            tokio::select! {
                biased;
                () = tokio::time::sleep(ms(60_000)) => panic!("{deadlines:?} did not expire"),
                () = poll_fn(|context| timer.as_mut().poll(context)) => {}
            }
            assert!(now.elapsed() >= ms(deadlines[1]));
        }
    }
}
