//! Pools, volumes, networks, placement rules.

use godwit_control_plane::state::Restore;
use serde_json::{Value, json};

use super::World;

fn pool(name: &str, kind: &str, path: &str) -> Value {
    json!({"name": name, "kind": kind, "path": path})
}

#[tokio::test]
async fn every_kind_of_resource_is_made_listed_shown_and_deleted() {
    let world = World::new();
    let rule = json!({"name": "r", "guests": {"tier": "web"}, "rule": {"anti-affinity": {"scope": "node"}}});
    for (path, request) in [
        ("pools", json!({"name": "p", "kind": "local", "path": "/p"})),
        (
            "volumes",
            json!({"name": "v", "pool": "shared", "size_bytes": 512}),
        ),
        (
            "volumes",
            json!({"name": "v", "pool": "local", "node": "a", "size_bytes": 1024}),
        ),
        ("networks", json!({"name": "n", "bridge": "br7"})),
        ("rules", rule),
        (
            "rules",
            json!({"name": "r", "guests": {"a": "b"}, "rule": {"node-affinity": {"nodes": {"zone": "a"}}}, "strength": {"preferred": {"weight": 3}}}),
        ),
    ] {
        let name = request["name"].as_str().unwrap();
        let made = world.post(&format!("/v1/{path}"), request.clone()).await;
        assert_eq!(made.status, 201, "{made:?}");
        let made = made.ok();
        let again = world.post(&format!("/v1/{path}"), request.clone()).await;
        again.refused(409, 61);
        let one = format!("/v1/{path}/{name}");
        let shown = world.get(&one).await.ok();
        assert_eq!(shown, made["object"]);
        for (field, asked) in request.as_object().unwrap() {
            let found = match &shown[field] {
                Value::Object(named) if named.contains_key("id") => &named["name"],
                other => other,
            };
            assert_eq!(found, asked, "{path} {field}");
        }
        let by_id = format!("/v1/{path}/{}", made["id"].as_str().unwrap());
        assert_eq!(world.get(&by_id).await.ok(), shown);
        let page = world.get(&format!("/v1/{path}")).await.ok();
        assert!(page["items"].as_array().unwrap().contains(&shown));
        let kind = path.strip_suffix('s').unwrap();
        let events = format!("/v1/events?object={kind}/{name}");
        let events = world.get(&events).await.ok();
        assert_eq!(events["items"][0]["event"], "created");
        assert_eq!(
            events["items"][0]["object"],
            json!({"kind": kind, "id": made["id"]})
        );
        let mut restore = Restore::new();
        for chunk in world.fake.state().snapshot().unwrap() {
            restore.push(&chunk).unwrap();
        }
        *world.fake.state() = restore.finish().unwrap();
        assert_eq!(world.get(&one).await.ok(), shown, "after a restore");
        let forget = match path {
            "volumes" => format!("{one}?keep_image=true"),
            _ => one.clone(),
        };
        world.delete(&forget).await.ok();
        world.get(&one).await.refused(404, 60);
        world.delete(&one).await.refused(404, 60);
    }
}

#[tokio::test]
async fn the_one_relative_path_of_a_pool_is_in_the_data_directories_of_nodes() {
    let world = World::new();
    for (kind, path) in [
        ("shared", "guest-volumes"),
        ("local", "volumes"),
        ("local", "guest-volumes/"),
        ("local", "./guest-volumes"),
        ("local", "../guest-volumes"),
        ("local", ""),
    ] {
        world
            .post("/v1/pools", pool("own", kind, path))
            .await
            .refused(400, 65);
    }
    let own = pool("own", "local", "guest-volumes");
    let made = world.create("pools", own).await;
    assert_eq!(made["object"]["path"], "guest-volumes");
    let second = pool("second", "local", "guest-volumes");
    world.post("/v1/pools", second).await.refused(409, 61);
    let status = world.get("/v1/cluster").await.ok();
    assert_eq!(status["data_dir"], "/var/lib/godwit");
}

#[tokio::test]
async fn what_a_new_cluster_was_given_gives_way_to_what_a_user_calls_so_until_it_is_used() {
    let world = World::new();
    let given = json!({"name": "default", "kind": "local", "path": "guest-volumes"});
    world.create("pools", given).await;
    let given = json!({"name": "default", "bridge": "godwit0"});
    world.create("networks", given.clone()).await;
    let own = json!({"name": "default", "kind": "local", "path": "/p"});
    let made = world.create("pools", own.clone()).await;
    assert_eq!(made["object"]["path"], "/p");
    world.post("/v1/pools", own).await.refused(409, 61);
    world.post("/v1/networks", given).await.refused(409, 61);
    let own = json!({"name": "default", "bridge": "br0"});
    let made = world.create("networks", own.clone()).await;
    assert_eq!(made["object"]["bridge"], "br0");
    world.post("/v1/networks", own).await.refused(409, 61);
}

#[tokio::test]
async fn a_volume_is_there_until_its_image_is_removed() {
    let world = World::new();
    let volume = json!({"name": "root", "pool": "shared", "size_bytes": 1 << 20});
    let made = world.create("volumes", volume).await;
    assert_eq!(made["object"]["deleting"], false);
    for _ in 0..2 {
        let deleted = world.delete("/v1/volumes/root").await.ok();
        assert_eq!(deleted["object"]["deleting"], true);
    }
    let guest = json!({"name": "web", "disks": [{"volume": "root"}], "start": false});
    let refused = world.post("/v1/guests", guest).await.refused(400, 65);
    refused.says("being deleted");
}

#[tokio::test]
async fn a_volume_that_its_pool_has_no_room_for_is_told_when_it_is_asked_for() {
    let world = World::new();
    let volume =
        |name: &str, size: u64| json!({"name": name, "pool": "shared", "size_bytes": size});
    let made = world.post("/v1/volumes", volume("small", 8 << 30)).await;
    assert_eq!(made.ok().get("warnings"), None);
    let made = world.post("/v1/volumes", volume("thin", 9 << 30)).await;
    let warnings = made.ok()["warnings"].to_string();
    assert!(warnings.contains("9 GiB"), "{warnings}");
    assert!(warnings.contains("8 GiB free of 64 GiB"), "{warnings}");
    let refused = world.post("/v1/volumes", volume("huge", 17 << 40)).await;
    refused.refused(400, 65).says("17 TiB").says("16 TiB");
    world.get("/v1/volumes/huge").await.refused(404, 60);
}

#[tokio::test]
async fn rules_that_contradict_each_other_are_told_with_the_second() {
    let world = World::new();
    let rule = |name: &str, kind: &str| json!({"name": name, "guests": {"app": "db"}, "rule": {kind: {"scope": "node"}}});
    let first = world
        .post("/v1/rules", rule("spread", "anti-affinity"))
        .await;
    assert_eq!(first.ok().get("warnings"), None);
    let second = world.create("rules", rule("near", "affinity")).await;
    let warnings = second["warnings"].to_string();
    assert!(
        warnings.contains("conflicts with rule spread"),
        "{warnings}"
    );
    assert_eq!(second["object"]["name"], "near", "it is made all the same");
}

#[tokio::test]
async fn what_is_used_is_not_deleted() {
    let world = World::new();
    world.volumes(&["root"]).await;
    let guest =
        json!({"name": "web", "disks": [{"volume": "root"}], "networks": [{"network": "lan"}]});
    world.create("guests", guest).await;
    for path in ["/v1/volumes/root", "/v1/pools/shared", "/v1/networks/lan"] {
        world.delete(path).await.refused(409, 66);
    }
    let volume = world.get("/v1/volumes/root").await.ok();
    assert_eq!(volume["attached"]["name"], "web");
}

#[tokio::test]
async fn what_a_resource_cannot_be_is_refused_by_the_field() {
    let world = World::new();
    let volume = |pool: &str, size: u64| json!({"name": "v", "pool": pool, "size_bytes": size});
    let on_a = json!({"name": "v", "pool": "shared", "node": "a", "size_bytes": 512});
    let long = json!({"name": "n", "bridge": "a-name-that-is-too-long"});
    let rule = |guests: Value, scope: &str| json!({"name": "r", "guests": guests, "rule": {"affinity": {"scope": scope}}});
    let mut weightless = rule(json!({"a": "b"}), "node");
    weightless["strength"] = json!({"preferred": {"weight": 0}});
    for (path, request, part) in [
        ("pools", pool("p", "local", "p"), "path"),
        ("pools", pool("P", "local", "/p"), "name"),
        ("pools", pool("p", "remote", "/p"), "kind"),
        ("volumes", volume("shared", 7), "size"),
        ("volumes", on_a, "node"),
        ("volumes", volume("local", 512), "node"),
        ("networks", long, "bridge"),
        ("rules", rule(json!({}), "node"), "guests"),
        ("rules", rule(json!({"a": "b"}), "moon"), "scope"),
        ("rules", weightless, "weight"),
    ] {
        let answer = world.post(&format!("/v1/{path}"), request).await;
        answer.refused(400, 65).says(part);
    }
    let nowhere = json!({"name": "v", "pool": "moon", "size_bytes": 512});
    world.post("/v1/volumes", nowhere).await.refused(404, 60);
}
