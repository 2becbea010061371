//! What the API writes to the audit log, and who reads it.

use std::time::Duration;

use axum::extract::Request;
use godwit_peers::identity::ApiToken;
use godwit_proto::api::AuditOutcome::{Denied, Failed, Interrupted, Succeeded};
use godwit_proto::api::AuditRecord;
use serde_json::json;
use tokio::time::timeout;

use super::World;
use super::images::{End, parts};

/// Removes and returns the records so far.
fn take(world: &World) -> Vec<AuditRecord> {
    std::mem::take(&mut *world.fake.audited.lock().unwrap())
}

#[tokio::test]
async fn changes_and_denials_are_audited_and_allowed_reads_are_not() {
    let world = World::with_teams().await;
    let operator = world.member("operator").await;
    take(&world);
    operator.get("/v1/guests").await.ok();
    operator
        .get("/v1/guests/web/console")
        .await
        .refused(426, 65);
    let request = json!({"name": "new", "start": false});
    let created = operator.create("guests", request.clone()).await;
    operator.post("/v1/guests", request).await.refused(409, 61);
    operator.get("/metrics").await.refused(403, 82);
    let records = take(&world);
    let found: Vec<_> = records
        .iter()
        .map(|one| (&*one.method, &*one.path, one.outcome, one.code))
        .collect();
    let expected = [
        ("POST", "/v1/guests", Succeeded, None),
        ("POST", "/v1/guests", Failed, Some(61)),
        ("GET", "/metrics", Denied, Some(82)),
    ];
    assert_eq!(found, expected);
    for record in &records {
        assert_eq!(record.actor, "identity red/operator");
        assert_eq!(record.project.as_deref(), Some("red"));
    }
    assert_eq!(records[0].object.as_deref(), Some("red/new"));
    assert_eq!(records[0].revision, created["revision"].as_u64());
    assert_eq!(records[1].revision, None);

    world.revoke("red/operator").await;
    operator.get("/v1/guests").await.refused(401, 81);
    let last = take(&world).pop().unwrap();
    assert_eq!((last.outcome, last.code), (Denied, Some(81)));
    assert_eq!(last.actor, "identity red/operator");
}

#[tokio::test]
async fn a_change_is_audited_even_if_its_client_disconnects() {
    let world = World::new();
    let stalled = parts(&[], End::Never);
    let request = Request::post("/v1/guests").body(stalled).unwrap();
    let sent = timeout(Duration::from_millis(20), world.send(request)).await;
    assert!(sent.is_err());
    let outcomes: Vec<_> = take(&world).iter().map(|one| one.outcome).collect();
    assert_eq!(outcomes, [Interrupted]);
}

#[tokio::test]
async fn the_audit_log_has_no_body_query_or_credential() {
    let world = World::new();
    let token = world.token("ci", json!([{"role": "admin"}])).await;
    let admin = world.with_token(&token);
    let seed = json!({"name": "seed", "pool": "shared", "seed": {"user_data": "secret"}});
    admin.post("/v1/volumes", seed).await;
    admin.post("/v1/volumes?secret", json!({})).await;
    world.with_token(&token[..90]).get("/v1/guests").await;
    let page = admin.get("/v1/audit").await.ok();
    assert_eq!(page["items"].as_array().unwrap().len(), 4);
    let text = page.to_string();
    assert!(!text.contains("secret") && !text.contains(ApiToken::PREFIX));
}

#[tokio::test]
async fn the_administrator_of_a_project_reads_only_its_audit_records() {
    let world = World::with_teams().await;
    let admin = world.member("admin").await;
    let page = admin.get("/v1/audit").await.ok();
    let items = page["items"].as_array().unwrap();
    assert!(items.iter().all(|one| one["project"] == "red"), "{page}");
    // Also what the cluster's administrator has done there.
    assert!(items.iter().any(|one| one["object"] == "red/web"), "{page}");
    admin.get("/v1/audit?project=blue").await.refused(403, 82);
    let denied = world.get("/v1/audit?outcome=denied").await.ok();
    assert_eq!(denied["items"].as_array().unwrap().len(), 1);
    world.get("/v1/audit?limit=0").await.refused(400, 65);
}
