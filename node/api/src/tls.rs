//! The API on TCP, under TLS 1.3.
//!
//! A node shows its own certificate. A client shows one that the cluster's CA has issued to a client of the API, or none,
//! and then needs a token. The certificates of nodes are rejected.
//!
//! Anyone can connect and send nothing. So a connection keeps its slot for the handshake only until others need it,
//! and an address that connects often loses its slots to those that connect rarely. Thus a client with a certificate
//! gets in, however many strangers connect.

mod revocable;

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
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use self::revocable::Revocable;
use super::connection::{Caller, Certificate, Proof};
use super::serve::Accept;
use super::serve::connection_limit::ConnectionLimit;
use godwit_peers::identity::verify::{Clients, VerifyError, client_in, issuer_of, provider};
use godwit_peers::identity::{Certificates, Credentials, sha256};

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
    setup: Arc<Setup>,
    certificates: watch::Receiver<Certificates>,
    handshakes: ConnectionLimit,
}

/// What handshakes need, for one version of the node's certificates.
struct Setup {
    acceptor: TlsAcceptor,
    clients: Arc<Clients>,
    trusted: Vec<Vec<u8>>,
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
        let setup = Setup::new(&credentials.certificates).map_err(unusable)?;
        let listener = listen(address, previous).await.map_err(|error| {
            let text = format!("cannot listen on {address} (TCP): {error}");
            CodedError::new(ErrorCode::Other, text)
                .with_fix("choose another address with --listen-api")
        })?;
        Ok(Self {
            listener,
            setup,
            certificates: watch::channel(credentials.certificates.clone()).1,
            handshakes: ConnectionLimit::new(MAX_HANDSHAKES),
        })
    }

    /// Uses the latest of these `certificates` for each new connection.
    #[must_use]
    pub fn following(self, mut certificates: watch::Receiver<Certificates>) -> Self {
        certificates.mark_changed();
        Self {
            certificates,
            ..self
        }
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

impl Setup {
    fn new(own: &Certificates) -> Result<Arc<Self>, VerifyError> {
        let clients = Arc::new(Clients::of_the_api_under(own.trusted())?);
        let mut tls = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(clients.clone())
            .with_cert_resolver(own.api_resolver()?);
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        // A resumed session would skip the check of certificates, which expire.
        tls.send_tls13_tickets = 0;
        Ok(Arc::new(Self {
            acceptor: TlsAcceptor::from(Arc::new(tls)),
            clients,
            trusted: own.trusted().to_vec(),
        }))
    }
}

impl Accept for TlsSocket {
    type Stream = Revocable<TlsStream<TcpStream>>;
    type Handshake = Pin<Box<dyn Future<Output = io::Result<(Self::Stream, Caller)>> + Send>>;

    async fn accept(&mut self) -> io::Result<Self::Handshake> {
        let (stream, address) = self.listener.accept().await?;
        if self.certificates.has_changed().unwrap_or(false) {
            match Setup::new(&self.certificates.borrow_and_update()) {
                Ok(setup) => self.setup = setup,
                Err(error) => {
                    tracing::error!(%error, "cannot use this node's new certificates for the API");
                }
            }
        }
        let (setup, certificates) = (self.setup.clone(), self.certificates.clone());
        let slot = self.handshakes.take(network_of(address.ip()));
        let slot = slot.expect("a slot for a handshake is never settled");
        Ok(Box::pin(async move {
            let shaken = tokio::select! {
                biased;
                shaken = timeout(HANDSHAKE_TIME, handshake(&setup, certificates, stream, address)) => {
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
    setup: &Setup,
    certificates: watch::Receiver<Certificates>,
    mut stream: TcpStream,
    address: SocketAddr,
) -> io::Result<(Revocable<TlsStream<TcpStream>>, Caller)> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0] != HANDSHAKE_RECORD {
        return Err(say_what_is_spoken(&mut stream).await);
    }
    let stream = setup.acceptor.accept(stream).await?;
    let (_, session) = stream.get_ref();
    let shown = session.peer_certificates().and_then(<[_]>::first);
    let stranger = format!("address {}", network_of(address.ip()));
    let (name, proof) = match shown.map(|shown| (shown, client_in(shown))) {
        None => (stranger, Proof::Nothing),
        Some((shown, None)) => (stranger, Proof::Certificate(sha256(shown))),
        Some((shown, Some(client))) => {
            let ends_at = setup.clients.end_of(shown).unwrap_or(u64::MAX);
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
    let issuer = shown.map(|shown| match setup.trusted.as_slice() {
        [only] => only.clone(),
        several => issuer_of(shown, several).unwrap_or_default().to_vec(),
    });
    Ok((Revocable::new(stream, issuer, certificates), caller))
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
