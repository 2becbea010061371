//! The server on TCP, under TLS.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::id::NodeId;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::version::TLS13;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::super::TlsSocket;
use super::super::serve::{serve, serve_within};
use super::{World, few};
use godwit_peers::identity::verify::{provider, roots};
use godwit_peers::identity::{ApiToken, Authority, ClientIdentity, Credentials, name_of, sha256};

/// Longer than any step of these tests takes.
const PATIENCE: Duration = Duration::from_secs(30);
const NODE: NodeId = NodeId::from_bytes([7; 16]);
const GET: &str = "GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";

struct Server {
    world: World,
    authority: Authority,
    address: SocketAddr,
    _stop: watch::Sender<bool>,
}

impl Server {
    async fn start() -> Self {
        let authority = Authority::generate().unwrap();
        let credentials = Credentials::first(NODE, &authority).unwrap();
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let socket = TlsSocket::bind(any, &credentials).await.unwrap();
        let address = socket.address().unwrap();
        let world = World::new();
        *world.fake.authority.lock().unwrap() = sha256(authority.certificate());
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(serve_within(few(), world.router.clone(), socket, stopped));
        Self {
            world,
            authority,
            address,
            _stop: stop,
        }
    }

    fn client(&self, lifetime: Duration) -> Arc<rustls::ClientConfig> {
        let identity = ClientIdentity::issue(&self.authority, "eve", lifetime).unwrap();
        Arc::new(identity.to_tls().unwrap())
    }

    async fn connect(
        &self,
        config: Arc<rustls::ClientConfig>,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(self.address).await?;
        let name = ServerName::try_from("node.godwit").unwrap();
        let connecting = TlsConnector::from(config).connect(name, stream);
        timeout(PATIENCE, connecting).await.unwrap()
    }

    /// The response to `text`. An error about the client's certificate arrives here too.
    async fn exchange(
        &self,
        config: Arc<rustls::ClientConfig>,
        text: &str,
    ) -> std::io::Result<String> {
        let mut stream = self.connect(config).await?;
        stream.write_all(text.as_bytes()).await?;
        let mut answer = Vec::new();
        let read = timeout(PATIENCE, stream.read_to_end(&mut answer));
        read.await.unwrap()?;
        Ok(String::from_utf8(answer).unwrap())
    }

    /// The HTTP status of a `GET` with additional header lines.
    async fn status(&self, config: &Arc<rustls::ClientConfig>, path: &str, headers: &str) -> u16 {
        let text = format!("GET {path} HTTP/1.1\r\nHost: x\r\n{headers}Connection: close\r\n\r\n");
        let answer = self.exchange(config.clone(), &text).await.unwrap();
        answer.split(' ').nth(1).unwrap().parse().unwrap()
    }
}

/// A client that trusts the authority and shows this certificate.
fn showing(
    authority: &Authority,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Arc<rustls::ClientConfig> {
    let builder = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .unwrap()
        .with_root_certificates(roots(authority.certificate()).unwrap());
    Arc::new(builder.with_client_auth_cert(chain, key).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_with_a_certificate_is_answered_and_told_by_name() {
    let server = Server::start().await;
    let body = json!({"name": "p", "kind": "shared", "path": "/p"}).to_string();
    let text = format!(
        "POST /v1/pools HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    let config = server.client(PATIENCE);
    let answer = server.exchange(config, &text).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 201 "), "{answer}");
    assert_eq!(server.world.last_actor(), "client eve");
    // Monitoring warns before the certificate ends.
    let metrics = server.world.get("/metrics").await.body;
    let name = "godwit_client_certificate_expiration_timestamp_seconds{client=\"eve\"} ";
    let mut lines = metrics.as_str().unwrap().lines();
    let ends_at = lines.find_map(|line| line.strip_prefix(name)).unwrap();
    let left = ends_at.parse::<u64>().unwrap() - UnixTime::now().as_secs();
    assert!(left <= PATIENCE.as_secs(), "{left}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_that_is_not_of_a_client_of_this_cluster_is_rejected_with_the_reason() {
    let server = Server::start().await;
    let as_node = Credentials::first(NODE, &server.authority).unwrap();
    let other = Authority::generate().unwrap();
    let stranger = ClientIdentity::issue(&other, "eve", PATIENCE).unwrap();
    let stranger = stranger.pose_as(NODE);
    let expired = server.client(Duration::ZERO);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let cases = [
        (
            "AccessDenied",
            showing(&server.authority, as_node.chain(), as_node.private_key()),
        ),
        (
            // Both authorities have the same name, but different keys.
            "DecryptError",
            showing(&server.authority, stranger.chain(), stranger.private_key()),
        ),
        ("CertificateExpired", expired),
    ];
    for (reason, config) in cases {
        let stream = TcpStream::connect(server.address).await.unwrap();
        let name = ServerName::try_from(name_of(NODE)).unwrap();
        let connector = TlsConnector::from(config);
        let exchanged = async {
            let mut stream = connector.connect(name, stream).await?;
            stream.write_all(GET.as_bytes()).await?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await?;
            std::io::Result::Ok(answer)
        };
        let error = timeout(PATIENCE, exchanged).await.unwrap().unwrap_err();
        assert!(error.to_string().contains(reason), "{reason}: {error}");
    }
    let answer = server.exchange(server.client(PATIENCE), GET).await;
    assert!(answer.unwrap().contains("200 OK"));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_certificate_every_request_needs_a_token() {
    let server = Server::start().await;
    let text = server.world.token("ci", json!([{"role": "viewer"}])).await;
    let config = Arc::new(text.parse::<ApiToken>().unwrap().to_tls(None).unwrap());
    for path in ["/healthz", "/metrics", "/v1/guests", "/nowhere"] {
        assert_eq!(server.status(&config, path, "").await, 401, "{path}");
    }
    let other = "Authorization: Bearer other\r\n";
    assert_eq!(server.status(&config, "/v1/guests", other).await, 401);
    let header = format!("Authorization: Bearer {text}\r\n");
    assert_eq!(server.status(&config, "/v1/guests", &header).await, 200);
    assert_eq!(server.status(&config, "/v1/audit", &header).await, 403);
    let record = server.world.fake.audited.lock().unwrap().pop();
    let source = record.unwrap().source;
    assert!(source.starts_with("127.0.0.1:"), "{source}");
    // The token of another cluster is never sent to this one.
    let foreign = ApiToken::generate([1; 32]).unwrap().to_tls(None).unwrap();
    assert!(server.connect(Arc::new(foreign)).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_certificate_of_an_identity_has_rights_only_while_it_is_registered() {
    let server = Server::start().await;
    let issue = || ClientIdentity::issue_for_identity(&server.authority, PATIENCE).unwrap();
    let (own, other) = (issue(), issue());
    let [config, other] = [&own, &other].map(|one| Arc::new(one.to_tls().unwrap()));
    assert_eq!(server.status(&config, "/v1/guests", "").await, 401);
    let identity = json!({
        "name": "ann", "credential": "certificate", "roles": [{"role": "viewer"}],
        "certificate_sha256": data_encoding::HEXLOWER.encode(&own.fingerprint()),
    });
    server.world.create("identities", identity).await;
    assert_eq!(server.status(&config, "/v1/guests", "").await, 200);
    assert_eq!(server.status(&config, "/v1/audit", "").await, 403);
    assert_eq!(server.status(&other, "/v1/guests", "").await, 401);
    server.world.revoke("ann").await;
    assert_eq!(server.status(&config, "/v1/guests", "").await, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_certificate_has_all_rights_until_an_identity_takes_over_its_name() {
    let server = Server::start().await;
    let config = server.client(PATIENCE);
    assert_eq!(server.status(&config, "/v1/audit", "").await, 200);
    let identity =
        json!({"name": "eve", "credential": "client-name", "roles": [{"role": "viewer"}]});
    server.world.create("identities", identity).await;
    assert_eq!(server.status(&config, "/v1/guests", "").await, 200);
    assert_eq!(server.status(&config, "/v1/audit", "").await, 403);
    server.world.revoke("eve").await;
    let deleted = server.world.delete("/v1/identities/eve").await;
    assert_eq!(deleted.status, 409, "{deleted:?}");
    for config in [config, server.client(PATIENCE)] {
        assert_eq!(server.status(&config, "/v1/guests", "").await, 401);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_does_not_speak_to_a_node_of_another_cluster_or_to_another_client() {
    let server = Server::start().await;
    let other = Authority::generate().unwrap();
    let eve = ClientIdentity::issue(&other, "eve", PATIENCE).unwrap();
    let config = Arc::new(eve.to_tls().unwrap());
    let error = server.connect(config).await.unwrap_err();
    assert!(error.to_string().contains("UnknownIssuer"), "{error}");
    // A client that listens as if it were a node.
    let mallory = ClientIdentity::issue(&server.authority, "mallory", PATIENCE).unwrap();
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let posing = TlsSocket::bind(any, &mallory.pose_as(NODE)).await.unwrap();
    let address = posing.address().unwrap();
    let (_stop, stopped) = watch::channel(false);
    tokio::spawn(serve(server.world.router.clone(), posing, stopped));
    let server = Server { address, ..server };
    let error = server.connect(server.client(PATIENCE)).await.unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn who_does_not_speak_tls_is_told_so() {
    let server = Server::start().await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(GET.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    // The server has not read the request, so the connection may be reset after the response.
    let _ = timeout(PATIENCE, stream.read_to_end(&mut answer))
        .await
        .unwrap();
    let answer = String::from_utf8(answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
    assert!(answer.contains("this port accepts only TLS"), "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn those_who_never_prove_who_they_are_hold_a_bounded_number_of_places_for_a_while() {
    let server = Server::start().await;
    let mut silent = Vec::new();
    // More than the limit of handshakes, fewer than that of connections.
    for _ in 0..100 {
        silent.push(TcpStream::connect(server.address).await.unwrap());
    }
    let config = server.client(PATIENCE);
    let answer = server.exchange(config, GET).await;
    assert!(answer.unwrap().contains("200 OK"));
    // Only the server closes these connections.
    for mut stream in silent {
        let mut rest = [0; 1];
        let read = timeout(PATIENCE, stream.read(&mut rest)).await.unwrap();
        assert_eq!(read.unwrap_or(0), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_that_keep_coming_keep_no_client_out_and_end_no_watch() {
    let server = Server::start().await;
    let config = server.client(PATIENCE);
    let mut watcher = server.connect(config.clone()).await.unwrap();
    let watch = "GET /v1/events?watch=true HTTP/1.1\r\nHost: x\r\n\r\n";
    watcher.write_all(watch.as_bytes()).await.unwrap();
    let mut chunk = [0; 4096];
    assert!(watcher.read(&mut chunk).await.unwrap() > 0);
    // Always more than the limit of connections.
    let address = server.address;
    // The first ones come without a pause, and would displace the handshake of a client among them.
    let mut silent = VecDeque::new();
    while silent.len() < 2 * few().connections {
        silent.push_back(TcpStream::connect(address).await);
    }
    let strangers = tokio::spawn(async move {
        loop {
            silent.push_back(TcpStream::connect(address).await);
            silent.pop_front();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    tokio::time::sleep(Duration::from_millis(500)).await;
    for _ in 0..5 {
        let answered = server.exchange(config.clone(), GET);
        let answer = timeout(Duration::from_secs(5), answered).await.unwrap();
        assert!(answer.unwrap().contains("200 OK"));
    }
    let pool = json!({"name": "p", "kind": "shared", "path": "/p"});
    server.world.create("pools", pool).await;
    let mut seen = String::new();
    while !seen.contains("pool") {
        let read = timeout(PATIENCE, watcher.read(&mut chunk)).await.unwrap();
        let length = read.unwrap();
        assert!(length > 0, "the watch ended: {seen}");
        seen += &String::from_utf8_lossy(&chunk[..length]);
    }
    strangers.abort();
}
