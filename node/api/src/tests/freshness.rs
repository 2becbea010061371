//! One result for each question, and `unknown` for what has not been confirmed.

use axum::body::Body;
use axum::extract::Request;
use godwit_proto::api::FEATURE_LEVEL;
use godwit_proto::cluster::ObservedState;
use godwit_proto::id::Timestamp;
use serde_json::{Value, json};

use super::World;
use super::fake::{Fake, node_id};

const AT: Timestamp = Timestamp::from_millis(1000);
const SINCE: &str = "1970-01-01T00:00:01.000Z";

/// The HA VM `web` on node `a`, and the volume `v` on node `b`.
async fn world() -> World {
    let world = World::over(Fake::with_nodes(&["a", "b", "c"]));
    world.fake.raise_level();
    let volume = json!({"name": "v", "pool": "local", "node": "b", "size_bytes": 1 << 30});
    world.create("volumes", volume).await;
    let vm = json!({"name": "web", "node": "a", "failover": {"restart": {}}});
    world.create("guests", vm).await;
    world.fake.report("web", ObservedState::Running);
    world
}

async fn read(world: &World, path: &str) -> Value {
    let request = Request::get(path).header(FEATURE_LEVEL, "5");
    world.send(request.body(Body::empty()).unwrap()).await.ok()
}

/// Asserts what the VM, its node and the cluster say about a failover.
async fn assert_headlines(world: &World, expected: [&str; 3]) {
    let found = json!([
        read(world, "/v1/guests/web").await["protection"]["summary"]["headline"],
        read(world, "/v1/nodes/a").await["failover"]["headline"],
        read(world, "/v1/cluster").await["survival"]["summary"]["headline"],
    ]);
    assert_eq!(found, json!(expected));
}

#[tokio::test]
async fn the_vm_its_node_and_the_cluster_agree_on_a_failover() {
    let world = world().await;
    assert_headlines(&world, ["yes", "sufficient", "sufficient"]).await;
    // The capacity remains, but not the quorum.
    world.fake.lose(2);
    assert_headlines(&world, ["no", "not possible", "not possible"]).await;
    let survival = read(&world, "/v1/cluster").await["survival"].take();
    assert_eq!(survival["survives_loss"], true);
    let detail = survival["summary"]["detail"].as_str().unwrap();
    assert!(
        detail.contains("web") && detail.contains("quorum"),
        "{detail}"
    );
}

#[tokio::test]
async fn a_shortage_of_capacity_names_the_node_and_what_is_missing() {
    let world = World::new();
    for (name, node) in [("web", "a"), ("db", "b")] {
        let vm = json!({"name": name, "node": node, "memory_bytes": 5_u64 << 30, "failover": {"restart": {}}});
        world.create("guests", vm).await;
    }
    let summary = read(&world, "/v1/cluster").await["survival"]["summary"].take();
    assert_eq!(summary["headline"], "insufficient");
    assert_eq!(
        summary["detail"],
        "if a failed, there would be no capacity for web: short by 5 GiB of memory"
    );
}

#[tokio::test]
async fn what_depends_on_a_silent_node_or_a_lost_quorum_is_unknown() {
    let world = world().await;
    let ages = async || {
        json!([
            read(&world, "/v1/nodes/a").await["unconfirmed_since"],
            read(&world, "/v1/guests").await["items"][0]["unconfirmed_since"],
            read(&world, "/v1/nodes").await["items"][1]["unconfirmed_since"],
            read(&world, "/v1/volumes/v").await["replication"]["unconfirmed_since"],
        ])
    };
    assert_eq!(ages().await, json!([null, null, null, null]));
    assert!(read(&world, "/v1/cluster").await["unconfirmed"].is_null());

    world.fake.freshness.lock().unwrap().silent = [(node_id(1), AT)].into();
    assert_eq!(ages().await, json!([null, null, SINCE, SINCE]));
    assert_headlines(&world, ["unknown"; 3]).await;
    assert_eq!(
        read(&world, "/v1/cluster").await["unconfirmed"],
        json!({
            "since": SINCE, "reason": "node b is not responding", "nodes": {"ready": 2, "unknown": 1},
            "guests": {"running": 1}, "volumes": {"unknown": 1},
        })
    );

    *world.fake.freshness.lock().unwrap() = super::api::Freshness {
        lacks_quorum: true,
        confirmed_at: Some(AT),
        silent: [].into(),
    };
    assert_eq!(ages().await, json!([SINCE, SINCE, SINCE, SINCE]));
    let status = read(&world, "/v1/cluster").await;
    assert_eq!(status["unconfirmed"]["guests"], json!({"unknown": 1}));
    assert_eq!(status["nodes"], json!({"ready": 3}));
    // Released clients get no new field that their `apply` would reject, and no claim of protection.
    let vm = world.get("/v1/guests/web").await.ok();
    assert!(vm["unconfirmed_since"].is_null());
    assert_eq!(vm["state"], "running");
    assert_eq!(vm["protection"]["survives_node_loss"], false);
}

#[tokio::test]
async fn a_drain_plan_without_ha_vms_does_not_call_the_failover_capacity_sufficient() {
    let world = World::new();
    world
        .create("guests", json!({"name": "web", "node": "a"}))
        .await;
    let plan = read(&world, "/v1/nodes/a/drain").await;
    assert_eq!(plan["after"]["summary"]["headline"], "no HA VMs");
}
