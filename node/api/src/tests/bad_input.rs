//! Invalid requests, by mistake or on purpose.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::images::{End, parts};
use super::{Answer, World};

/// Asks for a new VM with a body that claims to be JSON.
async fn post_json(world: &World, body: Body) -> Answer {
    let request = Request::post("/v1/guests").header("content-type", "application/json");
    world.send(request.body(body).unwrap()).await
}

#[tokio::test]
async fn a_mistake_in_a_body_is_told_with_the_name_of_its_field() {
    let world = World::new();
    for (body, part) in [
        (r#"{"name": "web", "vcpu": 2}"#, "vcpu"),
        (
            r#"{"name": "web", "vcpus": "2"}"#,
            "vcpus: invalid type: string",
        ),
        (r#"{"name": "web", "vcpus": -1}"#, "vcpus"),
        (r#"{"name": "web", "memory_bytes": 1.5}"#, "memory_bytes"),
        (
            r#"{"name": "web", "disks": [{"volume": "v"}, {"volume": 7}]}"#,
            "disks[1].volume",
        ),
        (r#"{"name": "web", "boot": {"kernal": "/k"}}"#, "kernal"),
        (
            r#"{"name": "web", "boot": {"kernel": "vmlinuz"}}"#,
            "boot.kernel",
        ),
        (r#"{"name": "web", "failover": "always"}"#, "failover"),
        (r#"{"name": "web", "name": "db"}"#, "duplicate field `name`"),
        (r#"{"name": "web", "cpu": "486"}"#, "cpu"),
        (r#"{"name": "web", "replicas": 256}"#, "replicas"),
        (r#"{"name": "web", "replicas": 2}"#, "no disk"),
        (r#"{"vcpus": 2}"#, "missing field `name`"),
        (r#"{"name": "Web"}"#, "VM name"),
        (r#"{"name": "web", "vcpus": 0}"#, "vCPUs"),
        (r#"{"name": "web", "labels": {"a b": "c"}}"#, "labels"),
        (r#"{"name": "web"} x"#, "trailing"),
        (r#"["web"]"#, "expected struct CreateGuest"),
        (r#"{"name": "web", "boot": ["/k"]}"#, "boot is an array"),
        (
            r#"{"name": "web", "failover": {"restart": [1]}}"#,
            "restart is an array",
        ),
        (r#"{"name": "web", "disks": [["v"]]}"#, "disks is an array"),
        ("{", "EOF"),
        ("", "missing field `name`"),
    ] {
        let refused = world.with_body("POST", "/v1/guests", body, None).await;
        refused.refused(400, 65).says(part);
    }
    assert_eq!(world.fake.state().guests().len(), 0);
}

#[tokio::test]
async fn a_body_is_taken_as_editors_and_shells_save_it() {
    let world = World::new();
    let send = |bytes: Vec<u8>| post_json(&world, bytes.into());
    send("\u{feff}{\"name\": \"web\"}\r\n".into()).await.ok();
    let utf16 = "\u{feff}{\"name\": \"db\"}\r\n".encode_utf16();
    send(utf16.flat_map(u16::to_le_bytes).collect()).await.ok();
    assert_eq!(world.fake.state().guests().len(), 2);
    let refused = send(b"{\"name\": \"caf\xe9\"}".into()).await;
    refused.refused(400, 65).says("UTF-8");
}

#[tokio::test]
async fn a_mistake_that_is_long_or_has_control_characters_is_told_in_a_short_line() {
    let world = World::new();
    let field = format!("\u{1b}[2J{}", "x".repeat(10_000));
    let body = json!({"name": "web", field: 1});
    let refused = world.post("/v1/guests", body).await.refused(400, 65);
    let told = refused.body["causes"][0].as_str().unwrap();
    assert!(
        told.len() < 1000 && !told.contains(char::is_control),
        "{told}"
    );
    let path = format!("/v1/guests/{}", "x".repeat(5000));
    let refused = world.get(&path).await.refused(404, 60);
    assert!(refused.error().len() < 1000);
}

#[tokio::test]
async fn a_body_is_json_and_of_bounded_length() {
    let world = World::new();
    let post = |kind: Option<&str>, body: String| {
        let request = Request::post("/v1/guests");
        let request = match kind {
            Some(kind) => request.header("content-type", kind),
            None => request,
        };
        world.send(request.body(Body::from(body)).unwrap())
    };
    let body = json!({"name": "web"}).to_string();
    for kind in [
        None,
        Some("text/plain"),
        Some("application/x-www-form-urlencoded"),
    ] {
        post(kind, body.clone()).await.refused(415, 65);
    }
    let long = json!({"name": "web", "boot": {"cmdline": "x".repeat(64 << 10)}}).to_string();
    post(Some("application/json"), long).await.refused(413, 65);
    post(Some("application/json; charset=utf-8"), body)
        .await
        .ok();
    post_json(&world, parts(&[], End::Endless))
        .await
        .refused(413, 65);
}

#[tokio::test]
async fn a_change_takes_no_query() {
    let world = World::new();
    let path = "/v1/guests?dry_run=true";
    world
        .post(path, json!({"name": "web"}))
        .await
        .refused(400, 65);
    world.delete("/v1/pools/local?force").await.refused(400, 65);
    let path = "/v1/migrations/x/cancel?now=true";
    world.post_empty(path).await.refused(400, 65);
    assert_eq!(world.fake.state().guests().len(), 0);
    world.post("/v1/guests?", json!({"name": "web"})).await.ok();
}

#[tokio::test]
async fn a_path_or_method_that_is_not_there_is_told_as_json() {
    let world = World::new();
    world.get("/").await.refused(404, 60);
    world.get("/v1/guest").await.refused(404, 60);
    world.get("/v2/guests").await.refused(404, 60);
    world.delete("/v1/guests").await.refused(405, 65);
    world.get("/v1/guests/%ff").await.refused(400, 65);
    let answer = world.get("/v1/guests/web?stale=maybe").await;
    answer.refused(400, 65).says("stale");
}

#[tokio::test]
async fn a_body_that_does_not_come_ends_with_the_request() {
    let world = World::new().with_request_time(Duration::from_millis(50));
    let answer = post_json(&world, parts(&[], End::Never)).await;
    answer.refused(503, 75).says("Idempotency-Key");
}

/// A request with a valid body for every path that takes one. Paths of files in these bodies begin with
/// `/`.
///
/// The backup target is not a directory, because the daemon checks the path of one, on each node that uses it.
const REQUESTS: &str = r#"
POST  /v1/guests {"name": "g", "labels": {"a": "b"}, "vcpus": 1, "memory_bytes": 16777216, "huge_pages": "none",
      "cpu": "cluster", "boot": {"kernel": "/k", "initrd": "/i"},
      "disks": [{"volume": "v", "id": "root", "read_only": false}],
      "networks": [{"network": "lan", "mac": "52:54:00:00:00:01"}], "rng": true, "node_selector": {"zone": "a"},
      "failover": {"restart": {"priority": 1}}, "start": true, "node": "a"}
POST  /v1/guests/explain {"name": "g", "networks": [{"network": "lan"}], "boot": {"kernel": "/k", "initrd": "/i"}}
POST  /v1/guests {"name": "f", "firmware": "/f", "memory_bytes": 134217728, "disks": [{"volume": "v", "cdrom": true}]}
POST  /v1/guests/g/snapshots {"name": "s", "memory": true}
POST  /v1/snapshots/s/rollback {"discard_changes": true, "start": false}
POST  /v1/guests/g/clone {"name": "h", "snapshot": "s"}
POST  /v1/security-groups {"name": "s", "guests": {"a": "b"}, "rules": ["tcp:22,from=10.0.0.0/8"]}
PUT   /v1/security-groups/s {"guests": {"a": "b"}, "rules": ["icmp"], "revision": 1}
POST  /v1/projects {"name": "p", "quota": {"vms": 1, "disk_bytes": 512}}
PUT   /v1/projects/p/quota {"vms": 1, "vcpus": 1, "memory_bytes": 1, "disk_bytes": 1}
POST  /v1/identities {"name": "i", "credential": "certificate", "certificate_sha256": "abababababababababababababababababababababababababababababababab",
      "roles": [{"role": "viewer", "project": "default"}], "valid_seconds": 60}
PUT   /v1/identities/i/roles {"roles": [{"role": "admin"}]}
PUT   /v1/guests/g/agent {"enabled": true}
POST  /v1/guests/g/backups {"target": "t", "full": true}
POST  /v1/backup-targets {"name": "t", "location": "s3://b/p", "region": "r", "password": "p"}
PUT   /v1/backup-targets/t/credentials {"access_key": "a", "secret_key": "s", "session_token": "t"}
POST  /v1/receivers {"name": "x", "type": "webhook", "url": "https://a.test"}
POST  /v1/backup-schedules {"name": "n", "target": "t", "at": ["02:00"], "days": ["mon"], "keep": {"daily": 7}}
POST  /v1/backup-targets/t/forget {"backup": "abababababababababababababababababababababababababababababababab"}
POST  /v1/backup-targets/t/volumes {"backup": "abababababababababababababababababababababababababababababababab", "disk": "disk0", "name": "h", "pool": "p"}
POST  /v1/backup-targets/t/restore {"backup": "abababababababababababababababababababababababababababababababab", "name": "h", "replicas": 2}
POST  /v1/guests/g/template {"name": "i", "disk": "disk0"}
POST  /v1/backup-targets/t/boot-test {"backup": "abababababababababababababababababababababababababababababababab", "expect": "login:", "timeout_seconds": 60}
POST  /v1/backup-targets/t/repair {"password": "p"}
POST  /v1/backup-targets/t/verify {"vm": "g"}
POST  /v1/guests/g/start {"node": "a"}
POST  /v1/guests/g/migrate {"target": "b"}
POST  /v1/nodes/a/cordon {"reason": "fan"}
POST  /v1/nodes/a/drain-preparation {"bandwidth_cap": 100000, "lifetime_seconds": 60}
POST  /v1/nodes/a/drain {"plan": "0", "parallel": 1, "terms": {"retain_ms": 1}}
POST  /v1/nodes/a/restore {"terms": {"streams": 1}}
PATCH /v1/guests/g/settings {"description": "a", "vcpus": 2, "labels": {"a": "b"}, "tuning": {"pinned": true},
      "revision": 1}
PUT   /v1/guests/g/policy {"labels": {"a": "b"}, "failover": {"restart": {"priority": 1}}, "revision": 1}
PUT   /v1/guests/g/nic {"id": "net0", "anti_spoofing": true, "host_isolation": false, "revision": 1}
PUT   /v1/guests/g/size {"vcpus": 2, "memory_bytes": 16777216, "revision": 1}
PUT   /v1/guests/g/hardware {"hot_plug": true, "max_vcpus": 4, "max_memory_bytes": 1073741824, "balloon": true,
      "min_memory_bytes": 16777216, "watchdog": true, "uuid": "01234567-89ab-cdef-0123-456789abcdef"}
POST  /v1/guests/g/disks {"volume": "v", "id": "data", "read_only": true, "cdrom": false, "slot": 9}
POST  /v1/guests/g/networks {"network": "lan", "id": "net1", "mac": "52:54:00:00:00:01", "slot": 9}
POST  /v1/guests/g/remove-device {"id": "disk1"}
PUT   /v1/guests/g/name {"name": "h"}
POST /v1/guests/g/exec {"command": ["id"], "input": "YQ==", "timeout_seconds": 1}
PUT /v1/guests/g/password {"user": "root", "password": "p"}
POST /v1/guests/g/ssh-keys {"user": "root", "keys": ["k"], "replace": true}
POST /v1/guests/g/rescue {"volume": "v", "delete_volume": true, "firmware": "bios"}
PUT /v1/networks/n {"bridge": "br1", "vlan": 7, "mtu": 1500}
PUT /v1/projects/p/address-limit {"limit": 1}
PATCH /v1/receivers/r {"url": "https://a.test", "token": "t", "user": "u", "password": "p", "from": "a@a.test", "to": ["b@a.test"], "ca": "c"}
PUT   /v1/guests/g/delete-protection {"enabled": true}
PUT   /v1/nodes/a/labels {"labels": {"a": "b"}, "revision": 1}
PATCH /v1/cluster/settings {"name": "test", "overcommit": {"cpu_permille": 1000, "memory_permille": 1000},
      "strategy": "pack", "migrations_per_node": 1, "migrations_per_cluster": 1,
      "lease": {"duration_ms": 3000, "renew_ms": 1000}, "revision": 1, "resync_bytes_per_second": 0,
      "replace_replicas_after_seconds": 1, "scrub_interval_seconds": 60}
POST  /v1/pools {"name": "p", "kind": "local", "path": "/p"}
POST  /v1/pools {"name": "q", "kind": "rbd", "rbd_pool": "vms", "ceph": {"conf": "c", "keyring": "k"}}
PUT   /v1/pools/q/ceph {"conf": "c", "keyring": "k", "user": "u"}
POST  /v1/cluster/join-tokens {"worker": true}
POST  /v1/cluster/ha/pause {"seconds": 60}
POST  /v1/cluster/ha/resume {"force": true}
POST  /v1/image-pulls {"source": "debian-13", "name": "i"}
PUT   /v1/pools/p/options {"direct_io": true}
PUT   /v1/volumes/v/size {"size_bytes": 1024}
POST  /v1/volumes {"name": "v", "pool": "local", "node": "a", "size_bytes": 512, "replicas": 1}
POST  /v1/retained-copies/v.1/restore {"name": "old"}
PUT   /v1/volumes/v/replicas {"replicas": 2}
POST  /v1/volumes/v/move {"pool": "local"}
POST  /v1/volumes/v/discard-replica {"node": "b"}
POST  /v1/volumes/v/recover {"node": "b", "force": true}
POST  /v1/volumes {"name": "w", "pool": "shared",
      "seed": {"hostname": "w", "ssh_keys": ["k"], "user_data": "u", "password": "p"}}
POST  /v1/networks {"name": "n", "bridge": "br1"}
PUT   /v1/guests/g/tuning {"pinned": true, "start_priority": 1, "cpu_weight": 50, "cpu_limit_permille": 500,
      "disk_iops": 100}
POST  /v1/rolls {"batches": [["a"]], "driver": 1, "commands": [{"digest": 1, "reboots": true}], "timeout_seconds": 9}
POST  /v1/rolls/x/resume {"batches": [["a"]], "timeout_seconds": 9}
POST  /v1/rolls/x/report {"driver": 1, "report": {"succeeded": {"node": "a", "index": 0}}}
POST  /v1/rebalances {"moves": [{"guest": "g", "source": "a", "target": "b", "reason": "cpu-wait", "detail": "x", "expected_gain_permille": 1}]}
POST  /v1/rules {"name": "r", "guests": {"a": "b"}, "rule": {"affinity": {"scope": "node"}},
      "strength": {"preferred": {"weight": 5}}}
"#;

/// The method, path and body of each of [`REQUESTS`]. An indented line continues the one before it.
pub(super) fn requests() -> Vec<(&'static str, &'static str, Value)> {
    let lines = REQUESTS
        .match_indices('\n')
        .map(|(at, _)| &REQUESTS[at + 1..]);
    let starts = lines.filter(|text| text.starts_with(char::is_uppercase));
    let request = |text: &'static str| {
        let (head, body) = text.split_at(text.find('{').unwrap());
        let (method, path) = head.trim().split_once(' ').unwrap();
        let body = serde_json::Deserializer::from_str(body).into_iter().next();
        (method, path.trim(), body.unwrap().unwrap())
    };
    starts.map(request).collect()
}

fn value() -> impl Strategy<Value = Value> {
    let text = prop_oneof![
        Just(String::new()),
        "[a-z0-9-]{1,70}",
        "\\PC{0,40}",
        Just("../../etc".to_owned()),
        Just("a\u{0}b".to_owned()),
    ];
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        text.prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 12, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::btree_map("[a-z_]{0,8}", inner, 0..4)
                .prop_map(|map| Value::Object(map.into_iter().collect())),
        ]
    })
}

/// Replaces part number `at` of a document with `new`.
fn replace(document: &mut Value, at: &mut usize, new: &Value) {
    if *at == 0 {
        *document = new.clone();
    }
    *at = at.wrapping_sub(1);
    match document {
        Value::Object(map) => map.values_mut().for_each(|part| replace(part, at, new)),
        Value::Array(parts) => parts.iter_mut().for_each(|part| replace(part, at, new)),
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 400,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_document_makes_a_route_fail_by_itself(
        which in 0..requests().len(),
        at in 0_usize..30,
        new in value(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (method, path, mut body) = requests().swap_remove(which);
        replace(&mut body, &mut at.clone(), &new);
        runtime.block_on(async {
            let world = World::new();
            let before = world.fake.state().revision();
            let answer = world.with_body(method, path, &body.to_string(), None).await;
            assert!(answer.status.as_u16() < 500, "{body}: {answer:?}");
            if !answer.status.is_success() {
                assert!(answer.body["message"].is_string(), "{answer:?}");
                assert_eq!(world.fake.state().revision(), before, "{body}");
            }
        });
    }

    #[test]
    fn no_text_makes_a_route_fail_by_itself(
        which in 0..requests().len(),
        body in prop::collection::vec(any::<u8>(), 0..200),
        cut in any::<prop::sample::Index>(),
        query in "[a-z=&%0-9]{0,30}",
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (method, path, whole) = requests().swap_remove(which);
        let whole = whole.to_string();
        let cut = whole.as_bytes()[..cut.index(whole.len())].to_vec();
        runtime.block_on(async {
            let world = World::new();
            for body in [body, cut] {
                let request = Request::builder()
                    .method(method)
                    .uri(format!("{path}?{query}"))
                    .header("content-type", "application/json")
                    .body(Body::from(body));
                let Ok(request) = request else {
                    continue;
                };
                let answer = world.send(request).await;
                assert!(answer.status.as_u16() < 500, "{answer:?}");
            }
        });
    }
}
