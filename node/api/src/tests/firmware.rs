//! Guests with firmware, and their CDs.

use godwit_proto::cluster::{Command, NodeCommand};
use godwit_proto::firmware::Firmware;
use serde_json::{Value, json};

use super::World;
use super::fake::node_id;

/// A world where node `b` has firmware, with a volume for each name.
pub(super) async fn world(volumes: &[&str]) -> World {
    let world = World::new();
    let label = NodeCommand::SetLabels {
        node: node_id(1),
        labels: [Firmware::NODE_LABEL].into_iter().collect(),
        expected: None,
    };
    world.fake.apply(Command::Node(label)).unwrap();
    world.volumes(volumes).await;
    world
}

fn disks(guest: &Value) -> Vec<(&str, bool, bool)> {
    let disks = guest["disks"].as_array().unwrap().iter();
    let shown = disks.map(|disk| {
        let flag = |name: &str| disk[name].as_bool().unwrap();
        (
            disk["id"].as_str().unwrap(),
            flag("read_only"),
            flag("cdrom"),
        )
    });
    shown.collect()
}

#[tokio::test]
async fn a_guest_with_firmware_runs_where_there_is_some_and_its_cd_can_be_ejected() {
    let world = world(&["root", "setup"]).await;
    let request = json!({
        "name": "web", "firmware": "auto",
        "disks": [{"volume": "root"}, {"volume": "setup", "cdrom": true}],
    });
    let made = world.create("guests", request).await["object"].clone();
    assert_eq!(made["node"]["name"], "b");
    assert_eq!(made["firmware"], "auto");
    assert_eq!(made["boot"], json!({}));
    let with_cd = [("disk0", false, false), ("cdrom1", true, true)];
    assert_eq!(disks(&made), with_cd);

    let eject = || world.post_empty("/v1/guests/web/eject");
    eject().await.refused(409, 24);
    let force = "/v1/guests/web/stop?force=true";
    world.post_empty(force).await.ok();
    let ejected = eject().await.ok();
    assert_eq!(disks(&ejected["object"]), with_cd[..1]);
    let volume = world.get("/v1/volumes/setup").await.ok();
    assert!(volume.get("attached").is_none(), "{volume}");
    eject().await.refused(409, 24).says("has no CD");
}

#[tokio::test]
async fn what_firmware_cannot_start_is_refused() {
    let world = world(&["root"]).await;
    for (request, part) in [
        (json!({"boot": {"cmdline": "quiet"}}), "mutually exclusive"),
        (json!({"memory_bytes": 64 << 20}), "at least 128"),
        (
            json!({"memory_bytes": (128 << 20) + 4096}),
            "multiple of 1 MiB",
        ),
        (
            json!({"firmware": "OVMF.fd"}),
            "firmware must be an absolute path",
        ),
        (
            json!({"disks": [{"volume": "root", "cdrom": true, "id": "root"}]}),
            "must be cdrom followed by a number",
        ),
    ] {
        let mut guest = json!({"name": "web", "firmware": "auto"});
        let fields = request.as_object().unwrap().clone();
        guest.as_object_mut().unwrap().extend(fields);
        let refused = world.post("/v1/guests", guest).await.refused(400, 65);
        refused.says(part);
    }
    // No node can have both.
    let nowhere = json!({"name": "web", "firmware": "auto", "node_selector": {"zone": "a"}});
    let refused = world.post("/v1/guests", nowhere).await.refused(422, 63);
    refused.says("a: it has no UEFI firmware installed");
}
