//! API tokens: when they are accepted, and what ends with them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use godwit_peers::identity::ApiToken;
use godwit_proto::api::AuditOutcome::{Closed, Succeeded};
use godwit_proto::cluster::{AccessCommand, Command, Credential, Grant};
use godwit_proto::id::IdentityId;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::timeout;

use super::super::UnixSocket;
use super::super::serve::serve_within;
use super::watching::Watching;
use super::{World, few};

/// Longer than any step of these tests takes.
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn a_token_is_shown_once_and_has_only_its_roles_on_the_socket_too() {
    let world = World::new();
    let request = json!({"name": "ci", "credential": "token", "roles": [{"role": "admin"}]});
    let create = || world.post_with_key("/v1/identities", request.clone(), Some("key"));
    let (first, again) = (create().await.ok(), create().await.ok());
    let token = first["object"]["token"].as_str().unwrap();
    assert_eq!(again["id"], first["id"]);
    let listed = world.get("/v1/identities").await.ok();
    let stored = world.fake.state().snapshot().unwrap().concat();
    let stored = String::from_utf8_lossy(&stored).into_owned();
    for text in [again.to_string(), listed.to_string(), stored] {
        assert!(!text.contains(ApiToken::PREFIX));
    }
    let ci = world.with_token(token);
    let caller = ci.get("/v1/whoami").await.ok();
    assert_eq!(caller["name"], "identity ci");
    assert_eq!(caller["expires"], first["object"]["expires"]);
    ci.get("/v1/cluster/state").await.refused(403, 78);
    ci.create("guests", json!({"name": "web"})).await;
    assert_eq!(world.last_actor(), "identity ci");
    let roles = json!({"roles": [{"role": "viewer"}]});
    world.put("/v1/identities/ci/roles", roles).await.ok();
    let denied = ci.post("/v1/guests", json!({"name": "db"})).await;
    denied.refused(403, 82);
}

#[tokio::test]
async fn an_expired_revoked_foreign_or_malformed_token_is_rejected_with_the_reason() {
    let world = World::new();
    let expired = ApiToken::generate([0; 32]).unwrap();
    // The fake cluster's clock is still in 1970.
    let create = AccessCommand::CreateIdentity {
        id: IdentityId::from_bytes([1; 16]),
        name: "old".into(),
        credential: Credential::Token(expired.digest()),
        grants: vec![Grant::CLUSTER_ADMIN],
        valid_s: 60,
    };
    world.fake.apply(Command::Access(create)).unwrap();
    let revoked = world.token("gone", json!([{"role": "admin"}])).await;
    world.revoke("gone").await;
    let foreign = World::new().token("ci", json!([{"role": "admin"}])).await;
    for (token, reason) in [
        (expired.to_text().as_str(), "has expired"),
        (revoked.as_str(), "was revoked"),
        (foreign.as_str(), "is unknown"),
        (&foreign[..60], "not a valid API token"),
        (ApiToken::PREFIX, "not a valid API token"),
    ] {
        let answer = world.with_token(token).get("/v1/guests").await;
        let answer = answer.refused(401, 81);
        answer.says(reason);
        assert!(!answer.error().contains(ApiToken::PREFIX), "{answer:?}");
        assert_eq!(answer.headers["www-authenticate"], "Bearer");
    }
    let old = world.get("/v1/identities/old").await.ok();
    assert_eq!(old["state"], "expired");
    world.delete("/v1/identities/gone").await.ok();
    let deleted = world.with_token(&revoked).get("/v1/guests").await;
    deleted.refused(401, 81);
}

#[tokio::test]
async fn failed_logins_are_limited_and_valid_ones_are_not() {
    let world = World::new();
    let valid = world.with_token(&world.token("ci", json!([{"role": "viewer"}])).await);
    let wrong = world.with_token(&ApiToken::generate([0; 32]).unwrap().to_text());
    world.fake.audited.lock().unwrap().clear();
    for attempt in 0..15 {
        let (status, code) = if attempt < 10 { (401, 81) } else { (429, 75) };
        wrong.get("/v1/guests").await.refused(status, code);
        valid.get("/v1/guests").await.ok();
        world.get("/v1/guests").await.ok();
    }
    assert_eq!(world.fake.audited.lock().unwrap().len(), 10);
}

#[tokio::test]
async fn a_node_without_a_quorum_accepts_no_identity() {
    let world = World::new();
    let admin = world.with_token(&world.token("ci", json!([{"role": "admin"}])).await);
    world.fake.quorum.store(false, Ordering::SeqCst);
    for path in ["/v1/guests?stale=true", "/v1/whoami", "/readyz"] {
        admin.get(path).await.refused(503, 71);
    }
    world.get("/v1/guests?stale=true").await.ok();
}

#[tokio::test]
async fn a_revocation_or_a_change_of_roles_ends_open_watches() {
    let world = World::with_teams().await;
    let mut watches = Vec::new();
    for role in ["viewer", "operator"] {
        let member = world.member(role).await;
        for path in ["/v1/events?watch=true", "/v1/usage?watch=true"] {
            let mut watch = Watching::of(&member, path).await;
            watch.line().await;
            watches.push(watch);
        }
    }
    world.revoke("red/viewer").await;
    let path = "/v1/identities/red%2Foperator/roles";
    world.put(path, json!({"roles": []})).await.ok();
    for mut watch in watches {
        let end = async { while watch.line_or_end().await.is_some() {} };
        timeout(TIMEOUT, end).await.unwrap();
    }
}

#[tokio::test]
async fn a_revocation_closes_a_console_and_both_ends_of_the_session_are_audited() {
    let world = World::with_teams().await;
    let operator = world.member("operator").await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("godwit.sock");
    let (_stop, stopped) = watch::channel(false);
    let socket = UnixSocket::bind(&path).unwrap();
    tokio::spawn(serve_within(few(), operator.router, socket, stopped));
    let mut console = UnixStream::connect(&path).await.unwrap();
    let request = b"GET /v1/guests/web/console HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: godwit-console\r\n\r\n";
    console.write_all(request).await.unwrap();
    let mut seen = Vec::new();
    while !seen.ends_with(b"Serial console\r\n") {
        seen.push(timeout(TIMEOUT, console.read_u8()).await.unwrap().unwrap());
    }
    let outcomes = || -> Vec<_> {
        let records = world.fake.audited.lock().unwrap();
        let own = records.iter().filter(|one| one.path.ends_with("/console"));
        own.map(|one| (one.outcome, one.object.clone())).collect()
    };
    let web = || Some("red/web".to_owned());
    assert_eq!(outcomes(), [(Succeeded, web())]);
    world.revoke("red/operator").await;
    let read = timeout(TIMEOUT, console.read(&mut [0])).await.unwrap();
    assert_eq!(read.unwrap_or(0), 0);
    assert_eq!(outcomes(), [(Succeeded, web()), (Closed, web())]);
}

#[tokio::test]
async fn each_identity_has_its_own_idempotency_keys() {
    async fn create(caller: &World, name: &str) -> super::Answer {
        let request = json!({"name": name, "start": false});
        caller
            .post_with_key("/v1/guests", request, Some("key"))
            .await
    }
    let world = World::with_teams().await;
    let (one, other) = (world.member("operator").await, world.member("admin").await);
    let first = create(&one, "first").await.ok();
    assert_eq!(create(&one, "first").await.ok()["id"], first["id"]);
    create(&one, "second").await.refused(422, 70);
    create(&other, "first").await.refused(409, 61);
    create(&other, "second").await.ok();
    create(&world, "third").await.ok();
}
