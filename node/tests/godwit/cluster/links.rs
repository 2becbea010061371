//! Clusters whose links are slow or partly broken, or whose addresses change.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use godwit_lab::links::Link;
use godwit_lab::{Lab, Options};
use godwit_testkit::{Load, claim, stays_true};

use super::sites::Site;
use super::{Cluster, Leases, NAMES, Node};
use crate::reach::in_own_namespaces_with_bridge;
use crate::support::{GODWIT, assert_contains, cli, succeed};

impl Cluster {
    /// Three nodes whose links can be impaired.
    fn with_faults(leases: Leases) -> Self {
        claim(Load::cluster(3));
        let options = Options {
            fast_leases: leases == Leases::Short,
            faults: true,
            ..Options::new(GODWIT, "godwit", &NAMES[..3])
        };
        let mut lab = Lab::new(options).unwrap();
        lab.form().unwrap();
        let nodes = lab.data_dirs().into_iter().map(|dir| Node {
            dir,
            site: Site::shared(),
        });
        let nodes = nodes.collect();
        Self { lab, nodes }
    }

    /// Commits a change through `node`, and waits until that node has applied it.
    fn write_through(&self, node: usize, value: &str) {
        self.run(node, &format!("node set a --label test={value}"));
        assert_eq!(self.run(node, "node show a")["labels"]["test"], value);
    }
}

#[test]
fn a_cluster_commits_and_replaces_its_leader_with_round_trips_of_250_ms() {
    // This process delays the packets, and the daemons of many other tests would delay it further.
    claim(Load::CROWD);
    let mut cluster = Cluster::with_faults(Leases::Default);
    let link = Link {
        loss_percent: 0,
        delay: Duration::from_millis(125),
    };
    let pairs = (0..3).flat_map(|from| (0..3).map(move |to| ((from, to), link)));
    cluster.lab.set_links(pairs.collect());
    for node in 0..3 {
        cluster.until("the node names its slow links", |cluster| {
            let status = cluster.status(node);
            let links = status["slow_links"].as_array()?.iter();
            let slow = links.filter(|link| link["round_trip_ms"].as_u64() > Some(200));
            (slow.count() == 2).then_some(())
        });
    }
    for node in 0..3 {
        cluster.write_through(node, &format!("node-{node}"));
    }
    let old = cluster.leader(0);
    cluster.kill(old);
    cluster.write_through((old + 1) % 3, "after-the-election");
}

#[test]
fn a_node_that_cannot_reach_the_leader_keeps_its_lease_through_another_voter() {
    let cluster = Cluster::with_faults(Leases::Default);
    let leader = cluster.leader(0);
    let cut_off = (leader + 1) % 3;
    let options = format!("--failover restart --node {}", NAMES[cut_off]);
    cluster.create_with("web", "heartbeat=100", &options);
    cluster.until_running(leader, "web");
    let processes = cluster.process_ids(cut_off);
    let broken = Link {
        loss_percent: 100,
        delay: Duration::ZERO,
    };
    cluster
        .lab
        .set_links([((leader, cut_off), broken), ((cut_off, leader), broken)].into());
    // Longer than a lease.
    stays_true(Duration::from_secs(12), "the VM runs", || {
        cluster.runs_on(leader, "web") == Some(cut_off)
    });
    cluster.write_through(cut_off, "relayed");
    let vm = cluster.vm(leader, "web");
    assert!(vm["state"] == "running" && vm["epoch"] == 1, "{vm:#}");

    cluster.lab.set_links([].into());
    cluster.write_through(cut_off, "direct");
    assert_eq!(cluster.process_ids(cut_off), processes);
}

#[test]
fn a_cluster_works_again_after_one_host_and_then_all_hosts_are_renumbered() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let mut cluster = Cluster::at(Site::apart(3));
    cluster.reached_by("default", 3);
    cluster.run(0, "volume create v --size 1M --replicas 2 --node a");
    cluster.await_in_sync(0, 2);
    let renumber = |cluster: &mut Cluster, changes: &[(usize, &str, &str)]| {
        for (node, _, new) in changes {
            cluster.kill(*node);
            let script = format!("ip address flush dev br0; ip address add {new}/24 dev br0");
            cluster.nodes[*node].site.shell(&script);
        }
        for (node, _, _) in changes {
            let mut command = cli("cluster renumber --data-dir");
            command.arg(&cluster.nodes[*node].dir);
            succeed(command.args(changes.iter().map(|(_, old, new)| format!("{old}={new}"))));
            cluster.start(*node);
        }
        for (node, _, new) in changes {
            cluster.until("the cluster has the new address", |cluster| {
                cluster.node(*node, *node)["address"] == format!("{new}:7400")
            });
            cluster.write_through(*node, new);
        }
    };
    renumber(&mut cluster, &[(2, "10.66.0.13", "10.66.0.23")]);
    let all = [
        (0, "10.66.0.11", "10.67.0.1"),
        (1, "10.66.0.12", "10.67.0.2"),
        (2, "10.66.0.23", "10.67.0.3"),
    ];
    renumber(&mut cluster, &all);
    // The replica servers have outlived their daemons, with the old addresses.
    let scrub = |cluster: &Cluster| cluster.volume(0, "v")["replication"]["scrubs"].clone();
    cluster.run(0, "volume scrub v");
    cluster.until("the replicas reach each other", |cluster| {
        scrub(cluster) == 1
    });
}

#[test]
fn a_drain_moves_the_only_vote_and_names_the_disks_that_stay() {
    let mut cluster = Cluster::of(2);
    cluster.run(0, "volume create data --size 1M --node a");
    cluster.run(0, "vm create db --disk data --no-start");
    let plan = cluster.until("b replicates the log and can take the vote", |cluster| {
        let plan = cluster.run(0, "node drain a --plan");
        (plan["moves_vote"] == true).then_some(plan)
    });
    assert_eq!(plan["stopped_guests"], 1, "{plan:#}");
    let drained = cluster.answered(0, "node drain a --skip-stopped");
    assert_contains(&drained.stderr, "stay on node a: db;");
    cluster.until("b votes alone", |cluster| {
        let status = cluster.status(1);
        (status["leader"]["name"] == "b" && status["voters"].as_array()?.len() == 1).then_some(())
    });
    cluster.kill(0);
    cluster.write_through(1, "without-a");
}

#[test]
fn a_drain_plan_warns_of_a_dead_node_and_of_losing_the_quorum() {
    let mut cluster = Cluster::of(3);
    let warnings = |cluster: &Cluster, node| {
        cluster.run(0, &format!("node drain {node} --plan"))["warnings"].to_string()
    };
    cluster.kill(2);
    cluster.until_lost(0, 2);
    assert_contains(&warnings(&cluster, "c"), "node c is down");
    assert_contains(&warnings(&cluster, "b"), "loses its quorum");
}

#[test]
fn a_console_follows_its_vm_and_ends_when_it_stops() {
    let cluster = Cluster::of(2);
    cluster.create_with("web", "heartbeat=100", "--node a");
    cluster.until_running(0, "web");
    let mut console = cluster
        .command(0, "vm console web")
        // With piped input, the command does not reconnect by itself.
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(console.stdout.take().unwrap()).lines();
    let mut heartbeats = lines.map(Result::unwrap).filter_map(|line| {
        let number = line.strip_prefix("heartbeat seq=")?.split(' ').next()?;
        number.parse::<u64>().ok()
    });
    let first = heartbeats.next().unwrap();
    let started = std::time::Instant::now();
    cluster.run(0, "vm migrate web --target b");
    // The source cannot have printed this one.
    let later = first + started.elapsed().as_millis() as u64 / 100 + 20;
    for expected in first + 1..=later {
        assert_eq!(heartbeats.next(), Some(expected));
    }
    cluster.run(0, "vm stop web --force");
    heartbeats.for_each(drop);
    assert!(console.wait().unwrap().success());
}
