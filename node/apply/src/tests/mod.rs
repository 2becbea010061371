//! Tests of parsing and planning, without a cluster.

mod input;
mod relabeling;

use godwit_proto::api::{
    CreateGuest, Failover, Guest, Named, Network, NewDisk, NewNetworkCard, Pool, Project, Rule,
    SecurityGroup, SetSecurityGroup, Volume,
};
use godwit_proto::cluster::Quota;
use godwit_proto::settings::Values;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::change::{Placement, Step};
use crate::current::{Current, Index};
use crate::{manifest, plan};

const TIME: &str = "2026-11-20T14:30:00.250Z";

fn named(name: &str) -> Value {
    json!({"id": format!("id-{name}"), "name": name})
}

/// An API document with `fields`.
fn document<T: DeserializeOwned>(name: &str, mut fields: Value) -> T {
    fields["id"] = json!(format!("id-{name}"));
    fields["name"] = json!(name);
    fields["revision"] = json!(7);
    fields["created"] = json!(TIME);
    serde_json::from_value(fields).unwrap()
}

/// A running VM on node a, with a local disk and a NIC.
fn web() -> Guest {
    let nic = json!({
        "id": "net0", "network": named("nat"), "mac": "52:54:00:00:00:0a", "address": "10.86.0.10", "anti_spoofing": true,
        "host_isolation": true, "slot": 2,
    });
    let hardware = json!({
        "hot_plug": true, "max_vcpus": 8, "max_memory_bytes": 4_u64 << 30, "balloon": true, "watchdog": true,
    });
    let disk = json!({"id": "disk0", "volume": named("root"), "read_only": false, "slot": 1});
    let fields = json!({
        "labels": {"tier": "web", "public": "no", "empty": ""}, "generation": 2, "intent": "running", "state": "running",
        "failed_on": [], "observed": TIME, "node": named("a"), "epoch": 1, "failover": {"restart": {"priority": 3}},
        "vcpus": 2, "memory_bytes": 1 << 30, "huge_pages": "transparent", "cpu": "cluster", "boot": {"cmdline": "a=1 b"},
        "disks": [disk], "networks": [nic], "queues": 2, "rng": true, "hardware": hardware, "node_selector": {},
        "tuning": {"cpu_weight": 50}, "security_groups": ["ssh"],
    });
    document("web", fields)
}

/// [`web`] with more vCPUs and options that wait for its restart.
fn web_with_pending_change() -> Guest {
    let pending = json!({
        "status": "needs-restart", "reason": "it needs a restart", "vcpus": 16, "memory_bytes": 1 << 30, "remove": [],
        "changes": [], "queues": 4, "guest_agent": true, "hardware": {"max_memory_bytes": 8_u64 << 30, "watchdog": false},
        "networks": [{"id": "net0", "anti_spoofing": false, "host_isolation": true}],
    });
    Guest {
        pending: serde_json::from_value(pending).unwrap(),
        ..web()
    }
}

fn cluster_with(vm: Guest) -> Current {
    let used = json!({"vms": 0, "vcpus": 0, "memory_bytes": 0, "disk_bytes": 0});
    let project: Project = document(
        "red",
        json!({"quota": {"vms": 3, "vcpus": 8}, "used": used}),
    );
    let network: Network = document(
        "nat",
        json!({"bridge": "godwit0", "subnet": "10.86.0.0/16", "nodes": [named("a")]}),
    );
    let rule = json!({"guests": {"tier": "web"}, "rule": {"anti-affinity": {"scope": "node"}}, "strength": "required"});
    let volume = json!({
        "pool": named("default"), "node": named("a"), "size_bytes": 1 << 30, "attached": named("web"), "deleting": false,
    });
    let pool: Pool = document(
        "default",
        json!({"kind": "local", "path": "", "nodes": [named("a"), named("b")]}),
    );
    let nodes: Vec<Named> = serde_json::from_value(json!([named("a"), named("b")])).unwrap();
    let group: SecurityGroup = document(
        "ssh",
        json!({"guests": {}, "rules": ["tcp:22,from=nodes", "icmp"]}),
    );
    Current {
        projects: Index::new(vec![project], |one| [&one.id, &one.name]),
        networks: Index::new(vec![network], |one| [&one.id, &one.name]),
        security_groups: Index::new(vec![group], |one| [&one.id, &one.name]),
        rules: Index::new(vec![document::<Rule>("apart", rule)], |one| {
            [&one.id, &one.name]
        }),
        volumes: Index::new(vec![document::<Volume>("root", volume)], |one| {
            [&one.id, &one.name]
        }),
        vms: Index::new(vec![vm], |one| [&one.id, &one.name]),
        nodes: Index::new(nodes, |one| [&one.id, &one.name]),
        pools: Index::new(vec![pool], |one| [&one.id, &one.name]),
        images: Index::default(),
    }
}

/// The steps and the diff, or the error.
fn planned(
    current: &Current,
    bytes: &[u8],
    project: Option<&str>,
) -> Result<(Vec<Step>, String), String> {
    let objects = manifest::parse("f.yaml", bytes, project.unwrap_or("default"))
        .map_err(|error| error.message)?;
    let changes = plan::plan(&objects, current, project).map_err(|error| error.message)?;
    let diff: Vec<_> = changes.iter().map(ToString::to_string).collect();
    let steps = changes
        .into_iter()
        .flat_map(|change| change.steps)
        .collect();
    Ok((steps, diff.join("\n")))
}

fn steps(vm: Guest, text: &str) -> Vec<Step> {
    planned(&cluster_with(vm), text.as_bytes(), None).unwrap().0
}

fn assert_rejected(cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let error = planned(&cluster_with(web()), text.as_bytes(), None).unwrap_err();
        assert!(
            error.starts_with(&format!("f.yaml:{expected}")),
            "{text}\n{error}"
        );
    }
}

fn policy(values: &Value) -> Step {
    Step::SetPolicy(Values::of(values))
}

fn hardware(values: &Value) -> Step {
    Step::SetHardware(Values::of(values))
}

#[test]
fn a_standby_is_a_flag_that_an_export_keeps() {
    let standby = serde_json::from_value(json!({"state": "armed", "takeovers": 1})).unwrap();
    let armed = Guest { standby, ..web() };
    let export = json!(armed).to_string();
    let set = |is_on: bool| [policy(&json!({"standby": is_on}))];
    assert_eq!(
        steps(web(), "name: web\nvcpus: 2\nstandby: true"),
        set(true)
    );
    assert_eq!(steps(web(), &export), set(true));
    assert!(steps(armed.clone(), &export).is_empty());
    assert!(steps(armed.clone(), "name: web\nvcpus: 2").is_empty());
    assert_eq!(
        steps(armed, "name: web\nvcpus: 2\nstandby: false"),
        set(false)
    );
}

#[test]
fn exported_objects_and_lists_change_nothing() {
    for vm in [web(), web_with_pending_change()] {
        let current = cluster_with(vm);
        for items in [
            json!(current.vms.items()),
            json!(current.volumes.items()),
            json!(current.networks.items()),
            json!(current.security_groups.items()),
            json!(current.pools.items()),
            json!(current.rules.items()),
            json!(current.projects.items()),
        ] {
            for exported in [items[0].clone(), json!({"revision": 9, "items": items})] {
                for text in [
                    serde_saphyr::to_string(&exported).unwrap(),
                    format!("{exported:#}"),
                ] {
                    assert_eq!(input::warnings(&current, &text), "");
                    assert_eq!(
                        manifest::parse("f", text.as_bytes(), "default")
                            .unwrap()
                            .len(),
                        1
                    );
                    assert_eq!(
                        planned(&current, text.as_bytes(), None),
                        Ok((Vec::new(), String::new())),
                        "{text}"
                    );
                }
            }
        }
    }
}

#[test]
fn an_export_creates_the_same_vm_elsewhere() {
    let exported = cluster_with(web());
    let volumes = json!(exported.volumes.items());
    let text = format!("{}\n---\n{volumes}", json!(web()));
    let empty = Current {
        vms: Index::default(),
        volumes: Index::default(),
        ..exported
    };
    let (steps, _) = planned(&empty, text.as_bytes(), None).unwrap();
    let [
        Step::CreateVolume(volume, Placement::Given),
        Step::CreateVm(vm),
    ] = &steps[..]
    else {
        panic!("{steps:?}");
    };
    assert_eq!(volume.node.as_deref(), Some("a"));
    assert_eq!(vm.node.as_deref(), Some("a"));
    assert_eq!(
        (&vm.labels, vm.vcpus, vm.failover),
        (&web().labels, 2, web().failover)
    );
    assert!(vm.networks[0].mac.is_some() && vm.networks[0].address.is_none());
}

#[test]
fn files_are_read_as_people_save_and_type_them() {
    let text = "# sizes\r\n---\r\nkind: VM\r\nname: web\r\nrng: yes\r\nmemory: 2Gi\r\n---\r\n";
    let utf16 = [0xff, 0xfe]
        .into_iter()
        .chain(text.encode_utf16().flat_map(u16::to_le_bytes));
    for bytes in [
        text.as_bytes().to_vec(),
        format!("\u{feff}{text}").into_bytes(),
        utf16.collect(),
        text.replace("2Gi", "2G").into_bytes(),
        text.replace("2Gi", "2048M").into_bytes(),
        b"{\n\t\"name\": \"web\",\n\t\"memory_bytes\": 2147483648\n}\n".to_vec(),
    ] {
        let diff = "~ VM web\n    memory_bytes: 1 GiB -> 2 GiB".to_owned();
        assert_eq!(
            planned(&cluster_with(web()), &bytes, None),
            Ok((vec![hardware(&json!({"memory_bytes": 2_u64 << 30}))], diff))
        );
    }
}

#[test]
fn mistakes_are_named_by_file_and_line() {
    assert_rejected(&[
        ("kind: vm\nname: a\nvcpu: 2", "3: unknown field \"vcpu\""),
        (
            "name: a\ndisks:\n- volume: root\n  readonly: true",
            "4: unknown field \"disks[0].readonly\"",
        ),
        (
            "name: a\nvcpus: 1\nvcpus: 2",
            "3: duplicate field \"vcpus\"",
        ),
        (
            "name: a\nmemory: 1G\nmemory_bytes: 2G",
            "3: duplicate field \"memory_bytes\"",
        ),
        (
            "name: a\nlabels:\n\ttier: web",
            "3: the line is indented with a tab",
        ),
        (
            "name: a\nvcpus: 1\n\tmemory: 1G",
            "3: the line is indented with a tab",
        ),
        ("name: a\nmemory: lots", "2: invalid value for memory_bytes"),
        ("name: a\nvcpus: 0", "2: invalid value for vcpus"),
        (
            "name: red\nquota:\n  vms:\n",
            "3: invalid value for quota.vms",
        ),
        ("name: a\nlabels:\n  a: b c", "3: invalid label"),
        ("kind: vm\nname: Web", "2: invalid name"),
        ("kind: network\nname: red/lan", "2: invalid name"),
        ("kind: node\nname: a", "1: cannot apply the kind"),
        ("name: a", "1: the kind of this object is unclear"),
        ("kind: vm\nname: !vault a", "2: YAML tags"),
        (
            "kind: vm\nname: a\n---\nkind: vm\nname: default/a",
            "5: VM a: it is also described at f.yaml:2",
        ),
    ]);
}

#[test]
fn anchors_are_merged_within_bounds() {
    let text = "- &one {name: one, vcpus: 3, failover: restart}\n- <<: *one\n  name: two";
    let vm = |name: &str| {
        Step::CreateVm(Box::new(CreateGuest {
            vcpus: 3,
            failover: Failover::Restart { priority: 0 },
            ..CreateGuest::new(name)
        }))
    };
    assert_eq!(steps(web(), text), [vm("one"), vm("two")]);

    let mut doubling = format!("- &a0 {}\n", "x".repeat(4096));
    let mut nesting = "- &a0 x\n".to_owned();
    for level in 0..60 {
        doubling += &format!("- &a{} [*a{level}, *a{level}]\n", level + 1);
        nesting += &format!("- &a{} [*a{level}]\n", level + 1);
    }
    for (text, expected) in [
        (doubling, "aliases expand"),
        (nesting, "nested more than"),
        ("- ".repeat(100), "nested more than"),
        ("&a [*a]".to_owned(), "contains it"),
    ] {
        let error = planned(&Current::default(), text.as_bytes(), None).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_vm_is_changed_in_place_and_keeps_what_the_file_omits() {
    let text = "
name: web
node: b
vcpus: 4
labels: {tier: web, public: null, rack: 1}
disks: [{volume: data}]
networks: [{network: nat}, {network: nat, id: net0}]
---
- {name: root, size: 2G, node: b}
- {name: data, size: 1G}
- {name: red, quota: {vms: null, memory: 1G}}
";
    let steps = steps(web(), text);
    let [
        quota,
        grow,
        Step::CreateVolume(data, Placement::Given),
        rest @ ..,
    ] = &steps[..]
    else {
        panic!("{steps:?}");
    };
    let limits = Quota {
        vcpus: Some(8),
        memory_bytes: Some(1 << 30),
        ..Quota::default()
    };
    assert_eq!(*quota, Step::SetQuota(limits));
    assert_eq!(*grow, Step::Grow(2 << 30, Some("id-web".into())));
    assert_eq!(data.node.as_deref(), Some("b"));
    let nic = NewNetworkCard {
        network: "nat".into(),
        ..NewNetworkCard::default()
    };
    let expected = [
        policy(&json!({"labels": {"public": null, "rack": "1"}})),
        Step::Migrate("b".into()),
        hardware(&json!({"vcpus": 4})),
        Step::AddDisk(NewDisk::new("data")),
        Step::AddNic(nic),
    ];
    assert_eq!(rest, expected);
    assert!(
        self::steps(
            web(),
            "name: web\ndisks: []\nnetworks: []\nlabels: {}\nqueues: 0"
        )
        .is_empty()
    );
}

#[test]
fn what_cannot_be_applied_is_rejected_by_the_plan() {
    assert_rejected(&[
        (
            "name: web\ndisks:\n- volume: root\n  read_only: true",
            "4: VM web: disks[0].read_only cannot",
        ),
        (
            "name: web\nnetworks:\n- {id: net0, network: nat, address: 10.86.0.9}",
            "3: VM web: networks[0].address cannot",
        ),
        (
            "name: web\nnetworks:\n- {id: net1, network: nat, slot: 9}",
            "3: VM web: a device that is added",
        ),
        (
            "kind: vm\nname: web\nnode: c",
            "3: VM web: there is no node",
        ),
        (
            "name: db\ndisks:\n- volume: root",
            "3: VM db: volume root is attached to VM web",
        ),
        (
            "name: db\ndisks:\n- volume: lost",
            "3: VM db: there is no volume",
        ),
        (
            "id: id-web\nname: www\nvcpus: 2",
            "2: VM www: its ID belongs",
        ),
        (
            "name: blue/db\nvcpus: 1",
            "1: VM blue/db: there is no project blue",
        ),
        ("name: root\nsize: 512M", "2: volume root: it cannot shrink"),
        (
            "name: root\npool: fast",
            "2: volume root: pool cannot be changed",
        ),
        (
            "name: new\nimage: debian",
            "2: volume new: there is no image",
        ),
        (
            "name: nat\nbridge: br0",
            "2: network nat: bridge cannot be changed",
        ),
        (
            "name: apart\nstrength: {preferred: {weight: 5}}",
            "2: rule apart: strength cannot be changed",
        ),
    ]);
}

#[test]
fn a_pending_change_counts_as_applied_until_the_file_takes_it_back() {
    let text = "name: web\nvcpus: 16\nhardware: {watchdog: off, max_memory: 8G}";
    assert!(steps(web_with_pending_change(), text).is_empty());
    let text =
        "name: web\nqueues: 4\nguest_agent: true\nnetworks: [{network: nat, anti_spoofing: false}]";
    assert!(steps(web_with_pending_change(), text).is_empty());
    assert_eq!(steps(web(), text).len(), 2);
    assert_eq!(
        steps(
            web_with_pending_change(),
            "name: web\nvcpus: 2\nhardware: {watchdog: on}"
        ),
        [hardware(
            &json!({"vcpus": 2, "hardware": {"watchdog": true}})
        )]
    );
}

#[test]
fn the_export_of_a_renamed_vm_does_not_change_the_vm_that_has_its_name_now() {
    let mut current = cluster_with(web());
    let renamed = Guest {
        id: "id-old".into(),
        name: "old".into(),
        ..web()
    };
    current.vms = Index::new(vec![web(), renamed], |one| [&one.id, &one.name]);
    let error = planned(&current, b"kind: vm\nid: id-old\nname: web\nvcpus: 1", None).unwrap_err();
    assert!(error.contains("another name"), "{error}");
}

#[test]
fn an_export_from_default_does_not_change_the_same_name_in_another_project() {
    let current = cluster_with(Guest {
        id: "id-red".into(),
        name: "red/web".into(),
        ..web()
    });
    let plan = |text: &str| planned(&current, text.as_bytes(), Some("red"));
    let error = plan("{id: id-web, name: web, vcpus: 1}").unwrap_err();
    assert!(error.contains("it is in project default"), "{error}");
    for text in [
        "{name: web, vcpus: 1}",
        "{id: id-red, name: red/web, vcpus: 1}",
    ] {
        assert_eq!(plan(text).unwrap().0, [hardware(&json!({"vcpus": 1}))]);
    }
}

#[test]
fn a_stopped_vm_is_started_only_on_request() {
    let stopped = |generation| Guest {
        intent: godwit_proto::api::Intent::Stopped,
        node: None,
        generation,
        ..web()
    };
    assert!(steps(stopped(3), "name: web\nvcpus: 2").is_empty());
    assert!(steps(stopped(1), "name: web\nintent: stopped").is_empty());
    assert!(steps(stopped(1), "name: web\nvcpus: 2").is_empty());
    assert_eq!(
        steps(stopped(1), "name: web\nintent: running"),
        [Step::Start(None)]
    );
    assert_eq!(
        steps(stopped(3), "name: web\nintent: running\nnode: b"),
        [Step::Migrate("b".into()), Step::Start(Some("b".into()))]
    );
}

#[test]
fn names_are_in_the_callers_project_and_volumes_in_that_of_their_vm() {
    let current = cluster_with(web());
    for (text, project) in [
        (
            "[{name: web, disks: [{volume: root}]}, {name: root, size: 1M}]",
            Some("red"),
        ),
        (
            "[{name: red/web, disks: [{volume: root}]}, {name: red/root, size: 1M}]",
            None,
        ),
    ] {
        let (steps, _) = planned(&current, text.as_bytes(), project).unwrap();
        let [
            Step::CreateVolume(volume, Placement::ForVm(..)),
            Step::CreateVm(vm),
        ] = &steps[..]
        else {
            panic!("{steps:?}");
        };
        assert_eq!(
            [&vm.name, &vm.disks[0].volume, &volume.name],
            ["red/web", "red/root", "red/root"]
        );
    }
    let error = planned(&current, b"{name: default/db, vcpus: 1}", Some("red")).unwrap_err();
    assert!(error.contains("confined to project red"), "{error}");
}

#[test]
fn the_rules_of_a_security_group_are_compared_by_meaning_and_replaced() {
    let same = "kind: SecurityGroup\nname: ssh\nrules:\n- TCP:22, from=nodes\n- icmp,from=any";
    assert!(steps(web(), same).is_empty());
    let fewer = SetSecurityGroup {
        rules: Some(vec!["icmp".into()]),
        ..SetSecurityGroup::default()
    };
    assert_eq!(
        steps(web(), "name: ssh\nrules: [icmp]"),
        [Step::SetSecurityGroup(fewer)]
    );
    let none = steps(web(), "name: ssh\nrules: null");
    assert_eq!(none, steps(web(), "name: ssh\nrules: []"));
    assert_eq!(none.len(), 1);
    assert_rejected(&[("name: ssh\nrules:\n", "2: invalid value for rules")]);
    // A new VM must not start without its filter.
    let both = steps(web(), "- {name: db, vcpus: 1}\n- {name: db, rules: []}");
    assert!(matches!(
        both[..],
        [Step::CreateSecurityGroup(_), Step::CreateVm(_)]
    ));
    assert_rejected(&[
        (
            "name: a\nrules:\n- icmp\n- tcp:0",
            "4: invalid value for rules[1]: the port",
        ),
        (
            "name: a\nrules: [icmp,from=nodes]",
            "2: invalid value for rules[1]",
        ),
        (
            "name: a\nrules:\n- any,from=a=b c",
            "3: invalid value for rules[0]",
        ),
    ]);
}

#[test]
fn the_diff_does_not_show_a_seed() {
    let text = "name: web-seed\nseed:\n  user_data: |\n    #cloud-config\n    password: secret\n";
    let (steps, diff) = planned(&cluster_with(web()), text.as_bytes(), None).unwrap();
    assert!(
        matches!(&steps[..], [Step::CreateVolume(volume, Placement::Here)] if volume.seed.is_some())
    );
    assert_eq!(diff, "+ volume web-seed\n    seed: (hidden)");
}

#[test]
fn a_pool_is_created_before_its_volumes_and_a_directory_gets_no_size() {
    let plan =
        |text: &str| planned(&cluster_with(web()), text.as_bytes(), None).map(|(steps, _)| steps);
    let steps = plan("- {name: v, pool: fast, size: 1G}\n- {kind: pool, name: fast, size: 9G}");
    assert!(matches!(
        steps.unwrap()[..],
        [Step::CreatePool(_), Step::CreateVolume(..)]
    ));
    let steps = plan("{kind: pool, name: default, direct_io: true}");
    assert!(matches!(steps.unwrap()[..], [Step::SetPool(_)]));
    plan("{kind: pool, name: default, size: 9G}").unwrap_err();
    plan("{kind: pool, name: fast}").unwrap_err();
}
