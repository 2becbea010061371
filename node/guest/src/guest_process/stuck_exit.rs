//! Recognizes a VM process that has exited, except for its calls to a disk that hangs (REP-33).
//!
//! The kernel reports the exit only when those return. They cannot run the VM, and they keep their replica locked.

use std::fs;

/// The threads that make only such calls.
const THREADS: [&str; 3] = [
    "mirror-io",
    "writeback",
    godwit_system::write_behind::THREAD,
];

/// Whether nothing else is left of the process `pid`.
#[must_use]
pub fn has_only_stuck_calls(pid: i32) -> bool {
    let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else {
        return false;
    };
    let stats = tasks.map(|task| fs::read_to_string(task.ok()?.path().join("stat")).ok());
    let stats: Option<Vec<_>> = stats.collect();
    stats.is_some_and(|stats| is_stuck(&stats))
}

/// Takes the `stat` of each thread. The main thread exits only with the process.
fn is_stuck(stats: &[String]) -> bool {
    let thread = |stat: &String| {
        let (name, rest) = stat.split_once('(')?.1.rsplit_once(") ")?;
        Some((THREADS.contains(&name), rest.starts_with('Z')))
    };
    let mut threads = stats.iter().map(|stat| thread(stat).unwrap_or_default());
    threads.next().is_some_and(|(_, has_exited)| has_exited)
        && threads.all(|(is_call, has_exited)| is_call || has_exited)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_has_exited_only_if_nothing_but_calls_to_a_replica_remain() {
        for (threads, expected) in [
            (["1 (godwit) Z 0", "2 (mirror-io) D 0"], true),
            (["1 (godwit) S 0", "2 (mirror-io) D 0"], false),
            // It may still write to a shared disk.
            (["1 (godwit) Z 0", "2 (blk-root) D 0"], false),
        ] {
            assert_eq!(is_stuck(&threads.map(String::from)), expected);
        }
        assert!(!has_only_stuck_calls(std::process::id().cast_signed()));
    }
}
