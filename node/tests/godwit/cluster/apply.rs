//! Clusters that are described in files, and the Ansible inventory.

use std::fs;
use std::io::{ErrorKind, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use godwit_proto::api::{Guest, Network, Project, Resource, Rule, Volume};
use serde_json::{Value, json};

use super::Cluster;
use crate::support::{GODWIT, PATIENCE, assert_contains, items, say_skipped};

const KINDS: [&str; 5] = ["project", "network", "rule", "volume", "vm"];

const FIRST_HALF: &str = "
kind: project
name: red
quota: {vms: 2, memory: 1Gi}
---
kind: volume
name: root
size: 2M
";

const SECOND_HALF: &str = "
---
- kind: vm
  name: web
  node: a
  vcpus: 1
  memory: 64Mi
  boot: {cmdline: 'tick=10000 heartbeat=200 hot-plug=adopt:on'}
  labels: {tier: web}
  disks:
    - volume: root
- {kind: vm, name: cache, memory: 64M, intent: running}
- {kind: vm, name: red/db, memory: 64M, intent: stopped, delete_protection: true, disks: [{volume: data}]}
- {kind: volume, name: red/data, size: 1M}
- {kind: network, name: lan, bridge: absent0}
- {kind: rule, name: apart, guests: {tier: web}, rule: {anti-affinity: {scope: node}}}
";

fn cluster(nodes: usize) -> Cluster {
    let cluster = Cluster::of(nodes);
    cluster.until_current_level();
    cluster
}

/// Runs a command with `input` on stdin.
fn godwit(cluster: &Cluster, command: &str, input: &[u8]) -> Output {
    let mut child = cluster
        .command(0, command)
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

/// The stdout of a command that succeeds.
fn printed(cluster: &Cluster, command: &str, input: &str) -> String {
    let output = godwit(cluster, command, input.as_bytes());
    assert!(output.status.success(), "{command}: {output:?}\n{input}");
    String::from_utf8(output.stdout).unwrap()
}

/// Applies a file, and returns its changes, as in `create web`.
fn apply(cluster: &Cluster, text: &str) -> Vec<String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), text).unwrap();
    let applied = cluster.run(0, &format!("apply -f {}", file.path().display()));
    let changes = applied["changes"].as_array().unwrap().iter();
    let word = |value: &Value| value.as_str().unwrap().to_owned();
    changes
        .map(|change| format!("{} {}", word(&change["action"]), word(&change["name"])))
        .collect()
}

/// These fields of every object of a kind.
fn columns<T: Resource>(cluster: &Cluster, fields: &[&str]) -> Vec<Value> {
    let list = cluster.api(0).with_retries(PATIENCE).list::<T>();
    let list = list.raw().wait().unwrap();
    let row = |item: &Value| fields.iter().map(|field| item[field].clone()).collect();
    items(&list).iter().map(row).collect()
}

/// The name and the version of every object. Nodes' reports raise the revisions of VMs and volumes.
fn versions(cluster: &Cluster) -> [Vec<Value>; 5] {
    let revision = &["id", "name", "revision"];
    [
        columns::<Project>(cluster, revision),
        columns::<Network>(cluster, revision),
        columns::<Rule>(cluster, revision),
        columns::<Volume>(cluster, &["id", "name", "size_bytes"]),
        columns::<Guest>(cluster, &["id", "name", "generation", "labels"]),
    ]
}

#[test]
fn a_security_group_is_managed_by_commands_and_by_its_export() {
    let cluster = cluster(1);
    let run = |command: &str| printed(&cluster, command, "");
    let rules = || cluster.run(0, "security-group show red/web")["rules"].clone();
    let vm = "{kind: vm, name: red/one, memory: 64M, intent: stopped, labels: {role: web}}";
    apply(&cluster, &format!("- {{kind: project, name: red}}\n- {vm}"));
    run(
        "security-group create web --project red --guests role=web --allow tcp:22,from=nodes --allow icmp",
    );
    assert!(run("vm show red/one").contains("red/web"));
    assert!(run("security-group list").contains("role=web"));
    assert!(run("security-group show red/web").contains("tcp:22,from=nodes"));
    let exported = run("security-group list -o yaml");
    assert!(apply(&cluster, &exported).is_empty());

    run("security-group set red/web --guests role=db --remove icmp --allow udp:53,from=10.0.0.0/8");
    assert_eq!(
        rules(),
        json!(["tcp:22,from=nodes", "udp:53,from=10.0.0.0/8"])
    );
    assert!(!run("vm show red/one").contains("red/web"));
    cluster.fails(
        0,
        "security-group set red/web --remove icmp",
        "has no rule icmp",
    );
    cluster.fails(
        0,
        "security-group set red/web --allow tcp:90-80",
        "write 80-90",
    );
    assert_eq!(apply(&cluster, &exported), ["update red/web"]);
    assert_eq!(rules(), json!(["tcp:22,from=nodes", "icmp"]));

    run("security-group delete red/web");
    assert_eq!(apply(&cluster, &exported), ["create red/web"]);
    assert!(run("vm show red/one").contains("red/web"));
}

#[test]
fn a_file_creates_resizes_and_migrates_vms_and_applies_again_without_writes() {
    let cluster = cluster(2);
    let file = format!("{FIRST_HALF}{SECOND_HALF}");
    let empty = versions(&cluster);
    let diff = printed(&cluster, "apply --dry-run -f -", &file);
    assert!(
        diff.contains("+ VM web\n") && diff.ends_with("8 to create, 0 to update, 0 unchanged\n"),
        "{diff}"
    );
    // Only the daemon knows what is wrong with the last object.
    let invalid = godwit(
        &cluster,
        "apply -f -",
        format!("{file}- {{name: tiny, memory: 64}}").as_bytes(),
    );
    let error = String::from_utf8_lossy(&invalid.stderr);
    assert!(
        !invalid.status.success() && error.contains("stdin:25: cannot apply VM tiny"),
        "{error}"
    );
    assert_eq!(versions(&cluster), empty);

    // What an interrupted apply leaves: some of the objects, and a VM that is created but not started.
    assert_eq!(apply(&cluster, FIRST_HALF), ["create red", "create root"]);
    cluster.run(0, "vm create cache --memory 64M --no-start");
    assert_eq!(
        apply(&cluster, &file),
        [
            "create lan",
            "create apart",
            "create web",
            "update cache",
            "create red/data",
            "create red/db"
        ]
    );
    let web = cluster.vm(1, "web");
    let db = cluster.run(1, "vm show red/db");
    assert_eq!(cluster.runs_on(0, "web"), Some(0));
    assert!(cluster.runs_on(0, "cache").is_some());
    assert_eq!(db["state"], "stopped");
    assert_eq!(db["delete_protection"], true);
    assert_eq!(db["disks"][0]["volume"]["name"], "red/data");
    let created = versions(&cluster);
    assert!(apply(&cluster, &file).is_empty());
    assert_eq!(versions(&cluster), created);

    let file = file
        .replace("node: a", "node: b")
        .replace("vcpus: 1", "vcpus: 2")
        .replace("size: 2M", "size: 4M")
        .replace("vms: 2", "vms: 3")
        .replace("- volume: root", "- volume: root\n    - volume: logs")
        + "- {kind: volume, name: logs, size: 1M}";
    let diff = printed(&cluster, "apply --dry-run -f -", &file);
    assert_contains(&diff, "~ VM web\n    vcpus: 1 -> 2\n    node: a -> b\n");
    assert_eq!(versions(&cluster), created);
    assert_eq!(
        apply(&cluster, &file),
        ["update red", "update root", "create logs", "update web"]
    );
    let changed = cluster.vm(0, "web");
    assert_eq!(changed["id"], web["id"]);
    assert_eq!(changed["state"], "running");
    assert_eq!(changed["node"]["name"], "b");
    assert_eq!(changed["vcpus"], 2);
    assert_eq!(changed["disks"][1]["volume"]["name"], "logs");
    // A restart would have replaced this reason.
    assert_eq!(
        changed["placed"]["reasons"],
        json!(["migrated from node a"])
    );
    assert_eq!(
        cluster.run(0, "vm disk list web")["items"][0]["size_bytes"],
        4 << 20
    );

    let updated = versions(&cluster);
    assert!(apply(&cluster, &file).is_empty());
    let lists = KINDS.map(|kind| format!("{kind} list -o yaml"));
    for command in lists
        .iter()
        .map(String::as_str)
        .chain(["vm show web -o yaml", "vm list -o json"])
    {
        let summary = printed(&cluster, "apply -f -", &printed(&cluster, command, ""));
        assert!(
            summary.starts_with("0 created, 0 updated") && !summary.contains(" 0 unchanged"),
            "{command}: {summary}"
        );
    }
    assert_eq!(versions(&cluster), updated);

    a_killed_apply_is_completed_by_the_next(&cluster);
}

/// The two ends of a socket. A write to the second one blocks while the first one is open.
fn full_socket() -> (UnixStream, OwnedFd) {
    let (reader, mut writer) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write_all(&[0; 1024]).is_ok() {}
    writer.set_nonblocking(false).unwrap();
    (reader, writer.into())
}

fn a_killed_apply_is_completed_by_the_next(cluster: &Cluster) {
    const COUNT: usize = 20;
    let line =
        |n| format!("- {{name: many{n}, memory: 64M, intent: stopped, labels: {{many: x}}}}\n");
    let text: String = (0..COUNT).map(line).collect();
    let file = cluster.lab.dir().join("many.yaml");
    fs::write(&file, &text).unwrap();
    let ids = || -> Vec<Value> {
        let list = cluster.run(0, "vm list");
        let vms = list["items"].as_array().unwrap().iter();
        vms.filter(|vm| vm["labels"]["many"] == "x")
            .map(|vm| vm["id"].clone())
            .collect()
    };
    // It blocks when it prints its first change, so no write is in progress when it is killed.
    let (_reader, stdout) = full_socket();
    let mut first = cluster
        .command(0, "apply -f many.yaml")
        .current_dir(cluster.lab.dir())
        .stdout(stdout)
        .spawn()
        .unwrap();
    cluster.until("the first VM is created", |_| !ids().is_empty());
    first.kill().unwrap();
    first.wait().unwrap();
    let begun = ids();
    assert_eq!(begun.len(), 1);
    assert_eq!(apply(cluster, &text).len(), COUNT - 1);
    let all = ids();
    assert_eq!(all.len(), COUNT);
    assert!(all.contains(&begun[0]));
    assert!(apply(cluster, &text).is_empty());
}

/// A program of Ansible that has the cluster's inventory, and its files in `dir`.
pub(super) fn ansible(cluster: &Cluster, program: &str, dir: &Path) -> Command {
    let script = dir.join("godwit.sh");
    fs::write(&script, "#!/bin/sh\nexec \"$BINARY\" inventory \"$@\"\n").unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = Command::new(program);
    command
        .arg("-i")
        .arg(script)
        .current_dir(dir)
        .env("HOME", dir)
        .env("LC_ALL", "C.UTF-8")
        .env("BINARY", GODWIT)
        .env("GODWIT_SOCKET", cluster.socket(0));
    command
}

#[test]
fn ansible_reads_the_inventory_of_running_vms() {
    let cluster = cluster(1);
    let file = "
- {kind: project, name: red}
- &web {name: web, memory: 64M, boot: {cmdline: tick=10000}, labels: {app.tier: front-end, ssh-user: deploy}}
- {<<: *web, name: red/web}
- {<<: *web, name: idle, intent: stopped}
";
    apply(&cluster, file);
    let host = cluster.run(0, "inventory --host web.red");
    assert_eq!(host["godwit_id"], cluster.run(0, "vm show red/web")["id"]);
    assert_eq!(cluster.run(0, "inventory --host idle"), json!({}));

    let dir = tempfile::tempdir().unwrap();
    let output = ansible(&cluster, "ansible-inventory", dir.path())
        .arg("--list")
        .output();
    let output = match output {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return say_skipped("ansible-inventory is not installed");
        }
        output => output.unwrap(),
    };
    let warnings = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && !warnings.contains("group name"),
        "{warnings}"
    );
    let listed: Value = serde_json::from_slice(&output.stdout).unwrap();
    for (group, hosts) in [
        ("label_app_tier_front_end", json!(["web", "web.red"])),
        ("node_a", json!(["web", "web.red"])),
        ("project_default", json!(["web"])),
        ("project_red", json!(["web.red"])),
    ] {
        assert_eq!(listed[group]["hosts"], hosts, "{listed}\n{warnings}");
    }
    // Some versions of Ansible wrap text in an object.
    let user = &listed["_meta"]["hostvars"]["web"]["ansible_user"];
    assert!(user.to_string().contains("\"deploy\""), "{listed}");
}
