//! The client against a scripted server on a Unix socket.

use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use godwit_proto::api::{Guest, IDEMPOTENCY_KEY, Named, Page, WatchLine};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::call::RETRY_INTERVAL;
use crate::{
    Channel, Client, CodedError, Document, Endpoint, ErrorCode, NewImage, Outcome, StopMode, parse,
};

/// Reads a request without a body, and returns its head.
fn head(stream: &mut UnixStream) -> String {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        stream.read_exact(&mut byte).unwrap();
        head.push(byte[0]);
    }
    String::from_utf8(head).unwrap()
}

pub(crate) fn response(status: u16, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}")
}

pub(crate) fn failure(status: u16, code: ErrorCode) -> String {
    let failure = crate::api::Failure::from(&CodedError::new(code, "no"));
    response(status, &json!(failure).to_string())
}

/// Sends each response on a separate connection, and returns the heads of the requests.
fn respond(listener: &UnixListener, responses: &[String]) -> Vec<String> {
    let exchange = |response: &String| {
        let (mut stream, _) = listener.accept().unwrap();
        let head = head(&mut stream);
        stream.write_all(response.as_bytes()).unwrap();
        head
    };
    responses.iter().map(exchange).collect()
}

pub(crate) fn serve(responses: Vec<String>) -> (Client, JoinHandle<Vec<String>>, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("godwit.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let server = thread::spawn(move || respond(&listener, &responses));
    (Client::new(Endpoint::socket(socket)), server, dir)
}

#[test]
fn names_and_query_values_are_escaped() {
    let client = Client::any_of(Vec::new());
    let call = client.forecast_migration("../a?b=c&d#e é", Some("x&y"));
    assert_eq!(
        call.request().unwrap().uri(),
        "/v1/guests/..%2Fa%3Fb%3Dc%26d%23e%20%C3%A9/forecast?target=x%26y"
    );
}

#[tokio::test]
async fn every_transport_sends_the_token_and_the_project() {
    let (client, server, _dir) = serve(vec![failure(403, ErrorCode::Denied); 5]);
    let client = client.with_token("t0ps3cret\n").with_project(Some("red"));
    assert!(!format!("{client:?}").contains("t0ps3cret"));
    assert!(client.show::<Guest>("red/web").await.is_err());
    assert!(client.watch_usage().next_line().await.is_err());
    assert!(client.connect("web", Channel::Serial).await.is_err());
    let image = NewImage {
        name: "base",
        size_bytes: 0,
        startup: None,
        provisioning: &Default::default(),
    };
    let imported = client.import_image(image, std::io::empty(), |_| {}).await;
    assert!(imported.is_err());
    let request = hyper::Request::new(Vec::new().into());
    assert_eq!(client.forward(request).await.unwrap().status(), 403);
    let heads = server.join().unwrap();
    assert!(
        heads[0].starts_with("GET /v1/guests/red%2Fweb "),
        "{heads:?}"
    );
    for head in heads {
        assert!(
            head.contains("authorization: Bearer t0ps3cret\r\n"),
            "{head}"
        );
        assert!(head.contains("godwit-project: red\r\n"), "{head}");
    }
    let forged = client.with_project(Some("red\r\nx: y")).who_am_i().await;
    assert_eq!(forged.unwrap_err().outcome(), Outcome::NotSent);
}

#[test]
fn a_missing_daemon_is_reported_with_a_fix_or_its_diagnosis() {
    let dir = tempfile::tempdir().unwrap();
    let endpoint = Endpoint::socket(dir.path().join("godwit.sock"));
    let list = |endpoint| Client::new(endpoint).list::<Guest>().wait().unwrap_err();
    let error = list(endpoint.clone());
    assert_eq!(error.code(), ErrorCode::NoDaemon);
    assert_eq!(error.outcome(), Outcome::NotSent);
    assert!(error.to_string().contains("--socket"), "{error}");
    let error =
        list(endpoint.with_diagnosis(|_| Some(CodedError::new(ErrorCode::Other, "no KVM"))));
    assert!(error.message.ends_with("is not running: no KVM"), "{error}");
}

#[test]
fn a_write_is_resent_with_its_key_until_a_response_arrives() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("godwit.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let client = Client::new(Endpoint::socket(&socket));
    let server = thread::spawn(move || {
        // As when a daemon is killed: its connections close before its socket stops listening.
        let truncated = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{";
        let mut heads = respond(&listener, &[String::new(), truncated.into()]);
        drop(listener);
        std::fs::remove_file(&socket).unwrap();
        thread::sleep(3 * RETRY_INTERVAL);
        let listener = UnixListener::bind(&socket).unwrap();
        heads.extend(respond(&listener, &[response(200, "{}")]));
        heads
    });
    let stopped = client.stop_guest("web", StopMode::Force).raw().wait();
    assert_eq!(stopped.unwrap(), json!({}));
    let heads = server.join().unwrap();
    assert!(heads[0].contains(IDEMPOTENCY_KEY), "{heads:?}");
    assert!(heads.iter().all(|head| *head == heads[0]), "{heads:?}");
}

#[test]
fn a_write_that_may_have_been_applied_is_reported_as_such() {
    let (client, server, _dir) = serve(vec![String::new()]);
    let error = client.eject_guest("web").wait().unwrap_err();
    server.join().unwrap();
    assert_eq!(error.code(), ErrorCode::NoDaemon);
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert!(error.message.contains("may have been applied"), "{error}");
}

#[test]
fn without_retries_each_attempt_has_its_own_outcome() {
    let (client, server, dir) = serve(vec![
        String::new(),
        failure(503, ErrorCode::NoQuorum),
        failure(404, ErrorCode::NotFound),
    ]);
    let eject = client.without_retries().eject_guest("web");
    for outcome in [Outcome::Unknown, Outcome::Unknown, Outcome::Rejected] {
        assert_eq!(eject.wait().unwrap_err().outcome(), outcome);
    }
    assert!(!server.join().unwrap().concat().contains(IDEMPOTENCY_KEY));
    drop(dir);
    assert_eq!(eject.wait().unwrap_err().outcome(), Outcome::NotSent);
}

#[test]
fn a_rejection_after_an_unknown_outcome_stays_unknown() {
    let (client, _server, _dir) = serve(vec![
        failure(503, ErrorCode::NoQuorum),
        failure(404, ErrorCode::NotFound),
    ]);
    let client = client.with_retries(Duration::from_secs(60));
    let error = client.delete::<Guest>("web").wait().unwrap_err();
    assert_eq!(error.code(), ErrorCode::NotFound);
    assert_eq!(error.outcome(), Outcome::Unknown);
}

#[test]
fn a_response_that_is_not_json_is_a_protocol_error() {
    let (client, _server, _dir) = serve(vec![response(500, "<html"), response(200, "<html")]);
    for _ in 0..2 {
        let error = client.list::<Guest>().wait().unwrap_err();
        assert_eq!(error.code(), ErrorCode::PeerProtocol);
    }
}

#[tokio::test]
async fn a_list_has_the_items_of_all_pages() {
    let (client, server, _dir) = serve(vec![
        response(200, r#"{"revision": 1, "items": [1, 2], "next": "b"}"#),
        response(200, r#"{"revision": 2, "items": [3]}"#),
    ]);
    let list = client.list::<Guest>().on_node(Some("a")).stale(true);
    let page = list.parse_as::<Page<u8>>().await.unwrap();
    assert_eq!((page.revision, page.items), (2, vec![1, 2, 3]));
    let heads = server.join().unwrap();
    let second = "GET /v1/guests?node=a&stale=true&limit=1000&after=b ";
    assert!(heads[1].starts_with(second), "{heads:?}");
}

#[test]
fn items_that_cannot_be_parsed_can_be_skipped() {
    let page = json!({"items": [{"id": 1}, {"id": "2", "name": "web"}], "revision": 1});
    let (client, _server, _dir) = serve(vec![response(200, &page.to_string())]);
    let list = client.list::<Guest>().parse_as::<Page<Named>>();
    let items = list.wait_for_known_items().unwrap();
    assert_eq!(json!(items), json!([{"id": "2", "name": "web"}]));
}

#[test]
fn a_node_that_is_not_ready_is_no_error() {
    let body = r#"{"ready": false, "leader": true, "quorum": false}"#;
    let (client, _server, _dir) = serve(vec![response(503, body)]);
    assert!(!client.readiness().wait().unwrap().ready);
}

#[test]
fn only_an_endless_watch_fails_at_its_end() {
    let lines = response(200, "{\"type\": \"resync\", \"revision\": 7}\n");
    let (client, _server, _dir) = serve(vec![lines.clone(), lines]);
    let mut events = client.watch_events(None, false);
    assert_eq!(
        events.next().unwrap().unwrap(),
        WatchLine::Resync { revision: 7 }
    );
    assert_eq!(
        events.next().unwrap().unwrap_err().code(),
        ErrorCode::NoDaemon
    );
    assert!(events.next().is_none());
    let samples: Result<Vec<Value>, _> = client.watch_migration("web").collect();
    assert_eq!(samples.unwrap().len(), 1);
}

#[test]
fn a_document_keeps_unknown_fields() {
    let raw = json!({"id": "1", "name": "web", "added_later": true});
    let document: Document<Named> = parse(raw.clone()).unwrap();
    assert_eq!(document.name, "web");
    assert_eq!(json!(document), raw);
}

#[test]
fn a_document_has_defaults_for_the_fields_that_an_older_daemon_omits() {
    #[derive(serde::Deserialize, serde::Serialize)]
    struct Item {
        #[serde(default)]
        count: u8,
    }
    let document: Document<Vec<Item>> = parse(json!([{"other": 1}, {"count": 2}])).unwrap();
    let expected = json!([{"other": 1, "count": 0}, {"count": 2}]);
    assert_eq!(json!(document), expected);
}

#[tokio::test]
async fn a_forwarded_write_that_cannot_be_resent_may_have_been_applied() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("godwit.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let server = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        drop(listener);
        head(&mut stream);
        let kept_open = b"HTTP/1.1 204 X\r\n\r\n";
        stream.write_all(kept_open).unwrap();
        head(&mut stream);
    });
    let client = Client::new(Endpoint::socket(socket));
    let forward = || {
        let request = hyper::Request::post("/").header(IDEMPOTENCY_KEY, "key");
        client.forward(request.body(Vec::new().into()).unwrap())
    };
    forward().await.unwrap();
    // The connection returns to the pool in the background.
    tokio::time::sleep(RETRY_INTERVAL).await;
    assert_eq!(forward().await.unwrap_err().outcome(), Outcome::Unknown);
    server.join().unwrap();
    assert_eq!(forward().await.unwrap_err().outcome(), Outcome::NotSent);
}
