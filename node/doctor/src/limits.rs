//! The limits of the daemon, or of this shell while there is none.

use std::path::Path;

use super::finding::Finding;
use super::host::Host;

/// A node opens a few files for each guest, each client and each other node.
const ENOUGH_FILES: u64 = 16_384;
/// Each replica server and Ceph client has up to a few dozen threads.
const ENOUGH_TASKS: u64 = 16_384;
/// The rings of a guest's disks, with room for some guests.
const ENOUGH_LOCKED: u64 = 64 << 20;

/// `daemon` is the process of this machine's daemon, if it is known.
pub(crate) fn look(host: &Host, daemon: Option<i32>) -> Vec<Finding> {
    let process = daemon.map_or("self".into(), |pid| pid.to_string());
    let limits = host.read(&format!("proc/{process}/limits"));
    let release = host.read("proc/sys/kernel/osrelease").unwrap_or_default();
    let limits = limits.unwrap_or_default();
    let found = [
        open_files(&limits, daemon.is_some()),
        locked_memory(&limits, &release),
        daemon.and_then(|daemon| tasks(host, daemon)),
    ];
    found.into_iter().flatten().collect()
}

/// A limit that is in force, from `/proc/PID/limits`; `u64::MAX` if there is none.
fn limit(limits: &str, name: &str) -> Option<u64> {
    let rest = limits.lines().find_map(|line| line.strip_prefix(name))?;
    match rest.split_whitespace().next()? {
        "unlimited" => Some(u64::MAX),
        number => number.parse().ok(),
    }
}

fn open_files(limits: &str, is_daemon: bool) -> Option<Finding> {
    let most = limit(limits, "Max open files")?;
    let whose = if is_daemon {
        "the daemon"
    } else {
        "this shell"
    };
    let text = format!("{whose} is limited to {most} open files");
    if most >= ENOUGH_FILES {
        return Some(Finding::ok("open files", text));
    }
    let text = format!("{text}: too few for hundreds of VMs or clients");
    let fix = "set LimitNOFILE=1048576 in the systemd unit, or run `ulimit -n 1048576` before `godwit node`";
    Some(Finding::note("open files", text).with_fix(fix))
}

/// The lowest limit of the daemon's cgroup and its parents, in either version of the hierarchy.
fn tasks(host: &Host, daemon: i32) -> Option<Finding> {
    let groups = host.read(&format!("proc/{daemon}/cgroup"))?;
    let path_after = |marker: &str| {
        groups
            .lines()
            .find_map(|line| Some(line.split_once(marker)?.1))
    };
    let (mount, group) = match path_after(":pids:") {
        Some(group) => ("/pids", group),
        None => ("", path_after("0::")?),
    };
    let limits = Path::new(group).ancestors().filter_map(|group| {
        let limit = host.read(&format!("sys/fs/cgroup{mount}{}/pids.max", group.display()))?;
        limit.trim().parse::<u64>().ok()
    });
    let most = limits.min().filter(|most| *most < ENOUGH_TASKS)?;
    let text = format!(
        "the daemon and its helpers are limited to {most} threads: too few for hundreds of volumes"
    );
    let fix = "set TasksMax=infinity in the systemd unit and its slice";
    Some(Finding::note("threads", text).with_fix(fix))
}

/// Kernels before 5.12 count the rings of io_uring, by which guests reach their disks.
fn locked_memory(limits: &str, release: &str) -> Option<Finding> {
    let most = limit(limits, "Max locked memory")?;
    let mut parts = release
        .split(['.', '-'])
        .map_while(|part| part.parse::<u32>().ok());
    let version = (parts.next()?, parts.next()?);
    Some(match version < (5, 12) && most < ENOUGH_LOCKED {
        true => {
            let text = "the limit is low, which slows VM disk I/O on this kernel";
            let fix = "set LimitMEMLOCK=infinity in the systemd unit, or use Linux 5.12 or newer";
            Finding::note("locked memory", text).with_fix(fix)
        }
        false => Finding::ok("locked memory", "the limit is sufficient"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::State;

    const LIMITS: &str = "\
Limit                     Soft Limit           Hard Limit           Units
Max open files            1024                 524288               files
Max locked memory         8388608              unlimited            bytes
Max address space         unlimited            unlimited            bytes
";

    #[test]
    fn a_low_thread_limit_is_found_in_any_parent_cgroup() {
        for (groups, directory, limit, is_low) in [
            ("0::/a/b", "a/b", "4915", true),
            ("0::/a/b", "a", "4915", true),
            ("0::/a/b", "a/b", "max", false),
            ("0::/a/b", "a/b", "629145", false),
            ("3:pids:/a\n0::/", "pids/a", "512", true),
        ] {
            let root = tempfile::tempdir().unwrap();
            let host = Host::at(root.path());
            host.write("proc/7/cgroup", groups);
            host.write(&format!("sys/fs/cgroup/{directory}/pids.max"), limit);
            assert_eq!(tasks(&host, 7).is_some(), is_low, "{directory} {limit}");
        }
    }

    #[test]
    fn limits_that_are_in_force_count() {
        assert_eq!(limit(LIMITS, "Max address space"), Some(u64::MAX));
        assert_eq!(open_files(LIMITS, true).unwrap().state(), State::Note);
        let raised = LIMITS.replace("1024 ", "1048576 ");
        assert_eq!(open_files(&raised, true).unwrap().state(), State::Ok);
        assert_eq!(open_files("", true), None);
    }

    #[test]
    fn locked_memory_counts_on_old_kernels_only() {
        let state = |release| locked_memory(LIMITS, release).map(|found| found.state());
        assert_eq!(state("5.10.0-28-amd64"), Some(State::Note));
        assert_eq!(state("6.1.0-13-amd64"), Some(State::Ok));
        assert_eq!(state("5.12"), Some(State::Ok));
        assert_eq!(state("unknown"), None);
    }
}
