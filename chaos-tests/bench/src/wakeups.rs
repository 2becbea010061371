//! How often the threads of a process wake up.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::time::{Duration, Instant};

use super::{BenchError, failed};

/// Watches the process for `period`. A thread that exits during the period is not counted.
pub(super) fn per_second(pid: u32, period: Duration) -> Result<f64, BenchError> {
    let (before, begin) = (sleeps(pid)?, Instant::now());
    std::thread::sleep(period);
    let added = sleeps(pid)?
        .into_iter()
        .map(|(thread, count)| count.saturating_sub(before.get(&thread).copied().unwrap_or(0)));
    Ok(added.sum::<u64>() as f64 / begin.elapsed().as_secs_f64())
}

/// The voluntary context switches of each thread: one for each time that it went to sleep.
fn sleeps(pid: u32) -> Result<BTreeMap<OsString, u64>, BenchError> {
    let path = format!("/proc/{pid}/task");
    let threads = fs::read_dir(&path).map_err(failed(&format!("read {path}")))?;
    let counts = threads.flatten().filter_map(|thread| {
        let status = fs::read_to_string(thread.path().join("status")).ok()?;
        let mut lines = status.lines();
        let count = lines.find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        Some((thread.file_name(), count.trim().parse().ok()?))
    });
    Ok(counts.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watching_threads_own_sleep_is_counted() {
        assert!(per_second(std::process::id(), Duration::from_millis(100)).unwrap() > 0.0);
    }
}
