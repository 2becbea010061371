//! Stops the ticks of a [`Mirror`] that is idle, and restarts them with its next work (REP-26).

use std::time::{Duration, Instant};

use super::{Inner, Mirror, Start};
use crate::idle;

/// How recently a mirror has had work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    Working,
    SettledSince(Instant),
    /// The background thread sleeps, and the daemon may have stopped polling.
    Idle,
}

impl Mirror {
    /// Runs before each release of the lock, so that no caller can begin work unnoticed.
    pub(super) fn note_activity(&self, inner: &mut Inner) {
        if inner.activity != Activity::Working && !inner.is_settled() {
            self.begin_work(inner);
        }
    }

    /// Returns how long the background thread sleeps after a step that has asked for `pause`.
    pub(super) fn extend_pause(&self, pause: Duration) -> Duration {
        self.with(|inner, _| {
            match inner.activity {
                _ if pause.is_zero() || !inner.is_settled() => self.begin_work(inner),
                Activity::Working => inner.activity = Activity::SettledSince(Instant::now()),
                Activity::SettledSince(since) if since.elapsed() < idle::IDLE_AFTER => {}
                Activity::SettledSince(_) | Activity::Idle => {
                    inner.activity = Activity::Idle;
                    return idle::CHECK_INTERVAL;
                }
            }
            pause
        })
    }

    fn begin_work(&self, inner: &mut Inner) {
        if std::mem::replace(&mut inner.activity, Activity::Working) == Activity::Idle {
            self.wake();
            idle::notify();
        }
    }
}

impl Inner {
    /// Makes up for the missing ticks before work may begin. The idle time would otherwise count as a replica's delay.
    pub(super) fn tick_if_idle(&mut self, now: Duration) {
        if let (Activity::Idle, Some(writer)) = (self.activity, &mut self.writer) {
            writer.tick(now);
        }
    }

    fn is_settled(&self) -> bool {
        let is_settled = match &self.writer {
            Some(writer) => writer.is_settled() && writer.primary().watch.stalled_for().is_none(),
            None => matches!(self.start, Start::Server(_)) && self.own_terms().next().is_none(),
        };
        is_settled && self.failure.is_none() && !self.is_sealing
    }
}
