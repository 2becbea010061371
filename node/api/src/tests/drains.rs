//! Drains: what their plan says, and that they keep to it.

use godwit_proto::cluster::{MigrationReason, ObservedState, Owner};
use godwit_proto::id::{MigrationId, OperationId};
use godwit_proto::migrate::Terms;
use serde_json::{Value, json};

use super::World;
use super::fake::node_id;

/// A receipt as a guest's process writes it: 1 GiB in 2 s.
const RECEIPT: &str = r#"{"rounds": [{"round": 1, "duration_ms": 2000.0, "pages": 262144, "bytes": {"raw": 500000000}}],
    "blackout": {"total_ms": 12.0, "last_pages_ms": 4.0}, "total_ms": 2100.0}"#;

async fn guests(world: &World, names: &[&str]) {
    for name in names {
        let request = json!({"name": name, "node": "a", "memory_bytes": 1_u64 << 30, "failover": {"restart": {"priority": 1}}});
        world.create("guests", request).await;
        world.fake.report(name, ObservedState::Running);
    }
}

fn names(list: &Value, key: &str) -> Vec<(String, String)> {
    let list = list.as_array().unwrap().iter();
    let name = |value: &Value| value["name"].as_str().unwrap_or_default().to_owned();
    list.map(|one| (name(&one["guest"]), name(&one[key])))
        .collect()
}

/// Does what the controller does in a round of the plan.
async fn move_all(world: &World, operation: OperationId, back: bool) {
    let state = world.fake.state().clone();
    let plan = state.drain_plans().next().unwrap().1.clone();
    for one in &plan.moves {
        let guest = state.guest(one.guest).unwrap();
        assert_eq!(one.epoch.is_some(), back);
        let mut id = *one.guest.as_bytes();
        id[0] ^= 1 + u8::from(back);
        let migration = MigrationId::from_bytes(id);
        let prepare = godwit_proto::cluster::MigrationCommand::Prepare {
            migration,
            guest: guest.id,
            target: one.target,
            reason: MigrationReason::Drain(operation),
            terms: Terms::default(),
            expected: None,
        };
        let prepare = godwit_proto::cluster::Command::Migration(prepare);
        world.fake.apply(prepare).unwrap();
        world.fake.complete(migration, RECEIPT);
        world.fake.report(&guest.meta.name, ObservedState::Running);
    }
}

#[tokio::test]
async fn a_drain_is_planned_begun_by_that_plan_and_undone() {
    let world = World::new();
    guests(&world, &["one", "two"]).await;
    let plan = world.get("/v1/nodes/a/drain").await.ok();
    let goes = |name: &str| (name.to_owned(), "b".to_owned());
    assert_eq!(names(&plan["steps"], "target"), [goes("one"), goes("two")]);
    assert_eq!(
        plan["steps"][0]["reasons"],
        json!(["the only eligible node"])
    );
    assert!(
        plan["steps"][0]["forecast"].is_null(),
        "nothing was measured yet"
    );
    // With a drained, the loss of b leaves no node.
    assert_eq!(plan["after"]["survives_loss"], false);
    assert_eq!(plan["after"]["worst"]["name"], "b");
    assert_eq!(plan["after"]["missing_bytes"], 2_u64 << 30);
    let cluster = world.get("/v1/cluster").await.ok();
    assert_eq!(cluster["survival"]["survives_loss"], true);

    guests(&world, &["three"]).await;
    let begin = json!({"plan": plan["id"]});
    let answer = world.post("/v1/nodes/a/drain", begin).await;
    answer.refused(409, 62).says("review the new plan");
    let plan = world.get("/v1/nodes/a/drain").await.ok();
    let begin = json!({"plan": plan["id"], "terms": {"retain_ms": 1000}});
    let begun = world.post("/v1/nodes/a/drain", begin).await.ok();
    let operation = &begun["object"];
    assert_eq!(operation["guests_total"], 3);
    assert_eq!(operation["guests_moved"], 0);
    let path = format!("/v1/operations/{}", begun["id"].as_str().unwrap());
    let control = async |verb| world.post_empty(&format!("{path}/{verb}")).await;
    for (verb, state) in [("pause", "paused"), ("resume", "running")] {
        let changed = control(verb).await.ok();
        assert_eq!(changed["object"]["state"], state);
    }
    let id: OperationId = begun["id"].as_str().unwrap().parse().unwrap();
    move_all(&world, id, false).await;
    let done = world.get(&path).await.ok();
    assert_eq!(done["state"], "done");
    assert_eq!(done["guests_moved"], 3);
    control("abort").await.refused(409, 24);

    // What was measured tells how long the next one takes.
    let plan = world.get("/v1/nodes/b/drain").await.ok();
    assert_eq!(
        plan["blocked"].as_array().unwrap().len(),
        3,
        "a is cordoned"
    );
    world.get("/v1/nodes/a/restore").await.refused(404, 60);
    let restored = world.post("/v1/nodes/a/restore", json!({})).await.ok();
    assert_eq!(restored["object"]["guests"][0]["state"], "waiting");
    move_all(&world, id, true).await;
    let back = world.get("/v1/nodes/a/restore").await.ok();
    let returned = back["guests"].as_array().unwrap();
    assert!(returned.iter().all(|vm| vm["state"] == "home"), "{back:#}");
    let plan = world.get("/v1/nodes/a/drain").await.ok();
    let forecast = &plan["steps"][0]["forecast"];
    assert!(
        forecast["total_ms"].as_f64().unwrap() > 2000.0,
        "{forecast:#}"
    );
    assert_eq!(forecast["ending"], "switch");
    assert!(plan["total_ms"].as_f64().unwrap() > 3000.0);
    let state = world.fake.state();
    let home = |guest: &godwit_proto::cluster::Guest| matches!(guest.ownership.owner, Owner::Node { node, .. } if node == node_id(0));
    assert!(state.guests().all(home));
}

#[tokio::test]
async fn what_cannot_be_drained_or_undone_says_why() {
    let world = World::new();
    world.get("/v1/nodes/x/drain").await.refused(404, 60);
    let too_slow = json!({"terms": {"bandwidth_cap": 1000}});
    for (action, body, status, code) in [
        ("restore", json!({}), 409, 24),
        ("drain", json!({"parallel": 0}), 400, 65),
        ("drain", json!({"terms": {"streams": 99}}), 400, 65),
        ("drain", too_slow.clone(), 400, 2),
        ("restore", too_slow, 400, 2),
    ] {
        let path = format!("/v1/nodes/a/{action}");
        world.post(&path, body).await.refused(status, code);
    }
    world
        .post_empty("/v1/operations/x/pause")
        .await
        .refused(404, 60);
    guests(&world, &["pinned"]).await;
    let policy = json!({"name": "far", "node": "a", "node_selector": {"zone": "a"}});
    world.create("guests", policy).await;
    world.fake.report("far", ObservedState::Running);
    let plan = world.get("/v1/nodes/a/drain").await.ok();
    let blocked = &plan["blocked"][0];
    assert_eq!(blocked["guest"]["name"], "far");
    assert_eq!(blocked["failure"]["code"], 63);
    let fix = blocked["failure"]["fix"].as_str().unwrap();
    assert!(fix.contains("label node b with zone=a"), "{fix}");
}

#[tokio::test]
async fn urgency_is_stored_from_feature_level_3_and_ignored_below() {
    for is_raised in [false, true] {
        let world = World::new();
        if is_raised {
            world.fake.raise_level();
        }
        guests(&world, &["one", "two"]).await;
        let urgent = json!({"terms": {"urgent": true}});
        let begun = world.act("one", "migrate", urgent.clone()).await.ok();
        assert_eq!(begun["object"]["urgent"], is_raised);
        assert_eq!(begun["object"]["terms"], json!({}));
        world.post("/v1/nodes/a/drain", urgent).await.ok();
        let state = world.fake.state().clone();
        assert_eq!(
            state.drain_plans().next().unwrap().1.terms.urgent,
            is_raised
        );
    }
}
