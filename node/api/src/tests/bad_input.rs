//! Invalid requests, by mistake or on purpose.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use hyper::body::Frame;
use proptest::prelude::*;
use serde_json::{Value, json};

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
    post_json(&world, Body::new(Endless)).await.refused(413, 65);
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

/// A body that never ends.
struct Endless;

impl hyper::body::Body for Endless {
    type Data = hyper::body::Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        Poll::Ready(Some(Ok(Frame::data(hyper::body::Bytes::from_static(
            &[b' '; 1024],
        )))))
    }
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
    let answer = post_json(&world, Body::new(Never)).await;
    answer.refused(503, 75).says("Idempotency-Key");
}

/// A body that never comes.
pub(super) struct Never;

impl hyper::body::Body for Never {
    type Data = hyper::body::Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        Poll::Pending
    }
}

/// A request with a valid body for every path that takes one. Paths of files in these bodies begin with
/// `/`.
pub(super) fn requests() -> Vec<(&'static str, &'static str, Value)> {
    vec![
        (
            "POST",
            "/v1/guests",
            json!({
                "name": "g", "labels": {"a": "b"}, "vcpus": 1, "memory_bytes": 1 << 24,
                "huge_pages": "none", "cpu": "cluster", "boot": {"kernel": "/k", "initrd": "/i"},
                "disks": [{"volume": "v", "id": "root", "read_only": false}],
                "networks": [{"network": "lan", "mac": "52:54:00:00:00:01"}],
                "rng": true, "node_selector": {"zone": "a"},
                "failover": {"restart": {"priority": 1}}, "start": true, "node": "a",
            }),
        ),
        (
            "POST",
            "/v1/guests/explain",
            json!({
                "name": "g", "networks": [{"network": "lan"}],
                "boot": {"kernel": "/k", "initrd": "/i"},
            }),
        ),
        (
            "POST",
            "/v1/guests",
            json!({
                "name": "f", "firmware": "/f", "memory_bytes": 1 << 27,
                "disks": [{"volume": "v", "cdrom": true}],
            }),
        ),
        (
            "POST",
            "/v1/guests/g/snapshots",
            json!({"name": "s", "memory": true}),
        ),
        (
            "POST",
            "/v1/snapshots/s/rollback",
            json!({"discard_changes": true, "start": false}),
        ),
        (
            "POST",
            "/v1/guests/g/clone",
            json!({"name": "h", "snapshot": "s"}),
        ),
        (
            "POST",
            "/v1/security-groups",
            json!({"name": "s", "guests": {"a": "b"}, "rules": ["tcp:22,from=10.0.0.0/8"]}),
        ),
        (
            "PUT",
            "/v1/security-groups/s",
            json!({"guests": {"a": "b"}, "rules": ["icmp"], "revision": 1}),
        ),
        (
            "POST",
            "/v1/projects",
            json!({"name": "p", "quota": {"vms": 1, "disk_bytes": 512}}),
        ),
        (
            "PUT",
            "/v1/projects/p/quota",
            json!({"vms": 1, "vcpus": 1, "memory_bytes": 1, "disk_bytes": 1}),
        ),
        (
            "POST",
            "/v1/identities",
            json!({
                "name": "i", "credential": "certificate", "certificate_sha256": "ab".repeat(32),
                "roles": [{"role": "viewer", "project": "default"}], "valid_seconds": 60,
            }),
        ),
        (
            "PUT",
            "/v1/identities/i/roles",
            json!({"roles": [{"role": "admin"}]}),
        ),
        ("PUT", "/v1/guests/g/agent", json!({"enabled": true})),
        (
            "POST",
            "/v1/guests/g/backups",
            json!({"target": "t", "full": true}),
        ),
        // The daemon checks the path of a directory, on each node that uses it.
        (
            "POST",
            "/v1/backup-targets",
            json!({"name": "t", "location": "s3://b/p", "region": "r", "password": "p"}),
        ),
        (
            "PUT",
            "/v1/backup-targets/t/credentials",
            json!({"access_key": "a", "secret_key": "s", "session_token": "t"}),
        ),
        (
            "POST",
            "/v1/receivers",
            json!({"name": "x", "type": "webhook", "url": "https://a.test"}),
        ),
        (
            "POST",
            "/v1/backup-schedules",
            json!({"name": "n", "target": "t", "at": ["02:00"], "days": ["mon"], "keep": {"daily": 7}}),
        ),
        (
            "POST",
            "/v1/backup-targets/t/forget",
            json!({"backup": "ab".repeat(32)}),
        ),
        (
            "POST",
            "/v1/backup-targets/t/restore",
            json!({"backup": "ab".repeat(32), "name": "h", "replicas": 2}),
        ),
        (
            "POST",
            "/v1/guests/g/template",
            json!({"name": "i", "disk": "disk0"}),
        ),
        (
            "POST",
            "/v1/backup-targets/t/boot-test",
            json!({"backup": "ab".repeat(32), "expect": "login:", "timeout_seconds": 60}),
        ),
        (
            "POST",
            "/v1/backup-targets/t/repair",
            json!({"password": "p"}),
        ),
        ("POST", "/v1/backup-targets/t/verify", json!({"vm": "g"})),
        ("POST", "/v1/guests/g/start", json!({"node": "a"})),
        ("POST", "/v1/guests/g/migrate", json!({"target": "b"})),
        ("POST", "/v1/nodes/a/cordon", json!({"reason": "fan"})),
        (
            "POST",
            "/v1/nodes/a/drain",
            json!({"plan": "0", "parallel": 1, "terms": {"retain_ms": 1}}),
        ),
        (
            "POST",
            "/v1/nodes/a/restore",
            json!({"terms": {"streams": 1}}),
        ),
        (
            "PATCH",
            "/v1/guests/g/settings",
            json!({"description": "a", "vcpus": 2, "labels": {"a": "b"}, "tuning": {"pinned": true}, "revision": 1}),
        ),
        (
            "PUT",
            "/v1/guests/g/policy",
            json!({"labels": {"a": "b"}, "failover": {"restart": {"priority": 1}}, "revision": 1}),
        ),
        (
            "PUT",
            "/v1/guests/g/nic",
            json!({"id": "net0", "anti_spoofing": true, "host_isolation": false, "revision": 1}),
        ),
        (
            "PUT",
            "/v1/guests/g/size",
            json!({"vcpus": 2, "memory_bytes": 1 << 24, "revision": 1}),
        ),
        (
            "PUT",
            "/v1/guests/g/hardware",
            json!({
                "hot_plug": true, "max_vcpus": 4, "max_memory_bytes": 1 << 30, "balloon": true,
                "min_memory_bytes": 1 << 24, "watchdog": true, "uuid": "01234567-89ab-cdef-0123-456789abcdef",
            }),
        ),
        (
            "POST",
            "/v1/guests/g/disks",
            json!({"volume": "v", "id": "data", "read_only": true, "cdrom": false, "slot": 9}),
        ),
        (
            "POST",
            "/v1/guests/g/networks",
            json!({"network": "lan", "id": "net1", "mac": "52:54:00:00:00:01", "slot": 9}),
        ),
        ("POST", "/v1/guests/g/remove-device", json!({"id": "disk1"})),
        ("PUT", "/v1/guests/g/name", json!({"name": "h"})),
        (
            "PUT",
            "/v1/guests/g/delete-protection",
            json!({"enabled": true}),
        ),
        (
            "PUT",
            "/v1/nodes/a/labels",
            json!({"labels": {"a": "b"}, "revision": 1}),
        ),
        (
            "PATCH",
            "/v1/cluster/settings",
            json!({
                "name": "test", "overcommit": {"cpu_permille": 1000, "memory_permille": 1000},
                "strategy": "pack", "migrations_per_node": 1, "migrations_per_cluster": 1,
                "lease": {"duration_ms": 3000, "renew_ms": 1000}, "revision": 1,
                "resync_bytes_per_second": 0, "replace_replicas_after_seconds": 1, "scrub_interval_seconds": 60,
            }),
        ),
        (
            "POST",
            "/v1/pools",
            json!({"name": "p", "kind": "local", "path": "/p"}),
        ),
        (
            "POST",
            "/v1/pools",
            json!({"name": "q", "kind": "rbd", "rbd_pool": "vms", "ceph": {"conf": "c", "keyring": "k"}}),
        ),
        (
            "PUT",
            "/v1/pools/q/ceph",
            json!({"conf": "c", "keyring": "k", "user": "u"}),
        ),
        ("POST", "/v1/cluster/join-tokens", json!({"worker": true})),
        ("POST", "/v1/cluster/ha/pause", json!({"seconds": 60})),
        ("POST", "/v1/cluster/ha/resume", json!({"force": true})),
        (
            "POST",
            "/v1/image-pulls",
            json!({"source": "debian-13", "name": "i"}),
        ),
        ("PUT", "/v1/pools/p/options", json!({"direct_io": true})),
        ("PUT", "/v1/volumes/v/size", json!({"size_bytes": 1024})),
        (
            "POST",
            "/v1/volumes",
            json!({"name": "v", "pool": "local", "node": "a", "size_bytes": 512, "replicas": 1}),
        ),
        (
            "POST",
            "/v1/retained-copies/v.1/restore",
            json!({"name": "old"}),
        ),
        ("PUT", "/v1/volumes/v/replicas", json!({"replicas": 2})),
        ("POST", "/v1/volumes/v/move", json!({"pool": "local"})),
        (
            "POST",
            "/v1/volumes/v/discard-replica",
            json!({"node": "b"}),
        ),
        (
            "POST",
            "/v1/volumes/v/recover",
            json!({"node": "b", "force": true}),
        ),
        (
            "POST",
            "/v1/volumes",
            json!({
                "name": "w", "pool": "shared",
                "seed": {"hostname": "w", "ssh_keys": ["k"], "user_data": "u", "password": "p"},
            }),
        ),
        (
            "POST",
            "/v1/networks",
            json!({"name": "n", "bridge": "br1"}),
        ),
        (
            "PUT",
            "/v1/guests/g/tuning",
            json!({"pinned": true, "start_priority": 1, "cpu_weight": 50, "cpu_limit_permille": 500, "disk_iops": 100}),
        ),
        (
            "POST",
            "/v1/rolls",
            json!({"batches": [["a"]], "driver": 1, "commands": [{"digest": 1, "reboots": true}], "timeout_seconds": 9}),
        ),
        (
            "POST",
            "/v1/rolls/x/resume",
            json!({"batches": [["a"]], "timeout_seconds": 9}),
        ),
        (
            "POST",
            "/v1/rolls/x/report",
            json!({"driver": 1, "report": {"succeeded": {"node": "a", "index": 0}}}),
        ),
        (
            "POST",
            "/v1/rebalances",
            json!({"moves": [{"guest": "g", "source": "a", "target": "b", "reason": "cpu-wait", "detail": "x", "expected_gain_permille": 1}]}),
        ),
        (
            "POST",
            "/v1/rules",
            json!({
                "name": "r", "guests": {"a": "b"}, "rule": {"affinity": {"scope": "node"}},
                "strength": {"preferred": {"weight": 5}},
            }),
        ),
    ]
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
