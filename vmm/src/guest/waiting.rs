//! Waits for a guest's events, and keeps its watchdog's time meanwhile.

use std::time::{Duration, Instant};

use super::event::Woken;
use super::{Guest, GuestEvent, Phase};
use crate::locked;
use crate::vcpu::Throttle;

const TICK: Duration = Duration::from_millis(500);

impl Guest {
    /// Waits for an event; returns `None` at the deadline, or after [`Guest::interrupt`]. After an event the guest is paused.
    pub fn wait(&self, deadline: Option<Instant>) -> Option<GuestEvent> {
        let event = self.next_event(deadline)?;
        if let GuestEvent::MemoryLost { .. } = event {
            // Do not take the turn: the thread that holds it may wait for that memory.
            *self.phase() = Phase::Lost;
            return Some(event);
        }
        let _turn = self.turn();
        if self.current() == Phase::Running
            && let Err(error) = self.pause_in_turn()
        {
            tracing::error!(%error, "cannot pause the VM after the guest stopped");
        }
        Some(event)
    }

    fn next_event(&self, deadline: Option<Instant>) -> Option<GuestEvent> {
        let optional = &self.machine.optional;
        let kick = || self.machine.vcpus().iter().for_each(|vcpu| vcpu.kick());
        let mut tick_at = None;
        loop {
            if tick_at.is_none() {
                optional.ticks.arm();
                tick_at = optional.needs_ticks().then(|| Instant::now() + TICK);
            }
            let tick = tick_at.filter(|tick| deadline.is_none_or(|deadline| *tick < deadline));
            match self.inbox.wait(tick.or(deadline), kick) {
                Woken::Event(event) => return Some(event),
                Woken::TicksNeeded => {
                    tick_at = tick_at.or_else(|| Some(Instant::now() + TICK));
                    continue;
                }
                Woken::Deadline if tick.is_some() => tick_at = None,
                Woken::Deadline | Woken::Interrupted => return None,
            }
            if !self.is_running() || self.fence().is_stalled() || self.fence().is_closed() {
                continue;
            }
            optional
                .hot_plug
                .iter()
                .for_each(|controller| controller.remind());
            // A migration or a snapshot may throttle the guest, or make it wait for pages. A standby lasts, so it
            // stops the watchdog only while it throttles.
            let is_at_full_speed = self.ram().untracked_writers().are_allowed()
                || self.output().is_holding()
                    && !locked(&self.throttle)
                        .as_ref()
                        .is_some_and(Throttle::is_active);
            if is_at_full_speed
                && let Some((watchdog, _)) = &optional.watchdog
                && watchdog.tick(TICK)
            {
                tracing::warn!("the guest has stopped pinging its watchdog; resetting it");
                return Some(GuestEvent::Reset);
            }
        }
    }

    /// Keeps the vCPUs out of the guest for its user, whoever else pauses and resumes it. Another thread must be in
    /// [`Guest::wait`], which interrupts them.
    pub fn hold(&self, is_held: bool) {
        *locked(&self.hold) = is_held.then(|| self.machine.shared.outside.fence.stall());
    }

    /// Subtracts panics and watchdog resets that have been reported from their counters.
    pub fn forget_reported(&self, panics: u64, watchdog_resets: u64) {
        if let Some((watchdog, port)) = &self.machine.optional.watchdog {
            port.panics.subtract(panics);
            watchdog.resets.subtract(watchdog_resets);
        }
    }
}
