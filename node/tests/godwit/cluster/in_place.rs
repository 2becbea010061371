//! `godwit cluster upgrade`: daemons restart themselves, and VMs move to new processes on their nodes.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use godwit_lab::processes::Role;
use godwit_proto::api::Migration;
use serde_json::{Value, json};

use super::sites::Site;
use super::volume_safety::WRITES;
use super::{CHECKS_MEMORY, Cluster};
use crate::support::{GODWIT, field};

/// Replaces `path` as a package manager does.
fn install(from: &str, path: &Path) {
    let new = path.with_extension("new");
    // A file that this process has open for writing could not be executed while another test forks.
    assert!(
        Command::new("cp")
            .arg(from)
            .arg(&new)
            .status()
            .unwrap()
            .success()
    );
    fs::rename(new, path).unwrap();
}

impl Cluster {
    /// Nodes that run a copy of the binary in `dir`, and the path of that copy.
    fn installed(count: usize, dir: &Path) -> (Self, PathBuf) {
        let program = dir.join("godwit");
        install(GODWIT, &program);
        let mut cluster = Self::unformed(false, (0..count).map(|_| Site::shared()).collect());
        (0..count).for_each(|node| cluster.lab.set_command(node, vec![program.clone().into()]));
        cluster.lab.form().unwrap();
        cluster.reached_by("default", count);
        (cluster, program)
    }

    fn durable_writes(&self, node: usize) -> Option<u64> {
        Some(field(&self.last_line(node, "blk ")?, "durable"))
    }
}

fn names(list: &Value) -> Vec<&str> {
    let all = list.as_array().unwrap().iter();
    let mut names: Vec<_> = all.map(|one| one["name"].as_str().unwrap()).collect();
    names.sort_unstable();
    names
}

#[test]
fn an_upgrade_replaces_every_process_and_restarts_no_vm() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, program) = Cluster::installed(3, dir.path());
    cluster.import_volume();
    cluster.run_with_volume(WRITES);
    cluster.done(0, &["volume", "set", "v", "--replicas", "2"]);
    cluster.await_in_sync(0, 2);
    cluster.create_with(0, "memory", "restart", CHECKS_MEMORY, &["--node", "c"]);
    let plan = || cluster.done(0, &["cluster", "upgrade", "--plan"]);
    assert_eq!(
        plan(),
        json!({"nodes": [], "guests": [], "unreachable": []})
    );
    let flushed = cluster.until("the VM flushes", |cluster| {
        cluster.durable_writes(0).filter(|writes| *writes > 0)
    });

    install(GODWIT, &program);
    let outdated = plan();
    assert_eq!(
        (names(&outdated["nodes"]), names(&outdated["guests"])),
        (vec!["a", "b", "c"], vec!["g", "memory"])
    );
    let listed = cluster
        .lab
        .operator_command(0)
        .args(["vm", "list"])
        .output()
        .unwrap();
    assert_eq!(
        String::from_utf8_lossy(&listed.stdout)
            .matches("old version")
            .count(),
        2
    );

    let report = cluster.done(0, &["cluster", "upgrade", "--yes"]);
    assert_eq!(names(&report["nodes"]), ["a", "b", "c"]);
    assert_eq!(report["guests"].as_array().unwrap().len(), 2, "{report}");
    assert_eq!(
        plan(),
        json!({"nodes": [], "guests": [], "unreachable": []})
    );
    let inode = fs::metadata(&program).unwrap().ino();
    cluster.until("every process runs the new binary", |cluster| {
        let mut processes = (0..3).flat_map(|node| cluster.lab.processes(node));
        processes
            .all(|one| {
                fs::metadata(format!("/proc/{}/exe", one.pid)).is_ok_and(|file| file.ino() == inode)
            })
            .then_some(())
    });
    cluster.until("the VMs go on", |cluster| {
        cluster.last_line(2, "check ")?;
        cluster
            .durable_writes(0)
            .filter(|writes| *writes > flushed && cluster.sockets(0).len() == 1)
    });
    assert_eq!(
        field(&cluster.last_line(0, "blk ").unwrap(), "run"),
        1,
        "the VM has booted once"
    );
    assert_eq!(field(&cluster.last_line(0, "blk ").unwrap(), "lost"), 0);
    assert_eq!(field(&cluster.last_line(2, "check ").unwrap(), "wrong"), 0);
    cluster.await_in_sync(0, 2);
    // An upgraded VM is like any other.
    cluster.done(0, &["vm", "migrate", "g", "--to", "b"]);
}

#[test]
fn a_broken_binary_is_rejected_and_everything_keeps_running() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, program) = Cluster::installed(1, dir.path());
    cluster.create(0, "g", "never");
    let pids = || {
        let processes = cluster.lab.processes(0).into_iter();
        processes
            .filter(|one| matches!(one.role, Role::Daemon | Role::Vm))
            .map(|one| one.pid)
            .collect::<Vec<_>>()
    };
    let before = pids();
    for broken in ["/bin/true", "/bin/false", "/etc/passwd"] {
        install(broken, &program);
        let said = cluster.ask(0, &["cluster", "upgrade", "--yes"]);
        assert!(
            said.code != Some(0) && said.stderr.contains("cannot take over"),
            "{broken}: {}",
            said.stderr
        );
    }
    let begun = cluster.lab.api(0).upgrade_guest("g").wait().unwrap();
    cluster.until("the upgrade of the VM fails", |cluster| {
        cluster
            .lab
            .api(0)
            .show::<Migration>(&begun.id)
            .wait()
            .ok()?
            .failure
    });
    assert_eq!((cluster.runs_on(0, "g"), pids()), (Some(0), before));
}
