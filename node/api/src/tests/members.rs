//! Nodes, and the cluster as a whole.

use std::sync::atomic::Ordering;

use serde_json::json;

use super::World;

#[tokio::test]
async fn nodes_are_shown_with_what_they_have_and_what_is_used() {
    let world = World::new();
    world
        .create("guests", json!({"name": "web", "vcpus": 2}))
        .await;
    let page = world.get("/v1/nodes").await.ok();
    assert_eq!(page["items"].as_array().unwrap().len(), 2);
    let node = world.get("/v1/nodes/a").await.ok();
    assert_eq!(node["state"], "ready");
    assert_eq!(node["scheduling"], "enabled");
    assert_eq!(node["guests"], 1);
    assert_eq!(node["used_vcpus"], 2);
    assert_eq!(node["used_memory_bytes"], 512 << 20);
    assert_eq!(node["lease"]["held"], true);
    assert_eq!(node["pools"][0]["name"], "shared");
    world.get("/v1/nodes/x").await.refused(404, 60);
    world.get("/v1/nodes?node=a").await.refused(400, 65);
}

#[tokio::test]
async fn a_node_is_cordoned_and_uncordoned() {
    let world = World::new();
    let fan = json!({"reason": "fan"});
    let cordoned = world.post("/v1/nodes/a/cordon", fan.clone()).await.ok();
    assert_eq!(cordoned["object"]["scheduling"], json!({"cordoned": fan}));
    let made = world.create("guests", json!({"name": "web"})).await;
    assert_eq!(made["object"]["node"]["name"], "b");
    let open = world.post_empty("/v1/nodes/a/uncordon").await.ok();
    assert_eq!(open["object"]["scheduling"], "enabled");
    world
        .post("/v1/nodes/x/cordon", json!({}))
        .await
        .refused(404, 60);
}

#[tokio::test]
async fn a_node_is_drained_once_and_the_drain_is_an_operation() {
    let world = World::new();
    let on_a = json!({"name": "web", "node": "a"});
    world.create("guests", on_a).await;
    let path = "/v1/nodes/a/drain";
    let begun = world.with_body("POST", path, "", Some("k")).await;
    assert_eq!(begun.status, 202);
    let begun = begun.ok();
    assert_eq!(begun["object"]["kind"], "drain");
    assert_eq!(begun["object"]["state"], "running");
    let again = world.with_body("POST", path, "", Some("k")).await.ok();
    assert_eq!(again["id"], begun["id"]);
    assert_eq!(again["object"], begun["object"]);
    let operations = world.get("/v1/operations").await.ok();
    assert_eq!(operations["items"].as_array().unwrap().len(), 1);
    let path = "/v1/nodes/x/drain";
    world.post_empty(path).await.refused(404, 60);
}

#[tokio::test]
async fn a_node_with_guests_is_removed_by_force_only() {
    let world = World::new();
    let on_a = json!({"name": "web", "node": "a"});
    world.create("guests", on_a).await;
    world.delete("/v1/nodes/a").await.refused(409, 66);
    world.delete("/v1/nodes/a?hard=true").await.refused(400, 65);
    // The node runs, so its guests would run on there.
    world
        .delete("/v1/nodes/a?force=true")
        .await
        .refused(409, 69);
    world.fake.lose(0);
    world.delete("/v1/nodes/a").await.refused(409, 66);
    world.delete("/v1/nodes/a?force=true").await.ok();
    world.get("/v1/nodes/a").await.refused(404, 60);
    // A cluster needs at least one node.
    world.delete("/v1/nodes/b").await.refused(409, 24);
}

#[tokio::test]
async fn labels_are_replaced_unless_the_node_changed_since_it_was_read() {
    let world = World::new();
    let read = world.get("/v1/nodes/a").await.ok();
    let body = json!({"labels": {"disk": "ssd"}, "revision": read["revision"].as_u64().unwrap()});
    let replace = || world.put("/v1/nodes/a/labels", body.clone());
    let set = replace().await.ok();
    assert_eq!(set["object"]["labels"], json!({"disk": "ssd"}));
    let before = world.fake.proposed.load(Ordering::SeqCst);
    replace().await.refused(409, 62);
    assert_eq!(world.fake.proposed.load(Ordering::SeqCst), before + 1);
}

#[tokio::test]
async fn the_cluster_tells_where_it_stands_also_without_a_majority() {
    let world = World::new();
    world.create("guests", json!({"name": "web"})).await;
    world.fake.quorum.store(false, Ordering::SeqCst);
    let status = world.get("/v1/cluster").await.ok();
    assert_eq!(status["name"], "test");
    assert_eq!(status["quorum"], false);
    assert!(status["leader"].is_null());
    assert_eq!(status["voters"][0]["name"], "a");
    assert_eq!(status["voters"][0]["reachable"], true);
    assert!(status["voters"][1].get("reachable").is_none(), "not known");
    assert_eq!(status["voters_changing"], true);
    assert_eq!(status["nodes"], json!({"ready": 2}));
    assert_eq!(status["guests"], json!({"starting": 1}));
    assert_eq!(status["term"], 3);
    let offers = status["offers"].as_array().unwrap();
    for name in ["usage", "progress"] {
        assert!(offers.contains(&json!(name)), "{offers:?}");
    }
}

#[tokio::test]
async fn settings_change_where_they_are_asked_to() {
    let world = World::new();
    let before = world.get("/v1/cluster/settings").await.ok();
    let patch = json!({"strategy": "pack", "lease": {"duration_ms": 3000, "renew_ms": 1000}});
    let after = world.change_settings(patch.clone()).await.ok()["object"].take();
    assert_eq!(after["strategy"], "pack");
    assert_eq!(after["lease"], patch["lease"]);
    assert_eq!(after["overcommit"], before["overcommit"]);
    let stale = json!({"strategy": "spread", "revision": before["revision"]});
    world.change_settings(stale).await.refused(409, 62);
    let bad = json!({"lease": {"duration_ms": 1, "renew_ms": 1}});
    world.change_settings(bad).await.refused(400, 65);
}

#[tokio::test]
async fn the_baseline_is_told_and_rises_when_that_is_asked_for() {
    let world = World::new();
    let before = world.get("/v1/cluster/settings").await.ok();
    let vendor = before["cpu_baseline"]["vendor"].as_str();
    assert!(vendor.is_some_and(|vendor| !vendor.is_empty()), "{before}");
    let path = "/v1/cluster/raise-baseline";
    let raised = world.post_empty(path).await.ok();
    assert!(raised["revision"].as_u64() > before["revision"].as_u64());
    assert_eq!(raised["object"]["cpu_baseline"], before["cpu_baseline"]);
}

#[tokio::test]
async fn health_and_readiness_are_told_apart() {
    let world = World::new();
    assert_eq!(world.get("/healthz").await.status, 200);
    assert_eq!(world.get("/readyz").await.status, 200);
    world.fake.quorum.store(false, Ordering::SeqCst);
    assert_eq!(world.get("/healthz").await.status, 200);
    let ready = world.get("/readyz").await;
    assert_eq!(ready.status, 503);
    assert_eq!(ready.body["quorum"], false);
}

#[tokio::test]
async fn a_node_that_is_asked_to_leave_says_so_from_then_on() {
    let world = World::new();
    let status = world.get("/v1/cluster").await.ok();
    assert_eq!(status["standing"], "member");
    let path = "/v1/cluster/leave";
    let now = json!({"now": true});
    world.post(path, now).await.refused(400, 65);
    world
        .post_empty(&format!("{path}?force=true"))
        .await
        .refused(400, 65);
    assert_eq!(world.get("/v1/cluster").await.ok()["standing"], "member");
    let begun = world.post_empty(path).await;
    assert_eq!(begun.status.as_u16(), 202);
    assert_eq!(begun.body["standing"], "leaving");
    assert_eq!(world.get("/v1/cluster").await.ok()["standing"], "leaving");
}
