//! Accounts for the time between saving a guest and restoring it.
//!
//! A guest reads the time of day once, when it boots, and advances it by kvmclock or its TSC. So a restore advances
//! both by the time that has passed. The guest's monotonic clock jumps with them: timers that are due fire at once.

use std::time::{Duration, SystemTime};

use godwit_proto::state::clock::ClockState;
use godwit_proto::state::vcpu::VcpuState;

/// `KVM_CLOCK_REALTIME`: the state contains the time of day.
const HAS_REALTIME: u32 = kvm_bindings::KVM_CLOCK_REALTIME;
/// `IA32_TIME_STAMP_COUNTER`.
pub(super) const MSR_TSC: u32 = 0x10;
/// A longer time means that the clock of one of the two hosts is wrong.
const LONGEST: Duration = Duration::from_secs(20 * 366 * 24 * 3600);

/// Adds the time of day to `clock`, which was read just now, if it has none.
pub(super) fn date(clock: ClockState) -> ClockState {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    match now {
        Ok(now) if clock.flags & HAS_REALTIME == 0 => ClockState {
            flags: clock.flags | HAS_REALTIME,
            realtime_ns: nanoseconds(now),
            ..clock
        },
        _ => clock,
    }
}

/// How much time has passed since `clock` was saved, according to the time of day `now`.
pub(super) fn since(clock: &ClockState, now: SystemTime) -> Duration {
    if clock.flags & HAS_REALTIME == 0 {
        return Duration::ZERO;
    }
    let then = SystemTime::UNIX_EPOCH + Duration::from_nanos(clock.realtime_ns);
    match now.duration_since(then) {
        Ok(passed) if passed <= LONGEST => passed,
        _ => {
            tracing::warn!(
                "the clock is wrong on this host or on the host that saved the VM; the guest clock resumes from its saved time"
            );
            Duration::ZERO
        }
    }
}

/// Advances the clocks of a saved guest by `time`.
pub(super) fn pass(time: Duration, clock: &mut ClockState, vcpus: &mut [VcpuState]) {
    let passed = nanoseconds(time);
    clock.clock_ns = clock.clock_ns.wrapping_add(passed);
    for vcpu in vcpus {
        let cycles = u128::from(passed) * u128::from(vcpu.tsc_khz) / 1_000_000;
        for tsc in vcpu.msrs.iter_mut().filter(|msr| msr.index == MSR_TSC) {
            tsc.value = tsc.value.wrapping_add(cycles as u64);
        }
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use godwit_proto::state::vcpu::Msr;

    use super::*;
    use crate::guest::power_on::tests::vcpu;

    #[test]
    fn time_passes_by_the_time_of_day_unless_a_clock_is_wrong() {
        let second = Duration::from_secs(1);
        let now = SystemTime::now();
        let at = |time: SystemTime| ClockState {
            clock_ns: 5,
            flags: HAS_REALTIME,
            realtime_ns: nanoseconds(time.duration_since(SystemTime::UNIX_EPOCH).unwrap()),
            host_tsc: 0,
        };
        let week = 7 * 24 * 3600 * second;
        assert_eq!(since(&at(now - week), now), week);
        assert_eq!(since(&at(now + week), now), Duration::ZERO);
        assert_eq!(since(&at(SystemTime::UNIX_EPOCH), now), Duration::ZERO);
        let unknown = ClockState {
            flags: 0,
            ..at(now - week)
        };
        assert_eq!(since(&unknown, now), Duration::ZERO);
        let dated = date(unknown);
        assert!(since(&dated, SystemTime::now()) < week, "{dated:?}");
        assert_eq!(date(at(now)), at(now));
    }

    #[test]
    fn both_clocks_go_forward_together() {
        let mut clock = ClockState {
            clock_ns: 5,
            flags: 0,
            realtime_ns: 0,
            host_tsc: 0,
        };
        let msr = |index, value| Msr { index, value };
        let mut vcpu = vcpu(0, 2_500_000, &[(MSR_TSC, 7), (0x6e0, 9)]);
        let time = Duration::from_secs(4);
        pass(time, &mut clock, std::slice::from_mut(&mut vcpu));
        assert_eq!(clock.clock_ns, 4_000_000_005);
        assert_eq!(vcpu.msrs, [msr(MSR_TSC, 10_000_000_007), msr(0x6e0, 9)]);
    }
}
