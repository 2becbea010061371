//! A node full of guests that write all the time is drained, and some of them cannot leave.

use std::collections::BTreeMap;

use godwit_testkit::{Load, claim};
use rustix::fs::{FlockOperation, fcntl_lock};
use serde_json::Value;

use super::volume_safety::assert_no_write_lost;
use super::{Cluster, index_of, serial_log_beside};
use crate::support::field;

/// What each guest does: it checks 512 KiB of its memory and writes to its disk, and says so. Its processor wakes up 20 times
/// a second, so that two processors of the host can run all of them.
const WRITES: &str = "heartbeat=200 tick=50000 every=1000 check=512K,rate:100,verify:200 blk=rate:20,size:256K,flush:8";
/// Guests that cannot leave, each for another reason.
const STAYING: [&str; 3] = ["disk-here", "ruled", "refused"];
/// The longest time in which a guest that is not disturbed says nothing, on a busy machine.
const LONGEST_GAP_NS: u64 = 10_000_000_000;

impl Cluster {
    /// Makes a guest with a disk on node a, and returns the id of its volume.
    fn make_on_a(&self, name: &str, volume: &str, more: &str) -> String {
        let volume = format!("volume create {name} --size 1M --node a {volume}");
        let volume = self.run(0, &volume);
        let create = format!("vm create {name} --no-start --cmdline '{WRITES}' --memory 24M");
        self.run(0, &format!("{create} --disk {name} {more}"));
        volume["id"].as_str().unwrap().to_owned()
    }

    /// The guests by name, as the cluster lists them.
    fn guests_by_name(&self) -> BTreeMap<String, Value> {
        let mut list = self.run(0, "vm list");
        let guests = list["items"].as_array_mut().unwrap().drain(..);
        let name = |guest: &Value| guest["name"].as_str().unwrap().to_owned();
        guests.map(|guest| (name(&guest), guest)).collect()
    }

    /// What a guest has said in its present process, as whole lines.
    pub(super) fn serial_log(&self, guest: &Value) -> Option<String> {
        let node = index_of(&guest["node"]["name"])?;
        let id = guest["id"].as_str()?.replace('-', "");
        let socket = format!("guests/{id}.{}/guest.sock", guest["epoch"]);
        serial_log_beside(&self.nodes[node].dir.join(socket))
    }

    /// Waits until every guest has written more often to its disk than `before`, and checked its memory meanwhile, without
    /// finding anything wrong. Returns how often each has written.
    fn all_write(&self, before: &BTreeMap<String, u64>) -> BTreeMap<String, u64> {
        self.until("all guests write", |cluster| {
            let mut writes = BTreeMap::new();
            for (name, guest) in cluster.guests_by_name() {
                let log = cluster.serial_log(&guest)?;
                let last = |start: &str| log.lines().rfind(|line| line.starts_with(start));
                let (memory, disk) = (last("check id=")?, last("blk writes=")?);
                assert_eq!(field(memory, "wrong"), 0, "{name}: {memory}");
                assert_no_write_lost(disk);
                writes.insert(name, field(disk, "writes"));
            }
            let more =
                |(name, writes): (&String, &u64)| *writes > before.get(name).copied().unwrap_or(0);
            writes.iter().all(more).then_some(writes)
        })
    }
}

#[test]
#[ignore = "slow"]
fn slow_a_drain_of_busy_guests_moves_all_that_can_go_and_leaves_the_others_running() {
    drains(8);
}

#[test]
#[ignore = "more than a minute, and too many VMs for the emulator on two cores"]
fn a_drain_of_twenty_busy_guests_long_form() {
    drains(20);
}

fn drains(guests: usize) {
    claim(Load::TWO_CORES);
    let mut cluster = Cluster::with_short_leases(3);
    let only_here = cluster.lab.dir().join("only-here");
    std::fs::create_dir(&only_here).unwrap();
    // The nodes share a machine. This is as if b and c did not have the directory.
    for node in [1, 2] {
        let own = format!("--guest-files {}", cluster.nodes[node].dir.display());
        cluster.restart_with(node, &own);
    }
    let pool = "pool create nvme --kind local --path";
    cluster.run(0, &format!("{pool} {}", only_here.display()));
    cluster.reached_by("nvme", 1);
    cluster.reached_by("default", 3);
    cluster.run(0, "cluster settings --cpu-overcommit 40");

    cluster.run(0, "node set a --label licence=db");
    cluster.run(0, "rule create licensed --guests app=db --on licence=db");
    let moving: Vec<String> = (STAYING.len()..guests)
        .map(|number| format!("busy-{number}"))
        .collect();
    cluster.make_on_a("disk-here", "--pool nvme", "");
    cluster.make_on_a("ruled", "", "--label app=db");
    let volume = cluster.make_on_a("refused", "", "");
    for name in &moving {
        cluster.make_on_a(name, "", "");
    }
    // A process uses a file of that name, as the source's would if the nodes had the same directory.
    let _in_use = [1, 2].map(|node| {
        let path = cluster.default_pool(node).join(&volume);
        let file = std::fs::File::create(path).unwrap();
        fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).unwrap();
        file
    });
    for guest in STAYING.into_iter().chain(moving.iter().map(String::as_str)) {
        cluster.run(0, &format!("vm start {guest} --node a --no-wait"));
    }
    let writes = cluster.all_write(&BTreeMap::new());
    assert_eq!(writes.len(), guests);
    let before = cluster.guests_by_name();

    let drained = cluster.answered(1, "node drain a --retain 0");
    assert_ne!(drained.code, Some(0), "{}", drained.stderr);
    let told = format!("3 of {guests} VMs are still running on node a");
    assert!(drained.stderr.contains(&told), "{}", drained.stderr);
    let reasons = [
        "it has no access to pool nvme",
        "rule licensed requires a node with licence=db",
        "exists and is in use",
    ];
    for (guest, reason) in STAYING.iter().zip(reasons) {
        let told = drained.stderr.lines().any(|line| {
            line.contains(&format!("{guest} cannot migrate: ")) && line.contains(reason)
        });
        assert!(told, "{guest}, {reason}: {}", drained.stderr);
    }
    let operation = cluster.run(2, "node drain a --pause")["object"].clone();
    let blockers = operation["blockers"].as_array().unwrap();
    let reason_of = |guest: &str| {
        let mut blockers = blockers.iter();
        let found = blockers.find(|blocker| blocker["guest"]["name"] == guest);
        found.map(|blocker| blocker["failure"].to_string())
    };
    for (guest, reason) in STAYING.iter().zip(reasons) {
        let told = reason_of(guest).unwrap_or_default();
        assert!(told.contains(reason), "{guest}, {reason}: {operation:#}");
    }
    assert_eq!(blockers.len(), STAYING.len(), "{operation:#}");
    let node = cluster.run(0, "node show a");
    assert!(node["scheduling"]["draining"].is_object(), "{node:#}");
    assert_eq!(node["guests"], STAYING.len());

    let after = cluster.guests_by_name();
    for name in &moving {
        let (node, state) = (&after[name]["node"]["name"], &after[name]["state"]);
        let has_moved = *node == "b" || *node == "c";
        assert!(has_moved && state == "running", "{:#}", after[name]);
    }
    for name in STAYING {
        let guest = &after[name];
        for same in ["state", "node", "epoch"] {
            assert_eq!(guest[same], before[name][same], "{guest:#}");
        }
        let log = cluster.until("it has more than ten heartbeats", |cluster| {
            let log = cluster.serial_log(guest);
            log.filter(|log| log.matches("\nheartbeat ").count() > 10)
        });
        assert_no_heartbeat_missed(&log);
    }
    cluster.all_write(&writes);
}

/// Checks that a guest was neither started anew nor stood still.
fn assert_no_heartbeat_missed(log: &str) {
    let beats: Vec<&str> = log
        .lines()
        .filter(|line| line.starts_with("heartbeat "))
        .collect();
    let first = field(beats[0], "seq");
    for (number, beat) in (first..).zip(&beats) {
        assert_eq!(field(beat, "seq"), number, "{beat}");
    }
    let longest = field(beats.last().unwrap(), "gap_ever_ns");
    assert!(longest < LONGEST_GAP_NS, "it stood still for {longest} ns");
}
