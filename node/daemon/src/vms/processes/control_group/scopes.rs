//! Control groups made by systemd: a scope for each guest process (systemd.scope(5)). A scope disappears with its
//! process.

use std::fs;
use std::io::{self, ErrorKind};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::geteuid;

use super::Limits;
use super::cpu::{CpuShare, PERIOD_US};
use super::hierarchy::{Controller, first_version};

/// The D-Bus object of systemd's manager (org.freedesktop.systemd1(5)).
const MANAGER: [&str; 3] = [
    "org.freedesktop.systemd1",
    "/org/freedesktop/systemd1",
    "org.freedesktop.systemd1.Manager",
];
/// How long systemd may take to answer, in seconds.
const PATIENCE: &str = "--timeout=5";
/// How long systemd may take to move the process after its answer.
const MOVE_TIME: Duration = Duration::from_secs(5);
const MOVE_STEP: Duration = Duration::from_millis(2);

/// Creates control groups through systemd.
pub(crate) struct Scopes(());

impl Scopes {
    /// Checks that systemd can create groups for this daemon.
    ///
    /// # Errors
    /// It cannot. The error says why and how to fix it.
    pub(super) fn open() -> io::Result<Self> {
        if !geteuid().is_root() {
            let text =
                "systemd creates cgroups only for root; start the daemon through its systemd unit";
            return Err(io::Error::new(ErrorKind::PermissionDenied, text));
        }
        ask("get-property", &["Version"]).map_err(|error| {
            let text = format!(
                "cannot connect to systemd to create cgroups ({error}); install and start the system bus (package dbus)"
            );
            io::Error::new(error.kind(), text)
        })?;
        let missing: Vec<_> = Controller::ALL
            .into_iter()
            .filter(|controller| !is_there(*controller))
            .map(Controller::name)
            .collect();
        if !missing.is_empty() {
            let missing = missing.join(", ");
            tracing::warn!(
                missing,
                "some cgroup resource limits are unavailable for VM processes"
            );
        }
        Ok(Self(()))
    }

    pub(super) fn limit_cpu(&self, group: &str, share: CpuShare) -> io::Result<()> {
        if !share.is_default() && !is_there(Controller::Cpu) {
            return Err(io::Error::other(
                "the cgroup CPU controller is not available",
            ));
        }
        let quota = share
            .quota_us
            .map_or(u64::MAX, |quota| quota * 1_000_000 / PERIOD_US);
        let request = format!(
            "SetUnitProperties sba(sv) {group}.scope true 3 CPUWeight t {} CPUQuotaPerSecUSec t {quota} CPUQuotaPeriodUSec t {PERIOD_US}",
            share.weight
        );
        ask("call", &request.split(' ').collect::<Vec<_>>())
    }

    pub(super) fn resize(group: &str, limits: Limits) -> io::Result<()> {
        let (memory_bytes, swap_bytes, tasks) =
            (limits.memory_bytes, limits.swap_bytes(), limits.tasks);
        let request = format!(
            "SetUnitProperties sba(sv) {group}.scope true 3 MemoryMax t {memory_bytes} MemorySwapMax t {swap_bytes} TasksMax t {tasks}"
        );
        ask("call", &request.split(' ').collect::<Vec<_>>())
    }

    pub(super) fn place(&self, group: &str, pid: i32, limits: Limits) -> io::Result<()> {
        let scope = format!("{group}.scope");
        if is_in(pid, &scope)? {
            return Ok(());
        }
        let request = request(&scope, pid, limits);
        let request: Vec<_> = request.iter().map(String::as_str).collect();
        ask("call", &request)?;
        let deadline = Instant::now() + MOVE_TIME;
        while !is_in(pid, &scope)? {
            if Instant::now() > deadline {
                let text =
                    format!("timed out waiting for systemd to move process {pid} into {scope}");
                return Err(io::Error::new(ErrorKind::TimedOut, text));
            }
            thread::sleep(MOVE_STEP);
        }
        Ok(())
    }
}

/// Whether the kernel offers the controller in either cgroup version. systemd does not report limits that it
/// cannot set.
fn is_there(controller: Controller) -> bool {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let offered = read("/sys/fs/cgroup/cgroup.controllers");
    let mut offered = offered.split_whitespace();
    let (groups, mounts) = (read("/proc/self/cgroup"), read("/proc/self/mountinfo"));
    offered.any(|name| name == controller.name())
        || first_version(&groups, &mounts, controller).is_some()
}

/// The D-Bus method and its arguments, as busctl(1) expects them.
fn request(scope: &str, pid: i32, limits: Limits) -> Vec<String> {
    let (pid, memory, tasks) = (
        pid.to_string(),
        limits.memory_bytes.to_string(),
        limits.tasks.to_string(),
    );
    let swap = limits.swap_bytes().to_string();
    let properties: [&[&str]; 8] = [
        &["Description", "s", "Godwit VM"],
        &["PIDs", "au", "1", &pid],
        &["MemoryMax", "t", &memory],
        &["MemorySwapMax", "t", &swap],
        &["TasksMax", "t", &tasks],
        // The default weight. Setting it gives the group a disk share of its own.
        &["IOWeight", "t", "100"],
        // Removes the unit also when it has failed.
        &["CollectMode", "s", "inactive-or-failed"],
        // When the host shuts down, guests must run until the daemon has ended. Otherwise the daemon would report
        // them as failed.
        &["DefaultDependencies", "b", "false"],
    ];
    let count = properties.len().to_string();
    let method = [
        "StartTransientUnit",
        "ssa(sv)a(sa(sv))",
        scope,
        "fail",
        &count,
    ];
    let properties = properties.into_iter().flatten();
    let words = method.iter().chain(properties).chain(&["0"]);
    words.map(|word| (*word).to_owned()).collect()
}

/// Whether the process is in the scope's control group.
fn is_in(pid: i32, scope: &str) -> io::Result<bool> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    Ok(names(&groups, scope))
}

fn names(groups: &str, scope: &str) -> bool {
    let mut paths = groups.lines().filter_map(|line| line.rsplit_once('/'));
    paths.any(|(_, name)| name == scope)
}

/// Runs `verb` of busctl, which comes with systemd, on the manager.
fn ask(verb: &str, words: &[&str]) -> io::Result<()> {
    let answer = Command::new("busctl")
        .args(["--system", PATIENCE, verb])
        .args(MANAGER)
        .args(words)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| io::Error::new(error.kind(), format!("cannot run busctl: {error}")))?;
    match answer.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(
            String::from_utf8_lossy(&answer.stderr).trim().to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scope_is_asked_for_with_its_process_and_limits() {
        let limits = Limits {
            memory_bytes: 1 << 30,
            may_swap: false,
            tasks: 99,
        };
        let words = request("godwit-x.scope", 42, limits).join(" ");
        let begin = "StartTransientUnit ssa(sv)a(sa(sv)) godwit-x.scope fail 8 Description s";
        assert!(words.starts_with(begin), "{words}");
        for property in [
            "PIDs au 1 42",
            "MemoryMax t 1073741824",
            "MemorySwapMax t 0",
            "TasksMax t 99",
        ] {
            assert!(words.contains(property), "{words}");
        }
        assert!(words.ends_with(" false 0"), "no further units: {words}");
    }

    #[test]
    fn a_process_is_in_a_scope_in_any_version_of_control_groups() {
        let scope = "godwit-x.scope";
        assert!(names("0::/system.slice/godwit-x.scope\n", scope));
        let first = "4:memory:/system.slice/godwit-x.scope\n1:cpu:/\n0::/\n";
        assert!(names(first, scope));
        assert!(!names("0::/system.slice/godwit.service\n", scope));
        assert!(!names("0::/system.slice/godwit-x.scope/below\n", scope));
    }
}
