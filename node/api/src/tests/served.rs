//! The server on a Unix socket.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use godwit_proto::cluster::ObservedState;

use super::super::UnixSocket;
use super::super::serve::{Limits, serve_within};
use super::{World, few};

/// Longer than any step of these tests takes.
const PATIENCE: Duration = Duration::from_secs(30);

struct Server {
    world: World,
    stop: watch::Sender<bool>,
    served: JoinHandle<()>,
    socket: PathBuf,
    _dir: TempDir,
}

impl Server {
    fn start() -> Self {
        Self::within(few())
    }

    fn within(limits: Limits) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("godwit.sock");
        let world = World::new();
        let (stop, stopped) = watch::channel(false);
        let listener = UnixSocket::bind(&socket).unwrap();
        let served = serve_within(limits, world.router.clone(), listener, stopped);
        let served = tokio::spawn(served);
        Self {
            world,
            stop,
            served,
            socket,
            _dir: dir,
        }
    }

    async fn connect(&self) -> UnixStream {
        UnixStream::connect(&self.socket).await.unwrap()
    }

    /// Sends `text` on a new connection.
    async fn send(&self, text: &str) -> UnixStream {
        let mut stream = self.connect().await;
        stream.write_all(text.as_bytes()).await.unwrap();
        stream
    }

    /// Asks for `/healthz` on a connection that the server closes afterwards.
    async fn health(&self) -> String {
        let text = request("GET", "/healthz", "Connection: close\r\n");
        self.exchange(&text).await
    }

    /// Sends `text` and reads until the other end closes.
    async fn exchange(&self, text: &str) -> String {
        let mut stream = self.send(text).await;
        let mut answer = Vec::new();
        let read = in_time(stream.read_to_end(&mut answer)).await;
        // A server that has not read the whole request may reset the connection.
        let _ = read;
        String::from_utf8_lossy(&answer).into_owned()
    }
}

async fn in_time<T>(step: impl Future<Output = T>) -> T {
    timeout(PATIENCE, step).await.unwrap()
}

fn request(method: &str, path: &str, headers: &str) -> String {
    format!("{method} {path} HTTP/1.1\r\nHost: x\r\n{headers}\r\n")
}

#[tokio::test]
async fn requests_are_answered_over_a_socket_for_its_owner_and_told_by_name() {
    use std::os::unix::fs::PermissionsExt;
    let server = Server::start();
    let mode = std::fs::metadata(&server.socket)
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    let body = json!({"name": "p", "kind": "shared", "path": "/p"}).to_string();
    let headers = format!(
        "Content-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n",
        body.len()
    );
    let text = request("POST", "/v1/pools", &headers) + &body;
    let answer = server.exchange(&text).await;
    assert!(answer.starts_with("HTTP/1.1 201 "), "{answer}");
    let actor = server.world.last_actor();
    assert!(actor == "root" || actor.starts_with("uid "), "{actor}");
}

#[tokio::test]
async fn what_is_no_http_is_let_go() {
    let server = Server::start();
    for text in ["\u{16}\u{3}\u{1}hello\r\n\r\n", "GET\r\n\r\n"] {
        let answer = server.exchange(text).await;
        assert!(
            answer.is_empty() || answer.starts_with("HTTP/1.1 400 "),
            "{answer}"
        );
    }
    let head = format!("X: {}\r\n", "x".repeat(200 << 10));
    let answer = server.exchange(&request("GET", "/healthz", &head)).await;
    assert!(!answer.contains("200 OK"), "{answer}");
    let answer = server.health().await;
    assert!(answer.contains("200 OK"), "{answer}");
}

#[tokio::test]
async fn many_clients_can_connect_before_the_server_accepts_any() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("godwit.sock");
    let _listener = UnixSocket::bind(&socket).unwrap();
    for client in 0..100 {
        let connected = UnixStream::connect(&socket).await;
        connected.unwrap_or_else(|error| panic!("client {client}: {error}"));
    }
}

#[tokio::test]
async fn one_connection_too_many_is_told_so() {
    let server = Server::start();
    let mut held = Vec::new();
    for _ in 0..few().connections {
        let mut stream = server.send(&request("GET", "/healthz", "")).await;
        let mut first = [0; 12];
        in_time(stream.read_exact(&mut first)).await.unwrap();
        assert_eq!(&first, b"HTTP/1.1 200");
        held.push(stream);
    }
    let answer = server.exchange(&request("GET", "/healthz", "")).await;
    assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
    assert!(answer.contains("128 connections"), "{answer}");
    drop(held);
    // Places are free again as soon as the server has noticed.
    let tried = async {
        while !server.health().await.contains("200 OK") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    in_time(tried).await;
}

#[tokio::test]
async fn connections_over_which_nothing_was_asked_give_way_to_new_ones() {
    let server = Server::start();
    let mut silent = Vec::new();
    for _ in 0..few().connections + 10 {
        silent.push(server.connect().await);
    }
    let answer = server.health().await;
    assert!(answer.contains("200 OK"), "{answer}");
    // The first connection was the oldest.
    let ended = in_time(silent[0].read(&mut [0])).await;
    assert_eq!(ended.unwrap(), 0);
    let last = silent.last_mut().unwrap();
    let text = request("GET", "/healthz", "");
    last.write_all(text.as_bytes()).await.unwrap();
    let mut first = [0; 12];
    last.read_exact(&mut first).await.unwrap();
    assert_eq!(&first, b"HTTP/1.1 200");
}

#[tokio::test]
async fn a_watch_ends_when_the_server_stops_and_the_socket_goes() {
    let server = Server::start();
    let text = request("GET", "/v1/events?watch=true", "");
    let mut stream = server.send(&text).await;
    let mut chunk = [0; 64];
    assert!(stream.read(&mut chunk).await.unwrap() > 0);
    // A silent connection does not delay the end.
    let _silent = server.connect().await;
    server.stop.send(true).unwrap();
    in_time(server.served).await.unwrap();
    let mut rest = Vec::new();
    stream.read_to_end(&mut rest).await.unwrap();
    assert!(
        String::from_utf8_lossy(&rest).ends_with("0\r\n\r\n"),
        "the answer is whole"
    );
    assert!(!server.socket.exists());
}

#[tokio::test]
async fn a_console_is_connected_by_an_upgrade() {
    let server = Server::start();
    let world = &server.world;
    world.create("guests", json!({"name": "web"})).await;
    world.fake.report("web", ObservedState::Running);
    let plain = request("GET", "/v1/guests/web/console", "Connection: close\r\n");
    let plain = server.exchange(&plain).await;
    assert!(plain.starts_with("HTTP/1.1 426 "), "{plain}");
    let upgrade = "Connection: Upgrade\r\nUpgrade: godwit-console\r\n";
    let text = request("GET", "/v1/guests/web/console?which=virtio", upgrade);
    let mut stream = server.send(&text).await;
    let mut seen = String::new();
    let mut chunk = [0; 256];
    while !seen.contains("Virtio console") {
        let length = in_time(stream.read(&mut chunk)).await.unwrap();
        assert!(length > 0, "{seen}");
        seen += &String::from_utf8_lossy(&chunk[..length]);
    }
    assert!(seen.starts_with("HTTP/1.1 101 "), "{seen}");
    stream.write_all(b"echo").await.unwrap();
    in_time(stream.read_exact(&mut chunk[..4])).await.unwrap();
    assert_eq!(&chunk[..4], b"echo");
    stream.write_all(b"q").await.unwrap();
    assert_eq!(in_time(stream.read(&mut chunk)).await.unwrap(), 0);
    let upgrade = "Connection: Upgrade, close\r\nUpgrade: godwit-console\r\n";
    let missing = request("GET", "/v1/guests/x/console", upgrade);
    let missing = server.exchange(&missing).await;
    assert!(missing.starts_with("HTTP/1.1 404 "), "{missing}");
}

#[tokio::test]
async fn a_watcher_that_reads_nothing_costs_a_bounded_amount_and_is_let_go() {
    let patience = Duration::from_millis(300);
    let server = Server::within(Limits {
        patience,
        ..Limits::default()
    });
    let world = &server.world;
    let text = request("GET", "/v1/events?watch=true&changes=true", "");
    let mut stream = server.send(&text).await;
    let mut chunk = [0; 64];
    assert!(stream.read(&mut chunk).await.unwrap() > 0);
    // Many more changes than fit in a socket's buffer, bit by bit.
    let began = std::time::Instant::now();
    let mut told = 0;
    for round in 0..150 {
        for _ in 0..10 {
            world.cordon_and_uncordon(&"x".repeat(900));
            told += 2 * 900;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert!(began.elapsed() < PATIENCE, "round {round}");
    }
    tokio::time::sleep(patience * 4).await;
    let mut rest = Vec::new();
    let read = in_time(stream.read_to_end(&mut rest)).await;
    assert!(
        read.is_err() || !rest.ends_with(b"0\r\n\r\n"),
        "it was cut, not ended"
    );
    assert!(
        rest.len() < told,
        "{} of {told} bytes were kept for it",
        rest.len()
    );
}

#[tokio::test]
async fn a_head_that_does_not_come_and_a_connection_that_lies_idle_are_let_go() {
    let server = Server::within(Limits {
        head_time: Duration::from_millis(200),
        ..Limits::default()
    });
    for text in [
        "",
        "GET /healthz HT",
        "GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n",
    ] {
        // Only the server closes the connection.
        let answer = server.exchange(text).await;
        let is_whole = text.ends_with("\r\n\r\n");
        assert_eq!(answer.contains("200 OK"), is_whole, "{text}: {answer}");
    }
}

#[tokio::test]
async fn streams_leave_room_for_short_requests_and_end_when_the_server_stops() {
    let server = Server::start();
    let world = &server.world;
    world.create("guests", json!({"name": "web"})).await;
    world.fake.report("web", ObservedState::Running);
    let upgrade = "Connection: Upgrade, close\r\nUpgrade: godwit-console\r\n";
    let mut consoles = Vec::new();
    let text = request("GET", "/v1/guests/web/console", upgrade);
    for _ in 0..few().streams {
        let mut stream = server.send(&text).await;
        let mut seen = Vec::new();
        let mut chunk = [0; 256];
        while !seen.ends_with(b"console\r\n") {
            let read = in_time(stream.read(&mut chunk)).await;
            let length = read.unwrap();
            assert!(length > 0, "{}", String::from_utf8_lossy(&seen));
            seen.extend_from_slice(&chunk[..length]);
        }
        consoles.push(stream);
    }
    let close = "Connection: close\r\n";
    let watch = request("GET", "/v1/usage?watch=true", close);
    for too_many in [text, watch] {
        let answer = server.exchange(&too_many).await;
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
        assert!(answer.contains("96 open watches and consoles"), "{answer}");
    }
    let answer = server.health().await;
    assert!(answer.contains("200 OK"), "{answer}");
    server.stop.send(true).unwrap();
    for mut console in consoles {
        let mut rest = Vec::new();
        let read = in_time(console.read_to_end(&mut rest)).await;
        assert_eq!(read.unwrap_or(0), 0);
    }
}

#[tokio::test]
async fn a_socket_is_opened_to_a_group_on_request() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("godwit.sock");
    let socket = UnixSocket::bind(&path).unwrap();
    let group = std::fs::metadata(&path).unwrap().gid();
    socket.open_to_group(group).unwrap();
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o660);
}
