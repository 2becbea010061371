//! Room for the loss of a node, which is kept on request.

use serde_json::json;

use super::World;

#[tokio::test]
async fn room_for_a_node_loss_is_kept_on_request_and_force_takes_it() {
    let world = World::new();
    let guest = |name: &str, node: &str| {
        let failover = json!({"restart": {"priority": 1}});
        json!({"name": name, "node": node, "memory_bytes": 5_u64 << 30, "failover": failover})
    };
    let settings = "/v1/cluster/settings";
    let is_kept = async |path: &str| world.get(path).await.ok()["keep_room_for_node_loss"].clone();
    assert_eq!(is_kept(settings).await, false);
    let keep = json!({"keep_room_for_node_loss": true}).to_string();
    let kept = world.with_body("PATCH", settings, &keep, None).await.ok();
    assert_eq!(kept["object"]["keep_room_for_node_loss"], true);
    assert!(kept["warnings"].is_null(), "{kept:#}");
    assert_eq!(is_kept("/v1/cluster").await, true);

    world.post("/v1/guests", guest("web", "a")).await.ok();
    world
        .fake
        .report("web", godwit_proto::cluster::ObservedState::Running);
    let refused = world.post("/v1/guests", guest("db", "b")).await;
    let refused = refused.refused(422, 79).error();
    assert!(refused.contains("if node a failed"), "{refused}");
    world.get("/v1/guests/db").await.refused(404, 60);
    for (path, undo) in [("cordon", "uncordon"), ("drain", "uncordon")] {
        let node = if path == "drain" { "a" } else { "b" };
        let path = format!("/v1/nodes/{node}/{path}");
        world.post(&path, json!({})).await.refused(422, 79);
        let forced = format!("{path}?force=true");
        world.post(&forced, json!({})).await.ok();
        let undo = format!("/v1/nodes/{node}/{undo}");
        world.with_body("POST", &undo, "", None).await.ok();
    }
    world.delete("/v1/nodes/b").await.refused(422, 79);
    let plan = world.get("/v1/nodes/a/drain").await.ok();
    assert_eq!(plan["refused"]["code"], 79, "{plan:#}");

    // A guest that is made without being started takes no room.
    let mut stopped = guest("db", "b");
    stopped["start"] = false.into();
    stopped.as_object_mut().unwrap().remove("node");
    world.post("/v1/guests", stopped).await.ok();
    let start = json!({"node": "b"});
    let path = "/v1/guests/db/start";
    world.post(path, start.clone()).await.refused(422, 79);
    world.post(&format!("{path}?force=true"), start).await.ok();
    let again = world.with_body("PATCH", settings, &keep, None).await.ok();
    let warning = again["warnings"][0].as_str().unwrap();
    assert!(
        warning.contains("already lacks failover capacity"),
        "{warning}"
    );
    world
        .with_body("PATCH", settings, r#"{"strategy": "pack"}"#, None)
        .await
        .ok();
    assert_eq!(is_kept(settings).await, true);
}
