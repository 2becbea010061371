//! Whether the daemon gets a processor before busy guests do.

use super::finding::Finding;
use super::host::Host;

const SUBJECT: &str = "priority";
const RISK: &str = "the cluster may lose its leader if many VMs are busy";

/// `daemon` is the process of this machine's daemon.
pub(crate) fn look(host: &Host, daemon: i32) -> Option<Finding> {
    let of_daemon = |file: &str| host.read(&format!("proc/{daemon}/{file}"));
    if nice(&of_daemon("stat")?)? >= 0 {
        let text = format!("the daemon has no CPU priority over VMs: {RISK}");
        let fix = "start the daemon as root, without `nice` or `Nice=`";
        return Some(Finding::note(SUBJECT, text).with_fix(fix));
    }
    let is_usual = of_daemon("autogroup").is_some_and(|session| !session.contains(" nice -"));
    if is_usual && is_shared_by_session(host, &of_daemon("cgroup").unwrap_or_default()) {
        let text =
            format!("the daemon shares its session (autogroup) with other processes: {RISK}");
        let fix = "start the daemon with its systemd unit or with `setsid godwit node`";
        return Some(Finding::note(SUBJECT, text).with_fix(fix));
    }
    Some(Finding::ok(SUBJECT, "the daemon has CPU priority over VMs"))
}

/// Field 19 of proc_pid_stat(5). Field 2, the program's name in parentheses, may have spaces.
fn nice(stat: &str) -> Option<i32> {
    let (_, from_third) = stat.rsplit_once(')')?;
    from_third.split_whitespace().nth(19 - 3)?.parse().ok()
}

/// Whether a process's session decides its share of the processors. A cgroup with the CPU controller overrides that
/// (sched(7)). `groups` is the process's file `cgroup`.
fn is_shared_by_session(host: &Host, groups: &str) -> bool {
    let unified = host.read("sys/fs/cgroup/cgroup.subtree_control");
    let unified = unified.unwrap_or_default();
    let is_in_group = groups.lines().any(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let controllers = match fields.next() {
            None | Some("") => &unified,
            Some(named) => named,
        };
        let mut controllers = controllers.split([',', ' ', '\n']);
        controllers.any(|name| name == "cpu") && fields.next() != Some("/")
    });
    let enabled = host.read("proc/sys/kernel/sched_autogroup_enabled");
    enabled.is_some_and(|enabled| enabled.trim() == "1") && !is_in_group
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::State;

    const SHELLS: &str = "/autogroup-57 nice 0\n";
    const SERVICE: &str = "0::/system.slice/godwit.service\n";

    fn state(nice: i32, session: &str, groups: &str, unified: &str) -> Option<State> {
        let root = tempfile::tempdir().unwrap();
        let stat = format!("7 (a) b) S 1 7 7 0 -1 4194560 9 0 0 0 3 1 0 0 10 {nice} 5 0");
        let host = Host::at(root.path());
        host.write("proc/7/stat", &stat);
        host.write("proc/7/autogroup", session);
        host.write("proc/7/cgroup", groups);
        host.write("proc/sys/kernel/sched_autogroup_enabled", "1\n");
        host.write("sys/fs/cgroup/cgroup.subtree_control", unified);
        look(&host, 7).map(|found| found.state())
    }

    #[test]
    fn both_the_daemon_and_its_session_must_come_first() {
        let own = "/autogroup-58 nice -10\n";
        assert_eq!(state(-10, own, "0::/\n", ""), Some(State::Ok));
        assert_eq!(state(0, own, "0::/\n", ""), Some(State::Note));
        assert_eq!(state(-10, SHELLS, "0::/\n", "cpu\n"), Some(State::Note));
    }

    #[test]
    fn the_session_does_not_count_in_a_control_group_for_processors() {
        assert_eq!(state(-10, SHELLS, SERVICE, "io cpu\n"), Some(State::Ok));
        assert_eq!(state(-10, SHELLS, SERVICE, "cpuset\n"), Some(State::Note));
        assert_eq!(
            state(-10, SHELLS, "1:cpu,cpuacct:/a\n", ""),
            Some(State::Ok)
        );
        assert_eq!(state(-10, SHELLS, "1:cpu:/\n", ""), Some(State::Note));
    }
}
