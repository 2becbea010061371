//! What a new cluster has without being asked: a pool and a network.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use serde_json::json;

use super::sites::Site;
use super::{Cluster, HEARTBEAT};
use crate::reach::in_own_namespaces;
use crate::run_image;

#[test]
fn a_new_cluster_has_a_pool_in_the_data_directories_and_a_network_until_they_are_deleted() {
    let mut cluster = Cluster::of(2);
    assert_eq!(cluster.names("pool"), ["default"]);
    assert_eq!(cluster.names("network"), ["default"]);
    cluster.reached_by("default", 2);

    // Each node has its own files, and nobody else reads them.
    for (name, node, more, home) in [
        ("one", 0, "", "a"),
        ("two", 1, "", "b"),
        ("three", 0, "--node b", "b"),
    ] {
        let made = cluster.run(node, &format!("volume create {name} --size 1M {more}"));
        assert_eq!(made["object"]["node"]["name"], home);
        assert_eq!(made["object"]["pool"]["name"], "default");
    }
    let image = cluster.lab.dir().join("disk.raw");
    fs::write(&image, [7; 1024]).unwrap();
    let from = format!("volume create four --from {}", image.display());
    let made = cluster.run(1, &from);
    let own = |node: usize| cluster.default_pool(node);
    let file = own(1).join(made["id"].as_str().unwrap());
    assert_eq!(fs::read(&file).unwrap(), [7; 1024]);
    assert_eq!(fs::metadata(own(1)).unwrap().mode() & 0o777, 0o700);
    cluster.create_with("db", HEARTBEAT, "--disk two");
    assert_eq!(cluster.until_running(0, "db"), 1);

    // The disk of a guest is not the kernel of another, and the directory no second pool.
    let kernel = format!("vm create sly --kernel {}", file.display());
    cluster.refuses(1, &kernel, 65, "is reserved for the node");
    cluster.refused(0, "pool create second", 61);

    cluster.run(0, "vm stop db --force");
    cluster.run(0, "vm delete db");
    for name in ["one", "two", "three", "four"] {
        cluster.run(0, &format!("volume delete {name}"));
    }
    cluster.run(0, "pool delete default");
    cluster.run(0, "network delete default");
    let refused = cluster.refused(0, "volume create five --size 1M", 60);
    assert!(refused.contains("godwit pool create default"), "{refused}");
    for node in 0..2 {
        cluster.restart(node);
    }
    (0..2).for_each(|node| cluster.until_ready(node));
    assert_eq!(cluster.names("pool"), [""; 0]);
    assert_eq!(cluster.names("network"), [""; 0]);
    cluster.run(0, "pool create default");
    cluster.reached_by("default", 2);
    cluster.run(0, "volume create five --size 1M");
}

#[test]
fn a_guest_from_an_image_starts_where_no_network_can_be_and_takes_its_volumes_along() {
    if !in_own_namespaces() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let Some(image) = run_image::image(dir.path()) else {
        return;
    };
    let cluster = Cluster::at(vec![Site::powerless()]);
    for look in ["image inspect", "image import --dry-run"] {
        let content = cluster.run(0, &format!("{look} {image}"));
        assert_eq!(content["format"], "raw");
        assert_eq!(content["compressed"], false);
        assert_eq!(content["partitions"], "none");
        assert_eq!(content["disk_bytes"], 16 << 20);
    }
    assert_eq!(cluster.names("image"), [""; 0], "it was only looked at");
    cluster.run(0, &format!("image import {image}"));

    let at = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let create = "vm create web --image system --memory 64M --disk-size 32M";
    fs::write(at("key"), "-----BEGIN OPENSSH PRIVATE KEY-----\nb3BlbnNz\n").unwrap();
    fs::write(at("config"), "#cloud-config\npackages:\n  - a\n b: [\n").unwrap();
    for (option, file, said) in [
        ("--ssh-key", "key", "private key"),
        ("--user-data", "config", "line "),
        ("--password-file", "absent", "cannot read"),
    ] {
        let refused = cluster.ask(0, &format!("{create} {option} {}", at(file)));
        refused.assert_failed(said);
    }
    fs::write(at("plain"), "packages: [nginx]\n").unwrap();
    for (option, file, said, is_accepted) in [
        ("--ssh-key", "key", "private key", false),
        ("--user-data", "config", "line ", false),
        (
            "--user-data",
            "plain",
            "warning: cloud-init will ignore",
            true,
        ),
    ] {
        let dry = cluster.answered(0, &format!("{create} --dry-run {option} {}", at(file)));
        assert!(dry.stderr.contains(said), "{}", dry.stderr);
        assert_eq!(dry.code == Some(0), is_accepted, "{}", dry.stderr);
    }
    assert_eq!(
        cluster.names("volume"),
        [""; 0],
        "a mistake was seen too late"
    );

    const PASSWORD: &str = "correct horse battery";
    fs::write(at("password"), PASSWORD).unwrap();
    let password = at("password");
    let login = format!("--hostname web.example.org --password-file {password}");
    let made = cluster.answered(0, &format!("{create} {login}"));
    assert_eq!(made.code, Some(0), "{}", made.stderr);
    assert!(made.stderr.contains("has no NIC"), "{}", made.stderr);
    assert_eq!(made.document["networks"], json!([]));
    // Its name is in the volume for cloud-init, and its password nowhere: no log, no state, no volume.
    let holds = |text: &str| {
        let found = Command::new("grep")
            .args(["-rlaF", text])
            .arg(&cluster.nodes[0].dir)
            .output();
        !found.unwrap().stdout.is_empty()
    };
    assert!(holds("web.example.org") && !holds(PASSWORD));

    cluster.run(0, "vm stop web --force");
    cluster.run(0, "vm delete web --volumes");
    assert_eq!(cluster.names("volume"), [""; 0]);
}
