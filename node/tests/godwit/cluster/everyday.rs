//! The everyday commands for VMs, and the changes that need no help from the guest.

use std::io::{BufRead, BufReader};

use godwit_proto::process::GuestState;
use serde_json::{Value, json};

use super::Cluster;
use crate::support::assert_contains;

/// How the first line of the built-in guest begins.
const BOOT: &str = "godwit-payload version=";

fn create(cluster: &Cluster, name: &str, options: &str) {
    let options = format!("--node a --stop-grace 1 {options}");
    cluster.create_with(name, "heartbeat=200", &options);
}

fn ids(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array().unwrap().iter();
    items.map(|item| item["id"].as_str().unwrap()).collect()
}

fn names(cluster: &Cluster, kind: &str) -> Vec<String> {
    let mut names = cluster.names(kind);
    names.sort();
    names
}

#[test]
fn a_vm_is_reset_paused_renamed_and_rebooted_through_another_node() {
    let cluster = Cluster::of(2);
    create(&cluster, "web", "");
    let await_boots = |count: usize| {
        cluster.until("the guest boots", |cluster| {
            let log = cluster.run(1, "vm logs web");
            log["text"].as_str().unwrap().matches(BOOT).count() == count
        });
    };
    await_boots(1);
    let epoch = cluster.run(1, "vm show web")["epoch"].clone();
    assert_eq!(cluster.run(1, "vm reset web")["epoch"], epoch);
    await_boots(2);

    assert_eq!(cluster.run(1, "vm pause web")["state"], "paused");
    cluster.fails(1, "vm reset web", "is paused");
    cluster.run(1, "vm rename web www");
    cluster.fails(1, "vm show web", "not found");
    cluster.run(1, "vm migrate www --to b");
    cluster.run(0, "vm wait www --for paused");
    assert_eq!(cluster.processes(1), [GuestState::Paused]);
    assert_eq!(cluster.run(0, "vm resume www")["state"], "running");
    assert_eq!(cluster.processes(1), [GuestState::Running]);

    let mut follower = cluster.command(0, "vm logs -f www").spawn().unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    let mut shows = |text: &str| lines.any(|line| line.unwrap().contains(text));
    assert!(shows("heartbeat"));
    let epoch = cluster.run(0, "vm show www")["epoch"].as_u64();
    let rebooted = cluster.run(0, "vm reboot www");
    assert!(rebooted["state"] == "running" && rebooted["epoch"].as_u64() > epoch);
    assert!(shows(BOOT));
    cluster.run(0, "vm stop www --force");
    assert!(follower.wait().unwrap().success());
    assert!(cluster.run(0, "vm logs www")["ended"].is_string());
    for command in ["reset", "reboot", "pause"] {
        cluster.fails(0, &format!("vm {command} www"), "is not running");
    }
}

#[test]
fn commands_go_on_after_one_vm_fails_and_respect_delete_protection() {
    let cluster = Cluster::of(1);
    create(&cluster, "one", "--label tier=web --protect on");
    create(&cluster, "two", "--label tier=web");
    create(&cluster, "db", "--label tier=db");
    let db = cluster.run(0, "vm show db");
    let id = db["id"].as_str().unwrap();
    for arguments in [
        "vm stop --force db none",
        &format!("vm stop --force two {}", &id[..8]),
        "vm rm --force --volumes db none",
    ] {
        cluster.refuses(0, arguments, 60, "nothing was changed");
    }
    cluster.run(0, "vm wait db --for running");
    // A VM that is gone must not end the wait for the others.
    cluster.fails(
        0,
        "vm wait none db --for deleted --timeout 0",
        "1 of 2 VMs: db",
    );
    cluster.run(0, &format!("vm stop --force db {id}"));
    cluster.run(0, "vm wait db --for stopped --timeout 0");
    cluster.refused(0, "vm wait db --timeout 1", 44);
    cluster.refused(0, "vm stop -l tier=none", 60);
    cluster.refused(0, "vm stop -l tier=db,tier=web", 60);
    for arguments in ["vm stop", "vm stop -l ''", "vm stop db -l a=b"] {
        cluster.refused(0, arguments, 2);
    }

    cluster.fails(
        0,
        "vm rm --force --volumes -l tier=web",
        "VM one is protected",
    );
    assert_eq!(names(&cluster, "vm"), ["db", "one"]);
    assert_eq!(cluster.runs_on(0, "one"), Some(0));
    cluster.run(0, "vm set one --protect off");
    cluster.run(0, "vm rm --force one db");
    cluster.run(0, "vm wait one --for deleted");
    cluster.run(0, "vm wait -l tier=web --for deleted");
}

#[test]
fn a_stopped_vm_takes_every_change() {
    let cluster = Cluster::of(1);
    cluster.run(
        0,
        "vm create web --memory 64M --cmdline heartbeat=200 --no-start",
    );
    cluster.run(0, "vm disk add web --size 1M");
    cluster.run(0, "vm disk add web --size 2M --id data");
    let iso = cluster.lab.dir().join("tools.iso");
    std::fs::write(&iso, vec![7; 1 << 20]).unwrap();
    cluster.run(0, &format!("vm iso insert web {}", iso.display()));
    assert_eq!(names(&cluster, "image"), [""; 0]);
    assert_eq!(
        ids(&cluster.run(0, "vm disk list web")),
        ["disk0", "data", "cdrom0"]
    );

    cluster.fails(
        0,
        "vm disk add web --size 1M --id data",
        "already has a device",
    );
    cluster.fails(0, "vm disk remove web disk0", "boot disk");
    cluster.fails(0, "vm disk resize web none +1M", "has no disk");
    cluster.fails(0, "vm nic remove web data", "has no NIC");
    cluster.fails(0, "vm iso insert web none", "godwit image list");
    cluster.fails(0, "vm set web --min-memory 1G", "minimum memory");
    cluster.fails(0, "vm set web --cancel-pending", "no pending change");
    cluster.run(0, "vm iso eject web");
    cluster.run(0, "vm disk remove web data --delete");
    cluster.until("only the boot disk is left", |cluster| {
        names(cluster, "volume") == ["web-disk"]
    });

    cluster.run(0, "network create lan --bridge none0");
    cluster.run(0, "vm nic add web lan");
    assert_eq!(ids(&cluster.run(0, "vm nic list web")), ["net0"]);
    cluster.run(0, "vm nic remove web net0");
    cluster.run(
        0,
        "vm set web --memory 128M --min-memory 96M --watchdog off",
    );
    let warned = cluster.answered(0, "vm set web --max-memory 64M");
    assert_contains(&warned.stderr, "memory of VM web is below its size");
    cluster.run(
        0,
        "vm set web --memory 64M --min-memory 32M --max-vcpus 2 --reset max-memory",
    );
    let hardware = json!({
        "hot_plug": true, "max_vcpus": 2, "max_memory_bytes": 192 << 20,
        "balloon": true, "min_memory_bytes": 32 << 20, "watchdog": false,
    });
    assert_eq!(cluster.run(0, "vm start web")["hardware"], hardware);
}

#[test]
fn a_change_beyond_the_maxima_is_pending_until_a_reboot() {
    let cluster = Cluster::of(1);
    create(&cluster, "web", "--max-vcpus 1");
    let changed = cluster.run(0, "vm set web --vcpus 2 --balloon off");
    let pending = &changed["object"]["pending"];
    assert_eq!(pending["status"], "needs-restart");
    assert_eq!(
        pending["changes"],
        json!(["change vCPUs from 1 to 2", "turn off balloon"])
    );
    cluster.refused(0, "vm wait web --for applied --timeout 0", 44);
    let canceled = cluster.run(0, "vm set web --cancel-pending");
    assert!(canceled["object"]["pending"].is_null());
    cluster.fails(0, "vm set web --memory 1T --migrate", "no other node");

    cluster.run(0, "vm set web --vcpus 2");
    cluster.run(0, "vm reboot web");
    let vm = cluster.run(0, "vm wait web --for applied");
    assert!(
        vm["vcpus"] == 2 && vm["hardware"]["balloon"] == true,
        "{vm}"
    );
}
