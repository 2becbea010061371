//! The interval timer of a PC (Intel 8254 datasheet). Its state has KVM's format.
//!
//! As on KVM, counters are binary, a low gate does not stop them, and a restored counter starts its period again. Times are
//! ticks of the timer's clock, from any origin.

use kvm_bindings::{kvm_pit_channel_state, kvm_pit_state2};
use zerocopy::{FromBytes, IntoBytes};

pub(super) const HERTZ: u64 = 1_193_182;
/// The shortest time between two interrupts, 200 microseconds as on KVM. It bounds the load that a guest can cause.
const SHORTEST_PERIOD: u64 = HERTZ / 5000;
/// Ticks between two changes of the memory refresh bit, which delay loops count.
const REFRESH_TICKS: u64 = 18;

/// The byte that the next access transfers, as KVM numbers them. The first three are also the access modes.
const LOW: u8 = 1;
const HIGH: u8 = 2;
const FIRST_OF_TWO: u8 = 3;
const SECOND_OF_TWO: u8 = 4;
/// The mode of a counter that was never programmed.
const NO_MODE: u8 = 0xff;
/// `KVM_PIT_FLAGS_SPEAKER_DATA_ON`, which is also its bit in the system control port.
const SPEAKER: u8 = 1 << 1;

pub(super) struct Pit {
    counters: [Counter; 3],
    speaker: u8,
    /// When counter 0 interrupts next.
    deadline: Option<u64>,
}

#[derive(Clone, Copy)]
struct Counter {
    state: kvm_pit_channel_state,
    loaded: u64,
}

impl Pit {
    pub(super) fn new() -> Self {
        let counter = |gate| Counter {
            state: kvm_pit_channel_state {
                count: 0x1_0000,
                mode: NO_MODE,
                gate,
                ..Default::default()
            },
            loaded: 0,
        };
        Self {
            counters: [1, 1, 0].map(counter),
            speaker: 0,
            deadline: None,
        }
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        self.deadline
    }

    /// Whether an interrupt is due. Missed ones are dropped.
    pub(super) fn tick(&mut self, now: u64) -> bool {
        let Some(due) = self.deadline.filter(|due| *due <= now) else {
            return false;
        };
        let counter = &self.counters[0];
        let period = counter.period().max(SHORTEST_PERIOD);
        let next = now + period - (now - due) % period;
        self.deadline = matches!(counter.state.mode, 2 | 3).then_some(next);
        true
    }

    /// Reads port 0 to 3.
    pub(super) fn read(&mut self, port: usize, now: u64) -> u8 {
        let counter = self.counters.get_mut(port);
        counter.map_or(0, |counter| counter.read(now))
    }

    pub(super) fn write(&mut self, port: usize, value: u8, now: u64) {
        let Some(counter) = self.counters.get_mut(port) else {
            return self.control(value, now);
        };
        if counter.write(value, now) && port == 0 {
            self.start(now);
        }
    }

    /// Reads the system control port (Intel ICH9 datasheet, 13.7.1).
    pub(super) fn status(&self, now: u64) -> u8 {
        let counter = &self.counters[2];
        let refresh = (now / REFRESH_TICKS % 2) as u8;
        counter.state.gate & 1 | self.speaker | refresh << 4 | u8::from(counter.output(now)) << 5
    }

    /// Writes the system control port, which has the gate of counter 2.
    pub(super) fn set_status(&mut self, value: u8, now: u64) {
        let counter = &mut self.counters[2];
        if counter.state.gate < value & 1 && !matches!(counter.state.mode, 0 | 4) {
            counter.loaded = now;
        }
        counter.state.gate = value & 1;
        self.speaker = value & SPEAKER;
    }

    /// `kvm_pit_state2`.
    pub(super) fn save(&self) -> [u8; 112] {
        let state = kvm_pit_state2 {
            channels: self.counters.map(|counter| counter.state),
            flags: self.speaker.into(),
            ..Default::default()
        };
        let bytes = state.as_bytes().try_into();
        bytes.expect("saved-state records have the sizes of the kernel's ABI")
    }

    /// Restores a saved state, which is untrusted; every value is possible.
    pub(super) fn restore(saved: &[u8; 112], now: u64) -> Self {
        let saved = kvm_pit_state2::read_from_bytes(saved);
        let saved = saved.expect("saved-state records have the sizes of the kernel's ABI");
        let mut pit = Self {
            counters: saved.channels.map(|state| Counter { state, loaded: now }),
            speaker: saved.flags as u8 & SPEAKER,
            deadline: None,
        };
        pit.start(now);
        pit
    }

    fn start(&mut self, now: u64) {
        let counter = &self.counters[0];
        self.deadline = (counter.state.mode <= 4).then(|| now + counter.period());
    }

    fn control(&mut self, value: u8, now: u64) {
        let (number, access) = (usize::from(value >> 6), value >> 4 & 3);
        let Some(counter) = self.counters.get_mut(number) else {
            // Read-back: bits 1 to 3 select counters, and a zero in bit 5 or 4 latches their count or status.
            for (at, counter) in (1..).zip(&mut self.counters) {
                if value >> at & 1 == 1 && value & 0x20 == 0 {
                    counter.latch_count(now);
                }
                if value >> at & 1 == 1 && value & 0x10 == 0 {
                    counter.latch_status(now);
                }
            }
            return;
        };
        if access == 0 {
            return counter.latch_count(now);
        }
        let (state, mode) = (&mut counter.state, value >> 1 & 7);
        (state.rw_mode, state.read_state, state.write_state) = (access, access, access);
        state.mode = if mode > 5 { mode - 4 } else { mode };
        state.bcd = value & 1;
        // The counter stops until it gets a count.
        if number == 0 {
            self.deadline = None;
        }
    }
}

impl Counter {
    fn period(&self) -> u64 {
        match self.state.count & 0xffff {
            0 => 0x1_0000,
            count => count.into(),
        }
    }

    fn count(&self, now: u64) -> u16 {
        let (period, passed) = (self.period(), now.saturating_sub(self.loaded));
        (match self.state.mode {
            2 => period - passed % period,
            // A square wave counts down twice in each period.
            3 => period - 2 * passed % period,
            _ => period.wrapping_sub(passed),
        }) as u16
    }

    fn output(&self, now: u64) -> bool {
        let (period, passed) = (self.period(), now.saturating_sub(self.loaded));
        match self.state.mode {
            2 => passed % period != period - 1,
            3 => passed % period < period.div_ceil(2),
            4 | 5 => passed != period,
            _ => passed >= period,
        }
    }

    fn latch_count(&mut self, now: u64) {
        if self.state.count_latched == 0 {
            self.state.latched_count = self.count(now);
            self.state.count_latched = self.state.rw_mode;
        }
    }

    fn latch_status(&mut self, now: u64) {
        let output = u8::from(self.output(now));
        let state = &mut self.state;
        if state.status_latched == 0 {
            let setting = (state.rw_mode & 3) << 4 | (state.mode & 7) << 1 | state.bcd & 1;
            (state.status, state.status_latched) = (output << 7 | setting, 1);
        }
    }

    fn read(&mut self, now: u64) -> u8 {
        let [low, high] = self.count(now).to_le_bytes();
        let state = &mut self.state;
        if std::mem::take(&mut state.status_latched) != 0 {
            return state.status;
        }
        let [latched_low, latched_high] = state.latched_count.to_le_bytes();
        match (std::mem::take(&mut state.count_latched), state.read_state) {
            (0, HIGH) => high,
            (0, FIRST_OF_TWO) => {
                state.read_state = SECOND_OF_TWO;
                low
            }
            (0, SECOND_OF_TWO) => {
                state.read_state = FIRST_OF_TWO;
                high
            }
            (0, _) => low,
            (LOW, _) => latched_low,
            (FIRST_OF_TWO, _) => {
                state.count_latched = HIGH;
                latched_low
            }
            _ => latched_high,
        }
    }

    /// Returns whether the count is complete.
    fn write(&mut self, value: u8, now: u64) -> bool {
        let state = &mut self.state;
        let count = match state.write_state {
            HIGH => [0, value],
            FIRST_OF_TWO => {
                (state.write_latch, state.write_state) = (value, SECOND_OF_TWO);
                return false;
            }
            SECOND_OF_TWO => {
                state.write_state = FIRST_OF_TWO;
                [state.write_latch, value]
            }
            _ => [value, 0],
        };
        state.count = u16::from_le_bytes(count).into();
        self.state.count = self.period() as u32;
        self.loaded = now;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn program(pit: &mut Pit, counter: u8, mode: u8, count: u16, now: u64) {
        pit.write(3, counter << 6 | 0x30 | mode << 1, now);
        for byte in count.to_le_bytes() {
            pit.write(counter.into(), byte, now);
        }
    }

    #[test]
    fn a_periodic_timer_keeps_its_phase_drops_missed_ticks_and_survives_a_restore() {
        let mut pit = Pit::new();
        assert!(!pit.tick(1 << 20), "not programmed yet");
        program(&mut pit, 0, 2, 1000, 50);
        assert!(!pit.tick(1049) && pit.tick(1050));
        assert!(pit.tick(9500) && !pit.tick(9500));
        assert_eq!(pit.deadline(), Some(10_050));
        assert_eq!(Pit::restore(&pit.save(), 7).deadline(), Some(1007));
    }

    #[test]
    fn a_one_shot_timer_interrupts_once_and_a_short_period_is_limited() {
        let mut pit = Pit::new();
        program(&mut pit, 0, 4, 10, 0);
        assert!(pit.tick(10));
        assert_eq!(pit.deadline(), None);
        program(&mut pit, 0, 3, 2, 0);
        assert!(pit.tick(2));
        assert_eq!(pit.deadline(), Some(2 + SHORTEST_PERIOD));
    }

    #[test]
    fn a_latched_count_stands_still_and_the_output_is_in_the_control_port() {
        let mut pit = Pit::new();
        pit.set_status(1, 0);
        program(&mut pit, 2, 0, 0x1234, 0);
        pit.write(3, 0x80, 0x34);
        assert_eq!([pit.read(2, 500), pit.read(2, 900)], [0x00, 0x12]);
        assert_eq!(pit.status(0x1233) & 0x21, 0x01);
        assert_eq!(pit.status(0x1234) & 0x21, 0x21);
        pit.write(3, 0xe8, 0x1234);
        assert_eq!(pit.read(2, 0x1234), 0xb0, "the status of counter 2");
    }

    proptest! {
        #[test]
        fn no_state_and_no_write_makes_two_interrupts_due_at_the_same_time(
            saved in proptest::collection::vec(any::<u8>(), 112),
            writes in proptest::collection::vec((0..4_usize, any::<u8>(), 0..100_000_u64), 0..50),
        ) {
            let (mut pit, mut now) = (Pit::restore(&saved.try_into().unwrap(), 0), 0);
            for (port, value, passed) in writes {
                pit.read(port, now);
                pit.write(port, value, now);
                pit.set_status(pit.status(now) ^ value, now);
                now += passed;
                pit.tick(now);
                prop_assert!(!pit.tick(now));
            }
        }
    }
}
