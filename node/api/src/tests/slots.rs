//! Hardware that depends on the feature level: PCI slots, queues and huge pages.

use godwit_proto::cluster::FeatureLevel;
use serde_json::{Value, json};

use super::World;

/// A cluster with the volumes `root`, `setup` and `vars`.
async fn world(level: FeatureLevel) -> World {
    let world = World::at_level(level);
    world.volumes(&["root", "setup", "vars"]).await;
    world
}

fn request() -> Value {
    json!({
        "name": "web", "firmware": "auto", "start": false,
        "disks": [
            {"volume": "root"},
            {"volume": "setup", "cdrom": true},
            {"volume": "vars", "id": "uefi-variables"},
        ],
        "networks": [{"network": "lan"}],
    })
}

/// The slots of the disks, then of the NICs.
async fn slots(world: &World) -> Value {
    let vm = world.get("/v1/guests/web").await.ok();
    let devices = ["disks", "networks"].map(|list| vm[list].as_array().unwrap());
    let devices = devices.into_iter().flatten();
    devices.map(|device| device["slot"].clone()).collect()
}

#[tokio::test]
async fn ejecting_a_cdrom_keeps_the_other_slots_if_the_feature_level_allows_it() {
    for (level, nic) in [(FeatureLevel::COMMITTED, 3), (FeatureLevel::INITIAL, 2)] {
        let world = world(level).await;
        world.create("guests", request()).await;
        assert_eq!(slots(&world).await, json!([1, 2, null, 3]));
        let eject = "/v1/guests/web/eject";
        world.post_empty(eject).await.ok();
        assert_eq!(slots(&world).await, json!([1, null, nic]));
    }
}

#[tokio::test]
async fn a_new_vm_gets_the_requested_slots_or_is_rejected() {
    let world = world(FeatureLevel::COMMITTED).await;
    let mut good = request();
    good["networks"][0]["slot"] = 1.into();
    good["disks"][1]["slot"] = 30.into();
    for (disk, slot, problem) in [
        (0, 0, "use 1 to 30"),
        (0, 31, "use 1 to 30"),
        (0, 1, "both use PCI slot 1"),
        (2, 9, "cannot have a slot"),
    ] {
        let mut bad = good.clone();
        bad["disks"][disk]["slot"] = slot.into();
        let rejected = world.post("/v1/guests", bad).await.refused(400, 65);
        rejected.says(problem);
    }
    world.create("guests", good).await;
    assert_eq!(slots(&world).await, json!([2, 30, null, 1]));
}

#[tokio::test]
async fn queues_follow_the_vcpus_from_feature_level_3_unless_they_are_set() {
    for (level, requested, created, resized) in [
        (FeatureLevel::INITIAL, None, None, None),
        (FeatureLevel::COMMITTED, None, Some(2), Some(8)),
        (FeatureLevel::COMMITTED, Some(1), None, None),
        (FeatureLevel::COMMITTED, Some(16), Some(16), Some(16)),
    ] {
        let world = world(level).await;
        let queues = async || world.get("/v1/guests/web").await.ok()["queues"].as_u64();
        let resize = |body| world.set("web", "size", body);
        let new = json!({"name": "web", "start": false, "vcpus": 2, "queues": requested});
        world.create("guests", new).await;
        assert_eq!(queues().await, created);
        resize(json!({"vcpus": 12})).await.ok();
        assert_eq!(queues().await, resized);
        if level >= FeatureLevel::COMMITTED {
            resize(json!({"queues": 17})).await.refused(400, 65);
            resize(json!({"queues": 0})).await.ok();
            assert_eq!(queues().await, Some(8));
        }
    }
}

#[tokio::test]
async fn huge_pages_are_the_default_only_when_no_older_daemon_can_run_the_vm() {
    for (level, kind) in [
        (FeatureLevel::INITIAL, "none"),
        (FeatureLevel::COMMITTED, "transparent"),
    ] {
        let world = world(level).await;
        world.stopped("web").await;
        assert_eq!(world.get("/v1/guests/web").await.ok()["huge_pages"], kind);
    }
}
