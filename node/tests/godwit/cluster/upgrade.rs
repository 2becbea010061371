//! A cluster of another build that is upgraded one node at a time. `GODWIT_RELEASED` names the program of that build.

use std::path::PathBuf;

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
