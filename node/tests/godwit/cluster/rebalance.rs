//! Rebalancing of real VMs.

use std::thread;
use std::time::Duration;

use godwit_proto::api::Node;
use godwit_testkit::{Load, claim};

use super::Cluster;
use crate::support::{field, items, say_skipped};

impl Cluster {
    /// The reads per second of all VMs that run `chase`, by their own reports of the last two seconds.
    fn work_rate(&self) -> u64 {
        thread::sleep(Duration::from_secs(3));
        let logs = (0..self.nodes.len()).flat_map(|node| self.serial_logs(node));
        let rate = |log: String| {
            let lines = log.lines().rev().filter(|line| line.starts_with("chase "));
            lines.take(4).map(|line| field(line, "rate")).sum::<u64>() / 4
        };
        logs.map(rate).sum()
    }
}

#[test]
#[ignore = "slow"]
fn slow_busy_vms_on_a_crowded_node_get_more_work_done_after_a_rebalance() {
    claim(Load::TWO_CORES);
    let cluster = Cluster::of(2);
    if cluster.lab.confine_to_one_cpu_each() < 2 {
        return say_skipped("this needs two CPUs");
    }
    cluster.run(0, "cluster settings --rebalance-window 3");
    for (name, pin) in [("pinned", "on"), ("free", "off")] {
        cluster.create_with(name, "every=500 chase=1M", &format!("--node a --pin {pin}"));
    }
    let before = cluster.work_rate();
    let plan = cluster.until("a migration is suggested", |cluster| {
        let plan = cluster.run(1, "cluster rebalance --plan");
        (plan["moves"][0]["expected_gain_permille"].as_i64() > Some(500)).then_some(plan)
    });
    let one = &plan["moves"][0];
    assert_eq!(one["guest"]["name"], "free", "{plan}");
    assert_eq!(one["target"]["name"], "b", "{plan}");
    assert_eq!(one["reason"], "cpu-wait", "{plan}");
    assert_eq!(
        cluster.runs_on(0, "free"),
        Some(0),
        "the default is only to suggest"
    );

    cluster.run(0, "cluster settings --rebalance auto");
    let gain = cluster.until("the gain is recorded", |cluster| {
        cluster.run(0, "cluster rebalance --history")["items"][0]["moves"][0]["actual_gain_permille"].as_i64()
    });
    let after = cluster.until("more work is done", |cluster| {
        Some(cluster.work_rate()).filter(|after| after * 10 > before * 13)
    });
    println!("reads per second: {before} before, {after} after; measured gain: {gain} permille");
    assert_eq!(
        (cluster.runs_on(0, "pinned"), cluster.runs_on(0, "free")),
        (Some(0), Some(1))
    );
    assert_eq!(items(&cluster.run(0, "migration list")).len(), 1);
    let history = cluster.api(1).history::<Node>("a").wait().unwrap();
    let mut waits = history.samples.iter().map(|one| one.cpu_wait_permille);
    assert!(waits.any(|wait| wait > 500), "{history:?}");
}

#[test]
fn a_vm_that_fits_nowhere_names_the_migrations_that_make_room_and_an_option_performs_them() {
    let cluster = Cluster::of(2);
    let cpus = cluster.run(0, "node show a")["cpus"].as_u64().unwrap();
    if cpus > 8 {
        return say_skipped("filling a node with vCPUs needs a machine with at most 8 CPUs");
    }
    cluster.run(0, "cluster settings --cpu-overcommit 1");
    let (half, all) = ((cpus / 2).to_string(), cpus.to_string());
    if half == "0" {
        return say_skipped("this needs two CPUs");
    }
    for node in ["a", "b"] {
        let options = format!("--node {node} --vcpus {half}");
        cluster.create_with(&format!("on-{node}"), "heartbeat=1000", &options);
    }
    let create = format!("vm create large --memory 64M --vcpus {all}");
    let said = cluster.ask(0, &create);
    said.assert_failed("--make-room");
    said.assert_failed("on-");
    cluster.run(0, &format!("{create} --make-room"));
    let node = cluster.runs_on(0, "large").unwrap();
    assert_eq!(
        ["on-a", "on-b"].map(|name| cluster.runs_on(0, name)),
        [Some(1 - node); 2]
    );
}
