//! Operations of all kinds.

use serde_json::{Value, json};

use super::described::operations;
use super::{Answer, World};

async fn cancel(world: &World, name: &str, key: Option<&str>) -> Answer {
    let path = format!("/v1/operation-records/{name}/cancel");
    world.with_body("POST", &path, "", key).await
}

async fn show(world: &World, name: &str) -> Value {
    world
        .get(&format!("/v1/operation-records/{name}"))
        .await
        .ok()
}

#[tokio::test]
async fn operation_records_are_an_error_below_level_4() {
    let world = World::new();
    world.get("/v1/operation-records").await.refused(409, 80);
    cancel(&world, "drain-a", None).await.refused(409, 80);
}

#[tokio::test]
async fn a_member_sees_the_progress_of_a_migration_but_cannot_cancel_it() {
    let world = World::with_teams().await;
    let member = world.member("admin").await;
    world.migrate("red/web").await.ok();
    let name = "red%2Fmigration-web";
    let shown = show(&member, name).await;
    assert_eq!(shown["objects"][0]["name"], "red/web");
    assert_eq!(shown["progress"]["step"], "round 2");
    assert_eq!(shown["cancelable"], false);
    assert!(world.names("operations").await.is_empty());
    cancel(&member, name, None).await.refused(403, 82);
    assert_eq!(show(&world, name).await["cancelable"], true);
    cancel(&world, name, None).await.ok();
    assert_eq!(show(&member, name).await["state"], "canceled");
    let audit = member.get("/v1/audit").await.ok().to_string();
    assert!(audit.contains("red/migration-web"), "{audit}");
}

#[tokio::test]
async fn a_cancellation_does_not_guess_between_running_operations() {
    let world = World::with_teams().await;
    let member = world.member("operator").await;
    let second = member
        .post("/v1/guests/db/snapshots", json!({"name": "second"}))
        .await
        .ok();
    let ambiguous = cancel(&member, "snapshot-db", None).await.error();
    assert!(ambiguous.contains("2 operations"), "{ambiguous}");
    let id = second["id"].as_str().unwrap();
    for (name, key) in [(id, Some("key")), (id, Some("key")), ("snapshot-db", None)] {
        let canceled = cancel(&member, name, key).await.ok();
        assert_eq!(canceled["object"]["state"], "canceled");
        assert_eq!(canceled["id"] == id, name == id);
    }
    assert_eq!(cancel(&member, id, None).await.status, 409);
}

#[tokio::test]
async fn a_member_does_not_see_the_operations_of_the_cluster() {
    let world = World::with_teams().await;
    let member = world.member("admin").await;
    world.post("/v1/nodes/a/drain", json!({})).await.ok();
    let confined = world.with_header(godwit_proto::api::PROJECT, "red");
    let drain = show(&confined, "drain-a").await;
    for name in ["drain-a", drain["id"].as_str().unwrap()] {
        cancel(&member, name, None).await.refused(404, 60);
    }
    assert_eq!(
        member.names("operation-records").await,
        ["red/snapshot-db"; 2]
    );
}

#[tokio::test]
async fn a_migration_is_rejected_if_its_new_size_is_invalid_too_large_or_over_quota() {
    let world = World::with_teams().await;
    let migrate = |size| world.act("red/web", "migrate", json!({"size": size}));
    migrate(json!({"memory_bytes": 32_u64 << 30}))
        .await
        .refused(422, 63);
    for size in [
        json!({"vcpus": 0}),
        json!({"vcpus": u32::MAX}),
        json!({"memory_bytes": u64::MAX}),
    ] {
        assert!(migrate(size).await.status.is_client_error());
    }
    world
        .put("/v1/projects/red/quota", json!({"vcpus": 3}))
        .await
        .ok();
    migrate(json!({"vcpus": 3})).await.says("quota");
    migrate(json!({"vcpus": 2})).await.ok();
}

#[tokio::test]
async fn a_ca_replacement_is_an_operation_that_only_its_finish_ends() {
    let world = World::with_teams().await;
    world.post_empty("/v1/cluster/ca/replace").await.ok();
    let shown = show(&world, "ca-replacement").await;
    assert_eq!(shown["phase"], "distributing");
    assert_eq!(shown["cancelable"], false);
    cancel(&world, "ca-replacement", None)
        .await
        .refused(409, 24);
    let member = world.member("admin").await;
    let names = member.names("operation-records").await;
    assert!(!names.contains(&"ca-replacement".into()));
}

#[test]
fn the_routes_that_records_replace_are_deprecated() {
    let deprecated = operations().filter(|route| route["deprecated"] == true);
    let mut ids = Vec::from_iter(deprecated.map(|route| route["operationId"].as_str().unwrap()));
    ids.sort_unstable();
    assert_eq!(
        ids.join(" "),
        "abortOperation abortRebalance abortRoll cancelJob cancelMigration listJobs listMigrations listOperations \
         listRebalances listRolls"
    );
}
