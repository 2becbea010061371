//! The API on TCP, under TLS 1.3.
//!
//! A node shows its own certificate. A client shows one that the cluster's CA has issued to a client of the API, or none,
//! and then needs a token. The certificates of nodes are rejected.
//!
//! Anyone can connect and send nothing. So a connection keeps its slot for the handshake only until others need it,
//! and an address that connects often loses its slots to those that connect rarely. Thus a client with a certificate
//! gets in, however many strangers connect.

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use rustls::version::TLS13;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::connection::{Caller, Certificate, Proof};
use super::serve::Accept;
use super::serve::connection_limit::ConnectionLimit;
use godwit_peers::identity::verify::{Clients, VerifyError, client_in, provider};
use godwit_peers::identity::{Credentials, sha256};

/// The most connections at a time that have not authenticated. A new one takes the slot of
/// another.
const MAX_HANDSHAKES: usize = 64;
/// How long a handshake may take.
const HANDSHAKE_TIME: Duration = Duration::from_secs(5);
/// The first byte of TLS: a handshake record (RFC 8446, section 5.1).
const HANDSHAKE_RECORD: u8 = 22;
/// The response to a client that speaks HTTP without TLS.
const PLAIN: &str = "HTTP/1.1 400 Bad Request\r\nContent-Type: application/json\r\n\
    Connection: close\r\nContent-Length: ";

/// A TCP socket for clients of the API.
pub struct TlsSocket {
    listener: TcpListener,
    acceptor: TlsAcceptor,
    clients: Arc<Clients>,
    handshakes: ConnectionLimit,
}

impl TlsSocket {
    /// Listens at `address`, with the node's `credentials`. Must be called within a runtime.
    ///
    /// # Errors
    /// The address is in use, or the certificate is invalid.
    pub async fn bind(address: SocketAddr, credentials: &Credentials) -> Result<Self, CodedError> {
        Self::resume(address, None, credentials).await
    }

    /// As [`TlsSocket::bind`], with the listener from before a restart if there is one.
    ///
    /// # Errors
    /// As [`TlsSocket::bind`].
    pub async fn resume(
        address: SocketAddr,
        previous: Option<std::net::TcpListener>,
        credentials: &Credentials,
    ) -> Result<Self, CodedError> {
        let unusable = |error: VerifyError| {
            CodedError::from_error(ErrorCode::CertificateInvalid, &error).with_fix(
                "restore the node's identity, or remove the node and rejoin it to the cluster",
            )
        };
        let clients = Clients::of_the_api(&credentials.authority).map_err(unusable)?;
        let clients = Arc::new(clients);
        let config = config(credentials, clients.clone()).map_err(unusable)?;
        let listener = listen(address, previous).await.map_err(|error| {
            let text = format!("cannot listen on {address} (TCP): {error}");
            CodedError::new(ErrorCode::Other, text)
                .with_fix("choose another address with --listen-api")
        })?;
        Ok(Self {
            listener,
            acceptor: TlsAcceptor::from(Arc::new(config)),
            clients,
            handshakes: ConnectionLimit::new(MAX_HANDSHAKES),
        })
    }

    /// The address on which the socket listens.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl AsFd for TlsSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

pub(super) async fn listen(
    address: SocketAddr,
    previous: Option<std::net::TcpListener>,
) -> io::Result<TcpListener> {
    match previous {
        Some(listener) => TcpListener::from_std(listener),
        None => TcpListener::bind(address).await,
    }
}

fn config(
    credentials: &Credentials,
    clients: Arc<Clients>,
) -> Result<rustls::ServerConfig, VerifyError> {
    let mut tls = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(clients)
        .with_single_cert(credentials.chain(), credentials.private_key())?;
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    // A resumed session would skip the check of certificates, which expire.
    tls.send_tls13_tickets = 0;
    Ok(tls)
}

impl Accept for TlsSocket {
    type Stream = TlsStream<TcpStream>;
    type Handshake =
        Pin<Box<dyn Future<Output = io::Result<(TlsStream<TcpStream>, Caller)>> + Send>>;

    async fn accept(&mut self) -> io::Result<Self::Handshake> {
        let (stream, address) = self.listener.accept().await?;
        let (acceptor, clients) = (self.acceptor.clone(), self.clients.clone());
        let slot = self.handshakes.take(network_of(address.ip()));
        let slot = slot.expect("a slot for a handshake is never settled");
        Ok(Box::pin(async move {
            let shaken = tokio::select! {
                biased;
                shaken = timeout(HANDSHAKE_TIME, handshake(acceptor, clients, stream, address)) => {
                    shaken.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
                }
                () = slot.lost() => Err(io::Error::other("handshake dropped in favor of another connection")),
            };
            shaken.inspect_err(|error| {
                tracing::debug!(%address, %error, "refused a connection to the API");
            })
        }))
    }
}

/// The owner of the slots that `address` shares. One host usually has 2^64 IPv6 addresses.
pub(super) fn network_of(address: IpAddr) -> String {
    match address.to_canonical() {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => format!("{:x}/64", address.to_bits() >> 64),
    }
}

async fn handshake(
    acceptor: TlsAcceptor,
    clients: Arc<Clients>,
    mut stream: TcpStream,
    address: SocketAddr,
) -> io::Result<(TlsStream<TcpStream>, Caller)> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0] != HANDSHAKE_RECORD {
        return Err(say_what_is_spoken(&mut stream).await);
    }
    let stream = acceptor.accept(stream).await?;
    let (_, session) = stream.get_ref();
    let shown = session.peer_certificates().and_then(<[_]>::first);
    let stranger = format!("address {}", network_of(address.ip()));
    let (name, proof) = match shown.map(|shown| (shown, client_in(shown))) {
        None => (stranger, Proof::Nothing),
        Some((shown, None)) => (stranger, Proof::Certificate(sha256(shown))),
        Some((shown, Some(client))) => {
            let ends_at = clients.end_of(shown).unwrap_or(u64::MAX);
            (
                format!("client {client}"),
                Proof::Client(Certificate { client, ends_at }),
            )
        }
    };
    let caller = Caller {
        name,
        source: address.to_string(),
        proof,
    };
    Ok((stream, caller))
}

/// Responds to a client without TLS that it must use TLS.
async fn say_what_is_spoken(stream: &mut TcpStream) -> io::Error {
    let error = CodedError::new(ErrorCode::RequestInvalid, "this port accepts only TLS")
        .with_fix("use https:// with an API token or a client certificate");
    let failure = godwit_proto::api::Failure::from(&error);
    let body = serde_json::to_string(&failure).unwrap_or_default();
    let answer = format!("{PLAIN}{}\r\n\r\n{body}", body.len());
    let said = async {
        stream.write_all(answer.as_bytes()).await?;
        stream.shutdown().await
    };
    // The client may have gone.
    let _ = said.await;
    io::Error::other("the client does not use TLS")
}
