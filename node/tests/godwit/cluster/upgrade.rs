//! A cluster of another build that is upgraded one node at a time. `GODWIT_RELEASED` names the program of that build.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;

use super::sites::Site;
use super::{Cluster, NAMES};
use crate::support::{field, say_skipped};

const NODES: usize = 3;

impl Cluster {
    /// Starts the daemon of a node again, as the build that is tested here.
    fn upgrade(&mut self, node: usize) {
        self.signal(node, Signal::TERM);
        assert_eq!(self.ended(node), Some(0));
        self.nodes[node].site.upgrade();
        self.lab.set_command(node, self.nodes[node].site.command());
        self.start(node);
        self.until("the node is ready again", |cluster| {
            let status = cluster.ask(node, &["cluster", "status"]).document;
            (status["nodes"]["ready"] == NODES).then_some(())
        });
    }

    /// Checks that the guest runs on, in the life that it began with, and finds its memory as it left it.
    fn is_unharmed(&self, ask: usize, name: &str) {
        let guest = self.done(ask, &["vm", "show", name]);
        assert_eq!(guest["state"], "running", "{guest:#}");
        let found = self.until("the guest has checked its memory", |cluster| {
            let log = cluster.serial_log(&guest)?;
            assert!(!log.contains("godwit-payload version"), "it began anew");
            log.lines()
                .rfind(|line| line.starts_with("check id="))
                .map(str::to_owned)
        });
        assert_eq!(field(&found, "wrong"), 0, "{found}");
    }
}

#[test]
#[ignore = "needs the program of another build"]
fn a_cluster_is_upgraded_node_by_node_while_guests_move_long_form() {
    let Some(released) = std::env::var_os("GODWIT_RELEASED").map(PathBuf::from) else {
        return say_skipped("the program of another build, in GODWIT_RELEASED");
    };
    let sites = (0..NODES).map(|_| Site::of_build(released.clone()));
    let mut cluster = Cluster::at(sites.collect());
    cluster.create(0, "web", "restart");
    for (upgraded, its_name) in NAMES.iter().enumerate().take(NODES) {
        cluster.upgrade(upgraded);
        let is_mixed = upgraded + 1 < NODES;
        assert!(!(is_mixed && cluster.has_current_level(upgraded)));
        // To the new build, and to each of the others.
        for step in [0, 1, 2, 0] {
            let to = (upgraded + step) % NODES;
            if cluster.runs_on(step, "web") != Some(to) {
                cluster.done(step, &["vm", "migrate", "web", "--to", NAMES[to]]);
                cluster.is_unharmed(to, "web");
            }
        }
        cluster.done(upgraded, &["node", "drain", its_name]);
        assert_ne!(cluster.runs_on(0, "web"), Some(upgraded));
        cluster.done(0, &["node", "uncordon", its_name]);
        let name = format!("new-{upgraded}");
        cluster.create(upgraded, &name, "never");
        cluster.done(0, &["vm", "stop", "--force", &name]);
        cluster.done(1, &["vm", "delete", &name]);
    }
    cluster.is_unharmed(0, "web");
}

#[test]
#[ignore = "needs the program of another build"]
fn the_level_waits_for_a_node_that_is_down_and_then_keeps_older_versions_out_long_form() {
    let Some(released) = std::env::var_os("GODWIT_RELEASED").map(PathBuf::from) else {
        return say_skipped("the program of another build, in GODWIT_RELEASED");
    };
    let old = || Site::of_build(released.clone());
    let mut cluster = Cluster::at((0..NODES).map(|_| old()).collect());
    let join = |cluster: &Cluster, site: &Site, dir: &Path| {
        let mut join = site.godwit();
        join.args([
            "cluster",
            "join",
            &cluster.token(),
            "--listen",
            &site.address,
        ]);
        let name = dir.file_name().unwrap();
        join.arg("--name").arg(name).arg("--data-dir").arg(dir);
        join.output().unwrap()
    };
    // This host is admitted in time, but starts its daemon too late.
    let late = cluster.add(old());
    let admitted = join(
        &cluster,
        &cluster.nodes[late].site,
        &cluster.nodes[late].dir,
    );
    assert!(admitted.status.success(), "{admitted:?}");
    cluster.upgrade(0);
    cluster.upgrade(1);

    cluster.kill(2);
    cluster.until("the leader names the node that is down", |cluster| {
        let logs = cluster.log(0) + &cluster.log(1);
        let mut lines = logs
            .lines()
            .filter(|line| line.contains("the feature level will rise"));
        lines
            .any(|line| line.contains(r#"nodes="c""#))
            .then_some(())
    });
    assert!(!cluster.has_current_level(0));
    // The old version can still read the whole log.
    cluster.start(2);
    cluster.done(2, &["node", "cordon", "a"]);
    cluster.upgrade(2);
    cluster.until("the level rises", |cluster| {
        cluster.has_current_level(2).then_some(())
    });

    let rejected = join(&cluster, &old(), &cluster.lab.dir().join("x"));
    let error = String::from_utf8_lossy(&rejected.stderr);
    assert!(
        error.contains("the cluster is at feature level"),
        "{rejected:?}"
    );
    cluster.start(late);
    cluster.until("the late host is told why", |cluster| {
        cluster
            .log(late)
            .contains("the cluster is at feature level")
            .then_some(())
    });

    // A downgraded member refuses to start, and harms neither its store nor the cluster.
    cluster.kill(2);
    cluster.lab.set_command(2, old().command());
    cluster.lab.start(2).unwrap();
    assert_eq!(cluster.ended(2), Some(76), "{}", cluster.log(2));
    cluster.lab.set_command(2, cluster.nodes[2].site.command());
    cluster.start(2);
    cluster.done(2, &["node", "uncordon", "a"]);
}

#[test]
#[ignore = "needs the program of another build"]
fn an_image_is_imported_in_a_mixed_cluster_only_if_every_node_can_read_it_long_form() {
    let Some(released) = std::env::var_os("GODWIT_RELEASED").map(PathBuf::from) else {
        return say_skipped("the program of another build, in GODWIT_RELEASED");
    };
    let help = Command::new(&released).args(["image", "--help"]).output();
    let has_images = help.unwrap().status.success();
    let sites = (0..NODES).map(|_| Site::of_build(released.clone()));
    let mut cluster = Cluster::at(sites.collect());
    cluster.upgrade(0);
    cluster.upgrade(1);
    // Only an upgraded leader makes the check.
    cluster.signal(2, Signal::TERM);
    cluster.ended(2);
    cluster.until("an upgraded node leads", |cluster| {
        (cluster.leader(0) != 2).then_some(())
    });
    cluster.start(2);
    cluster.done(2, &["node", "list"]);
    let file = cluster.lab.dir().join("disk.raw");
    std::fs::write(&file, [7; 4096]).unwrap();
    let import = ["image", "import", file.to_str().unwrap()];
    if !has_images {
        let error = cluster.refused(0, &import, 80);
        assert!(error.contains("remove them: c"), "{error}");
        cluster.done(2, &["node", "cordon", "a"]);
        cluster.upgrade(2);
    }
    cluster.done(0, &import);
    cluster.done(2, &["image", "show", "disk"]);
}
