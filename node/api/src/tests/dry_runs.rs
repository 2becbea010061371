//! Dry runs, and input that must not be dropped.

use axum::body::Body;
use axum::extract::Request;
use serde_json::{Value, json};

use super::described::DOCUMENT;
use super::{Answer, World};

impl World {
    async fn raw(&self, method: &str, path: &str, body: &str) -> Answer {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", "application/json");
        self.send_unchecked(request.body(Body::from(body.to_owned())).unwrap())
            .await
    }

    async fn open_dry_run(&self) -> String {
        let created = self.post_empty("/v1/dry-runs").await.ok();
        format!("/v1/dry-runs/{}", created["id"].as_str().unwrap())
    }

    async fn try_in(&self, dry_run: &str, method: &str, path: &str, body: &str) -> Answer {
        let path = format!("{dry_run}/requests?method={method}&path={path}");
        self.raw("POST", &path, body).await
    }
}

#[tokio::test]
async fn a_dry_run_validates_each_request_after_the_earlier_ones_and_changes_nothing() {
    let world = World::current();
    let revision = world.fake.state().revision();
    let dry_run = world.open_dry_run().await;
    let requests = r#"
        400 POST /v1/networks {"name":"n","bridge":"a-name-that-is-too-long"}
        201 POST /v1/networks {"name":"n","bridge":"br1"}
        201 POST /v1/pools {"name":"p","kind":"local","path":"/p"}
        201 POST /v1/volumes {"name":"d","pool":"p","node":"a","size_bytes":512}
        201 POST /v1/volumes {"name":"s","pool":"p","seed":{}}
        201 POST /v1/guests {"name":"v","disks":[{"volume":"d"}],"networks":[{"network":"n"}]}
        409 POST /v1/guests {"name":"v"}
        200 PUT /v1/guests/v/size {"vcpus":2}
        200 PUT /v1/volumes/d/size {"size_bytes":1024}
        201 POST /v1/guests/v/migrate {"target":"b"}
        400 POST /v1/guests/v/networks {"network":"n","mac":"x"}
        200 POST /v1/guests/v/networks {"network":"n"}
        200 POST /v1/guests/v/stop
        201 POST /v1/guests/v/migrate {"target":"a"}
        200 DELETE /v1/guests/v
        200 DELETE /v1/volumes/d
        404 GET /v1/volumes/d
        400 POST /v1/cluster/leave
        400 POST /v1/dry-runs"#;
    for line in requests.trim().lines() {
        let words: Vec<_> = line.split_whitespace().chain([""]).collect();
        let answer = world.try_in(&dry_run, words[1], words[2], words[3]).await;
        assert_eq!(answer.status.as_str(), words[0], "{line}: {answer:?}");
    }
    world.delete(&dry_run).await.ok();
    assert_eq!(world.delete(&dry_run).await.body["name"], "TimedOut");
    assert_eq!(world.fake.state().revision(), revision);
    assert!(world.fake.files.lock().unwrap().is_empty());
    assert!(world.fake.audited.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_dry_run_gives_no_rights_and_members_cannot_use_up_the_limit() {
    let world = World::with_teams().await;
    let member = world.member("operator").await;
    let own = member.open_dry_run().await;
    let listed = member.try_in(&own, "GET", "/v1/guests", "").await.ok();
    let vms = listed["items"].as_array().unwrap();
    let is_own = |vm: &Value| vm["name"].as_str().unwrap().starts_with("red/");
    assert!(!vms.is_empty() && vms.iter().all(is_own));
    member
        .try_in(&own, "PUT", "/v1/projects/red/quota", "{}")
        .await
        .refused(403, 82);
    let audited = world.fake.audited.lock().unwrap().clone();
    let path = "/v1/projects/red/quota (dry run)";
    assert!(audited.iter().any(|record| record.path == path));
    for _ in 0..3 {
        member.open_dry_run().await;
    }
    assert_eq!(
        member.raw("POST", "/v1/dry-runs", "").await.body["name"],
        "Busy"
    );
    let other = world.open_dry_run().await;
    assert_eq!(
        member.try_in(&other, "GET", "/v1/guests", "").await.body["name"],
        "TimedOut"
    );
}

#[tokio::test]
async fn no_operation_ignores_a_parameter_or_a_field() {
    // Probes and scrapers add parameters, and these have nothing that one could select.
    const FIXED: [&str; 5] = [
        "/healthz",
        "/readyz",
        "/metrics",
        "/v1/openapi.json",
        "/v1/cluster",
    ];
    let world = World::new();
    let mut ignored = Vec::new();
    let paths = DOCUMENT["paths"].as_object().unwrap().iter();
    for (template, operations) in paths.filter(|(path, _)| !FIXED.contains(&path.as_str())) {
        let path = template.replace(['{', '}'], "");
        let methods = operations.as_object().unwrap().keys();
        for method in methods.map(|method| method.to_uppercase()) {
            let error = world
                .raw(&method, &format!("{path}?surplus=1"), "")
                .await
                .error();
            let has_query = error.contains("surplus") || error.contains("query");
            if !has_query
                || method != "GET"
                    && world.raw(&method, &path, r#"{"surplus":1}"#).await.status != 400
            {
                ignored.push(format!("{method} {path}"));
            }
        }
    }
    assert_eq!(json!(ignored), Value::Array(Vec::new()));
    for (method, path, body) in [
        (
            "POST",
            "/v1/guests",
            r#"{"name":"v","labels":{"a":"1","a":"2"}}"#,
        ),
        ("POST", "/v1/guests", r#"{"name":"v","name":"w"}"#),
        ("GET", "/v1/guests?label=a=1&label=b=2", ""),
    ] {
        let answer = world.raw(method, path, body).await;
        assert_eq!(answer.status, 400, "{path} {body}");
    }
}
