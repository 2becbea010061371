//! The QUIC and TLS configuration of connections between nodes.

use std::sync::Arc;
use std::time::Duration;

use godwit_proto::id::NodeId;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{EndpointConfig, IdleTimeout, TransportConfig};
use quinn_proto::HashedConnectionIdGenerator;
use ring::hmac;
use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::CertificateDer;
use rustls::version::TLS13;

use crate::identity::verify::{self, AnyNode, Clients, VerifyError, provider, roots_of};
use crate::identity::{Certificates, Credentials};

/// The protocol's name in TLS. A change that an older build cannot follow gets a new number.
const ALPN: &[u8] = b"godwit-peer/1";
/// How often an idle connection is used, so that a dead peer is noticed.
const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// How long a peer may be silent before it is considered dead.
const DEAD_AFTER: Duration = Duration::from_millis(2500);
/// The most requests of one peer at a time.
const MAX_REQUESTS: u32 = 256;
/// The most unread bytes of a stream.
const STREAM_WINDOW: u32 = 2 << 20;
/// The most unread bytes of a connection.
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The same for a calling peer that is not known to be a member.
const STRANGERS_WINDOW: u32 = 64 << 10;
/// The most connections that are being established at once.
const MAX_INCOMING: usize = 1024;
/// The most bytes that are kept of each before its handshake begins.
const INCOMING_BYTES: u64 = 16 << 10;

/// The transport configuration of the calling side (`calls`) or the listening side. Only the calling side sends
/// keep-alives, which is enough. The listening side grants little until the caller is known to be a member: see
/// [`widen`].
fn transport(calls: bool) -> Arc<TransportConfig> {
    let idle = IdleTimeout::try_from(DEAD_AFTER).expect("a few seconds");
    let (requests, window) = match calls {
        true => (MAX_REQUESTS, CONNECTION_WINDOW),
        false => (1, STRANGERS_WINDOW),
    };
    let mut config = TransportConfig::default();
    config
        .max_concurrent_bidi_streams(requests.into())
        .max_concurrent_uni_streams(0_u32.into())
        .datagram_receive_buffer_size(None)
        .stream_receive_window(STREAM_WINDOW.into())
        .receive_window(window.into())
        .send_window(window.into())
        .keep_alive_interval(calls.then_some(KEEP_ALIVE))
        .max_idle_timeout(Some(idle));
    Arc::new(config)
}

/// Gives a calling peer that is a member the same limits as a peer that was called.
pub(super) fn widen(connection: &quinn::Connection) {
    connection.set_send_window(CONNECTION_WINDOW.into());
    connection.set_receive_window(CONNECTION_WINDOW.into());
    connection.set_max_concurrent_bi_streams(MAX_REQUESTS.into());
}

/// An endpoint whose secrets survive the process. After a node was killed, its successor process can tell the peers
/// that their old connections are gone (RFC 9000, section 10.3). They reconnect at once, instead of after
/// [`DEAD_AFTER`].
pub(super) fn endpoint(credentials: &Credentials) -> EndpointConfig {
    let secret = credentials.lasting_secret("godwit-peer stateless reset");
    let (reset, ids) = secret.split_at(24);
    let reset = hmac::Key::new(hmac::HMAC_SHA256, reset);
    let ids = u64::from_be_bytes(ids.try_into().expect("32 - 24 bytes"));
    let mut config = EndpointConfig::new(Arc::new(reset));
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(ids)));
    config
}

/// The configuration of the listening side.
pub(super) fn server(own: &Certificates) -> Result<quinn::ServerConfig, VerifyError> {
    // A joining machine has no certificate yet. Any certificate that is shown must be a node's.
    let verifier = Clients::nodes_under(own.trusted())?;
    let mut tls = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_single_cert(own.chain(), own.private_key())?;
    tls.alpn_protocols = vec![ALPN.to_vec()];
    tls.send_tls13_tickets = 0;
    let crypto = QuicServerConfig::try_from(tls).expect("AES-128 is among the cipher suites");
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    config
        .transport_config(transport(false))
        .max_incoming(MAX_INCOMING)
        .incoming_buffer_size(INCOMING_BYTES)
        .incoming_buffer_size_total(INCOMING_BYTES * MAX_INCOMING as u64);
    Ok(config)
}

/// The configuration for calls to other nodes, each under [`name_of`](crate::identity::name_of) it.
pub(super) fn client(own: &Certificates) -> Result<quinn::ClientConfig, VerifyError> {
    let roots = roots_of(own.trusted())?;
    let tls = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_webpki_verifier(
            WebPkiServerVerifier::builder_with_provider(roots, provider()).build()?,
        )
        .with_client_auth_cert(own.chain(), own.private_key())?;
    Ok(client_config(tls))
}

/// The configuration of a joining machine, which only knows the hash of the authority's certificate.
pub(super) fn joiner(authority: [u8; 32]) -> Result<quinn::ClientConfig, VerifyError> {
    let tls = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyNode::of(authority)))
        .with_no_client_auth();
    Ok(client_config(tls))
}

fn client_config(mut tls: rustls::ClientConfig) -> quinn::ClientConfig {
    tls.alpn_protocols = vec![ALPN.to_vec()];
    // A resumed session would not check the certificates.
    tls.resumption = rustls::client::Resumption::disabled();
    let crypto = QuicClientConfig::try_from(tls).expect("AES-128 is among the cipher suites");
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(transport(true));
    config
}

/// Returns the node whose certificate the peer has shown, or `None` if it has shown none.
pub(super) fn peer_of(connection: &quinn::Connection) -> Option<NodeId> {
    let shown = connection.peer_identity()?;
    let chain = shown.downcast_ref::<Vec<CertificateDer<'static>>>()?;
    verify::node_in(chain.first()?)
}
