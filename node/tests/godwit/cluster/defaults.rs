//! What a new cluster has without being asked: a pool and a network.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use serde_json::{Value, json};

use super::sites::Site;
use super::{CHECKS_MEMORY, Cluster};
use crate::reach::in_own_namespaces;
use crate::run_image;

impl Cluster {
    /// The names of all objects of a kind.
    fn named(&self, kind: &str) -> Vec<String> {
        let list = self.done(0, &[kind, "list"]);
        let items = list["items"].as_array().unwrap().iter();
        let names = items.map(|item| item["name"].as_str().unwrap().to_owned());
        names.collect()
    }
}

#[test]
fn a_new_cluster_has_a_pool_in_the_data_directories_and_a_network_until_they_are_deleted() {
    let mut cluster = Cluster::of(2);
    assert_eq!(cluster.named("pool"), ["default"]);
    assert_eq!(cluster.named("network"), ["default"]);
    cluster.reached_by("default", 2);

    // Each node has its own files, and nobody else reads them.
    let create = |name: &str, node: usize, more: &[&str]| -> Value {
        let words = ["volume", "create", name, "--size", "1M"];
        cluster.done(node, &[&words[..], more].concat())
    };
    for (name, node, more) in [
        ("one", 0, &[][..]),
        ("two", 1, &[]),
        ("three", 0, &["--node", "b"]),
    ] {
        let made = create(name, node, more);
        let home = if more.is_empty() {
            ["a", "b"][node]
        } else {
            "b"
        };
        assert_eq!(made["object"]["node"]["name"], home);
        assert_eq!(made["object"]["pool"]["name"], "default");
    }
    let image = cluster.lab.dir().join("disk.raw");
    fs::write(&image, [7; 1024]).unwrap();
    let from = [
        "volume",
        "create",
        "four",
        "--from",
        image.to_str().unwrap(),
    ];
    let made = cluster.done(1, &from);
    let own = |node: usize| cluster.nodes[node].dir.join("guest-volumes");
    let file = own(1).join(made["id"].as_str().unwrap());
    assert_eq!(fs::read(&file).unwrap(), [7; 1024]);
    assert_eq!(fs::metadata(own(1)).unwrap().mode() & 0o777, 0o700);
    cluster.create_with(0, "db", "never", CHECKS_MEMORY, &["--disk", "two"]);
    assert_eq!(cluster.until_running(0, "db"), 1);

    // The disk of a guest is not the kernel of another, and the directory no second pool.
    let kernel = ["vm", "create", "sly", "--kernel", file.to_str().unwrap()];
    let refused = cluster.refused(1, &kernel, 65);
    assert!(refused.contains("is reserved for the node"), "{refused}");
    cluster.refused(0, &["pool", "create", "second"], 61);

    cluster.done(0, &["vm", "stop", "db", "--force"]);
    cluster.done(0, &["vm", "delete", "db"]);
    for name in ["one", "two", "three", "four"] {
        cluster.done(0, &["volume", "delete", name]);
    }
    cluster.done(0, &["pool", "delete", "default"]);
    cluster.done(0, &["network", "delete", "default"]);
    let refused = cluster.refused(0, &["volume", "create", "five", "--size", "1M"], 60);
    assert!(refused.contains("godwit pool create default"), "{refused}");
    for node in 0..2 {
        cluster.kill(node);
        cluster.start(node);
    }
    assert_eq!(cluster.named("pool"), [""; 0]);
    assert_eq!(cluster.named("network"), [""; 0]);
    cluster.done(0, &["pool", "create", "default"]);
    cluster.reached_by("default", 2);
    cluster.done(0, &["volume", "create", "five", "--size", "1M"]);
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
    for look in [&["image", "inspect"][..], &["image", "import", "--dry-run"]] {
        let content = cluster.done(0, &[look, &[&image]].concat());
        assert_eq!(
            (&content["format"], &content["compressed"]),
            (&json!("raw"), &json!(false))
        );
        assert_eq!(
            (&content["partitions"], &content["disk_bytes"]),
            (&json!("none"), &json!(16 << 20))
        );
    }
    assert_eq!(cluster.named("image"), [""; 0], "it was only looked at");
    cluster.done(0, &["image", "import", &image]);

    let at = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let create = [
        "vm",
        "create",
        "web",
        "--image",
        "system",
        "--memory",
        "64M",
        "--disk-size",
        "32M",
    ];
    fs::write(at("key"), "-----BEGIN OPENSSH PRIVATE KEY-----\nb3BlbnNz\n").unwrap();
    fs::write(at("config"), "#cloud-config\npackages:\n  - a\n b: [\n").unwrap();
    for (option, file, said) in [
        ("--ssh-key", "key", "private key"),
        ("--user-data", "config", "line "),
        ("--password-file", "absent", "cannot read"),
    ] {
        let refused = cluster.ask(0, &[&create[..], &[option, &at(file)]].concat());
        assert!(
            refused.code != Some(0) && refused.stderr.contains(said),
            "{}",
            refused.stderr
        );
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
        let dry = cluster.answered(
            0,
            &[&create[..], &["--dry-run", option, &at(file)]].concat(),
        );
        assert!(dry.stderr.contains(said), "{}", dry.stderr);
        assert_eq!(dry.code == Some(0), is_accepted, "{}", dry.stderr);
    }
    assert_eq!(
        cluster.named("volume"),
        [""; 0],
        "a mistake was seen too late"
    );

    const PASSWORD: &str = "correct horse battery";
    fs::write(at("password"), PASSWORD).unwrap();
    let login = [
        "--hostname",
        "web.example.org",
        "--password-file",
        &at("password"),
    ];
    let made = cluster.answered(0, &[&create[..], &login].concat());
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

    cluster.done(0, &["vm", "stop", "web", "--force"]);
    cluster.done(0, &["vm", "delete", "web", "--volumes"]);
    assert_eq!(cluster.named("volume"), [""; 0]);
}
