//! What a process takes, as the kernel counts.

use std::io;
use std::process::Child;
use std::time::Duration;

use rustix::process::Pid;

use crate::{BenchError, failed};

/// Processes that are killed when this is dropped.
#[derive(Default)]
pub(super) struct Children(Vec<Child>);

impl Children {
    pub(super) fn add(&mut self, child: Child) {
        self.0.push(child);
    }
}

impl Drop for Children {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // It may be gone already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// How long a process has been on processors.
pub(crate) fn busy(process: Pid) -> Result<Duration, BenchError> {
    let path = format!("/proc/{}/schedstat", process.as_raw_nonzero());
    // Of all its threads: `schedstat` of the process is that of its first.
    let tasks = format!("/proc/{}/task", process.as_raw_nonzero());
    let mut total = Duration::ZERO;
    for task in std::fs::read_dir(tasks).map_err(failed(&format!("read {path}")))? {
        let file = task
            .map_err(failed("read a thread"))?
            .path()
            .join("schedstat");
        // A thread may end at any moment.
        let text = std::fs::read_to_string(file).unwrap_or_default();
        let ns = text.split(' ').next().and_then(|ns| ns.parse().ok());
        total += Duration::from_nanos(ns.unwrap_or(0));
    }
    Ok(total)
}

/// What a process has in memory.
pub(crate) fn resident_mib(process: Pid) -> Result<f64, BenchError> {
    let path = format!("/proc/{}/status", process.as_raw_nonzero());
    let status = std::fs::read_to_string(&path).map_err(failed("read the daemon's memory"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<f64>().ok());
    let kib = kib.ok_or_else(|| failed("find VmRSS")(io::ErrorKind::NotFound.into()))?;
    Ok(kib / 1024.0)
}
