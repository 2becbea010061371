//! Paths of files in requests: the node that gets the request must allow each of them.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::World;
use super::bad_input::requests;
use super::described::DOCUMENT;

/// Requests for a change that take no document.
const WITHOUT: [&str; 31] = [
    "/dry-runs",
    "/dry-runs/{}/requests",
    "/receivers/{}/test",
    "/identities/{}/revoke",
    "/jobs/{}/cancel",
    "/backup-targets/{}/prune",
    "/guests/{}/upgrade",
    "/nodes/{}/restart",
    "/rebalances/{}/pause",
    "/rebalances/{}/resume",
    "/rebalances/{}/abort",
    "/guests/{}/eject",
    "/guests/{}/stop",
    "/guests/{}/reboot",
    "/guests/{}/reset",
    "/guests/{}/pause",
    "/guests/{}/resume",
    "/migrations/{}/cancel",
    "/operations/{}/pause",
    "/operations/{}/resume",
    "/operations/{}/abort",
    "/operation-records/{}/cancel",
    "/rolls/{}/abort",
    "/nodes/{}/uncordon",
    "/volumes/{}/scrub",
    "/volumes/{}/clear-damage",
    "/cluster/leave",
    "/cluster/ca/replace",
    "/cluster/ca/finish",
    "/nodes/{}/rotate-certificate",
    "/cluster/raise-baseline",
];

/// The fields of a document that hold the path of a file.
fn paths_in(document: &Value, at: &str, found: &mut Vec<String>) {
    match document {
        Value::String(text) if text.starts_with('/') => found.push(at.into()),
        Value::Object(map) => {
            for (name, value) in map {
                paths_in(value, &format!("{at}/{name}"), found);
            }
        }
        Value::Array(values) => {
            for (index, value) in values.iter().enumerate() {
                paths_in(value, &format!("{at}/{index}"), found);
            }
        }
        _ => {}
    }
}

#[tokio::test]
async fn every_path_that_a_client_says_has_to_be_allowed() {
    let mut seen = BTreeSet::new();
    for (method, path, document) in requests() {
        let mut fields = Vec::new();
        paths_in(&document, "", &mut fields);
        for field in fields {
            let mut document = document.clone();
            *document.pointer_mut(&field).unwrap() = json!("/srv/closed/file");
            let world = World::new();
            let before = world.fake.state().revision();
            let answer = world
                .with_body(method, path, &document.to_string(), None)
                .await;
            let name = field[1..].replace('/', ".");
            let reason = format!("{name}: /srv/closed/file is not allowed");
            answer.refused(400, 65).says(&reason);
            assert_eq!(world.fake.state().revision(), before, "{path} {field}");
            seen.insert(format!("{path} {field}"));
        }
    }
    let wanted = [
        "/v1/guests /boot/initrd",
        "/v1/guests /boot/kernel",
        "/v1/guests /firmware",
        "/v1/guests/explain /boot/initrd",
        "/v1/guests/explain /boot/kernel",
        "/v1/pools /path",
    ];
    assert_eq!(seen, wanted.map(str::to_owned).into());
}

/// Makes sure that the test above misses no path of a file.
#[test]
fn every_route_that_takes_a_document_is_among_the_requests_that_are_tried() {
    let (mut takes, mut without) = (BTreeSet::new(), BTreeSet::new());
    for (path, operations) in DOCUMENT["paths"].as_object().unwrap() {
        let parts = path
            .split('/')
            .map(|part| if part.starts_with('{') { "{}" } else { part });
        let path = parts.collect::<Vec<_>>().join("/");
        for method in ["post", "put", "patch"] {
            match operations.get(method) {
                Some(one) if one["requestBody"]["content"]["application/json"].is_object() => {
                    takes.insert(path.clone())
                }
                // The content of a disk image.
                Some(one) if one["requestBody"].is_object() => false,
                // The content of a file in a guest.
                Some(_) if path == "/v1/guests/{}/file" => false,
                Some(_) => without.insert(path.clone()),
                None => false,
            };
        }
    }
    let tried = requests().into_iter().map(|(_, path, _)| {
        // Names of objects have one letter there, words of the API have more. A retained copy also has a number.
        let path = path.replace("/v.1/", "/v/");
        let parts = path
            .split('/')
            .map(|part| if part.len() == 1 { "{}" } else { part });
        parts.collect::<Vec<_>>().join("/")
    });
    assert_eq!(takes, tried.collect());
    assert_eq!(without, WITHOUT.map(|path| format!("/v1{path}")).into());
}

#[tokio::test]
async fn what_takes_no_document_takes_no_path_either() {
    let world = World::new();
    for route in WITHOUT {
        let path = format!("/v1{}", route.replace("{}", "a"));
        let answer = world.post(&path, json!({"path": "/srv/closed"})).await;
        answer.refused(400, 65);
    }
}
