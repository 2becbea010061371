//! `godwit cluster upgrade`: daemons restart themselves, and VMs move to new processes on their nodes.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use godwit_lab::processes::Role;
use godwit_proto::api::Migration;
use serde_json::{Value, json};

use super::sites::Site;
use super::upgrade::released_binary;
use super::volume_safety::WRITES;
use super::{CHECKS_MEMORY, Cluster, Leases, NAMES};
use crate::support::{GODWIT, field, succeed};

/// Replaces `path` as a package manager does.
fn install(from: &str, path: &Path) {
    let new = path.with_extension("new");
    // A file that this process has open for writing could not be executed while another test forks.
    succeed(Command::new("cp").arg(from).arg(&new));
    fs::rename(new, path).unwrap();
}

impl Cluster {
    /// Nodes that run `binary` from `dir`, and its path there.
    fn installed(binary: &str, count: usize, dir: &Path) -> (Self, PathBuf) {
        let program = dir.join("godwit");
        // Writing a copy of some 200 MB delays the `fsync` calls of all other tests.
        if fs::hard_link(binary, &program).is_err() {
            install(binary, &program);
        }
        let mut cluster = Self::unformed(Leases::Default, Site::several(count));
        (0..count).for_each(|node| cluster.lab.set_command(node, vec![program.clone().into()]));
        cluster.lab.form().unwrap();
        cluster.reached_by("default", count);
        (cluster, program)
    }

    /// Waits until all daemons, VM processes and replica servers run the file that is now at `program`.
    fn await_all_running(&self, program: &Path) {
        let inode = fs::metadata(program).unwrap().ino();
        self.until("every process runs the new binary", |cluster| {
            let mut processes =
                (0..cluster.nodes.len()).flat_map(|node| cluster.lab.processes(node));
            processes.all(|one| {
                fs::metadata(format!("/proc/{}/exe", one.pid)).is_ok_and(|file| file.ino() == inode)
            })
        });
    }

    #[track_caller]
    fn assert_up_to_date(&self) {
        let nothing = json!({"nodes": [], "guests": [], "unreachable": []});
        assert_eq!(self.run(0, "cluster upgrade --plan"), nothing);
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
    let (cluster, program) = Cluster::installed(GODWIT, 3, dir.path());
    cluster.import_volume();
    cluster.run_with_volume(WRITES);
    cluster.run(0, "volume set v --replicas 2");
    cluster.await_in_sync(0, 2);
    cluster.create_with("memory", CHECKS_MEMORY, "--failover restart --node c");
    cluster.assert_up_to_date();
    let flushed = cluster.until("the VM flushes", |cluster| {
        cluster.durable_writes(0).filter(|writes| *writes > 0)
    });

    install(GODWIT, &program);
    let outdated = cluster.run(0, "cluster upgrade --plan");
    assert_eq!(names(&outdated["nodes"]), ["a", "b", "c"]);
    assert_eq!(names(&outdated["guests"]), ["g", "memory"]);
    let listed = succeed(&mut cluster.command(0, "vm list"));
    assert_eq!(listed.matches("old version").count(), 2);

    let report = cluster.run(0, "cluster upgrade --yes");
    assert_eq!(names(&report["nodes"]), ["a", "b", "c"]);
    assert_eq!(report["guests"].as_array().unwrap().len(), 2, "{report}");
    cluster.assert_up_to_date();
    cluster.await_all_running(&program);
    // Until then, `last_line` may read the log of an old process.
    cluster.until("the old processes' directories are removed", |cluster| {
        cluster.sockets(0).len() == 1 && cluster.sockets(2).len() == 1
    });
    let (disk, memory) = cluster.until("the VMs go on", |cluster| {
        let disk = cluster.last_line(0, "blk ")?;
        let memory = cluster.last_line(2, "check ")?;
        (field(&disk, "durable") > flushed && !memory.contains(" filled="))
            .then_some((disk, memory))
    });
    assert_eq!(field(&disk, "run"), 1, "the VM has booted once");
    assert_eq!(field(&disk, "lost"), 0);
    assert_eq!(field(&memory, "wrong"), 0);
    cluster.await_in_sync(0, 2);
    // An upgraded VM is like any other.
    cluster.run(0, "vm migrate g --to b");
}

#[test]
#[ignore = "needs a released binary in GODWIT_RELEASED"]
fn a_released_cluster_is_upgraded_in_place_and_then_migrates_and_fails_over_long_form() {
    let Some(released) = released_binary() else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, program) = Cluster::installed(released.to_str().unwrap(), 3, dir.path());
    cluster.import_volume();
    let cmdline = format!("{WRITES} check=8M,rate:2000,verify:5000");
    cluster.create_with("db", &cmdline, "--failover restart --disk v --node a");
    let replica = cluster.await_in_sync(0, 2)[1];
    // `await_flush` needs `db` to be the only VM on its node.
    let third = 3 - replica;
    cluster.create_with(
        "web",
        CHECKS_MEMORY,
        &format!("--failover restart --node {}", NAMES[third]),
    );
    cluster.until_line(third, "check ");
    cluster.await_flush(0);
    let vms = ["db", "web"];
    let epochs = || vms.map(|vm| cluster.epoch(vm));
    let before = epochs();

    install(GODWIT, &program);
    let plan = cluster.run(0, "cluster upgrade --plan");
    assert_eq!(names(&plan["nodes"]), ["a", "b", "c"], "{plan}");
    assert_eq!(names(&plan["guests"]), vms, "{plan}");
    cluster.run(0, "cluster upgrade --yes");
    cluster.assert_up_to_date();
    cluster.await_all_running(&program);
    assert!(cluster.has_current_level(0));
    // The new process takes one epoch. A restart before it would take another, and leave no trace in the new serial log.
    assert_eq!(epochs(), before.map(|epoch| epoch + 1));
    for (vm, node) in [("db", 0), ("web", third)] {
        assert_eq!(cluster.runs_on(0, vm), Some(node));
        cluster.is_unharmed(0, vm);
    }
    cluster.await_flush(0);
    cluster.await_in_sync(0, 2);

    cluster.run(0, &format!("vm migrate db --to {}", NAMES[replica]));
    cluster.is_unharmed(0, "db");
    cluster.await_in_sync(0, 2);
    let flushed = cluster.await_flush(replica);
    let report = cluster.last_line(replica, "blk ").unwrap();
    assert_eq!(field(&report, "run"), 1, "the VM has rebooted");

    cluster.lab.kill_node(replica);
    assert!(cluster.found_after_boot(0) >= flushed);
    cluster.await_flush(0);
    cluster.run(0, "vm migrate web --to a");
    cluster.is_unharmed(0, "web");
}

#[test]
fn a_broken_binary_is_rejected_and_everything_keeps_running() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, program) = Cluster::installed(GODWIT, 1, dir.path());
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
        cluster.fails(0, "cluster upgrade --yes", "cannot take over");
    }
    let begun = cluster.lab.api(0).upgrade_guest("g").wait().unwrap();
    let upgrade = cluster.api(0).show::<Migration>(&begun.id);
    cluster.until("the upgrade of the VM fails", |_| {
        upgrade.wait().ok()?.failure
    });
    assert_eq!((cluster.runs_on(0, "g"), pids()), (Some(0), before));
}
