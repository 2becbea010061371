//! Guests: create, place, start, stop and delete.

use std::sync::atomic::Ordering;

use godwit_proto::cluster::{Command, NodeCommand, ObservedState};
use serde_json::{Value, json};

use super::World;
use super::fake::node_id;

#[tokio::test]
async fn a_guest_is_made_and_started_where_the_scheduler_wants_it() {
    let world = World::new();
    let made = world.post("/v1/guests", json!({"name": "web"})).await;
    assert_eq!(made.status, 201);
    let made = made.ok();
    let guest = &made["object"];
    assert_eq!(made["id"], guest["id"]);
    assert_eq!(guest["state"], "starting");
    assert_eq!(guest["intent"], "running");
    assert_eq!(guest["node"]["name"], "a");
    // Both nodes are equally empty, so the second guest is placed on the other one.
    let other = world.create("guests", json!({"name": "db"})).await;
    assert_eq!(other["object"]["node"]["name"], "b");
    for name in ["web", made["id"].as_str().unwrap()] {
        let shown = world.get(&format!("/v1/guests/{name}")).await.ok();
        assert_eq!(shown["name"], "web");
        assert!(shown.get("stale").is_none());
    }
}

#[tokio::test]
async fn a_guest_has_all_that_was_asked_for() {
    let world = World::new();
    let volume = json!({"name": "root", "pool": "shared", "size_bytes": 1 << 30});
    world.create("volumes", volume).await;
    let request = json!({
        "name": "full",
        "labels": {"tier": "web"},
        "vcpus": 2,
        "memory_bytes": 1 << 30,
        "huge_pages": "transparent",
        "cpu": "x86-64-v2",
        "boot": {"kernel": "/boot/vmlinuz", "cmdline": "quiet"},
        "disks": [{"volume": "root", "read_only": true}],
        "networks": [{"network": "lan", "mac": "52:54:00:12:34:56"}, {"network": "lan", "id": "dmz"}],
        "rng": false,
        "node_selector": {"zone": "b"},
        "failover": {"restart": {"priority": 9}},
        "start": false,
    });
    let guest = world.create("guests", request.clone()).await["object"].clone();
    for field in [
        "labels",
        "vcpus",
        "memory_bytes",
        "huge_pages",
        "cpu",
        "boot",
        "rng",
        "node_selector",
        "failover",
    ] {
        assert_eq!(guest[field], request[field], "{field}");
    }
    assert_eq!(guest["disks"][0]["id"], "disk0");
    assert_eq!(guest["disks"][0]["volume"]["name"], "root");
    assert_eq!(guest["networks"][0]["mac"], "52:54:00:12:34:56");
    assert_eq!(guest["networks"][1]["id"], "dmz");
    let generated = guest["networks"][1]["mac"].as_str().unwrap();
    assert!(generated.starts_with("52:"), "{generated}");
    assert_eq!(guest["intent"], "stopped");
    let started = world.post("/v1/guests/full/start", json!({})).await.ok();
    assert_eq!(started["object"]["node"]["name"], "b");
}

#[tokio::test]
async fn a_guest_is_stopped_and_deleted() {
    let world = World::new();
    world.create("guests", json!({"name": "web"})).await;
    world.fake.report("web", ObservedState::Running);
    world.delete("/v1/guests/web").await.refused(409, 24);
    let stopping = world.post("/v1/guests/web/stop", json!({})).await;
    // A request without a document must not have an empty one either.
    stopping.refused(400, 65);
    let stopping = world.post_empty("/v1/guests/web/stop").await.ok();
    assert_eq!(stopping["object"]["intent"], "stopped");
    assert_eq!(stopping["object"]["state"], "running");
    world.fake.report("web", ObservedState::Stopped);
    let deleted = world.delete("/v1/guests/web").await.ok();
    assert!(deleted.get("object").is_none());
    world.get("/v1/guests/web").await.refused(404, 60);
    world.delete("/v1/guests/web").await.refused(404, 60);
}

#[tokio::test]
async fn a_stopped_guest_gets_another_size_and_keeps_the_rest() {
    let world = World::new();
    let request = json!({"name": "web", "vcpus": 2, "start": false, "labels": {"a": "b"}});
    let before = world.create("guests", request).await["object"].clone();
    let size = |request| world.set("web", "size", request);
    let larger = json!({"memory_bytes": 3_u64 << 30, "revision": before["revision"]});
    let after = size(larger.clone()).await.ok()["object"].clone();
    assert_eq!(after["memory_bytes"], 3_u64 << 30);
    for kept in ["vcpus", "labels", "cpu"] {
        assert_eq!(after[kept], before[kept], "{kept}");
    }
    size(larger).await.refused(409, 62);
    size(json!({"vcpus": 0})).await.refused(400, 65);
    world.post_empty("/v1/guests/web/start").await.ok();
    size(json!({"vcpus": 1})).await.refused(409, 24);
}

#[tokio::test]
async fn a_guest_is_ended_at_once_also_while_it_is_being_stopped() {
    let world = World::new();
    let force = || world.post_empty("/v1/guests/web/stop?force=true");
    force().await.refused(404, 60);
    for is_stopping in [false, true] {
        world.delete("/v1/guests/web").await;
        world.create("guests", json!({"name": "web"})).await;
        world.fake.report("web", ObservedState::Running);
        if is_stopping {
            world.post_empty("/v1/guests/web/stop").await.ok();
        }
        let ended = force().await.ok();
        assert_eq!(ended["object"]["state"], "stopped");
        force().await.refused(409, 24);
    }
}

#[tokio::test]
async fn a_guest_that_fits_nowhere_is_not_made_and_every_node_says_why() {
    let world = World::new();
    let cordon = NodeCommand::Cordon {
        node: node_id(0),
        reason: "broken fan".into(),
        use_reserve: false,
    };
    world.fake.apply(Command::Node(cordon)).unwrap();
    let request = json!({"name": "big", "memory_bytes": 16_u64 << 30});
    let answer = world.post("/v1/guests", request.clone()).await;
    let refused = answer.refused(422, 63);
    for part in ["a: ", "broken fan", "b: ", "16384 MiB", "8192 MiB"] {
        refused.says(part);
    }
    assert!(refused.body["fix"].is_string(), "{refused:?}");
    world.get("/v1/guests/big").await.refused(404, 60);
    // A stopped guest can be created; then only its start is refused.
    let mut stopped = request;
    stopped["start"] = false.into();
    world.create("guests", stopped).await;
    world.act("big", "start", json!({})).await.refused(422, 63);
}

#[tokio::test]
async fn a_node_that_is_named_is_taken_or_says_why_not() {
    let world = World::new();
    let on_b = json!({"name": "web", "node": "b"});
    let made = world.create("guests", on_b).await;
    assert_eq!(made["object"]["node"]["name"], "b");
    let stopped = json!({"name": "db", "start": false, "memory_bytes": 8_u64 << 30});
    world.create("guests", stopped).await;
    let before = world.fake.proposed.load(Ordering::SeqCst);
    let start_on = |node| world.act("db", "start", json!({"node": node}));
    let refused = start_on("b").await.refused(422, 63);
    refused.says("node b cannot run VM db");
    assert_eq!(world.fake.proposed.load(Ordering::SeqCst), before + 1);
    start_on("c").await.refused(404, 60);
    let contradiction = json!({"name": "x", "start": false, "node": "b"});
    world
        .post("/v1/guests", contradiction)
        .await
        .refused(400, 65);
}

#[tokio::test]
async fn of_two_starts_at_once_one_wins() {
    let world = World::new();
    world.stopped("web").await;
    for _ in 0..50 {
        let [one, other] = [(), ()].map(|()| {
            let world = world.clone();
            tokio::spawn(async move { world.post("/v1/guests/web/start", json!({})).await })
        });
        let (one, other) = (one.await.unwrap(), other.await.unwrap());
        let won = [&one, &other].into_iter().filter(|a| a.status.is_success());
        assert_eq!(won.count(), 1, "{one:?} {other:?}");
        let lost = [one, other].into_iter().find(|a| !a.status.is_success());
        lost.unwrap().refused(409, 24).says("already started");
        world.fake.report("web", ObservedState::Stopped);
    }
}

#[tokio::test]
async fn guests_that_are_started_at_once_are_spread() {
    let world = World::new();
    let starts = Vec::from_iter((0..4).map(|n| {
        let world = world.clone();
        let guest = json!({"name": format!("web-{n}")});
        tokio::spawn(async move { world.create("guests", guest).await })
    }));
    let mut nodes = Vec::new();
    for start in starts {
        nodes.push(start.await.unwrap()["object"]["node"]["name"].clone());
    }
    let on_a = nodes.iter().filter(|node| **node == "a").count();
    assert_eq!(on_a, 2, "{nodes:?}");
}

#[tokio::test]
async fn a_decision_that_is_overtaken_is_made_anew_a_few_times() {
    let world = World::new();
    world.stopped("web").await;
    world.fake.overtaken.store(3, Ordering::SeqCst);
    let started = world.post("/v1/guests/web/start", json!({})).await.ok();
    assert_eq!(started["object"]["state"], "starting");
    world.fake.report("web", ObservedState::Running);
    world.fake.overtaken.store(1000, Ordering::SeqCst);
    let stopped = world.post_empty("/v1/guests/web/stop").await;
    stopped.refused(409, 62);
    assert!(world.fake.overtaken.load(Ordering::SeqCst) > 900);
}

#[tokio::test]
async fn a_request_that_is_sent_twice_with_a_key_is_done_once() {
    let world = World::new();
    let request = json!({"name": "web"});
    let long = "k".repeat(256);
    let create = |body: &Value, key| world.post_with_key("/v1/guests", body.clone(), Some(key));
    let first = create(&request, "k1").await;
    let again = create(&request, "k1").await;
    assert_eq!((first.status.as_u16(), again.status.as_u16()), (201, 201));
    assert_eq!(first.body["id"], again.body["id"]);
    assert_eq!(first.body["revision"], again.body["revision"]);
    assert_eq!(world.fake.state().guests().len(), 1);
    let refused = world.post("/v1/guests", request.clone()).await;
    refused.refused(409, 61);
    let other = json!({"name": "other"});
    create(&other, "k1").await.refused(422, 70);
    let elsewhere = world
        .post_with_key("/v1/guests/web/start", json!({}), Some("k1"))
        .await;
    elsewhere.refused(422, 70);
    for key in ["", long.as_str()] {
        create(&request, key).await.refused(400, 65);
    }
}

#[tokio::test]
async fn a_request_that_is_sent_twice_at_once_with_a_key_is_done_once() {
    let world = World::new();
    for number in 0..30 {
        let [one, other] = [(), ()].map(|()| {
            let world = world.clone();
            let request = json!({"name": format!("g{number}"), "memory_bytes": 1 << 24});
            let key = format!("key {number}");
            tokio::spawn(
                async move { world.post_with_key("/v1/guests", request, Some(&key)).await },
            )
        });
        let (one, other) = (one.await.unwrap().ok(), other.await.unwrap().ok());
        assert_eq!(one["id"], other["id"]);
    }
    assert_eq!(world.fake.state().guests().len(), 30);
}

#[tokio::test]
async fn a_start_that_fails_after_the_guest_was_made_is_finished_by_asking_again() {
    let world = World::new();
    let create = || world.post_with_key("/v1/guests", json!({"name": "web"}), Some("k"));
    world.fake.overtaken.store(1000, Ordering::SeqCst);
    let refused = create().await.refused(409, 62);
    refused.says("VM web was created but not started");
    world.fake.overtaken.store(0, Ordering::SeqCst);
    let made = create().await.ok();
    assert_eq!(made["object"]["state"], "starting");
}

#[tokio::test]
async fn where_a_guest_would_go_is_explained() {
    let world = World::new();
    let request = json!({"name": "web", "node_selector": {"zone": "b"}});
    let explained = world.post("/v1/guests/explain", request.clone()).await.ok();
    assert_eq!(explained["chosen"]["name"], "b");
    assert_eq!(explained["nodes"][0]["verdict"], "rejected");
    assert_eq!(
        explained["nodes"][0]["reasons"],
        json!(["label zone is a, not b"])
    );
    assert_eq!(explained["nodes"][1]["verdict"], "chosen");
    assert_eq!(world.fake.state().guests().len(), 0);
    world.create("guests", request).await;
    // The guest runs on b, so the explanation is about where it could move.
    let explained = world.get("/v1/guests/web/explain").await.ok();
    assert!(explained["chosen"].is_null());
    assert_eq!(
        explained["nodes"][1]["reasons"],
        json!(["the VM is already on this node"])
    );
    world
        .get("/v1/guests/nobody/explain")
        .await
        .refused(404, 60);
}

#[tokio::test]
async fn a_guest_that_gets_no_kvm_is_told_why() {
    let world = World::new();
    world.fake.lose_kvm(1, "b");
    let node = world.get("/v1/nodes/b").await.ok();
    assert_eq!(node["processor"], "software");
    let request = json!({"name": "web", "node_selector": {"zone": "b"}});
    let explained = world.post("/v1/guests/explain", request.clone()).await.ok();
    assert_eq!(
        explained["nodes"][1]["reasons"],
        json!([
            "the only eligible node",
            "it has no KVM, but the VM does not fit or has failed on every KVM node"
        ])
    );
    world.create("guests", request).await;
    let guest = world.get("/v1/guests/web").await.ok();
    assert_eq!(guest["processor"], "software");
}

#[tokio::test]
async fn guests_are_listed_in_parts_by_node_and_by_label() {
    let world = World::new();
    for number in 0..5 {
        let tier = if number % 2 == 0 { "web" } else { "db" };
        let request = json!({"name": format!("g{number}"), "labels": {"tier": tier}, "memory_bytes": 1 << 24});
        world.create("guests", request).await;
    }
    let (mut names, mut after) = (Vec::new(), String::new());
    for _ in 0..3 {
        let page = world.get(&format!("/v1/guests?limit=2{after}")).await.ok();
        for guest in page["items"].as_array().unwrap() {
            names.push(guest["name"].as_str().unwrap().to_owned());
        }
        match page["next"].as_str() {
            Some(next) => after = format!("&after={next}"),
            None => break,
        }
    }
    names.sort();
    assert_eq!(names, ["g0", "g1", "g2", "g3", "g4"]);
    let list = async |query: &str| world.get(&format!("/v1/guests?{query}")).await;
    let count = async |query: &str| list(query).await.ok()["items"].as_array().unwrap().len();
    assert_eq!(count("label=tier=web").await, 3);
    assert_eq!(count("label=tier=web,zone=a").await, 0);
    assert_eq!(count("label=tier=db,tier=web").await, 0);
    assert_eq!(count("node=a").await + count("node=b").await, 5);
    for bad in [
        "limit=0",
        "limit=1001",
        "limit=x",
        "after=x",
        "label=tier",
        "colour=red",
    ] {
        list(bad).await.refused(400, 65);
    }
    list("node=nobody").await.refused(404, 60);
}

#[tokio::test]
async fn of_two_guests_with_one_address_the_later_is_told_of_the_other() {
    let world = World::new();
    let guest = |name: &str| {
        let card = json!({"network": "lan", "mac": "52:54:00:aa:bb:cc"});
        json!({"name": name, "networks": [card], "start": false})
    };
    let (one, two) = tokio::join!(
        world.post("/v1/guests", guest("one")),
        world.post("/v1/guests", guest("two")),
    );
    let told = [(one.ok(), "two"), (two.ok(), "one")];
    let warned = told.iter().filter(|(made, other)| {
        let warnings = made["warnings"].to_string();
        warnings.contains(&format!("VM {other}")) && warnings.contains("52:54:00:aa:bb:cc")
    });
    assert!(warned.count() > 0, "{told:?}");
    let started = world.post("/v1/guests/one/start", json!({})).await.ok();
    assert!(started["warnings"].to_string().contains("VM two"));
    let stopped = world.post_empty("/v1/guests/one/stop").await;
    assert!(stopped.body.get("warnings").is_none());
}

#[tokio::test]
async fn an_address_that_no_card_can_have_is_refused_with_the_reason() {
    let world = World::new();
    for (mac, reason) in [
        ("01:00:5e:00:00:01", "multicast"),
        ("ff:ff:ff:ff:ff:ff", "multicast"),
        ("00:00:00:00:00:00", "all zeros"),
    ] {
        let guest = json!({"name": "web", "networks": [{"network": "lan", "mac": mac}]});
        let refused = world.post("/v1/guests", guest).await.refused(400, 65);
        refused.says(reason);
    }
}

#[tokio::test]
async fn a_guest_that_no_cluster_would_create_is_not_explained_either() {
    let world = World::new();
    for wrong in [
        json!({"name": "Web 1"}),
        json!({"name": "web", "vcpus": 0}),
        json!({"name": "web", "labels": {"": "x"}}),
    ] {
        for path in ["/v1/guests/explain", "/v1/guests"] {
            let answer = world.post(path, wrong.clone()).await;
            assert_eq!(answer.status, 400, "{path} {wrong}: {answer:?}");
        }
    }
}
