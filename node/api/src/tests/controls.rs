//! Everyday operations on a VM.

use godwit_proto::cluster::ObservedState;
use serde_json::{Value, json};

use super::World;

#[tokio::test]
async fn only_a_vm_that_runs_undisturbed_can_be_reset() {
    let world = World::with_web(true).await;
    let is_rejected = async |problem: &str| {
        let answer = world.web_empty("POST reset").await;
        answer.refused(409, 24).says(problem);
    };
    let after = async |request| world.changed(request, Value::Null).await;
    assert_eq!(after("POST reset").await["name"], "web");
    assert_eq!(after("POST pause").await["pause_requested"], true);
    is_rejected("is paused").await;
    assert!(after("POST resume").await["pause_requested"].is_null());
    assert_eq!(after("POST reboot").await["rebooting"], true);
    is_rejected("is rebooting").await;
    world.fake.report("web", ObservedState::Stopped);
    is_rejected("not been reported as running").await;
    world.fake.report("web", ObservedState::Running);
    world.web("POST migrate", json!({})).await.ok();
    is_rejected("is being migrated").await;
}

#[tokio::test]
async fn a_stopped_vm_and_an_old_cluster_say_what_an_operation_needs() {
    let (stopped, old) = (World::with_web(false).await, World::new());
    old.create("guests", json!({"name": "web"})).await;
    for request in [
        "POST reboot",
        "POST reset",
        "POST pause",
        "POST resume",
        "GET serial-log",
    ] {
        let answer = stopped.web_empty(request).await;
        answer.refused(409, 24).says("is not running");
    }
    for request in ["POST reset", "GET serial-log"] {
        old.web_empty(request).await.refused(409, 80);
    }
}

#[tokio::test]
async fn the_serial_log_is_read_from_its_end_or_from_a_position() {
    let world = World::with_web(true).await;
    let read = async |query: &str| world.web_empty(&format!("GET serial-log{query}")).await;
    assert_eq!(read("").await.ok()["text"], "from 0\n");
    let part = json!({"text": "from 7\n", "epoch": 3, "offset": 7});
    assert_eq!(read("?epoch=3&offset=7").await.ok(), part);
    for query in ["?epoch=3", "?offset=7", "?epoch=3&offset=-1", "?tail=1"] {
        read(query).await.refused(400, 65);
    }
}

#[tokio::test]
async fn a_rename_can_be_resent_after_the_old_name_has_gone_to_another_vm() {
    let world = World::with_web(false).await;
    let rename = async || {
        let body = r#"{"name": "www"}"#;
        world
            .with_body("PUT", "/v1/guests/web/name", body, Some("key"))
            .await
            .ok()
    };
    let renamed = rename().await;
    assert_eq!(renamed["object"]["name"], "www");
    world.create("guests", json!({"name": "web"})).await;
    assert_eq!(rename().await["id"], renamed["id"]);
    for (name, status, code) in [("www", 409, 61), ("W W", 400, 65)] {
        let answer = world.web("PUT name", json!({"name": name})).await;
        answer.refused(status, code);
    }
}

#[tokio::test]
async fn a_protected_vm_cannot_be_deleted() {
    let world = World::with_web(false).await;
    let protect = |enabled| world.changed("PUT delete-protection", json!({"enabled": enabled}));
    assert_eq!(protect(true).await["delete_protection"], true);
    let answer = world.delete("/v1/guests/web").await;
    answer.refused(409, 24).says("--protect off");
    protect(false).await;
    world.delete("/v1/guests/web").await.ok();
}
