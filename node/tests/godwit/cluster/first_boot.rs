//! First-boot configuration of VMs from images, and `godwit vm ssh`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use godwit_testkit::{Load, TIMEOUT, claim, until_within};
use serde_json::json;

use super::Cluster;
use super::apply::ansible;
use crate::reach::{in_own_namespaces, shell};
use crate::run_image;
use crate::support::{assert_contains, cli, ran, say_skipped, words};

#[test]
fn the_image_determines_seed_and_ssh_user_and_ssh_waits_for_the_guest() {
    if !in_own_namespaces() {
        return;
    }
    if ["nft", "ssh"]
        .iter()
        .any(|tool| Command::new(tool).arg("-V").output().is_err())
    {
        return say_skipped("nftables or ssh is not installed");
    }
    // Ansible needs seconds of CPU time before it connects.
    claim(Load::BUSY);
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    file(
        "root/etc/cloud/cloud.cfg",
        "system_info: {default_user: {name: ops}}",
    );
    file("root/usr/sbin/netplan", "");
    let Some(image) = run_image::image(dir.path()) else {
        return;
    };
    let cluster = Cluster::of(1);
    cluster.until("the cluster has its level and network", |cluster| {
        let level = cluster.status(0)["feature_level"].as_u64()?;
        let networks = cluster.run(0, "network list");
        (level >= 3 && !networks["items"][0]["nodes"][0].is_null()).then_some(())
    });
    let imported = cluster.run(0, &format!("image import {image} --name noble"));
    let expected = json!({"provisioner": "cloud-init-netplan", "default_user": "ops"});
    assert_eq!(imported["object"]["provisioning"], expected);

    let create = "vm create --image noble --memory 64M";
    for (option, text, cause) in [
        ("--password-file", "", "is empty"),
        ("--password-file", "a\0b", "cannot hash"),
        ("--network-config", "a: [", "not valid YAML"),
        ("--user-data", &"#!".repeat(40_000), "the API accepts only"),
    ] {
        let input = file("input", text);
        let dry = format!("{create} --disk-size 32M dry --dry-run {option} {input}");
        cluster.fails(0, &dry, cause);
    }
    for (option, value, cause) in [
        ("--pool", "missing", "missing"),
        ("--disk-size", "4K", "smaller than image"),
    ] {
        let dry = format!("{create} dry --dry-run {option} {value}");
        cluster.fails(0, &dry, cause);
    }
    let seed_of = |more: &str| {
        let vm = cluster.run(0, &format!("{create} --disk-size 32M {more}"));
        let id = vm["disks"][1]["volume"]["id"].as_str().unwrap();
        let seed = fs::read(cluster.default_pool(0).join(id));
        String::from_utf8_lossy(&seed.unwrap()).into_owned()
    };
    let network = file("network", "version: 2 # custom");
    let data = file("data", "#cloud-config\nuser: {name: eve}");
    let custom = format!("db --no-start --network-config {network} --user-data {data}");
    assert!(seed_of(&custom).contains("# custom"));
    assert!(seed_of("router --no-start --net default --net default").contains("updates:"));
    assert!(seed_of("web").contains("driver: virtio_net"));

    let ssh = |words: &str, config: &str| {
        let (socket, config) = (cluster.socket(0), file("config", config));
        let mut ssh = cli(&format!("vm ssh --socket {} {words}", socket.display()));
        ssh.args(["-F", &config]).stdin(Stdio::null());
        ssh
    };
    for (words, config, user) in [
        ("web", "", "ops"),
        ("db", "", "eve"),
        ("web -l joan", "User eve", "joan"),
        ("web", "Host web\n User joan", "joan"),
        ("web", "User root", "root"),
        ("web", "Host other\n User joan", "ops"),
    ] {
        let settings = ran(ssh(words, config).arg("-G")).stdout;
        assert_contains(&settings, &format!("user {user}\n"));
    }

    // The test guest has no TCP, so this namespace takes over its address. Any address or specific route would count as an
    // overlap, and the daemon's next check would take the network down. The rule makes the local table go before the main one.
    let vm = cluster.vm(0, "web");
    let address = vm["networks"][0]["address"].as_str().unwrap();
    shell("ip rule add priority 1 lookup local; ip route add local 0.0.0.0/1 dev lo");
    for (words, cause) in [("db", "not running"), ("web --wait 1", "cannot connect")] {
        assert_contains(&ran(&mut ssh(words, "")).stderr, cause);
    }
    let mut waiting = ssh("web -v", "").stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(waiting.stderr.take().unwrap())
        .lines()
        .map_while(Result::ok);
    assert!(lines.any(|line| line.contains("waiting for port 22 of VM web")));
    let server = TcpListener::bind((address, 22)).unwrap();
    let server = std::thread::spawn(move || {
        let (mut connection, _) = server.accept().unwrap();
        connection.write_all(b"SSH-2.0-booted\r\n").unwrap();
        connection
    });
    assert!(lines.any(|line| line.contains("version booted")));
    drop(server.join().unwrap());
    waiting.wait().unwrap();

    ansible_reaches(&cluster, dir.path(), address);
}

/// Checks that Ansible's ssh, set up by the inventory, arrives at port 22 of the VM `web`, which has `address`.
fn ansible_reaches(cluster: &Cluster, dir: &Path, address: &str) {
    let server = TcpListener::bind((address, 22)).unwrap();
    server.set_nonblocking(true).unwrap();
    let ansible = ansible(cluster, "ansible", dir)
        .args(words("web -m raw -a true --timeout 60"))
        .env("ANSIBLE_HOME", dir)
        // Without a shared connection, whose process would outlive the test.
        .env("ANSIBLE_SSH_ARGS", "-F none")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let Ok(mut ansible) = ansible else {
        return say_skipped("ansible is not installed");
    };
    let accepted = until_within(3 * TIMEOUT, "Ansible connects or ends", || {
        let accepted = server.accept().ok();
        (accepted.is_some() || ansible.try_wait().unwrap().is_some()).then_some(accepted)
    });
    let mut greeting = String::new();
    if let Some((connection, _)) = accepted {
        BufReader::new(connection).read_line(&mut greeting).unwrap();
    }
    drop(server);
    let output = ansible.wait_with_output().unwrap();
    assert!(greeting.starts_with("SSH-2.0-"), "{output:?}");
}
