//! Where a VMM in the emulated host spends its CPU time, from the statistics of its threads (proc_pid_stat(5)).

use std::time::Duration;

use godwit_chaos_tests::nested::{Host, HostError};

const LIMIT: Duration = Duration::from_secs(20);
const TICK_MS: f64 = 10.0;

/// CPU time, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct CpuSplit {
    guest: f64,
    /// In vCPU threads, but outside the guest.
    exits: f64,
    /// In all other threads, including those of vhost-net.
    devices: f64,
}

impl CpuSplit {
    /// The time that process `pid` has used so far.
    pub(super) fn read(host: &Host, pid: &str) -> Result<Self, HostError> {
        let stats = host.run(&format!("cat /proc/{pid}/task/*/stat"), LIMIT)?;
        Ok(Self::parse(&stats.text()))
    }

    fn parse(stats: &str) -> Self {
        let mut split = Self::default();
        for (_, fields) in stats.lines().filter_map(|line| line.rsplit_once(") ")) {
            // Numbered as in the manual, where the name is field 2.
            let field = |number: usize| {
                let ticks = fields.split(' ').nth(number - 3);
                ticks.and_then(|ticks| ticks.parse().ok()).unwrap_or(0.0) * TICK_MS
            };
            // User time includes guest time.
            let (all, guest) = (field(14) + field(15), field(43));
            if guest > 0.0 {
                split.guest += guest;
                split.exits += all - guest;
            } else {
                split.devices += all;
            }
        }
        split
    }

    /// Adds the time between two readings.
    pub(super) fn add(&mut self, before: Self, after: Self) {
        self.guest += after.guest - before.guest;
        self.exits += after.exits - before.exits;
        self.devices += after.devices - before.devices;
    }

    pub(super) fn per_mib(self, mib: f64) -> String {
        let [guest, exits, devices] = [self.guest, self.exits, self.devices].map(|ms| ms / mib);
        format!("guest {guest:.0}, VM exits {exits:.0}, device threads {devices:.0} ms/MiB")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_that_ran_the_guest_are_vcpus() {
        let thread = |name: &str, user, system, guest| {
            let (before, between) = ("0 ".repeat(10), "0 ".repeat(27));
            format!("7 ({name}) S {before}{user} {system} {between}{guest} 0\n")
        };
        let stats = thread("CPU 0/KVM", 30, 5, 20) + &thread("a) b", 1, 2, 0);
        let (guest, exits, devices) = (200.0, 150.0, 30.0);
        assert_eq!(
            CpuSplit::parse(&stats),
            CpuSplit {
                guest,
                exits,
                devices
            }
        );
    }
}
