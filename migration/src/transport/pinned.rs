//! Plain QUIC connections between processes that know each other's certificates, on the sockets and TLS settings of a migration.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, Endpoint, ServerConfig};
use rustls::pki_types::CertificateDer;

use super::config::{Carries, provider};
use super::idle_timer::IdleRuntime;
use super::verify::PinnedTarget;
use super::{Fingerprint, Identity, Tuning, socket};

/// Accepts connections with any client certificate. The caller must check [`peer`] before it reads from one.
///
/// # Errors
/// The socket cannot be configured.
pub fn listen(socket: UdpSocket, identity: &Identity, tuning: &Tuning) -> io::Result<Endpoint> {
    let server = tuning.server(identity).map_err(io::Error::other)?;
    endpoint(socket, tuning, Some(server), Duration::ZERO)
}

/// Connects to the server that has the certificate `server`.
///
/// # Errors
/// It is unreachable, or has another certificate.
pub async fn connect(
    address: SocketAddr,
    server: Fingerprint,
    identity: &Identity,
    tuning: &Tuning,
) -> io::Result<Connection> {
    // Even with its slack, this end's keep-alive precedes that of the server, which then needs to send none.
    let keep_alive = tuning.keep_alive * 13 / 15;
    let tuning = &Tuning {
        keep_alive,
        ..tuning.clone()
    };
    let pin = Arc::new(PinnedTarget::new(provider(), server));
    let config = tuning
        .client(identity, pin, &Carries::Messages, &Arc::default())
        .map_err(io::Error::other)?;
    let socket = UdpSocket::bind(socket::any_address_for(address))?;
    Ok(endpoint(socket, tuning, None, keep_alive / 8)?
        .connect_with(config, address, Identity::NAME)
        .map_err(io::Error::other)?
        .await?)
}

/// The certificate whose key the other end has proved to hold.
#[must_use]
pub fn peer(connection: &Connection) -> Option<Fingerprint> {
    let chain = connection
        .peer_identity()?
        .downcast::<Vec<CertificateDer<'static>>>()
        .ok()?;
    Some(Fingerprint::of(chain.first()?))
}

fn endpoint(
    socket: UdpSocket,
    tuning: &Tuning,
    server: Option<ServerConfig>,
    slack: Duration,
) -> io::Result<Endpoint> {
    // Keep-alives count as distant, and the first retransmissions do not.
    let distant = (tuning.dead_after / 2).min(tuning.keep_alive * 9 / 10);
    Endpoint::new_with_abstract_socket(
        tuning.endpoint().map_err(io::Error::other)?,
        server,
        socket::wrap(socket, tuning, None)?,
        Arc::new(IdleRuntime { distant, slack }),
    )
}
