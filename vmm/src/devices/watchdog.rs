//! The watchdog, which the guest finds through the ACPI table WDAT, and the port at which it reports a panic.
//!
//! The watchdog counts only time in which the guest runs at full speed, so that no pause or migration makes it fire.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use godwit_proto::state::power::WatchdogState;

use super::tick_request::TickRequest;
use crate::bus::BusDevice;
use crate::locked;

/// The 32-bit registers: 1 while it runs; the timeout in seconds; the seconds left, renewed by any write; 1 if it caused the
/// last reset, cleared by any write.
pub(crate) const RUNNING: u16 = 0;
pub(crate) const TIMEOUT: u16 = 4;
pub(crate) const LEFT: u16 = 8;
pub(crate) const FIRED: u16 = 12;
pub(crate) const PORTS: u64 = 16;
pub(crate) const MIN_TIMEOUT_S: u32 = 2;
pub(crate) const MAX_TIMEOUT_S: u32 = 3600;
const DEFAULT_TIMEOUT_S: u32 = 30;

/// The events of the panic port: a panic, and one after which a crash kernel takes over.
const PANIC_EVENTS: u8 = 0b11;

/// Counts events until they have been reported.
#[derive(Default)]
pub(crate) struct Unreported(AtomicU64);

impl Unreported {
    pub(crate) fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn subtract(&self, reported: u64) {
        self.0
            .update(Ordering::Relaxed, Ordering::Relaxed, |count| {
                count.saturating_sub(reported)
            });
    }
}

#[derive(Default)]
pub(crate) struct Watchdog {
    state: Mutex<WatchdogState>,
    pub(crate) resets: Unreported,
    ticks: Arc<TickRequest>,
}

impl Watchdog {
    pub(crate) fn new(ticks: Arc<TickRequest>) -> Self {
        Self {
            ticks,
            ..Self::default()
        }
    }

    /// Lets `time` pass. Returns whether the machine must be reset.
    pub(crate) fn tick(&self, time: Duration) -> bool {
        let mut state = locked(&self.state);
        if !state.is_running {
            return false;
        }
        let Some(left_ms) = state.left_ms.checked_sub(time.as_millis() as u32) else {
            (state.is_running, state.has_fired) = (false, true);
            self.resets.0.fetch_add(1, Ordering::Relaxed);
            return true;
        };
        state.left_ms = left_ms;
        false
    }

    pub(crate) fn is_running(&self) -> bool {
        locked(&self.state).is_running
    }

    pub(crate) fn reset(&self) {
        let mut state = locked(&self.state);
        *state = WatchdogState {
            has_fired: state.has_fired,
            ..WatchdogState::default()
        };
    }

    pub(crate) fn save(&self) -> WatchdogState {
        *locked(&self.state)
    }

    /// Restores a saved state, which is untrusted; every value is possible.
    pub(crate) fn restore(&self, state: &WatchdogState) {
        *locked(&self.state) = *state;
        if state.is_running {
            self.ticks.raise();
        }
    }
}

fn timeout_s(state: &WatchdogState) -> u32 {
    match state.timeout_s {
        0 => DEFAULT_TIMEOUT_S,
        set => set.clamp(MIN_TIMEOUT_S, MAX_TIMEOUT_S),
    }
}

impl BusDevice for Watchdog {
    fn read(&self, offset: u64, data: &mut [u8]) {
        let state = locked(&self.state);
        let value = match offset as u16 {
            RUNNING => state.is_running.into(),
            TIMEOUT => timeout_s(&state),
            LEFT => state.left_ms / 1000,
            FIRED => state.has_fired.into(),
            _ => 0,
        };
        // KVM delivers all of a string instruction at once.
        data.fill(0);
        data.iter_mut()
            .zip(u32::to_le_bytes(value))
            .for_each(|(to, from)| *to = from);
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let Ok(value) = data.try_into().map(u32::from_le_bytes) else {
            return;
        };
        let mut state = locked(&self.state);
        match offset as u16 {
            RUNNING => {
                state.is_running = value & 1 == 1;
                self.ticks.raise();
            }
            TIMEOUT => state.timeout_s = value,
            LEFT => {}
            FIRED => return state.has_fired = false,
            _ => return,
        }
        state.left_ms = timeout_s(&state) * 1000;
    }
}

/// The panic port.
#[derive(Default)]
pub(crate) struct PanicPort {
    pub(crate) panics: Unreported,
}

impl BusDevice for PanicPort {
    fn read(&self, _offset: u64, data: &mut [u8]) {
        data.fill(PANIC_EVENTS);
    }

    fn write(&self, _offset: u64, data: &[u8]) {
        if let [events, ..] = data
            && events & PANIC_EVENTS != 0
        {
            self.panics.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_or_a_restore_requests_ticks_once() {
        let (wake, woken) = std::sync::mpsc::channel();
        let ticks = Arc::new(TickRequest::new(move || wake.send(()).unwrap()));
        let watchdog = Watchdog::new(ticks.clone());
        ticks.arm();
        for value in [1_u32, 0, 1] {
            watchdog.write(RUNNING.into(), &value.to_le_bytes());
        }
        assert_eq!(woken.try_iter().count(), 1);
        ticks.arm();
        Watchdog::new(ticks).restore(&watchdog.save());
        assert_eq!(woken.try_iter().count(), 1);
    }

    #[test]
    fn a_read_may_have_any_length() {
        let mut data = [0xff; 12];
        Watchdog::default().read(TIMEOUT.into(), &mut data);
        assert_eq!(data, [30, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn it_fires_once_and_only_when_it_runs_without_a_ping() {
        let watchdog = Watchdog::default();
        let write =
            |register: u16, value: u32| watchdog.write(register.into(), &value.to_le_bytes());
        let second = || watchdog.tick(Duration::from_secs(1));
        assert!(!(0..100).any(|_| second()));
        write(TIMEOUT, 3);
        write(RUNNING, 1);
        for _ in 0..10 {
            assert!(!second() && !second());
            write(LEFT, 1);
        }
        assert_eq!(
            [second(), second(), second(), second(), second()],
            [false, false, false, true, false]
        );
        watchdog.reset();
        assert!(watchdog.save().has_fired);
        assert_eq!(watchdog.resets.count(), 1);
    }
}
