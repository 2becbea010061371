//! Input is applied, rejected or warned about.

use super::*;
use crate::{schema, unused};

pub(super) fn warnings(current: &Current, text: &str) -> String {
    let objects = manifest::parse("f", text.as_bytes(), "default").unwrap();
    unused::warnings(&objects, current).join("\n")
}

#[test]
fn every_status_field_that_a_person_writes_is_warned_about() {
    let current = cluster_with(web());
    for (kind, record) in [
        ("project", schema::PROJECT),
        ("network", schema::NETWORK),
        ("pool", schema::POOL),
        ("volume", schema::VOLUME),
        ("vm", schema::VM),
    ] {
        for field in record.ignored {
            let found = warnings(&current, &format!("kind: {kind}\nname: new\n{field}: true"));
            assert!(
                found.starts_with("f:3: ") && found.contains(field),
                "{kind} {field}: {found}"
            );
        }
    }
}

#[test]
fn settings_without_an_effect_are_warned_about() {
    let export = json!(web()).to_string();
    let edited = |from: &str, to: &str| export.replace(from, to);
    for (text, expected) in [
        ("{name: web, security_groups: [ssh]}", ""),
        (
            &edited(r#""intent":"running""#, r#""intent":"stopped""#),
            "",
        ),
        (
            &edited(r#""state":"running""#, r#""state":"stopped""#),
            "state is a status field",
        ),
        (&edited(r#"["ssh"]"#, r#"["db"]"#), "will be in ssh"),
        (
            &edited(r#""rng""#, r#""protection""#),
            "use `delete_protection`",
        ),
        (
            "{name: web, tuning: {cpu_weight: null}}",
            "tuning.cpu_weight has no value",
        ),
        ("{name: web, networks: []}", "networks is empty"),
        (
            "{name: web, hardware: {max_vcpus: 0}}",
            "only while the VM is stopped",
        ),
        (
            "{name: web, disks: [{volume: root, replication: 2}]}",
            "the volume's `replicas`",
        ),
        (
            "{name: web, disks: [{volume: new}, {volume: root}]}",
            "boot order",
        ),
        (
            "{name: web, disks: [{volume: iso, cdrom: true, read_only: false}]}",
            "always read-only",
        ),
        (
            "{name: new, intent: stopped, node: a}",
            "node has no effect",
        ),
        ("{name: root, image: other}", "the content of root stays"),
        (
            "{kind: volume, name: root, node: b}",
            "node applies only to a new volume",
        ),
        (
            "{name: new, size: 1M, revision: 1, replication: {wanted: 3}}",
            "replicas is 2",
        ),
        (
            "{kind: security-group, name: ssh, guests: {a: b}}",
            "accept all traffic: web",
        ),
    ] {
        let found = warnings(&cluster_with(web()), text);
        assert!(
            found.contains(expected) && found.is_empty() == expected.is_empty(),
            "{text}: {found}"
        );
    }
}

#[test]
fn a_vm_keeps_a_network_that_its_owner_cannot_list() {
    let current = Current {
        networks: Index::default(),
        ..cluster_with(web())
    };
    assert!(
        planned(&current, json!(web()).to_string().as_bytes(), None)
            .unwrap()
            .0
            .is_empty()
    );
}

#[test]
fn the_parser_reads_ahead_within_bounds() {
    let list = format!("[{}]", format!("\"{}\",", "x".repeat(1 << 16)).repeat(33));
    assert!(crate::yaml::documents(&format!("\n {{\"items\": {list}}}")).is_ok());
    assert_rejected(&[(
        &format!("[{list}]"),
        "1: the file has a value of more than 2 MiB",
    )]);
}

#[test]
fn a_huge_object_is_rejected_before_it_is_converted() {
    let text = format!(
        "{{name: a, disks: [&d {{volume: {}}}{}]}}",
        "x".repeat(1 << 16),
        ", *d ".repeat(64)
    );
    assert_rejected(&[(&text, "1: this object is too large")]);
}

#[test]
fn ports_can_be_a_list_and_follow_the_first_nic() {
    let text = "{name: web, ports: [80, 53/udp], networks: [{network: nat}]}";
    let ports = json!({"ports": "80,53/udp"});
    assert_eq!(steps(web(), text), [policy(&ports)]);
    let without_nic = Guest {
        networks: Vec::new(),
        ..web()
    };
    assert_eq!(steps(without_nic, text)[1..], [hardware(&ports)]);
}
