//! VMs with a standby. The tests issue the commands of the controller and the nodes themselves.

use axum::body::Body;
use axum::http::Request;
use godwit_proto::api::FEATURE_LEVEL;
use godwit_proto::cluster::{
    Command, GuestCommand, GuestControl, ObservedState, StandbyChange, StandbyCommand,
};
use serde_json::{Value, json};

use super::World;
use super::fake::node_id;

const POLICY: &str = "/v1/guests/db/policy";

fn new_vm() -> Value {
    json!({"name": "db", "node": "a", "failover": {"restart": {}}, "standby": true})
}

async fn standby(world: &World) -> Value {
    let request = Request::get("/v1/guests/db").header(FEATURE_LEVEL, "4");
    world.send(request.body(Body::empty()).unwrap()).await.ok()["standby"].take()
}

#[tokio::test]
async fn the_vm_and_the_metrics_follow_a_standby_to_its_takeover() {
    let world = World::current();
    world.create("guests", new_vm()).await;
    world.fake.report("db", ObservedState::Running);
    let guest = world.fake.state().guest_named("db").unwrap().clone();
    for (node, change, state, takeovers) in [
        (1, StandbyChange::Assign, "seeding", 0),
        (1, StandbyChange::Ready("token".into()), "seeding", 0),
        (0, StandbyChange::Arm, "armed", 0),
        (1, StandbyChange::TakeOver(7), "unprotected", 1),
    ] {
        let command = StandbyCommand {
            epoch: guest.ownership.highest.next(),
            node: node_id(node),
            change,
        };
        let control = GuestCommand::Control {
            guest: guest.id,
            control: Box::new(GuestControl::Standby(Box::new(command))),
            expected: None,
        };
        world.fake.apply(Command::Guest(control)).unwrap();
        assert_eq!(standby(&world).await["takeovers"], 0);
        world.fake.report("db", ObservedState::Running);
        let shown = standby(&world).await;
        assert_eq!(shown["state"], state);
        assert_eq!(shown["takeovers"], takeovers);
        assert_eq!(shown["node"]["name"] == "b", takeovers == 0);
        assert_eq!(shown["reason"].is_string(), takeovers == 1);
        assert_eq!(
            world.get("/v1/nodes/b").await.ok()["used_memory_bytes"],
            512 << 20
        );
        for (node, text) in [
            ("a", "have no standbys after"),
            ("b", "standbys of these VMs are dropped"),
        ] {
            let plan = world.get(&format!("/v1/nodes/{node}/drain")).await.ok();
            assert_eq!(
                plan["warnings"].to_string().contains(text),
                takeovers == 0,
                "{plan}"
            );
        }
        let metrics = world.get("/metrics").await.ok();
        for (name, value) in [
            ("armed", u8::from(state == "armed")),
            ("takeovers_total", takeovers),
        ] {
            let line = format!("godwit_guest_standby_{name}{{guest=\"db\"}} {value}");
            assert!(metrics.as_str().unwrap().contains(&line), "{line}");
        }
    }
    let for_old_clients = world.get("/v1/guests/db").await.ok();
    assert!(!for_old_clients.to_string().contains("\"standby\""));
    let definition = crate::definition(&world.fake.state(), &guest, &guest.template);
    assert!(definition.standby && !definition.guest.standby);
}

#[tokio::test]
async fn a_standby_stays_until_it_or_failover_is_turned_off() {
    let world = World::current();
    world.create("guests", json!({"name": "db"})).await;
    for (path, request, is_on) in [
        (
            POLICY,
            json!({"failover": {"restart": {}}, "standby": true}),
            true,
        ),
        ("/v1/guests/db/tuning", json!({"pinned": true}), true),
        (POLICY, json!({"labels": {"a": "b"}}), true),
        (
            POLICY,
            json!({"failover": {"restart": {"priority": 2}}}),
            true,
        ),
        (POLICY, json!({"standby": false}), false),
        (POLICY, json!({"standby": true}), true),
        (POLICY, json!({"failover": "never"}), false),
        (POLICY, json!({"failover": {"restart": {}}}), false),
    ] {
        world.put(path, request.clone()).await.ok();
        assert_eq!(standby(&world).await.is_object(), is_on, "{request}");
    }
    let read = world.get("/v1/guests/db").await.ok();
    assert_eq!(read["tuning"], json!({"pinned": true}));
    let set = |is_on: bool| json!({"standby": is_on, "revision": read["revision"]});
    for _ in 0..2 {
        world
            .with_body("PUT", POLICY, &set(true).to_string(), Some("key"))
            .await
            .ok();
    }
    assert_eq!(world.put(POLICY, set(false)).await.status, 409);
    assert!(standby(&world).await.is_object());
}

#[tokio::test]
async fn a_rejected_standby_changes_nothing() {
    let world = World::current();
    world.volumes(&["v", "w"]).await;
    let vm = json!({"name": "db", "disks": [{"volume": "v"}]});
    world.create("guests", vm).await;
    let before = world.get("/v1/guests").await.ok()["items"].take();
    for (failover, reason) in [
        (json!("never"), "requires failover"),
        (json!({"restart": {}}), "shared"),
    ] {
        let new = json!({"name": "new", "disks": [{"volume": "w"}], "failover": failover, "standby": true});
        let policy = json!({"failover": failover, "standby": true});
        for answer in [
            world.post("/v1/guests", new).await,
            world.put(POLICY, policy).await,
        ] {
            assert!(answer.status.is_client_error(), "{}", answer.body);
            answer.says(reason);
        }
    }
    assert_eq!(world.get("/v1/guests").await.ok()["items"], before);
}

#[tokio::test]
async fn a_member_who_enables_a_standby_learns_which_connections_are_lost() {
    let world = World::with_teams().await.member("operator").await;
    let vm = json!({"name": "red/new", "start": false, "networks": [{"network": "nat"}], "failover": {"restart": {}}});
    let made = world.create("guests", vm).await;
    let path = format!("/v1/guests/{}/policy", made["id"].as_str().unwrap());
    for is_on in [true, false] {
        let changed = world.put(&path, json!({"standby": is_on})).await.ok();
        assert_eq!(
            changed["warnings"].to_string().contains("published ports"),
            is_on
        );
    }
}
