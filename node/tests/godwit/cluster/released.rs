//! Directories of nodes as released builds left them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use ring::digest::SHA256;
use serde_json::{Value, json};

use super::image_pulls::hex;
use super::sites::Site;
use super::{Cluster, Leases};
use crate::support::succeed;

fn sample(release: &str, file: &str) -> PathBuf {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    samples.join(release).join(file)
}

/// Starts the only node of a cluster that `release` created.
fn started(release: &str) -> Cluster {
    let mut cluster = Cluster::unformed(Leases::Short, vec![Site::shared()]);
    let archive = sample(release, "node.tgz");
    succeed(
        Command::new("tar")
            .arg("xzf")
            .arg(archive)
            .current_dir(cluster.lab.dir()),
    );
    // Another test may have the port that it had.
    cluster.configure(0, "listen", cluster.nodes[0].site.address.as_str());
    cluster.start(0);
    cluster.until_current_level();
    cluster
}

/// Checks that `found` has every field of `stored`, except those that depend on the host.
fn assert_includes(found: &Value, stored: &Value, path: &str) {
    match stored {
        Value::Object(fields) => {
            let is_stored = |name: &str| !["nodes", "revision", "cpu_baseline"].contains(&name);
            for (name, value) in fields.iter().filter(|(name, _)| is_stored(name)) {
                assert_includes(&found[name], value, &format!("{path}.{name}"));
            }
        }
        Value::Array(items) => {
            assert_eq!(found.as_array().map(Vec::len), Some(items.len()), "{path}");
            for (index, item) in items.iter().enumerate() {
                assert_includes(&found[index], item, &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(found, stored, "{path}"),
    }
}

#[test]
fn the_objects_and_volumes_of_a_249b1025_node_survive_the_upgrade_and_a_restart() {
    const RELEASE: &str = "249b1025";
    let mut cluster = started(RELEASE);
    cluster.restart(0);
    let objects = fs::read(sample(RELEASE, "objects.json")).unwrap();
    let objects: Value = serde_json::from_slice(&objects).unwrap();
    for (kind, stored) in objects.as_object().unwrap() {
        let found = match kind.as_str() {
            "settings" => cluster.run(0, "cluster settings"),
            kind => cluster.run(0, &format!("{kind} list")),
        };
        assert_includes(&found, stored, kind);
    }
    assert!(cluster.has_current_level(0));
    let digests = fs::read_to_string(sample(RELEASE, "volumes.sha256")).unwrap();
    for (stored, file) in digests.lines().map(|line| line.split_once("  ").unwrap()) {
        let bytes = fs::read(cluster.default_pool(0).join(file)).unwrap();
        assert_eq!(hex(&SHA256, &bytes), stored, "{file}");
    }
}

#[test]
fn the_directory_of_a_released_node_opens_whole() {
    let cluster = started("0126b1b");
    assert_eq!(cluster.names("vm"), ["db-1", "web"]);
    // It had not yet become a member of the cluster that it had made.
    cluster.until("the node is a member", |_| {
        cluster.names("node") == ["alpha"]
    });
    assert_eq!(cluster.names("volume"), ["data"]);
    assert_eq!(cluster.names("network"), ["lan"]);
    let guest = cluster.run(0, "vm show db-1");
    assert_eq!(guest["labels"], json!({"app": "db"}));
    assert_eq!(guest["disks"][0]["volume"]["name"], "data");
    assert_eq!(guest["vcpus"], 2);
}
