//! Finds the control groups of a process from its `/proc/PID/cgroup` (cgroups(7)) and `/proc/PID/mountinfo`
//! (proc_pid_mountinfo(5)).

use std::path::{Component, Path, PathBuf};

/// The cgroup controllers that limit guest processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Controller {
    Memory,
    Pids,
    Io,
    Cpu,
}

impl Controller {
    /// Those that every VM process gets. The CPU controller is used only for VMs with a weight or a limit.
    pub(super) const ALL: [Self; 3] = [Self::Memory, Self::Pids, Self::Io];

    /// The name of the controller in cgroup version 2.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Pids => "pids",
            Self::Io => "io",
            Self::Cpu => "cpu",
        }
    }

    fn first_name(self) -> &'static str {
        match self {
            Self::Io => "blkio",
            _ => self.name(),
        }
    }
}

/// Returns the directory of the group in the version 1 hierarchy of `controller`, or `None` if there is none or it
/// cannot be reached.
pub(super) fn first_version(groups: &str, mounts: &str, controller: Controller) -> Option<PathBuf> {
    let has = |list: &str| {
        let mut names = list.split(',');
        names.any(|name| name == controller.first_name())
    };
    let path = path_where(groups, has)?;
    directory(mounts, path, |mount| {
        mount.kind == "cgroup" && has(mount.options)
    })
}

/// Returns the directory of the group in the version 2 hierarchy.
pub(super) fn second_version(groups: &str, mounts: &str) -> Option<PathBuf> {
    let path = path_where(groups, str::is_empty)?;
    directory(mounts, path, |mount| mount.kind == "cgroup2")
}

fn path_where(groups: &str, is_wanted: impl Fn(&str) -> bool) -> Option<&str> {
    groups.lines().find_map(|line| {
        let (_, line) = line.split_once(':')?;
        let (controllers, path) = line.split_once(':')?;
        is_wanted(controllers).then_some(path)
    })
}

fn directory(mounts: &str, path: &str, is_wanted: impl Fn(&Mount<'_>) -> bool) -> Option<PathBuf> {
    let mounts = mounts.lines().filter_map(Mount::parse);
    let mut wanted = mounts.filter(is_wanted);
    wanted.find_map(|mount| mount.directory(path))
}

struct Mount<'a> {
    /// The group that is mounted at `point`. Like the paths in `/proc/PID/cgroup`, it is relative to the root of the
    /// reader's cgroup namespace.
    root: PathBuf,
    point: PathBuf,
    kind: &'a str,
    options: &'a str,
}

impl<'a> Mount<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (place, system) = line.split_once(" - ")?;
        let mut place = place.split(' ').skip(3);
        let mut system = system.split(' ');
        Some(Self {
            root: unescape(place.next()?).into(),
            point: unescape(place.next()?).into(),
            kind: system.next()?,
            options: system.nth(1)?,
        })
    }

    /// The directory of the group `path`, if this mount shows it.
    fn directory(&self, path: &str) -> Option<PathBuf> {
        let below = Path::new(path).strip_prefix(&self.root).ok()?;
        let is_inside = |part| matches!(part, Component::Normal(_));
        below
            .components()
            .all(is_inside)
            .then(|| self.point.join(below))
    }
}

/// Replaces escapes. Spaces and similar characters are written as a backslash and three octal digits.
fn unescape(text: &str) -> String {
    let mut parts = text.split('\\');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let code = part.get(..3).map(|digits| u8::from_str_radix(digits, 8));
        match code {
            Some(Ok(code)) if code.is_ascii() => {
                plain.push(char::from(code));
                plain.push_str(&part[3..]);
            }
            _ => {
                plain.push('\\');
                plain.push_str(part);
            }
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIFIED: &str = "\
24 1 0:22 / / rw - ext4 /dev/vda rw
30 24 0:26 / /sys/fs/cgroup rw,nosuid,nodev,noexec,relatime shared:4 - cgroup2 cgroup2 rw,nsdelegate
";
    const HYBRID: &str = "\
32 23 0:29 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755
33 32 0:30 / /sys/fs/cgroup/cpu,cpuacct rw,relatime shared:9 - cgroup cgroup rw,cpu,cpuacct
36 32 0:33 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
39 32 0:36 / /sys/fs/cgroup/blkio rw,relatime - cgroup cgroup rw,blkio
42 32 0:39 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw
";

    fn first(groups: &str, mounts: &str, controller: Controller) -> Option<String> {
        let found = first_version(groups, mounts, controller);
        found.map(|path| path.display().to_string())
    }

    fn second(groups: &str, mounts: &str) -> Option<String> {
        second_version(groups, mounts).map(|path| path.display().to_string())
    }

    #[test]
    fn version_2_has_one_group_for_all() {
        let groups = "0::/system.slice/godwit.service\n";
        let expected = "/sys/fs/cgroup/system.slice/godwit.service";
        assert_eq!(second(groups, UNIFIED).as_deref(), Some(expected));
        assert_eq!(first(groups, UNIFIED, Controller::Memory), None);
    }

    #[test]
    fn version_1_has_a_group_for_each_controller_also_beside_version_2() {
        let groups = "9:name=systemd:/\n7:blkio:/\n4:memory:/a/b:c\n1:cpu,cpuacct:/\n0::/x\n";
        let of = |controller| first(groups, HYBRID, controller);
        let memory = of(Controller::Memory);
        assert_eq!(memory.as_deref(), Some("/sys/fs/cgroup/memory/a/b:c"));
        let io = of(Controller::Io);
        assert_eq!(io.as_deref(), Some("/sys/fs/cgroup/blkio/"));
        assert_eq!(of(Controller::Pids), None);
        let unified = second(groups, HYBRID);
        assert_eq!(unified.as_deref(), Some("/sys/fs/cgroup/unified/x"));
    }

    #[test]
    fn a_container_sees_its_own_group_at_the_mount_point() {
        let mounts = "36 32 0:33 /docker/ab /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        let of = |path: &str| {
            let groups = format!("4:memory:{path}\n");
            first(&groups, mounts, Controller::Memory)
        };
        let below = of("/docker/ab/c");
        assert_eq!(below.as_deref(), Some("/sys/fs/cgroup/memory/c"));
        assert_eq!(of("/docker/abc"), None, "another one's");
        // In a cgroup namespace, both paths start at its root.
        let own = second("0::/\n", UNIFIED);
        assert_eq!(own.as_deref(), Some("/sys/fs/cgroup/"));
        assert_eq!(second("0::/../other\n", UNIFIED), None, "outside of it");
    }

    #[test]
    fn names_are_read_as_they_were_escaped() {
        let mounts = "1 0 0:1 /a\\134x2db /my\\040groups rw - cgroup2 none rw\n";
        let found = second("0::/a\\x2db/c\n", mounts);
        assert_eq!(found.as_deref(), Some("/my groups/c"));
        for odd in ["a\\", "a\\9", "a\\999", "a\\ä"] {
            assert_eq!(unescape(odd), odd);
        }
        for nonsense in [
            "",
            "1",
            "1 2 3 - cgroup2",
            "a - b - c",
            "1 0 0:1 / /x rw - cgroup2",
        ] {
            assert_eq!(second("0::/\n", nonsense), None);
        }
    }
}
