//! Who sees which problems.

use godwit_proto::cluster::{Command, GuestCommand, GuestReport, NotifyCommand, ObservedState};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;

use super::World;

#[tokio::test]
async fn a_member_sees_the_problems_of_its_project_without_their_causes() {
    let world = World::with_teams().await;
    let viewer = world.member("viewer").await;
    let vms: Vec<_> = world.fake.state().guests().cloned().collect();
    for vm in vms {
        for (node, epoch) in vm.ownership.runners() {
            let state =
                ObservedState::Failed(CodedError::new(ErrorCode::Disk, "cannot open /pools/x"));
            let report = GuestReport {
                guest: vm.id,
                node,
                epoch,
                state,
                generation: vm.meta.generation,
                note: None,
            };
            world
                .fake
                .apply(Command::Guest(GuestCommand::Report(report)))
                .unwrap();
        }
    }
    let request = json!({"name": "pager", "type": "ntfy", "url": "https://a.test/hunter2"});
    let created = world.post("/v1/receivers", request).await.ok();
    assert!(!created.to_string().contains("hunter2"));
    let failed = NotifyCommand::Failed(
        created["id"].as_str().unwrap().parse().unwrap(),
        "timeout".into(),
    );
    world.fake.apply(Command::Notify(failed)).unwrap();

    for (caller, sees_all) in [(&world, true), (&viewer, false)] {
        let listed = caller.get("/v1/problems").await.ok()["items"].clone();
        assert_eq!(listed, caller.get("/v1/cluster").await.ok()["problems"]);
        let text = listed.to_string();
        assert!(text.contains("red/web"), "{text}");
        for hidden in ["hidden-web", "/pools/x", "pager"] {
            assert_eq!(text.contains(hidden), sees_all, "{hidden}: {text}");
        }
    }
}
