//! Plain QUIC connections between processes that know each other's certificates, on the sockets and TLS settings of a migration.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use quinn::{Connection, Endpoint};
use rustls::pki_types::CertificateDer;

use super::config::{Carries, provider};
use super::verify::PinnedTarget;
use super::{Fingerprint, Identity, Tuning, socket};

/// Accepts connections with any client certificate. The caller must check [`peer`] before it reads from one.
///
/// # Errors
/// The socket cannot be configured.
pub fn listen(socket: UdpSocket, identity: &Identity, tuning: &Tuning) -> io::Result<Endpoint> {
    let server = tuning.server(identity).map_err(io::Error::other)?;
    socket::serve(
        socket::wrap(socket, tuning, None)?,
        tuning.endpoint().map_err(io::Error::other)?,
        Some(server),
    )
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
    let pin = Arc::new(PinnedTarget::new(provider(), server));
    let config = tuning
        .client(identity, pin, &Carries::Messages, &Arc::default())
        .map_err(io::Error::other)?;
    let endpoint = socket::endpoint(address, tuning, None).map_err(io::Error::other)?;
    Ok(endpoint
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
