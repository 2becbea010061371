//! The roles of a provider's users.

use std::sync::Arc;

use axum::Extension;
use serde_json::json;

use super::World;
use crate::{Caller, Connection, OidcClaims, Proof, check_token_creator};

const ISSUER: &str = "https://login.example";

async fn world() -> World {
    let world = World::with_teams().await;
    let operator_in = |project| json!({"role": "operator", "project": project});
    for (name, claim, value, role) in [
        ("reds", "group", "reds", operator_in("red")),
        ("blues", "group", "blues", operator_in("blue")),
        ("admins", "group", "admins", json!({"role": "admin"})),
        ("former", "group", "former", json!({"role": "admin"})),
        ("ann", "email", "ann@example.org", json!({"role": "viewer"})),
        ("eve", "subject", "eve", json!({"role": "viewer"})),
    ] {
        let oidc = json!({"issuer": ISSUER, claim: value});
        let request = json!({"name": name, "credential": "oidc", "oidc": oidc, "roles": [role]});
        world.create("identities", request).await;
    }
    world.revoke("former").await;
    world.revoke("eve").await;
    world
}

fn claims(subject: &str, groups: &str) -> OidcClaims {
    OidcClaims {
        issuer: format!("{ISSUER}/"),
        subject: subject.into(),
        email: Some(format!("{subject}@example.org")),
        is_email_verified: true,
        groups: groups.split_whitespace().map(Into::into).collect(),
        has_too_many_groups: false,
    }
}

fn logged_in(world: &World, user: OidcClaims) -> World {
    let connection = Connection::internal(Caller {
        name: "address".into(),
        source: "local".into(),
        proof: Proof::Oidc(Arc::new(user)),
    });
    World {
        fake: world.fake.clone(),
        router: world.router.clone().layer(Extension(connection)),
    }
}

#[tokio::test]
async fn a_user_has_the_roles_of_a_personal_identity_or_else_of_all_groups() {
    let world = world().await;
    let unverified = |user| OidcClaims {
        is_email_verified: false,
        ..user
    };
    let foreign = OidcClaims {
        issuer: "https://other.example".into(),
        ..claims("bob", "admins")
    };
    for (user, expected) in [
        (
            claims("bob", "reds blues former other"),
            Ok(("user bob (bob@example.org)", 2)),
        ),
        (unverified(claims("bob", "reds")), Ok(("user bob", 1))),
        (claims("ann", "admins reds"), Ok(("identity ann", 1))),
        (claims("eve", "admins"), Err("was revoked")),
        (
            unverified(claims("ann", "admins")),
            Err("not verified the address ann@example.org"),
        ),
        (
            claims("bob", "former Admins"),
            Err("your groups are Admins, former"),
        ),
        (claims("admins", ""), Err("sent no groups")),
        (foreign, Err("no identity exists")),
    ] {
        let answer = logged_in(&world, user).get("/v1/whoami").await;
        match expected {
            Ok((name, roles)) => {
                let caller = answer.ok();
                assert_eq!(caller["name"], name);
                assert_eq!(caller["roles"].as_array().unwrap().len(), roles);
            }
            Err(reason) => assert_eq!(answer.says(reason).status, 401, "{answer:?}"),
        }
    }
}

#[tokio::test]
async fn a_join_token_is_valid_only_while_its_creator_is_a_cluster_administrator() {
    async fn creator(caller: World) -> String {
        let created = caller
            .post("/v1/cluster/join-tokens", json!({"worker": false}))
            .await
            .ok();
        created["token"].as_str().unwrap().to_owned()
    }
    let world = world().await;
    let set_role = async |name: &str, role: &str| {
        let roles = json!({"roles": [{"role": role}]});
        let path = format!("/v1/identities/{name}/roles");
        world.put(&path, roles).await.ok();
    };
    set_role("ann", "admin").await;
    let token = world.token("joiner", json!([{"role": "admin"}])).await;
    let ann = creator(logged_in(&world, claims("ann", ""))).await;
    let bob = creator(logged_in(&world, claims("bob", "admins"))).await;
    let joe = creator(logged_in(&world, claims("joe", "admins reds"))).await;
    let script = creator(world.with_token(&token)).await;
    let is_valid = |text: &str| check_token_creator(&world.fake.state(), text).is_ok();

    // An identity for the subject takes precedence over an email address and over groups.
    for (subject, text) in [("ann", &ann), ("bob", &bob)] {
        assert!(is_valid(text));
        let name = format!("only-{subject}");
        let oidc = json!({"issuer": ISSUER, "subject": subject});
        let request = json!({"name": name, "credential": "oidc", "oidc": oidc, "roles": [{"role": "viewer"}]});
        world.create("identities", request).await;
        assert!(!is_valid(text));
    }
    assert!(is_valid(&joe));
    set_role("admins", "operator").await;
    assert!(!is_valid(&joe));

    assert!(is_valid(&script));
    world.revoke("joiner").await;
    assert!(!is_valid(&script));
    world.delete("/v1/identities/joiner").await.ok();
    world.token("joiner", json!([{"role": "admin"}])).await;
    assert!(!is_valid(&script));
    assert!(!is_valid(""));
}

#[tokio::test]
async fn each_change_is_checked_against_the_group_that_allows_it() {
    let world = world().await;
    let bob = logged_in(&world, claims("bob", "reds blues"));
    let create = |name| bob.post("/v1/guests", json!({"name": name}));
    create("red/one").await.ok();
    create("blue/one").await.ok();
    create("default/one").await.refused(403, 82);
    world.revoke("reds").await;
    assert!(create("red/two").await.status.is_client_error());
    create("blue/two").await.ok();
    assert_eq!(world.last_actor(), "user bob (bob@example.org)");
}
