//! Directories of nodes as released builds left them.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::sites::Site;
use super::{Cluster, Node};

/// A node that build 0126b1b made, with its cluster and two guests.
const NODE: &str = "tests/released/0126b1b/node.tgz";

#[test]
fn the_directory_of_a_released_node_opens_whole() {
    let mut cluster = Cluster::unformed(true, vec![Site::shared()]);
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(NODE);
    let unpacked = Command::new("tar")
        .arg("xzf")
        .arg(archive)
        .arg("-C")
        .arg(cluster.lab.dir())
        .status();
    assert!(unpacked.unwrap().success());
    let Node { dir, site } = &cluster.nodes[0];
    let config = dir.join("config.json");
    let mut told: Value = serde_json::from_slice(&fs::read(&config).unwrap()).unwrap();
    // Another test may have the port that it had.
    told["listen"] = json!(site.address);
    fs::write(&config, told.to_string()).unwrap();

    cluster.start(0);
    let named = |kind: &str| {
        let list = cluster.done(0, &[kind, "list"]);
        let items = list["items"].as_array().unwrap().clone();
        let names = items.iter().map(|item| item["name"].as_str().unwrap());
        names.map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(named("vm"), ["db-1", "web"]);
    // It had not yet become a member of the cluster that it had made.
    cluster.until("the node is a member", |_| {
        (named("node") == ["alpha"]).then_some(())
    });
    assert_eq!(named("volume"), ["data"]);
    assert_eq!(named("network"), ["lan"]);
    let guest = cluster.done(0, &["vm", "show", "db-1"]);
    assert_eq!(guest["labels"], json!({"app": "db"}));
    assert_eq!(guest["disks"][0]["volume"]["name"], "data");
    assert_eq!(guest["vcpus"], 2);
}
