//! Control groups that the daemon creates itself, below its own, on hosts without systemd.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use super::hierarchy::{Controller, first_version, second_version};
use super::{CpuShare, Limits, PREFIX};

/// The group that the daemon moves to when its original group must be empty.
const DAEMON: &str = "godwit-daemon";
/// How often the placement of a process is tried.
const PLACINGS: usize = 3;
/// How often the daemon's group is emptied, because processes may start meanwhile.
const EMPTYINGS: usize = 20;
/// How often the removal of a group is tried: the kernel removes a process from its group a moment after its end.
const REMOVALS: usize = 50;
const BETWEEN_REMOVALS: Duration = Duration::from_millis(10);
/// The most ancestors of a process that are checked.
const MOST_ANCESTORS: usize = 64;

/// Creates groups below the daemon's own.
pub(crate) struct OwnGroups {
    homes: Vec<Home>,
    cpu: Option<Home>,
}

/// The directory of a controller's groups. Several controllers can share one.
struct Home {
    controller: Controller,
    is_first_version: bool,
    /// The daemon's group.
    dir: PathBuf,
}

impl OwnGroups {
    /// Checks that groups below the daemon's own can be created and limited.
    ///
    /// # Errors
    /// Neither memory nor threads can be limited.
    pub(super) fn open() -> io::Result<Self> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let mounts = fs::read_to_string("/proc/self/mountinfo")?;
        // After a restart in the same process, the daemon is already in the group that it has created for itself.
        let unified = second_version(&groups, &mounts).map(|mut dir| {
            if dir.ends_with(DAEMON) {
                dir.pop();
            }
            dir
        });
        let offered = unified
            .as_ref()
            .and_then(|dir| fs::read_to_string(dir.join("cgroup.controllers")).ok())
            .unwrap_or_default();
        let (mut homes, mut missing) = (Vec::new(), Vec::new());
        let mut shared = Vec::new();
        for controller in Controller::ALL {
            let name = controller.name();
            match first_version(&groups, &mounts, controller) {
                Some(dir) => match try_out(&dir) {
                    Ok(()) => homes.push(Home {
                        controller,
                        is_first_version: true,
                        dir,
                    }),
                    Err(error) => missing.push(format!("{name}: {error}")),
                },
                None if offered.split_whitespace().any(|offered| offered == name) => {
                    shared.push(controller);
                }
                None => missing.push(format!("{name}: not available")),
            }
        }
        if let Some(unified) = unified.filter(|_| !shared.is_empty()) {
            let names: Vec<_> = shared.iter().map(|controller| controller.name()).collect();
            match hand_down(&unified, &names).and_then(|()| try_out(&unified)) {
                Ok(()) => homes.extend(shared.into_iter().map(|controller| Home {
                    controller,
                    is_first_version: false,
                    dir: unified.clone(),
                })),
                Err(error) => missing.push(format!("{}: {error}", names.join(", "))),
            }
        }
        let missing = missing.join("; ");
        if homes.iter().all(|home| home.controller == Controller::Io) {
            let text = format!(
                "cannot create cgroups for VM processes ({missing}); start the daemon as root in a dedicated cgroup, \
                 on a host where the cgroup file system is mounted and writable"
            );
            return Err(io::Error::other(text));
        }
        if !missing.is_empty() {
            tracing::warn!(
                missing,
                "some cgroup resource limits are unavailable for VM processes"
            );
        }
        let first = first_version(&groups, &mounts, Controller::Cpu).map(|dir| (true, dir));
        let second = homes
            .iter()
            .find(|home| !home.is_first_version)
            .map(|home| (false, home.dir.clone()));
        let cpu = first.or(second).map(|(is_first_version, dir)| Home {
            controller: Controller::Cpu,
            is_first_version,
            dir,
        });
        for home in homes.iter().chain(&cpu) {
            remove_empty(&home.dir);
        }
        Ok(Self { homes, cpu })
    }

    pub(super) fn limit_cpu(&self, group: &str, pid: i32, share: CpuShare) -> io::Result<()> {
        let files = |home: &Home| share.files(home.is_first_version);
        let is_limited = |home: &Home| home.dir.join(group).join(files(home)[0].0).exists();
        if share.is_default() && !self.cpu.as_ref().is_some_and(is_limited) {
            return Ok(());
        }
        let home = self
            .cpu
            .as_ref()
            .ok_or_else(|| io::Error::other("the cgroup CPU controller is not available"))?;
        let dir = home.dir.join(group);
        if !home.is_first_version {
            write(&home.dir.join("cgroup.subtree_control"), "+cpu")?;
            // From now on the daemon competes with VMs by weight, and its nice value no longer counts.
            if home.dir.join(DAEMON).exists() {
                write(&home.dir.join(DAEMON).join("cpu.weight"), "10000")?;
            }
        }
        repeat_if_removed(|| {
            make(&dir)?;
            files(home)
                .iter()
                .try_for_each(|(file, value)| write(&dir.join(file), value))?;
            write(&dir.join("cgroup.procs"), &pid.to_string())
        })
    }

    pub(super) fn place(&self, group: &str, pid: i32, limits: Limits) -> io::Result<()> {
        repeat_if_removed(|| self.try_place(group, pid, limits))
    }

    pub(super) fn resize(&self, group: &str, limits: Limits) -> io::Result<()> {
        self.homes.iter().try_for_each(|home| {
            let dir = home.dir.join(group);
            home.bound(&dir, limits).or_else(|error| {
                // In version 1, the limit that includes swap must be raised first.
                write(
                    &dir.join("memory.memsw.limit_in_bytes"),
                    &limits.memory_bytes.to_string(),
                )
                .map_err(|_| error)?;
                home.bound(&dir, limits)
            })
        })
    }

    fn try_place(&self, group: &str, pid: i32, limits: Limits) -> io::Result<()> {
        // Collect all homes first. Several can share a directory, so a later check would find the process there
        // already.
        let lacking = |home: &&Home| !has(&home.dir.join(group), pid);
        let homes: Vec<_> = self.homes.iter().filter(lacking).collect();
        let bounded = homes.iter().try_for_each(|home| {
            let dir = home.dir.join(group);
            make(&dir)?;
            home.bound(&dir, limits)
        });
        let placed = bounded.and_then(|()| {
            let mut places = homes.iter().map(|home| home.dir.join(group));
            places.try_for_each(|dir| write(&dir.join("cgroup.procs"), &pid.to_string()))
        });
        if placed.is_err() {
            // The kernel does not remove groups that the process is in.
            for home in &self.homes {
                let _ = fs::remove_dir(home.dir.join(group));
            }
        }
        placed
    }

    pub(super) fn remove(&self, group: &str) {
        for home in self.homes.iter().chain(&self.cpu) {
            let dir = home.dir.join(group);
            let is_removed = (0..REMOVALS).any(|_| match fs::remove_dir(&dir) {
                Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                    thread::sleep(BETWEEN_REMOVALS);
                    false
                }
                _ => true,
            });
            if !is_removed {
                tracing::debug!(dir = %dir.display(), "cannot remove a control group: it still has processes");
            }
        }
    }
}

/// Another daemon that starts removes a new group while it is still empty.
fn repeat_if_removed(fill: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let mut tries = 1..PLACINGS;
    loop {
        match fill() {
            Err(error) if error.kind() == ErrorKind::NotFound && tries.next().is_some() => {}
            filled => return filled,
        }
    }
}

/// Removes the groups of guests that ended while no daemon ran. The kernel refuses to remove groups that have
/// processes.
fn remove_empty(dir: &Path) {
    let groups = fs::read_dir(dir).into_iter().flatten().flatten();
    for group in groups {
        let name = group.file_name();
        if name.to_string_lossy().starts_with(PREFIX) && name != DAEMON {
            let _ = fs::remove_dir(group.path());
        }
    }
}

impl Home {
    fn bound(&self, group: &Path, limits: Limits) -> io::Result<()> {
        let memory = limits.memory_bytes.to_string();
        // The file does not exist if the kernel does not account for swap.
        let swap = |file, value: &str| match write(&group.join(file), value) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            written => written,
        };
        match (self.controller, self.is_first_version) {
            (Controller::Memory, true) => {
                write(&group.join("memory.limit_in_bytes"), &memory)?;
                // This limit includes swap, and must not be below the one without.
                swap("memory.memsw.limit_in_bytes", &memory)
            }
            (Controller::Memory, false) => {
                write(&group.join("memory.max"), &memory)?;
                swap("memory.swap.max", &limits.swap_bytes().to_string())
            }
            (Controller::Pids, _) => write(&group.join("pids.max"), &limits.tasks.to_string()),
            // By default all groups have the same disk share.
            (Controller::Io | Controller::Cpu, _) => Ok(()),
        }
    }
}

/// Enables `controllers` for the groups below `group`, the daemon's own in version 2. Except in the root group, the
/// kernel then allows no process in `group` itself.
fn hand_down(group: &Path, controllers: &[&str]) -> io::Result<()> {
    let control = group.join("cgroup.subtree_control");
    let names: Vec<_> = controllers.iter().map(|name| format!("+{name}")).collect();
    let is_root = !group.join("cgroup.type").exists();
    for _ in 0..EMPTYINGS {
        if !is_root {
            empty(group)?;
        }
        match write(&control, &names.join(" ")) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {}
            written => return written,
        }
    }
    let text = format!(
        "cannot empty cgroup {}: new processes keep starting in it",
        group.display()
    );
    Err(io::Error::new(ErrorKind::ResourceBusy, text))
}

/// Moves the daemon and its descendants from `group` into a group below.
fn empty(group: &Path) -> io::Result<()> {
    let own = i32::try_from(std::process::id()).map_err(io::Error::other)?;
    let processes = fs::read_to_string(group.join("cgroup.procs"))?;
    let processes: Vec<i32> = processes
        .lines()
        .filter_map(|pid| pid.parse().ok())
        .collect();
    if let Some(other) = processes.iter().find(|pid| !descends(**pid, own)) {
        let text = format!(
            "the daemon shares cgroup {} with other processes, such as PID {other}",
            group.display()
        );
        return Err(io::Error::other(text));
    }
    let below = group.join(DAEMON);
    make(&below)?;
    for pid in processes {
        let moved = write(&below.join("cgroup.procs"), &pid.to_string());
        if moved.is_err() && Path::new("/proc").join(pid.to_string()).exists() {
            return moved;
        }
    }
    Ok(())
}

/// Whether `pid` is `ancestor` or one of its descendants. A process that has ended counts as one.
fn descends(mut pid: i32, ancestor: i32) -> bool {
    for _ in 0..MOST_ANCESTORS {
        if pid == ancestor {
            return true;
        }
        // The process belongs to another pid namespace, or has no parent in this one.
        if pid <= 1 {
            return false;
        }
        match fs::read_to_string(format!("/proc/{pid}/stat")) {
            Ok(stat) => pid = parent(&stat).unwrap_or(0),
            Err(error) => return error.kind() == ErrorKind::NotFound,
        }
    }
    false
}

/// The fourth field of proc_pid_stat(5). It follows a name in parentheses, which can contain any character.
fn parent(stat: &str) -> Option<i32> {
    let (_, after_name) = stat.rsplit_once(") ")?;
    after_name.split(' ').nth(1)?.parse().ok()
}

/// Checks that groups can be created in `dir`.
fn try_out(dir: &Path) -> io::Result<()> {
    let group = dir.join(format!("godwit-try-{}", std::process::id()));
    make(&group)?;
    // Another thread may have removed the group.
    let _ = fs::remove_dir(group);
    Ok(())
}

fn has(group: &Path, pid: i32) -> bool {
    let processes = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    processes.lines().any(|line| line.parse() == Ok(pid))
}

fn make(group: &Path) -> io::Result<()> {
    match fs::create_dir(group) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            Err(failed("make", group, &error))
        }
        _ => Ok(()),
    }
}

fn write(path: &Path, value: &str) -> io::Result<()> {
    let opened = File::options().write(true).open(path);
    // The kernel expects the whole value in one write.
    let written = opened.and_then(|mut file| file.write_all(value.as_bytes()));
    written.map_err(|error| match rustix::io::Errno::from_io_error(&error) {
        // The group was removed during the call.
        Some(rustix::io::Errno::NODEV) => failed("write to", path, &ErrorKind::NotFound.into()),
        _ => failed("write to", path, &error),
    })
}

fn failed(what: &str, path: &Path, error: &io::Error) -> io::Error {
    let text = format!("cannot {what} {}: {error}", path.display());
    io::Error::new(error.kind(), text)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_parent_is_found_behind_any_name() {
        assert_eq!(parent("42 (a) b (c)) S 7 42 42 0"), Some(7));
        assert_eq!(parent("42 (godwit)"), None);
    }

    #[test]
    fn only_what_this_process_has_started_is_its_own() {
        let own = i32::try_from(std::process::id()).unwrap();
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let (is_own, is_above) = (descends(pid, own), descends(own, pid));
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(is_own && !is_above);
        assert!(descends(own, own));
        for other in [0, 1] {
            assert!(!descends(other, own), "{other}");
        }
    }
}
