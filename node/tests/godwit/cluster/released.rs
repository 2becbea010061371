//! Directories of nodes as released builds left them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::sites::Site;
use super::{Cluster, Leases, Node};

fn sample(release: &str, file: &str) -> PathBuf {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    samples.join(release).join(file)
}

/// Starts the only node of a cluster that `release` created.
fn started(release: &str) -> Cluster {
    let mut cluster = Cluster::unformed(Leases::Short, vec![Site::shared()]);
    let unpacked = Command::new("tar")
        .arg("xzf")
        .arg(sample(release, "node.tgz"))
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
    cluster.until("the level rises", |cluster| {
        cluster.has_current_level(0).then_some(())
    });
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
    cluster.kill(0);
    cluster.start(0);
    let objects = fs::read(sample(RELEASE, "objects.json")).unwrap();
    let objects: Value = serde_json::from_slice(&objects).unwrap();
    for (kind, stored) in objects.as_object().unwrap() {
        let found = match kind.as_str() {
            "settings" => cluster.done(0, &["cluster", "settings"]),
            kind => cluster.done(0, &[kind, "list"]),
        };
        assert_includes(&found, stored, kind);
    }
    assert!(cluster.has_current_level(0));
    let digests = fs::read_to_string(sample(RELEASE, "volumes.sha256")).unwrap();
    for (stored, file) in digests.lines().map(|line| line.split_once("  ").unwrap()) {
        let bytes = fs::read(cluster.nodes[0].dir.join("guest-volumes").join(file)).unwrap();
        let found = digest(&SHA256, &bytes);
        let found: Vec<_> = found.as_ref().iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(found.concat(), stored, "{file}");
    }
}

#[test]
fn the_directory_of_a_released_node_opens_whole() {
    let cluster = started("0126b1b");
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
