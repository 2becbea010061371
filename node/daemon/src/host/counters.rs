//! The kernel's counters of time: on CPUs, waiting for one, and waiting for memory.

use std::fs;
use std::time::Duration;

use rustix::thread::{CpuSet, sched_getaffinity};

/// The unit of `/proc/stat` on x86-64.
const TICK: Duration = Duration::from_millis(10);

/// The time that the vCPU threads of a process have run, and have waited for a CPU.
pub(crate) fn vcpu_times(pid: i32) -> Option<(Duration, Duration)> {
    let (mut run, mut wait) = (0_u64, 0_u64);
    for thread in fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
        let read = |file| fs::read_to_string(thread.path().join(file)).unwrap_or_default();
        if read("comm").starts_with("vcpu") {
            let times = read("schedstat");
            let mut times = times.split(' ').map(|nanos| nanos.parse::<u64>().ok());
            run = run.saturating_add(times.next()??);
            wait = wait.saturating_add(times.next()??);
        }
    }
    Some((Duration::from_nanos(run), Duration::from_nanos(wait)))
}

/// The time that the CPUs which this process may use have been busy.
pub(crate) fn busy_time() -> Option<Duration> {
    Some(parse_busy(
        &fs::read_to_string("/proc/stat").ok()?,
        &sched_getaffinity(None).ok()?,
    ))
}

fn parse_busy(stat: &str, cpus: &CpuSet) -> Duration {
    parse_time(stat, cpus, false)
}

/// The time that `cpus` have been idle, from the content of `/proc/stat`.
pub(crate) fn parse_idle(stat: &str, cpus: &CpuSet) -> Duration {
    parse_time(stat, cpus, true)
}

fn parse_time(stat: &str, cpus: &CpuSet, idle: bool) -> Duration {
    let ticks = stat.lines().filter_map(|line| {
        let (cpu, times) = line.strip_prefix("cpu")?.split_once(' ')?;
        cpu.parse()
            .ok()
            .filter(|cpu| *cpu < CpuSet::MAX_CPU && cpus.is_set(*cpu))?;
        // See proc_stat(5). The fourth and fifth are idle time, and those after the eighth repeat parts of others.
        let times = times
            .split(' ')
            .take(8)
            .enumerate()
            .filter(|(index, _)| matches!(index, 3 | 4) == idle);
        Some(
            times
                .filter_map(|(_, ticks)| ticks.parse::<u64>().ok())
                .sum::<u64>(),
        )
    });
    Duration::from_millis(ticks.sum::<u64>() * TICK.as_millis() as u64)
}

/// The time in which some task has waited for memory. `None` without pressure stall information (PSI).
pub(crate) fn memory_stall() -> Option<Duration> {
    parse_stall(&fs::read_to_string("/proc/pressure/memory").ok()?)
}

fn parse_stall(pressure: &str) -> Option<Duration> {
    let (_, micros) = pressure
        .lines()
        .find(|line| line.starts_with("some "))?
        .rsplit_once("total=")?;
    micros.parse().ok().map(Duration::from_micros)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_busy_time_of_the_allowed_cpus_counts() {
        let stat = "cpu  9 9 9 9 9 9 9 9 9 9\ncpu0 7 0 0 0 0 0 0 0 0 0\ncpu1 100 1 2 5000 600 3 4 5 70 80\nintr 1 2\n";
        let mut cpus = CpuSet::new();
        cpus.set(1);
        assert_eq!(parse_busy(stat, &cpus), Duration::from_millis(1150));
        assert_eq!(parse_idle(stat, &cpus), Duration::from_secs(56));
    }

    #[test]
    fn the_stall_is_that_of_some_tasks() {
        let pressure = "some avg10=0.00 avg60=0.00 avg300=0.00 total=1500\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=7\n";
        assert_eq!(parse_stall(pressure), Some(Duration::from_micros(1500)));
        assert_eq!(parse_stall(""), None);
    }
}
