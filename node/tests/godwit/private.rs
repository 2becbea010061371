//! What a guest knows stays with its user: files and core dumps.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{GODWIT, Running};

/// Files and directories below `dir` that others than their owner can do anything with. Sockets have rules of their own.
pub(crate) fn open_to_others(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let file = path.symlink_metadata().unwrap();
        if file.is_dir() {
            found.extend(open_to_others(&path));
        }
        if file.permissions().mode() & 0o077 != 0 {
            found.push(path);
        }
    }
    found
}

pub(crate) fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

/// How much of a process the kernel would write down if it crashed: what soft limit it has.
pub(crate) fn core_limit(pid: i32) -> String {
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
    let core = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max core file size"));
    core.unwrap().split_whitespace().next().unwrap().to_owned()
}

#[test]
fn what_a_guest_writes_and_remembers_is_for_its_user_alone() {
    let dir = tempfile::tempdir().unwrap();
    // Its user lets everybody read new files, and wants core dumps.
    let mut command = Command::new("sh");
    command.args([
        "-c",
        "umask 0; ulimit -S -c \"$(ulimit -H -c)\"; exec \"$@\"",
        "sh",
        GODWIT,
    ]);
    command.args(["run", "--memory", "32M", "--serial", "file:serial"]);
    command.args(["--socket", "guest.sock", "--snapshot-dir", "snapshots"]);
    let mut guest = Running::spawn(dir.path(), &mut command);
    crate::moving::wait_for(&dir.path().join("guest.sock"));
    let limit = core_limit(guest.pid());
    assert!(["0", "1"].contains(&&*limit), "{limit}");
    guest.type_keys(b"\x01s");
    crate::moving::wait_for(&dir.path().join("snapshots/0001"));
    assert_eq!(open_to_others(dir.path()), [] as [PathBuf; 0]);
    guest.quit();
}
