//! The server as a browser meets it, in front of a node that is made up.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures_util::{SinkExt, StreamExt};
use godwit_client::{Client, Endpoint};
use godwit_proto::api::CONSOLE_PROTOCOL;
use hyper::server::conn::http1;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::Dashboard;
use crate::files::FILES;

/// Longer than any step of these tests takes.
const PATIENCE: Duration = Duration::from_secs(30);

/// Accepts the upgrade of a request, and leaves the connection to `serve`.
fn upgrade<F: Future<Output = ()> + Send + 'static>(
    mut request: Request,
    serve: impl FnOnce(TokioIo<Upgraded>) -> F + Send + 'static,
) -> Response {
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move { serve(TokioIo::new(upgrade.await.unwrap())).await });
    let headers = [
        (header::CONNECTION, "upgrade"),
        (header::UPGRADE, CONSOLE_PROTOCOL),
    ];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// A node that has the guests `web` and `red/web`, whose consoles repeat what they get, and the empty volume `data`.
fn node() -> Router {
    let console = |request: Request| async move {
        upgrade(request, |mut console| async move {
            console.write_all(b"login: ").await.unwrap();
            let mut typed = [0; 64];
            while let Ok(length @ 1..) = console.read(&mut typed).await {
                console.write_all(&typed[..length]).await.unwrap();
            }
        })
    };
    let volume = || async {
        let volume = json!({
            "id": "1", "name": "data", "revision": 1, "created": "2026-01-01T00:00:00.000Z",
            "pool": {"id": "2", "name": "local"}, "size_bytes": 512, "deleting": false,
        });
        volume.to_string()
    };
    let export = |request: Request| async move {
        upgrade(request, |mut export| async move {
            // Only the last part, with the size: data would need 1 GiB of free space.
            export.write_u64_le(512).await.unwrap();
            export.write_u32_le(0).await.unwrap();
        })
    };
    let events = || async {
        let parts = [&b"{\"revision\": 1}\n{\"revi"[..], b"sion\": 2}\n"];
        let parts = parts.map(|part| Ok::<_, std::io::Error>(Bytes::from_static(part)));
        Body::from_stream(futures_util::stream::iter(parts))
    };
    let repeat = |headers: HeaderMap, body: String| async move {
        let key = headers["idempotency-key"].to_str().unwrap().to_owned();
        let has_secret = headers.contains_key("authorization");
        assert!(!headers.contains_key(godwit_proto::api::PROJECT));
        json!({"key": key, "body": body, "has_secret": has_secret}).to_string()
    };
    let missing = || async {
        let failure = json!({"code": 60, "name": "NotFound", "message": "there is no such guest", "causes": [], "fix": null});
        (StatusCode::NOT_FOUND, failure.to_string()).into_response()
    };
    Router::new()
        .route(
            "/v1/cluster",
            get(|| async { ([("godwit-revision", "7")], "{}") }),
        )
        .route("/v1/guests", post(repeat))
        .route("/v1/events", get(events))
        .route("/v1/guests/web/console", get(console))
        .route("/v1/guests/red%2Fweb/console", get(console))
        .route("/v1/volumes/data", get(volume))
        .route("/v1/volumes/1/export", get(export))
        .fallback(missing)
}

/// A dashboard that is served until this is dropped.
struct Served {
    at: SocketAddr,
    token: String,
    _stop: watch::Sender<bool>,
    _dir: tempfile::TempDir,
}

impl Served {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("api.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let service = TowerToHyperService::new(node());
                let served = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                tokio::spawn(served.with_upgrades());
            }
        });
        let client = Client::new(Endpoint::socket(socket));
        let dashboard = Dashboard::bind(0, client).await.unwrap();
        let address = dashboard.address().strip_prefix("http://").unwrap();
        let (at, token) = address.split_once("/#token=").unwrap();
        let (at, token) = (at.parse().unwrap(), token.to_owned());
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(dashboard.serve(stopped));
        Self {
            at,
            token,
            _stop: stop,
            _dir: dir,
        }
    }

    /// Sends a request with these lines in its head, and returns the whole answer.
    async fn ask(&self, request: &str, lines: &str, body: &str) -> String {
        let host = match lines.contains("host:") {
            true => String::new(),
            false => format!("host: {}\r\n", self.at),
        };
        let length = body.len();
        let text = format!(
            "{request} HTTP/1.1\r\n{host}connection: close\r\ncontent-length: {length}\r\n{lines}\r\n{body}"
        );
        let mut stream = TcpStream::connect(self.at).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        let read = timeout(PATIENCE, stream.read_to_end(&mut answer)).await;
        read.expect("the server answers and closes").unwrap();
        String::from_utf8(answer).unwrap()
    }

    /// Sends a request without a body, whose answer must have this status.
    async fn expect(&self, status: u16, request: &str, lines: &str) -> String {
        let answer = self.ask(request, lines, "").await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}")),
            "{request}: {answer}"
        );
        answer
    }

    async fn exchange(&self) -> String {
        let lines = bearer(&self.token);
        let answer = self.expect(200, "POST /ui/session", &lines).await;
        answer.rsplit("\r\n").next().unwrap().to_owned()
    }

    async fn websocket(&self, path: &str, secret: &str) -> WebSocketStream<TcpStream> {
        let mut stream = TcpStream::connect(self.at).await.unwrap();
        // The key and its answer are the example in section 1.3 of RFC 6455.
        let head = format!(
            "GET {path} HTTP/1.1\r\nhost: localhost:1\r\nconnection: Upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
             sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\nsec-websocket-protocol: godwit-ui, {secret}\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(b"\r\n\r\n") {
            answer.push(timeout(PATIENCE, stream.read_u8()).await.unwrap().unwrap());
        }
        let answer = String::from_utf8(answer).unwrap();
        assert!(answer.starts_with("HTTP/1.1 101"), "{answer}");
        assert!(answer.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{answer}");
        WebSocketStream::from_raw_socket(stream, Role::Client, None).await
    }
}

fn bearer(text: &str) -> String {
    format!("authorization: Bearer {text}\r\n")
}

async fn line(socket: &mut WebSocketStream<TcpStream>) -> Value {
    let message = timeout(PATIENCE, socket.next()).await.unwrap();
    let message = message.unwrap().unwrap();
    serde_json::from_str(message.to_text().unwrap()).unwrap()
}

#[tokio::test]
async fn a_token_is_exchanged_once_and_only_its_secret_opens_the_api() {
    let served = Served::start().await;
    for wrong in [String::new(), bearer("x"), bearer(&served.token)] {
        served.expect(401, "GET /v1/cluster", &wrong).await;
    }
    served.expect(401, "POST /ui/session", &bearer("x")).await;
    let secret = served.exchange().await;
    let used = bearer(&served.token);
    let again = served.expect(401, "POST /ui/session", &used).await;
    assert!(again.contains("godwit ui"), "{again}");
    let lines = bearer(&secret);
    let answer = served.expect(200, "GET /v1/cluster", &lines).await;
    assert!(answer.contains("godwit-revision: 7"), "{answer}");
}

#[tokio::test]
async fn requests_to_other_names_are_refused() {
    let served = Served::start().await;
    for host in [
        "evil.example",
        "127.0.0.1.evil.example:80",
        "localhost:x",
        "[::1]:80",
        "",
    ] {
        let answer = served.ask("GET /", &format!("host: {host}\r\n"), "").await;
        assert!(answer.starts_with("HTTP/1.1 421"), "{host}: {answer}");
    }
    // A port that leads here from another machine, as with `ssh -L`.
    let answer = served
        .expect(200, "GET /", "host: localhost:9000\r\n")
        .await;
    assert!(answer.contains("ws://localhost:9000;"), "{answer}");
}

#[tokio::test]
async fn every_file_that_the_page_names_is_served_with_a_strict_policy() {
    let served = Served::start().await;
    for (path, kind, content) in FILES {
        let answer = served.expect(200, &format!("GET /{path}"), "").await;
        for line in [
            kind,
            "default-src 'none'",
            "require-trusted-types-for 'script'",
            "x-content-type-options: nosniff",
        ] {
            assert!(answer.contains(line), "{path} without {line}");
        }
        let text = std::str::from_utf8(content).unwrap();
        let imports = text.lines().filter(|line| line.starts_with("import "));
        let named = imports.filter_map(|line| line.rsplit('\'').nth(1));
        for name in named {
            let name = name.trim_start_matches("../").trim_start_matches("./");
            let is_there = FILES
                .iter()
                .any(|(path, _, _)| path.rsplit('/').next() == name.rsplit('/').next());
            assert!(is_there, "{path} imports {name}, which is not served");
        }
    }
    served.expect(404, "GET /../Cargo.toml", "").await;
}

#[tokio::test]
async fn a_change_reaches_the_node_as_it_is_and_without_the_secret() {
    let served = Served::start().await;
    let secret = served.exchange().await;
    let lines = format!(
        "{}godwit-project: blue\r\nidempotency-key: k-1\r\ncontent-type: application/json\r\n",
        bearer(&secret)
    );
    // Twice: the second one takes the connection of the first.
    for _ in 0..2 {
        let answer = served
            .ask("POST /v1/guests", &lines, r#"{"name": "web"}"#)
            .await;
        let told: Value = serde_json::from_str(answer.split("\r\n\r\n").nth(1).unwrap()).unwrap();
        assert_eq!(
            told,
            json!({"key": "k-1", "body": r#"{"name": "web"}"#, "has_secret": false})
        );
    }
    let long = "x".repeat(65 << 10);
    let answer = served.ask("POST /v1/guests", &lines, &long).await;
    assert!(answer.starts_with("HTTP/1.1 413"), "{answer}");
    let lines = bearer(&secret);
    let answer = served.expect(404, "GET /v1/guests/none", &lines).await;
    assert!(answer.contains("no such guest"), "{answer}");
}

#[tokio::test]
async fn a_watch_comes_as_whole_lines_until_it_ends() {
    let served = Served::start().await;
    let secret = served.exchange().await;
    let mut socket = served
        .websocket("/ui/stream/v1/events?watch=true", &secret)
        .await;
    assert_eq!(line(&mut socket).await, json!({"revision": 1}));
    assert_eq!(line(&mut socket).await, json!({"revision": 2}));
    assert!(matches!(socket.next().await, Some(Ok(Message::Close(_)))));
    let mut socket = served.websocket("/ui/stream/v1/none", &secret).await;
    let told = line(&mut socket).await;
    assert_eq!(told["type"], "failure");
    assert_eq!(told["status"], 404);
    assert_eq!(told["failure"]["message"], "there is no such guest");
}

#[tokio::test]
async fn a_console_shows_what_the_guest_writes_and_passes_on_what_is_typed() {
    let served = Served::start().await;
    let secret = served.exchange().await;
    let mut socket = served.websocket("/ui/console/web", &secret).await;
    assert_eq!(line(&mut socket).await["type"], "screen");
    // All rows of a new screen are told.
    assert_eq!(line(&mut socket).await["rows"][0], json!([0, [["login:"]]]));
    socket.send(Message::text("eve")).await.unwrap();
    assert_eq!(
        line(&mut socket).await["rows"],
        json!([[0, [["login: eve"]]]])
    );
    let mut socket = served.websocket("/ui/console/red%2Fweb", &secret).await;
    assert_eq!(line(&mut socket).await["type"], "screen");
    let mut socket = served.websocket("/ui/console/none", &secret).await;
    assert_eq!(line(&mut socket).await["type"], "failure");
}

#[tokio::test]
async fn a_screen_needs_the_secret_and_carries_bytes_unchanged() {
    let served = Served::start().await;
    let secret = served.exchange().await;
    served.expect(401, "GET /ui/screen/web", "").await;
    let authorized = bearer(&secret);
    served
        .expect(400, "GET /ui/screen/..%2Fb", &authorized)
        .await;

    let mut socket = served.websocket("/ui/screen/web", &secret).await;
    let greeting = timeout(PATIENCE, socket.next()).await.unwrap();
    assert_eq!(greeting.unwrap().unwrap(), Message::binary(&b"login: "[..]));
    let not_text = Message::binary(vec![0xff, 0, 0x80]);
    socket.send(not_text.clone()).await.unwrap();
    let echo = timeout(PATIENCE, socket.next()).await.unwrap();
    assert_eq!(echo.unwrap().unwrap(), not_text);

    let mut socket = served.websocket("/ui/screen/none", &secret).await;
    assert_eq!(line(&mut socket).await["type"], "failure");
}

#[tokio::test]
async fn an_export_needs_the_secret_and_a_download_needs_a_ticket() {
    let served = Served::start().await;
    let secret = served.exchange().await;
    served.expect(401, "GET /ui/export/v/raw", "").await;
    served
        .expect(400, "GET /ui/export/v/%0d%0avmdk", &bearer(&secret))
        .await;
    served
        .expect(404, &format!("GET /ui/download/{secret}"), "")
        .await;
    let failure = line(&mut served.websocket("/ui/export/v/raw", &secret).await).await;
    assert_eq!(failure["failure"]["name"], "NotFound");
}

#[tokio::test]
async fn a_download_ticket_works_once() {
    let served = Served::start().await;
    let secret = served.exchange().await;
    let ready = line(&mut served.websocket("/ui/export/data/raw", &secret).await).await;
    assert_eq!(ready["type"], "ready", "{ready}");
    let request = format!("GET {}", ready["path"].as_str().unwrap());
    // A wrong ticket neither gets the file nor uses up the right one.
    served.expect(404, &format!("{request}0"), "").await;

    let first = served.expect(200, &request, "").await;
    let (head, body) = first.split_once("\r\n\r\n").unwrap();
    assert!(head.contains("data.raw"), "{head}");
    assert_eq!(body.as_bytes(), [0_u8; 512]);
    served.expect(404, &request, "").await;
}

#[tokio::test]
async fn an_upload_needs_the_secret_and_the_size_that_it_has_announced() {
    let served = Served::start().await;
    let secret = served.exchange().await;
    served.expect(401, "GET /ui/upload/a/1", "").await;
    let empty = line(&mut served.websocket("/ui/upload/a/0", &secret).await).await;
    assert!(empty["failure"].to_string().contains("is empty"), "{empty}");
    let mut socket = served.websocket("/ui/upload/a/1", &secret).await;
    assert_eq!(line(&mut socket).await["phase"], "uploading");
    socket.send(Message::binary(vec![1_u8, 2])).await.unwrap();
    let long = line(&mut socket).await;
    assert!(long["failure"].to_string().contains("more than"), "{long}");
}
