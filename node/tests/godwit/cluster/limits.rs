//! The limits of running VMs, and the order in which VMs restart.

use std::thread;
use std::time::{Duration, Instant};

use godwit_client::EventFilter;
use godwit_lab::cpu_time;
use godwit_proto::api::Guest;

use super::Cluster;
use crate::support::{field, say_skipped};

const PERIOD: Duration = Duration::from_secs(2);

/// How much a counter grows per second.
fn rate(read: impl Fn() -> Option<f64>) -> Option<f64> {
    let (before, began) = (read()?, Instant::now());
    thread::sleep(PERIOD);
    Some((read()? - before) / began.elapsed().as_secs_f64())
}

#[test]
fn a_disk_limit_applies_at_once_follows_the_vm_and_can_be_lifted() {
    let cluster = Cluster::of(2);
    cluster.import_volume();
    cluster.run_with_volume("every=200 blk=rate:50,size:1M");
    let await_rate = |node, what, is_right: fn(f64) -> bool| {
        let writes = || Some(field(&cluster.last_line(node, "blk ")?, "writes") as f64);
        cluster.until(what, |_| rate(writes).filter(|rate| is_right(*rate)));
    };
    await_rate(0, "the VM writes fast", |rate| rate > 20.0);
    cluster.run(0, "vm set g --disk-iops 10");
    await_rate(0, "the limit applies", |rate| (1.0..12.5).contains(&rate));
    cluster.run(0, "vm migrate g --to b");
    await_rate(1, "the limit applies on the target", |rate| {
        (1.0..12.5).contains(&rate)
    });
    cluster.run(0, "vm set g --disk-iops 0");
    await_rate(1, "the limit is lifted", |rate| rate > 20.0);
    let error = cluster.ask(0, "vm set g --disk-iops 3").stderr;
    assert!(error.contains("must be 10 to"), "{error}");
}

#[test]
fn a_cpu_limit_applies_and_can_be_lifted() {
    let cluster = Cluster::of(1);
    // With the weight of a daemon, so that other tests do not limit it.
    cluster.create_with("g", "chase=2M", "--cpu-limit 0.05 --cpu-weight 1000");
    let pid = cluster.process_ids(0)[0];
    let used = || rate(|| Some(cpu_time(pid).ok()?.as_secs_f64()));
    let error = cluster.until("the limit applies or fails", |cluster| {
        let vm: Guest = cluster.api(0).show("g").wait().ok()?;
        let error = vm.usage?.limits_error;
        (error.is_some() || used()? < 0.07).then_some(error)
    });
    if let Some(error) = error {
        return say_skipped(&format!("cannot apply a CPU limit: {error}"));
    }
    cluster.run(0, "vm set g --cpu-limit 0");
    cluster.until("the limit is lifted", |_| used().filter(|cpus| *cpus > 0.1));
}

#[test]
fn after_a_cold_start_vms_start_by_priority() {
    let mut cluster = Cluster::of(1);
    cluster.run(0, "cluster settings --boots-per-node 1 --boot-time 1");
    let vms = [("web", "10"), ("db", "200"), ("cache", "50")];
    for (name, priority) in vms {
        let options = format!("--start-priority {priority}");
        cluster.create_with(name, "heartbeat=1000", &options);
    }
    // The node reports its VMs one at a time. The cordon holds the restarts until the last report, however late that is.
    cluster.run(0, "node cordon a");
    cluster.lab.kill_node(0);
    cluster.start(0);
    for (name, _) in vms {
        cluster.until("the VM is reported as down", |cluster| {
            cluster.vm(0, name)["node"].is_null()
        });
    }
    cluster.run(0, "node uncordon a");
    // Events keep the order, however rarely this thread polls.
    let starts = cluster.until("all VMs have restarted", |cluster| {
        let events = cluster.api(0).events(EventFilter::default()).wait().ok()?;
        let starts = events.items.iter().filter_map(|event| {
            let (name, _) = event
                .message
                .strip_prefix("starting VM ")?
                .split_once(' ')?;
            Some(name.to_owned())
        });
        Some(Vec::from_iter(starts)).filter(|starts| starts.len() == 2 * vms.len())
    });
    assert_eq!(starts[vms.len()..], ["db", "cache", "web"]);
}
