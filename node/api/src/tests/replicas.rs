//! Replicated volumes. The tests issue the commands of the controller and the nodes themselves.

use godwit_proto::api::{HostSpace, PoolSpace};
use godwit_proto::cluster::{ObservedState, ReplicaChange, WriterReport};
use godwit_proto::id::PoolId;
use serde_json::{Value, json};

use super::fake::{Fake, node_id};
use super::watching::Watching;
use super::{Answer, World};

const HALF: WriterReport = WriterReport::Progress {
    replica: 2,
    percent: 50,
    bytes: 4096,
};

/// A cluster with the volume `v` on node `a`.
async fn world(nodes: &[&str]) -> World {
    let world = World::over(Fake::with_nodes(nodes));
    world.fake.raise_level();
    let volume = json!({"name": "v", "pool": "local", "node": "a", "size_bytes": 1 << 30});
    world.create("volumes", volume).await;
    world
}

async fn replication(world: &World) -> Value {
    world.get("/v1/volumes/v").await.ok()["replication"].take()
}

async fn set_replicas(world: &World, replicas: u8) -> Answer {
    let body = json!({"replicas": replicas});
    world.put("/v1/volumes/v/replicas", body).await
}

fn vm(field: &str, value: impl Into<Value>) -> Value {
    json!({"name": "db", "disks": [{"volume": "v"}], field: value.into()})
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in {text}");
}

#[tokio::test]
async fn an_ha_vm_is_protected_while_a_second_replica_is_in_sync() {
    let world = world(&["a", "b", "c"]).await;
    world
        .create("guests", vm("failover", json!({"restart": {}})))
        .await;
    world.fake.report("db", ObservedState::Running);
    let expect = async |state: &str, is_protected: bool| {
        let guest = world.get("/v1/guests/db").await.ok();
        assert_eq!(guest["disks"][0]["replication"]["state"], state);
        assert_eq!(
            guest["protection"]["survives_node_loss"], is_protected,
            "{guest}"
        );
        let status = world.get("/v1/cluster").await.ok();
        assert_eq!(status["volumes"], json!({state: 1}));
        assert_eq!(status["unprotected"].is_null(), is_protected);
        let metrics = super::metrics::metrics(&world).await;
        assert_contains(&metrics, &format!("godwit_volumes{{state=\"{state}\"}} 1"));
        assert_contains(
            &metrics,
            &format!("godwit_guests_unprotected {}", u8::from(!is_protected)),
        );
        metrics
    };
    expect("degraded", false).await;
    let refused = set_replicas(&world, 1).await.refused(409, 24);
    refused.says("failover");
    world
        .fake
        .change_replicas("v", |_| ReplicaChange::Add(node_id(1)));
    world.fake.report_as_writer("v", |_| HALF);
    assert_contains(
        &expect("resyncing", false).await,
        "godwit_volume_resync_ratio{volume=\"v\"} 0.5",
    );
    world.fake.admit_replica("v", 2);
    expect("in-sync", true).await;
    world.fake.lose(1);
    expect("degraded", false).await;
    assert_eq!(replication(&world).await["replicas"][1]["state"], "offline");
}

#[tokio::test]
async fn more_replicas_than_nodes_or_space_are_rejected() {
    let world = world(&["a", "b"]).await;
    let before = world.fake.state().revision();
    for (replicas, part) in [(0, "1 to 3"), (3, "add a node"), (4, "1 to 3")] {
        let volume = json!({"name": "w", "pool": "local", "node": "a", "size_bytes": 512, "replicas": replicas});
        for answer in [
            set_replicas(&world, replicas).await,
            world.post("/v1/volumes", volume).await,
            world.post("/v1/guests", vm("replicas", replicas)).await,
            world
                .post("/v1/guests/explain", vm("replicas", replicas))
                .await,
        ] {
            answer.refused(400, 65).says(part);
        }
    }
    let shared = json!({"name": "w", "pool": "shared", "size_bytes": 512, "replicas": 2});
    world.post("/v1/volumes", shared).await.refused(400, 65);

    let set_free = |free_bytes| {
        let volume = world.fake.state().volumes().next().unwrap().id;
        let pool = PoolSpace {
            file_system: 0,
            free_bytes,
            reserve_bytes: 1 << 20,
        };
        *world.fake.space.lock().unwrap() = Some(HostSpace {
            pools: [(PoolId::from_bytes([2; 16]).to_string(), pool)].into(),
            volumes: [(volume.to_string(), 8 << 20)].into(),
            ..HostSpace::default()
        });
    };
    set_free(8 << 20);
    let ha = vm("failover", json!({"restart": {}}));
    for answer in [
        set_replicas(&world, 2).await,
        world.post("/v1/guests", ha).await,
    ] {
        let refused = answer.refused(422, 63);
        refused.says("node b needs 8 MiB and has 7 MiB");
    }
    set_free(0);
    let seed = json!({"name": "w", "pool": "local", "seed": {}, "replicas": 2});
    world.post("/v1/volumes", seed).await.refused(422, 63);
    assert!(world.fake.files.lock().unwrap().is_empty());
    assert_eq!(world.fake.state().revision(), before);

    // Only allocated bytes count, not the size of the volume.
    set_free(16 << 20);
    world.create("guests", vm("replicas", 2)).await;
    assert_eq!(replication(&world).await["wanted"], 2);
}

#[tokio::test]
async fn a_recovery_without_force_reports_the_age_of_the_data_and_changes_nothing() {
    let world = world(&["a", "b", "c"]).await;
    set_replicas(&world, 2).await.ok();
    world
        .fake
        .change_replicas("v", |_| ReplicaChange::Add(node_id(1)));
    world.fake.admit_replica("v", 2);
    world
        .fake
        .report_as_writer("v", |version| WriterReport::Drop {
            replica: 2,
            version,
            reason: "too slow".into(),
        });
    let recover = |node: &str, force: bool| {
        world.post(
            "/v1/volumes/v/recover",
            json!({"node": node, "force": force}),
        )
    };
    for force in [false, true] {
        let refused = recover("b", force).await.refused(409, 24);
        refused.says("no recovery is needed");
    }
    world.fake.lose(0);
    let before = replication(&world).await;
    assert_eq!(before["state"], "unavailable");
    recover("c", true).await.refused(404, 60);
    let preview = recover("b", false).await.refused(409, 24);
    let since = before["replicas"][1]["since"].as_str().unwrap();
    preview.says(since).says("inconsistent").says("--force");
    world
        .post("/v1/volumes/v/discard-replica", json!({"node": "b"}))
        .await
        .refused(409, 24);
    assert_eq!(replication(&world).await, before);
    assert_eq!(recover("b", true).await.ok()["object"]["node"]["name"], "b");
}

#[tokio::test]
async fn a_migration_shows_its_disk_copy_and_then_the_samples_of_its_source() {
    for is_live in [true, false] {
        let world = world(&["a", "b"]).await;
        world.create("guests", vm("start", is_live)).await;
        if is_live {
            world.fake.report("db", ObservedState::Running);
        }
        world.migrate_to("db", "b").await.ok();
        world.fake.report_as_writer("v", |_| HALF);
        let found = world.get("/v1/migrations/db/progress").await.ok();
        assert_eq!(
            found["migration"]["disk_copy"],
            json!({"percent": 50, "sent_bytes": 4096})
        );
        assert_eq!(found["progress"]["phase"], "copying-disks");
        let mut watching = Watching::of(&world, "/v1/migrations/db/progress?watch=true").await;
        let first = watching.line().await;
        assert_eq!(first["disk_percent"], 50);
        world.fake.admit_replica("v", 2);
        let next = watching.line_or_end().await;
        assert_eq!(next.is_some(), is_live);
        if let Some(next) = next {
            assert!(next["disk_percent"].is_null());
            assert!(next["at_ms"].as_f64() > first["at_ms"].as_f64());
        }
    }
}

#[tokio::test]
async fn replication_settings_are_checked_and_changed_separately() {
    let world = world(&["a"]).await;
    let change = |field: &str, value: u32| world.change_settings(json!({field: value}));
    let rows = [
        ("resync_bytes_per_second", 100, 1 << 20),
        ("replace_replicas_after_seconds", u32::MAX, 0),
        ("scrub_interval_seconds", 59, 60),
    ];
    for (field, invalid, valid) in rows {
        change(field, invalid).await.refused(400, 65);
        change(field, valid).await.ok();
    }
    let settings = world.get("/v1/cluster/settings").await.ok();
    for (field, _, valid) in rows {
        assert_eq!(settings[field], valid);
    }
}
