//! Puts each guest process into a control group of its own (cgroups(7)), which limits its memory and its threads and
//! gives it a share of the disks: a process that its guest has broken into cannot exhaust the host.
//!
//! Where systemd runs, it creates the groups, as scopes. They are not below the daemon's service (`Delegate=`): the
//! kernel lets no process into a group whose children have limits, so systemd could not restart the daemon while guests
//! run. Elsewhere the daemon creates the groups, below its own.

mod cpu;
mod hierarchy;
mod limits;
mod own;
mod scopes;

use std::io;
use std::path::Path;

use godwit_proto::cluster::ResourceLimits;

use self::cpu::CpuShare;
pub(crate) use self::limits::Limits;
use self::own::OwnGroups;
use self::scopes::Scopes;

/// Exists if systemd runs the system (sd_booted(3)).
const SYSTEMD: &str = "/run/systemd/system";

/// The prefix of all groups' names.
const PREFIX: &str = "godwit-";

/// Creates control groups for guest processes.
pub(crate) enum ControlGroups {
    Scopes(Scopes),
    Own(OwnGroups),
}

impl ControlGroups {
    /// Finds out how to create groups on this host. Logs if only some limits can be set.
    ///
    /// # Errors
    /// No groups can be created. The error says what is missing and how to fix it.
    pub(crate) fn open() -> io::Result<Self> {
        match Path::new(SYSTEMD).is_dir() {
            true => Scopes::open().map(Self::Scopes),
            false => OwnGroups::open().map(Self::Own),
        }
    }

    /// Puts a process into a group of its own, and returns when it is there. `name` is the name of the process's
    /// directory. Memory that the process already has is counted in its former group. A process that an earlier daemon
    /// placed keeps the limits that it got then, because this daemon might give less than its guest needs.
    ///
    /// # Errors
    /// The process has no group, or the group has no limits.
    pub(crate) fn place(&self, name: &str, pid: i32, limits: Limits) -> io::Result<()> {
        let group = group_name(name)?;
        match self {
            Self::Scopes(scopes) => scopes.place(&group, pid, limits),
            Self::Own(groups) => groups.place(&group, pid, limits),
        }
    }

    /// Replaces the limits of a process that was [placed](Self::place).
    ///
    /// # Errors
    /// It has no group.
    pub(crate) fn resize(&self, name: &str, limits: Limits) -> io::Result<()> {
        let group = group_name(name)?;
        match self {
            Self::Scopes(_) => Scopes::resize(&group, limits),
            Self::Own(groups) => groups.resize(&group, limits),
        }
    }

    /// Sets the CPU weight and limit of a process that was [placed](Self::place).
    ///
    /// # Errors
    /// The CPU controller is not available.
    pub(crate) fn limit_cpu(&self, name: &str, pid: i32, limits: ResourceLimits) -> io::Result<()> {
        let (group, share) = (group_name(name)?, CpuShare::of(limits));
        match self {
            Self::Scopes(scopes) => scopes.limit_cpu(&group, share),
            Self::Own(groups) => groups.limit_cpu(&group, pid, share),
        }
    }

    /// Removes the group of a process that has ended. systemd does that by itself.
    pub(crate) fn remove(&self, name: &str) {
        if let (Self::Own(groups), Ok(group)) = (self, group_name(name)) {
            groups.remove(&group);
        }
    }
}

/// The name is used for a directory, and for a systemd unit.
fn group_name(name: &str) -> io::Result<String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    match !name.is_empty() && name.len() <= 200 && name.bytes().all(is_plain) {
        true => Ok(format!("{PREFIX}{name}")),
        false => {
            let text = format!("invalid cgroup name {name:?}");
            Err(io::Error::new(io::ErrorKind::InvalidInput, text))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// A process in its own group. Both are removed on drop.
    struct Placed<'a> {
        groups: &'a ControlGroups,
        name: String,
        child: Child,
    }

    impl<'a> Placed<'a> {
        /// Starts a shell that runs `script` when its input ends.
        fn new(groups: &'a ControlGroups, name: &str, limits: Limits, script: &str) -> Self {
            let child = Command::new("sh")
                .args(["-c", &format!("read line; {script}")])
                .stdin(Stdio::piped())
                .spawn()
                .unwrap();
            let name = format!("test-{name}-{}", std::process::id());
            let placed = Self {
                groups,
                name,
                child,
            };
            groups.place(&placed.name, placed.pid(), limits).unwrap();
            placed
        }

        fn pid(&self) -> i32 {
            self.child.id().try_into().unwrap()
        }

        /// Whether its group is named anywhere in `/proc/PID/cgroup`.
        fn is_placed(&self) -> bool {
            let groups = fs::read_to_string(format!("/proc/{}/cgroup", self.pid())).unwrap();
            groups.contains(&format!("/godwit-{}", self.name))
        }
    }

    impl Drop for Placed<'_> {
        fn drop(&mut self) {
            let _ = self.child.kill();
            let _ = self.child.wait();
            self.groups.remove(&self.name);
        }
    }

    /// Returns `None`, with a message, if no groups can be created.
    fn open() -> Option<ControlGroups> {
        let opened = ControlGroups::open();
        opened
            .inspect_err(|error| {
                godwit_testkit::skipped!("cgroups are unavailable: {error}");
            })
            .ok()
    }

    /// Reads a file in the group of a process.
    fn value(pid: i32, files: [&str; 2]) -> Option<String> {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let controller = files[0].split('.').next().unwrap();
        let controller = hierarchy::Controller::ALL
            .into_iter()
            .find(|known| known.name() == controller)
            .unwrap();
        let first = hierarchy::first_version(&groups, &mounts, controller);
        let group = first.or_else(|| hierarchy::second_version(&groups, &mounts))?;
        let mut found = files
            .iter()
            .map(|file| fs::read_to_string(group.join(file)));
        found.find_map(Result::ok).map(|text| text.trim().into())
    }

    #[test]
    fn a_process_has_a_group_with_its_limits_until_it_is_gone() {
        let Some(groups) = open() else { return };
        let limits = Limits {
            memory_bytes: 64 << 20,
            may_swap: false,
            tasks: 77,
        };
        let placed = Placed::new(&groups, "limits", limits, "exit 0");
        assert!(placed.is_placed());
        let memory = value(placed.pid(), ["memory.max", "memory.limit_in_bytes"]);
        let tasks = value(placed.pid(), ["pids.max"; 2]);
        assert_eq!(memory.as_deref(), Some("67108864"));
        assert_eq!(tasks.as_deref(), Some("77"));
        // A restarted daemon places the process again.
        let again = groups.place(&placed.name, placed.pid(), limits);
        again.unwrap();
        assert!(placed.is_placed());

        let name = placed.name.clone();
        drop(placed);
        let left = || {
            let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
            let own = fs::read_to_string("/proc/self/cgroup").unwrap();
            let memory = hierarchy::Controller::Memory;
            let own = hierarchy::first_version(&own, &mounts, memory)
                .or_else(|| hierarchy::second_version(&own, &mounts));
            own.is_some_and(|own| {
                let group = format!("godwit-{name}");
                own.join(&group).exists() || own.with_file_name(format!("{group}.scope")).exists()
            })
        };
        godwit_testkit::until("its group is gone", || !left());
    }

    #[test]
    fn a_process_that_wants_more_memory_than_it_may_have_ends_alone() {
        let Some(groups) = open() else { return };
        let limits = Limits {
            memory_bytes: 32 << 20,
            may_swap: false,
            tasks: 16,
        };
        // Allocates only this much, in case the limit does not work.
        let greed = "exec dd if=/dev/zero of=/dev/null bs=160M count=1 2>&1";
        let mut greedy = Placed::new(&groups, "greedy", limits, greed);
        let mut modest = Placed::new(&groups, "modest", limits, "exit 0");
        drop(greedy.child.stdin.take());
        let status = greedy.child.wait().unwrap();
        assert_eq!(status.signal(), Some(9), "{status}");
        assert_eq!(modest.child.try_wait().unwrap(), None);
    }

    #[test]
    fn a_group_is_named_by_plain_letters() {
        assert_eq!(group_name("0a.17").unwrap(), "godwit-0a.17");
        for wrong in ["", "a/b", "../a", "a b", "ä", "a\n"] {
            assert!(group_name(wrong).is_err(), "{wrong:?}");
        }
    }
}
