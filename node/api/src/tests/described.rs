//! What the OpenAPI document says, compared with what the API does.
//!
//! Each answer that any test gets from the router is checked with [`check_answer`], and each document that the API takes
//! with [`check_request`].

use std::sync::LazyLock;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use godwit_migration::forecast::{Ending, Forecast};
use godwit_migration::report::{
    Blackout, BytesByKind, EndpointReport, Outcome, Phase, PhaseTime, Progress, Receipt,
    RoundReport,
};
use godwit_proto::api::{REVISION, STALE};
use godwit_proto::migrate::{Compression, Mode, Terms, TimeoutAction};
use serde_json::{Value, json};

use super::World;

/// The document as it is served.
pub(super) static DOCUMENT: LazyLock<Value> = LazyLock::new(super::super::openapi::document);

/// Reports that the fake cluster shortens.
const SHORTENED: [&str; 3] = ["showProgress", "showReceipt", "forecastMigration"];

/// All operations in the document.
pub(super) fn operations() -> impl Iterator<Item = &'static Value> {
    let paths = DOCUMENT["paths"].as_object().unwrap().values();
    paths.flat_map(|path| path.as_object().unwrap().values())
}

/// What the document says of a request. A word in a path comes before a name in its place.
pub(super) fn operation(method: &str, path: &str) -> Option<&'static Value> {
    let path = path.split('?').next()?;
    let paths = DOCUMENT["paths"].as_object()?;
    let named = paths.iter().find(|(template, _)| {
        let (parts, names) = (path.split('/'), template.split('/'));
        parts.clone().count() == names.clone().count()
            && parts
                .zip(names)
                .all(|(part, name)| part == name || name.starts_with('{'))
    });
    let found = paths.get(path).or(named.map(|(_, found)| found))?;
    found.get(method.to_lowercase())
}

/// Why a document is not as a schema says.
fn mistakes(schema: &Value, document: &Value) -> Vec<String> {
    super::schema::mistakes(&DOCUMENT, schema, document)
}

/// Checks an answer against the document.
pub(super) fn check_answer(
    method: &str,
    path: &str,
    status: StatusCode,
    headers: &HeaderMap,
    body: &Value,
) {
    let Some(operation) = operation(method, path) else {
        return;
    };
    let request = format!("{method} {path}: {status} {body}");
    let answer = &operation["responses"][status.as_str()];
    assert!(
        answer.is_object(),
        "the status is not documented: {request}"
    );
    let is_error = status.is_client_error() || status.is_server_error();
    if let (true, Some(codes)) = (is_error, answer["x-codes"].as_array()) {
        assert!(
            codes.contains(&body["code"]),
            "the code is not documented: {request}"
        );
    }
    for header in [REVISION, STALE] {
        let is_documented = answer["headers"][header].is_object();
        let is_there = headers.contains_key(header);
        assert!(
            is_documented || !is_there,
            "{header} is not documented: {request}"
        );
        let is_optional = header == STALE || status == StatusCode::ACCEPTED;
        assert!(
            is_optional || is_there == is_documented,
            "{header} is missing: {request}"
        );
    }
    let id = operation["operationId"].as_str().unwrap();
    let kind = headers
        .get("content-type")
        .map(|kind| kind.to_str().unwrap());
    let kind = kind.unwrap_or_default().split(';').next().unwrap();
    let content = &answer["content"][kind];
    assert!(content.is_object(), "{kind:?} is not documented: {request}");
    if kind == "application/json" && !(status.is_success() && SHORTENED.contains(&id)) {
        let mistakes = mistakes(&content["schema"], body);
        assert!(mistakes.is_empty(), "{request}: {mistakes:#?}");
    }
}

/// Checks a document that the API has taken.
pub(super) fn check_request(method: &str, path: &str, body: &str) {
    let operation = operation(method, path).expect("the API takes only what is documented");
    let request = &operation["requestBody"];
    if body.is_empty() {
        assert_ne!(request["required"], true, "{method} {path}");
        return;
    }
    let schema = &request["content"]["application/json"]["schema"];
    assert!(schema.is_object(), "{method} {path} takes a document");
    let mistakes = mistakes(schema, &serde_json::from_str(body).unwrap());
    assert!(mistakes.is_empty(), "{method} {path} {body}: {mistakes:#?}");
}

#[tokio::test]
async fn the_document_is_served_and_has_every_path_once() {
    let world = World::new();
    let answer = world.get("/v1/openapi.json").await;
    assert_eq!(answer.headers["content-type"], "application/json");
    assert_eq!(answer.ok(), *DOCUMENT);
    let mut ids: Vec<_> = operations()
        .map(|one| one["operationId"].as_str().unwrap())
        .collect();
    let count = ids.len();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), count);
    assert_eq!(count, super::super::openapi::operations());
    // Links of Rust's documentation lead nowhere here.
    assert!(!DOCUMENT.to_string().contains("[`"));
}

#[test]
fn a_mistake_in_a_request_is_one_in_the_document_too() {
    let schema = json!({"$ref": "#/components/schemas/CreateGuest"});
    let good = |document: Value| mistakes(&schema, &document).is_empty();
    assert!(good(
        json!({"name": "web", "failover": {"restart": {}}, "boot": {}})
    ));
    assert!(good(json!({"name": "web", "node": null})));
    for document in [
        json!({}),
        json!({"name": "Web"}),
        json!({"name": "web", "vcpu": 1}),
        json!({"name": "web", "vcpus": 0}),
        json!({"name": "web", "boot": {"kernal": "/k"}}),
        json!({"name": "web", "failover": {"restart": {"rank": 1}}}),
        json!({"name": "web", "failover": "always"}),
        json!({"name": "web", "networks": [{"network": "lan", "mac": "52:54"}]}),
    ] {
        assert!(!good(document.clone()), "{document}");
    }
}

/// Their type has its schema in another place.
#[test]
fn all_terms_of_a_migration_are_in_the_document() {
    let terms = Terms {
        mode: Some(Mode::Hybrid),
        downtime_limit_ms: Some(1),
        timeout_ms: Some(1000),
        timeout_action: Some(TimeoutAction::PostCopy),
        bandwidth_cap: Some(1 << 20),
        streams: Some(1),
        throttle_start: Some(1),
        throttle_step: Some(1),
        throttle_max: Some(1),
        compression: Some(Compression::Level(3)),
        verify: true,
        recovery_window_ms: Some(1000),
        retain_ms: Some(1),
        urgent: true,
        transport: Some(godwit_proto::migrate::Transport::Tcp),
    };
    let terms = serde_json::to_value(terms).unwrap();
    let schemas = &DOCUMENT["components"]["schemas"];
    let described = schemas["TermsInput"]["properties"].as_object().unwrap();
    assert!(described.keys().eq(terms.as_object().unwrap().keys()));
    let request = json!({"terms": terms}).to_string();
    check_request("POST", "/v1/guests/g/migrate", &request);
}

/// Their types have their schemas in another place.
#[test]
fn reports_of_migrations_are_in_the_document_as_they_are_written() {
    let time = Duration::from_millis(3);
    let progress = Progress {
        at: time,
        phase: Phase::PostCopy,
        round: 1,
        remaining_pages: 1,
        sent_bytes: 1,
        link_rate: 1.5,
        dirty_rate: 1.5,
        throttle_percent: 1,
        predicted_downtime: Some(time),
        eta: None,
        eta_late: false,
    };
    let round = RoundReport {
        round: 1,
        began: time,
        duration: time,
        pages: 1,
        bytes: BytesByKind::default(),
        dirty_pages: 1,
        dirty_rate: 1.5,
        link_rate: 1.5,
        throttle_percent: 1,
        predicted_downtime: time,
        reason: None,
    };
    let receipt = Receipt {
        migration: "m".into(),
        guest: "g".into(),
        name: "web".into(),
        asked_by: "root".into(),
        why: String::new(),
        mode: "hybrid",
        outcome: Some(Outcome::Completed),
        phases: vec![PhaseTime {
            phase: Phase::Finished,
            began: time,
        }],
        rounds: vec![round],
        rounds_total: 1,
        memory_bytes: 1,
        from_disk_bytes: 1,
        retained_memory: true,
        disk_bytes: 1,
        bytes: BytesByKind::default(),
        endpoints: vec![EndpointReport {
            address: ([127, 0, 0, 1], 7400).into(),
            sent_bytes: 1,
        }],
        blackout: Some(Blackout::default()),
        requested_pages: 0,
        recoveries: 0,
        throttle_max_percent: 0,
        warnings: Vec::new(),
        total: time,
    };
    let forecast = Forecast {
        mode: "hybrid",
        ending: Ending::TimeUp,
        from_disk_bytes: 1,
        disk_bytes: 1,
        disk_wire_bytes: 1,
        disk_copy: time,
        converges: true,
        total: time,
        blackout: time,
        rounds: 1,
        wire_bytes: 1,
        throttle_percent: 1,
        link_rate: 1.5,
        dirty_rate: 1.5,
        content_pages: 1,
        page_wire_bytes: 1.5,
        again_wire_bytes: 1.5,
    };
    let forecast = serde_json::to_value(forecast).unwrap();
    let progress = serde_json::to_value(progress).unwrap();
    let receipt = serde_json::to_value(receipt).unwrap();
    for (name, report) in [
        ("Round", &receipt["rounds"][0]),
        ("Blackout", &receipt["blackout"]),
        ("BytesByKind", &receipt["bytes"]),
        ("Endpoint", &receipt["endpoints"][0]),
        ("Outcome", &receipt["outcome"]),
        ("PhaseTime", &receipt["phases"][0]),
        ("Forecast", &forecast),
        ("Progress", &progress),
        ("Receipt", &receipt),
    ] {
        let schema = &DOCUMENT["components"]["schemas"][name];
        assert_eq!(mistakes(schema, report), [""; 0], "{name}");
        let described = schema["properties"].as_object().unwrap();
        let has = |field: &String| described.contains_key(field);
        assert!(report.as_object().unwrap().keys().all(has), "{name}");
    }
}
