//! Rolling upgrades from the released binary that `GODWIT_RELEASED` names.
//!
//! Tests named `from_a_lower_level_*` need a release below this version's feature level.

use std::path::PathBuf;
use std::process::Command;

use rustix::process::Signal;

use super::networks::{reach_at, until_all_have};
use super::sites::Site;
use super::volume_safety::incompressible;
use super::{CHECKS_MEMORY, Cluster, Leases, NAMES};
use crate::reach::{in_own_namespaces, shell};
use crate::support::{assert_contains, field, say_skipped};

const NODES: usize = 3;

/// The binary to upgrade from. Reports the test as skipped if there is none.
pub(super) fn released_binary() -> Option<PathBuf> {
    let path = std::env::var_os("GODWIT_RELEASED").map(PathBuf::from);
    if path.is_none() {
        say_skipped("GODWIT_RELEASED is not set");
    }
    path
}

impl Cluster {
    /// Starts the daemon of a node again, as the build that is tested here.
    fn upgrade(&mut self, node: usize) {
        self.signal(node, Signal::TERM);
        assert_eq!(self.ended(node), Some(0));
        self.nodes[node].site.upgrade();
        self.lab.set_command(node, self.nodes[node].site.command());
        self.start(node);
        self.until("the node is ready again", |cluster| {
            let status = cluster.status(node);
            status["nodes"]["ready"] == NODES
        });
    }

    /// Checks that a VM that has moved to a new process runs there without a reboot, and that its memory is intact.
    pub(super) fn is_unharmed(&self, ask: usize, name: &str) {
        let guest = self.vm(ask, name);
        assert_eq!(guest["state"], "running", "{guest:#}");
        let found = self.until("the guest has checked its memory", |cluster| {
            let log = cluster.serial_log(&guest)?;
            assert!(!log.contains("godwit-payload version"), "it has rebooted");
            log.lines()
                .rfind(|line| line.starts_with("check id=") && line.contains(" wrong="))
                .map(str::to_owned)
        });
        assert_eq!(field(&found, "wrong"), 0, "{found}");
    }
}

#[test]
#[ignore = "needs a released binary in GODWIT_RELEASED"]
fn a_cluster_is_upgraded_node_by_node_while_guests_move_long_form() {
    let Some(released) = released_binary() else {
        return;
    };
    let sites = (0..NODES).map(|_| Site::of_build(released.clone()));
    let mut cluster = Cluster::formed(Leases::Short, sites.collect());
    cluster.create_with("web", CHECKS_MEMORY, "--failover restart");
    let was_current = cluster.has_current_level(0);
    for (upgraded, its_name) in NAMES.iter().enumerate().take(NODES) {
        cluster.upgrade(upgraded);
        let is_mixed = upgraded + 1 < NODES;
        if is_mixed && !was_current {
            assert!(!cluster.has_current_level(upgraded));
        }
        // To the new build, and to each of the others.
        for step in [0, 1, 2, 0] {
            let to = (upgraded + step) % NODES;
            if cluster.runs_on(step, "web") != Some(to) {
                cluster.run(step, &format!("vm migrate web --to {}", NAMES[to]));
                cluster.is_unharmed(to, "web");
            }
        }
        cluster.run(upgraded, &format!("node drain {its_name}"));
        assert_ne!(cluster.runs_on(0, "web"), Some(upgraded));
        cluster.run(0, &format!("node uncordon {its_name}"));
        let name = format!("new-{upgraded}");
        cluster.create(upgraded, &name, "never");
        cluster.run(0, &format!("vm stop --force {name}"));
        cluster.run(1, &format!("vm delete {name}"));
    }
    cluster.until_current_level();
    cluster.is_unharmed(0, "web");
}

#[test]
#[ignore = "needs a binary with a lower feature level in GODWIT_RELEASED"]
fn from_a_lower_level_the_level_waits_for_a_down_node_and_then_keeps_old_versions_out_long_form() {
    let Some(released) = released_binary() else {
        return;
    };
    let old = || Site::of_build(released.clone());
    let mut cluster = Cluster::formed(Leases::Short, (0..NODES).map(|_| old()).collect());
    if cluster.has_current_level(0) {
        return say_skipped("GODWIT_RELEASED already has this version's feature level");
    }
    // This host is admitted in time, but starts its daemon too late.
    let late = cluster.add(old());
    let admitted = cluster.join(late, &cluster.token());
    admitted.assert_success();
    cluster.upgrade(0);
    // Until the level rises, the old version opens what this one has stored, however that has ended.
    for signal in [Signal::TERM, Signal::KILL] {
        cluster.upgrade(1);
        cluster.run(1, "node cordon b");
        cluster.signal(1, signal);
        cluster.ended(1);
        cluster.lab.set_command(1, old().command());
        cluster.start(1);
        cluster.run(1, "node uncordon b");
    }
    cluster.upgrade(1);

    cluster.kill(2);
    cluster.until("the leader names the node that is down", |cluster| {
        let logs = cluster.log(0) + &cluster.log(1);
        let mut lines = logs
            .lines()
            .filter(|line| line.contains("the feature level will rise"));
        lines.any(|line| line.contains(r#"nodes="c""#))
    });
    assert!(!cluster.has_current_level(0));
    // The old version can still read the whole log.
    cluster.start(2);
    cluster.run(2, "node cordon a");
    cluster.upgrade(2);
    cluster.until("the level rises", |cluster| cluster.has_current_level(2));

    let newcomer = cluster.add(old());
    let rejected = cluster.join(newcomer, &cluster.token());
    assert_contains(&rejected.stderr, "the cluster is at feature level");
    cluster.start(late);
    cluster.until("the late host is told why", |cluster| {
        cluster
            .log(late)
            .contains("the cluster is at feature level")
    });

    // A downgraded member refuses to start, and harms neither its store nor the cluster.
    cluster.kill(2);
    cluster.lab.set_command(2, old().command());
    cluster.lab.start(2).unwrap();
    assert_eq!(cluster.ended(2), Some(76), "{}", cluster.log(2));
    cluster.lab.set_command(2, cluster.nodes[2].site.command());
    cluster.start(2);
    cluster.run(2, "node uncordon a");
}

#[test]
#[ignore = "needs a released binary in GODWIT_RELEASED"]
fn a_vm_with_a_local_disk_from_an_image_and_a_published_port_migrates_during_the_upgrade_long_form()
{
    let Some(released) = released_binary() else {
        return;
    };
    let help = Command::new(&released).args(["image", "--help"]).output();
    if !help.unwrap().status.success() {
        return say_skipped("the other build has no images");
    }
    if !in_own_namespaces() {
        return;
    }
    let sites = (0..NODES).map(|_| Site::of_build(released.clone()));
    let mut cluster = Cluster::formed(Leases::Short, sites.collect());
    cluster.reached_by("default", NODES);
    until_all_have(&cluster, "default");

    let image = incompressible(4);
    let file = cluster.lab.dir().join("base.raw");
    std::fs::write(&file, &image).unwrap();
    cluster.run(0, &format!("image import {}", file.display()));
    let volume = cluster.run(0, "volume create root --image base --node a");
    let volume = volume["id"].as_str().unwrap().to_owned();
    // The guest writes and verifies the first MiB of its disk.
    let cmdline = format!("{CHECKS_MEMORY} blk=rate:50,size:1M,flush:4 net=ip:10.86.0.2/16");
    let options = "--node a --disk root --label image=base --net default,mac=52:54:67:77:00:02 --publish 7007:7/udp";
    cluster.create_with("web", &cmdline, options);
    cluster.until_running(0, "web");
    let labels = serde_json::json!({"image": "base", "publish-udp-7007": "7"});
    let is_intact = |cluster: &Cluster| {
        for node in 0..NODES {
            assert_eq!(cluster.vm(node, "web")["labels"], labels);
            let selected = cluster.run(node, "vm list --label image=base");
            assert_eq!(selected["items"][0]["name"], "web");
        }
        cluster.until("the port is published", |_| {
            shell("nft list ruleset").contains("7007")
        });
        reach_at("127.0.0.1:0", "127.0.0.1:7007", "at the published port");
    };
    is_intact(&cluster);

    for upgraded in 0..NODES {
        cluster.upgrade(upgraded);
        // Each migration has an end that is not upgraded yet, until the last node is.
        for to in [NODES - 1, 0] {
            cluster.run(to, &format!("vm migrate web --to {}", NAMES[to]));
            cluster.is_unharmed(0, "web");
            is_intact(&cluster);
        }
        // Both versions must read the commands that the other one writes.
        for node in [0, NODES - 1] {
            let name = format!("copy-{upgraded}-{node}");
            cluster.run(
                node,
                &format!("volume create {name} --image base --node {}", NAMES[node]),
            );
            cluster.run(
                node,
                &format!(
                    "vm create {name} --no-start --disk {name} --net default --publish 8{upgraded}{node}0:80"
                ),
            );
            let shown = cluster.run(NODES - 1 - node, &format!("vm show {name}"));
            assert_eq!(
                shown["labels"][format!("publish-tcp-8{upgraded}{node}0")],
                "80"
            );
        }
    }
    cluster.until_current_level();
    cluster.run(1, "vm migrate web --to b");
    cluster.is_unharmed(0, "web");
    is_intact(&cluster);
    cluster.run(1, "vm stop --force web");
    let stored = std::fs::read(cluster.default_pool(1).join(volume)).unwrap();
    assert!(
        stored[..1 << 20] != image[..1 << 20],
        "the guest has written"
    );
    assert!(stored[1 << 20..] == image[1 << 20..]);
}
