//! Machines that have a certificate of the cluster and are no members yet.

use std::fs;

use serde_json::Value;

use super::sites::Site;
use super::{Cluster, NAMES};
use crate::support::assert_contains_all;

impl Cluster {
    /// The machines that were admitted and have not joined, as a node says.
    fn not_joined(&self, ask: usize) -> Vec<Value> {
        let status = self.status(ask);
        let admitted = status["admitted"].as_array();
        admitted.cloned().unwrap_or_default()
    }
}

#[test]
fn a_machine_that_was_admitted_is_listed_until_it_joins_or_is_removed() {
    let mut cluster = Cluster::of(1);
    assert_eq!(cluster.not_joined(0), [] as [Value; 0]);
    let new = cluster.add(Site::shared());
    cluster.join(new, &cluster.token()).assert_success();
    let [machine] = &cluster.not_joined(0)[..] else {
        panic!("{:?}", cluster.not_joined(0))
    };
    assert_eq!(machine["name"], NAMES[new]);
    assert!(machine["since"].is_string(), "{machine}");
    let id = machine["id"].as_str().unwrap();
    assert_eq!(cluster.listed(0).len(), 1);

    cluster.run(0, &format!("node remove {id}"));
    assert_eq!(cluster.not_joined(0), [] as [Value; 0]);
    assert_eq!(cluster.listed(0).len(), 1);
    cluster.refused(0, &format!("node remove {id}"), 60);
    cluster.start(new);
    cluster.until("it knows that it was removed", |cluster| {
        cluster.status(new)["standing"] == "removed"
    });
    cluster.refused(new, "node list", 77);
    let log = cluster.log(new);
    assert_contains_all(&log, &["never joined", "join it as a new node"]);

    // With another token, and nothing of before, it becomes a member.
    cluster.kill(new);
    fs::remove_dir_all(&cluster.nodes[new].dir).unwrap();
    cluster.join(new, &cluster.token()).assert_success();
    assert_eq!(cluster.not_joined(0).len(), 1);
    cluster.start(new);
    cluster.until("it is a member", |cluster| cluster.listed(0).len() == 2);
    assert_eq!(cluster.not_joined(0), [] as [Value; 0]);
}

#[test]
fn without_a_majority_no_machine_is_admitted_and_its_token_stays_good() {
    let mut cluster = Cluster::of(3);
    let new = cluster.add(Site::shared());
    let token = cluster.token();
    cluster.kill(1);
    cluster.kill(2);
    let refused = cluster.join(new, &token);
    refused.assert_ended(71, "the token is still valid");
    cluster.start(1);
    cluster.until_quorum(0);
    cluster.join(new, &token).assert_success();
    // A read makes the node apply the admission, if it does not lead.
    cluster.until_quorum(0);
    // It is one machine, although it has asked twice.
    let machines = cluster.not_joined(0);
    assert_eq!(machines.len(), 1, "{machines:?}");
    let id = machines[0]["id"].as_str().unwrap();
    cluster.run(1, &format!("node remove {id}"));
}
