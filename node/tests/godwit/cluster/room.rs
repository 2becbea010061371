//! Room for the loss of a node, which a cluster keeps on request.

use std::thread;

use super::Cluster;

/// What each VM does: almost nothing, so that two CPUs can run all of them, also in the emulator.
const IDLES: &str = "heartbeat=1000 tick=100000";

#[test]
fn of_many_starts_at_once_only_those_are_accepted_that_leave_room_for_a_node_loss() {
    let mut cluster = Cluster::of(3);
    let node = cluster.run(0, "node show a");
    let cpus = node["cpus"].as_u64().unwrap() as usize;
    // What each node has for VMs of one vCPU. The lowest overcommit ratio is 0.1.
    let vcpus = cpus.div_ceil(10).max(2);
    // Two nodes can run so many.
    let (accepted, excess) = (2 * vcpus, 3);
    let permille = (vcpus * 1000).div_ceil(cpus);
    let ratio = (permille as f64 / 1e3).to_string();
    let settings = format!("cluster settings --cpu-overcommit {ratio}");
    let kept = cluster.run(1, &format!("{settings} --keep-room-for-node-loss on"));
    assert_eq!(kept["keep_room_for_node_loss"], true, "{kept:#}");

    let names: Vec<String> = (0..accepted + excess)
        .map(|number| format!("web-{number}"))
        .collect();
    for name in &names {
        let create = format!("vm create {name} --memory 32M --no-start --failover restart");
        cluster.run(0, &format!("{create} --cmdline '{IDLES}'"));
    }
    let codes: Vec<Option<i32>> = thread::scope(|scope| {
        let cluster = &cluster;
        let starts = names.iter().enumerate().map(|(number, name)| {
            scope.spawn(move || {
                cluster
                    .answered(number % 3, &format!("vm start {name}"))
                    .code
            })
        });
        let starts: Vec<_> = starts.collect();
        starts
            .into_iter()
            .map(|start| start.join().unwrap())
            .collect()
    });
    let count = |code| codes.iter().filter(|found| **found == Some(code)).count();
    assert_eq!((count(0), count(79)), (accepted, excess), "{codes:?}");
    let status = cluster.run(2, "cluster status");
    assert_eq!(status["survival"]["survives_loss"], true, "{status:#}");
    let refused = cluster.refused(0, "node drain c", 79);
    assert!(refused.contains("cannot drain node c"), "{refused}");
    assert!(refused.contains("vCPUs needed"), "{refused}");
    cluster.refuses(2, "cluster leave", 79, "godwit node drain c --force");

    // The room is there when it is needed, and a failover takes it.
    let started: Vec<&String> = names
        .iter()
        .zip(&codes)
        .filter_map(|(name, code)| (*code == Some(0)).then_some(name))
        .collect();
    // Starts at once need not spread evenly, and a node without guests would lose none.
    let lost = cluster.until_running(0, started[0]);
    let left = (lost + 1) % 3;
    cluster.kill(lost);
    cluster.until_lost(left, lost);
    cluster.until("all guests run on the nodes that are left", |cluster| {
        let is_elsewhere =
            |name: &&String| cluster.runs_on(left, name).is_some_and(|at| at != lost);
        started.iter().all(is_elsewhere)
    });
}
