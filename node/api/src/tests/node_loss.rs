//! Room for the loss of a node, which is kept on request.

use godwit_proto::cluster::ObservedState;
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
    let keep = || world.change_settings(json!({"keep_room_for_node_loss": true}));
    let kept = keep().await.ok();
    assert_eq!(kept["object"]["keep_room_for_node_loss"], true);
    assert!(kept["warnings"].is_null(), "{kept:#}");
    assert_eq!(is_kept("/v1/cluster").await, true);

    world.create("guests", guest("web", "a")).await;
    world.fake.report("web", ObservedState::Running);
    let refused = world.post("/v1/guests", guest("db", "b")).await;
    refused.refused(422, 79).says("if node a failed");
    world.get("/v1/guests/db").await.refused(404, 60);
    for (node, path) in [("b", "cordon"), ("a", "drain")] {
        let path = format!("/v1/nodes/{node}/{path}");
        world.post(&path, json!({})).await.refused(422, 79);
        let forced = format!("{path}?force=true");
        world.post(&forced, json!({})).await.ok();
        let undo = format!("/v1/nodes/{node}/uncordon");
        world.post_empty(&undo).await.ok();
    }
    world.delete("/v1/nodes/b").await.refused(422, 79);
    let plan = world.get("/v1/nodes/a/drain").await.ok();
    assert_eq!(plan["refused"]["code"], 79, "{plan:#}");

    // A guest that is made without being started takes no room.
    let mut stopped = guest("db", "b");
    stopped["start"] = false.into();
    stopped.as_object_mut().unwrap().remove("node");
    world.create("guests", stopped).await;
    let start = json!({"node": "b"});
    let path = "/v1/guests/db/start";
    world.post(path, start.clone()).await.refused(422, 79);
    world.post(&format!("{path}?force=true"), start).await.ok();
    let again = keep().await.ok();
    let warning = again["warnings"][0].as_str().unwrap();
    assert!(
        warning.contains("already lacks failover capacity"),
        "{warning}"
    );
    let unrelated = json!({"strategy": "pack"});
    world.change_settings(unrelated).await.ok();
    assert_eq!(is_kept(settings).await, true);
}
