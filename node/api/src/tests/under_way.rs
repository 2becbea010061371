//! Migrations and operations.

use std::time::Duration;

use godwit_proto::cluster::{AbortCause, Command, MigrationCommand, NodeCommand};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{MigrationId, OperationId};
use serde_json::{Value, json};

use super::World;
use super::fake::node_id;

fn id_of(migration: &Value) -> MigrationId {
    migration["id"].as_str().unwrap().parse().unwrap()
}

#[tokio::test]
async fn a_guest_is_migrated_to_where_the_scheduler_wants_it_and_leaves_a_receipt() {
    let world = World::new();
    world.running("web").await;
    let begun = world.migrate("web").await;
    assert_eq!(begun.status, 201);
    let begun = begun.ok();
    let migration = &begun["object"];
    assert_eq!(migration["source"]["name"], "a");
    assert_eq!(migration["target"]["name"], "b");
    assert_eq!(migration["phase"], "prepared");
    assert_eq!(migration["reason"], "asked");
    assert_eq!(migration["asked_by"], "internal");
    let name = migration["name"].as_str().unwrap();
    let guest = world.get("/v1/guests/web").await.ok();
    assert_eq!(guest["moving"]["target"]["name"], "b");
    world.migrate("web").await.refused(409, 24);
    let progress_path = format!("/v1/migrations/{name}/progress");
    let progress = world.get(&progress_path).await.ok();
    assert_eq!(progress["progress"]["round"], 2);
    assert_eq!(progress["migration"]["phase"], "prepared");
    let receipt = format!("/v1/migrations/{name}/receipt");
    let refused = world.get(&receipt).await.refused(404, 60);
    refused.says("wait for the migration to finish");
    let end =
        r#"{"total_ms": 12.5, "blackout": {"total_ms": 4.5}, "bytes": {"zero": 8, "raw": 4096}}"#;
    world.fake.complete(id_of(&begun), end);
    assert_eq!(world.get(&receipt).await.ok()["total_ms"], 12.5);
    let progress = world.get(&progress_path).await.ok();
    assert_eq!(progress["migration"]["phase"], "completed");
    assert!(progress["progress"].is_null());
    let guest = world.get("/v1/guests/web").await.ok();
    assert_eq!(guest["node"]["name"], "b");
    let page = world.get("/v1/migrations").await.ok();
    let migration = &page["items"][0];
    assert_eq!(migration["phase"], "completed");
    assert_eq!(migration["blackout_ms"], 4.5);
    assert_eq!(migration["sent_bytes"], 4104);
}

#[tokio::test]
async fn a_guest_says_why_it_is_where_it_is() {
    let world = World::new();
    world.running("web").await;
    let placed = async || {
        let guest = world.get("/v1/guests/web").await.ok();
        let listed = world.get("/v1/guests").await.ok();
        assert_eq!(listed["items"][0]["placed"], guest["placed"]);
        guest["placed"].clone()
    };
    let started = placed().await;
    assert_eq!(started["reasons"], json!(["started on this node"]));
    assert_eq!(started["actor"], "internal");
    let begun = world.migrate("web").await.ok();
    assert_eq!(placed().await, started, "it is still there");
    world.fake.complete(id_of(&begun), "{}");
    let moved = placed().await;
    assert_eq!(moved["reasons"], json!(["migrated from node a"]));
    let migration = world.get("/v1/migrations").await.ok()["items"][0].clone();
    assert_eq!(moved["at"], migration["ended"]);
    let stop = "/v1/guests/web/stop?force=true";
    world.post_empty(stop).await.ok();
    assert!(placed().await.is_null(), "it is nowhere");
}

#[tokio::test]
async fn a_receipt_that_is_no_json_is_not_told_on() {
    let world = World::new();
    world.running("web").await;
    let begun = world.migrate_to("web", "b").await.ok();
    world.fake.complete(id_of(&begun), "<html>");
    let path = format!("/v1/migrations/{}/receipt", begun["id"].as_str().unwrap());
    world.get(&path).await.refused(502, 23);
}

#[tokio::test]
async fn a_migration_is_cancelled_once() {
    let world = World::new();
    world.running("web").await;
    let begun = world.migrate("web").await.ok();
    let path = format!("/v1/migrations/{}/cancel", begun["id"].as_str().unwrap());
    let cancelled = world.post_empty(&path).await;
    assert_eq!(cancelled.status, 202);
    let cancelled = cancelled.ok();
    assert_eq!(cancelled["phase"], "aborted");
    assert_eq!(cancelled["failure"]["code"], 43);
    world.post_empty(&path).await.refused(409, 24);
    world
        .post_empty("/v1/migrations/x/cancel")
        .await
        .refused(404, 60);
}

#[tokio::test]
async fn a_cancellation_during_the_handover_reports_its_outcome() {
    let check = async |collection: &str| {
        for outcome in ["canceled", "completed", "failed", "not confirmed"] {
            // A third of this time is spent waiting for the confirmation.
            let seconds = if outcome == "not confirmed" { 6 } else { 180 };
            let world = World::current().with_request_time(Duration::from_secs(seconds));
            world.running("web").await;
            let migration = id_of(&world.migrate("web").await.ok());
            let epoch = world.fake.state().migration(migration).unwrap().successor;
            let apply = |command| world.fake.apply(Command::Migration(command)).unwrap();
            apply(MigrationCommand::OpenWindow { migration });
            let abort = |cause, code| MigrationCommand::Abort {
                migration,
                cause,
                error: CodedError::new(code, "ended"),
            };
            let source = async {
                world.fake.asked_to_cancel.notified().await;
                apply(match outcome {
                    "canceled" => abort(AbortCause::SourceKept, ErrorCode::Cancelled),
                    "failed" => abort(AbortCause::SourceGone, ErrorCode::Unconfirmed),
                    "completed" => MigrationCommand::Complete {
                        migration,
                        epoch,
                        receipt: None,
                    },
                    _ => return,
                });
            };
            let listed = world.get(&format!("/v1/{collection}")).await.ok();
            let id = listed["items"][0]["id"].as_str().unwrap();
            let path = format!("/v1/{collection}/{id}/cancel");
            let (response, ()) = tokio::join!(world.post_empty(&path), source);
            assert_eq!(response.status == 202, outcome == "canceled", "{outcome}");
            assert!(outcome == "canceled" || response.error().contains(outcome));
        }
    };
    tokio::join!(check("migrations"), check("operation-records"));
}

#[tokio::test]
async fn what_cannot_be_migrated_says_why() {
    let world = World::new();
    world.stopped("off").await;
    let refused = world.migrate("off").await.refused(409, 24);
    refused.says("is not running");
    world.running("web").await;
    let here = world.migrate_to("web", "a").await;
    here.refused(422, 63).says("already on this node");
    let within = json!({"terms": {"mode": "local"}});
    let refused = world.post("/v1/guests/web/migrate", within).await;
    refused.refused(400, 65).says("within a host");
    for (terms, told) in [
        (json!({"bandwidth_cap": 1000}), "64 KiB/s or more"),
        (json!({"downtime_limit_ms": 0}), "1 ms to 60 s"),
        (json!({"timeout_ms": 999}), "1 s to 7 days"),
    ] {
        let asked = json!({ "terms": terms });
        let refused = world.post("/v1/guests/web/migrate", asked).await;
        refused.refused(400, 2).says(told);
    }
    let cordon = NodeCommand::Cordon {
        node: node_id(1),
        reason: "fan".into(),
        use_reserve: false,
    };
    world.fake.apply(Command::Node(cordon)).unwrap();
    let nowhere = world.migrate("web").await.refused(422, 63);
    nowhere.says("b: it is cordoned (fan)");
    nowhere.says("a: the VM is already on this node");
}

#[tokio::test]
async fn more_migrations_than_may_be_are_to_be_asked_for_later() {
    let world = World::new();
    for name in ["one", "two", "three"] {
        world.running(name).await;
    }
    for name in ["one", "two"] {
        world.migrate_to(name, "b").await.ok();
    }
    let refused = world.migrate_to("three", "b").await.refused(429, 68);
    assert_eq!(refused.headers["retry-after"], "1");
}

#[tokio::test]
async fn a_forecast_is_told_on() {
    let world = World::new();
    world.running("web").await;
    let forecast = async |query| world.get(&format!("/v1/guests/web/forecast{query}")).await;
    let to_b = forecast("?target=b").await.ok();
    assert_eq!(to_b["target"], node_id(1).to_string());
    assert_eq!(forecast("").await.ok()["converges"], true);
    forecast("?target=x").await.refused(404, 60);
    forecast("?to=b").await.refused(400, 65);
}

#[tokio::test]
async fn operations_are_shown() {
    let world = World::new();
    world.running("web").await;
    let drain = NodeCommand::Drain {
        node: node_id(0),
        operation: OperationId::from_bytes([7; 16]),
        plan: None,
        use_reserve: false,
        stopped_vms: false,
        move_replicas: false,
        stop_blocked_s: None,
    };
    world.fake.apply(Command::Node(drain)).unwrap();
    let page = world.get("/v1/operations").await.ok();
    let operation = &page["items"][0];
    assert_eq!(operation["kind"], "drain");
    assert_eq!(operation["state"], "running");
    assert_eq!(operation["node"]["name"], "a");
    let path = format!("/v1/operations/{}", operation["id"].as_str().unwrap());
    assert_eq!(&world.get(&path).await.ok(), operation);
    let node = world.get("/v1/nodes/a").await.ok();
    assert_eq!(node["scheduling"]["draining"]["operation"], operation["id"]);
}

#[tokio::test]
async fn a_guest_that_runs_gets_another_policy_and_keeps_what_is_left_out() {
    let world = World::new();
    world.running("web").await;
    let set = |body| world.set("web", "policy", body);
    let changed = set(json!({"labels": {"tier": "db"}})).await.ok();
    assert_eq!(changed["object"]["labels"], json!({"tier": "db"}));
    assert_eq!(changed["object"]["failover"], "never");
    let read = changed["object"]["revision"].clone();
    let failover = json!({"restart": {"priority": 9}});
    let changed = set(json!({"failover": failover, "revision": read}))
        .await
        .ok();
    assert_eq!(changed["object"]["labels"], json!({"tier": "db"}));
    assert_eq!(changed["object"]["failover"], failover);
    // Another client has changed the guest since it was read.
    set(json!({"labels": {}, "revision": read}))
        .await
        .refused(409, 62);
    set(json!({"priority": 1})).await.refused(400, 65);
}
