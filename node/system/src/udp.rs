//! What the kernel knows about the route to a peer. Connecting a UDP socket sends nothing.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use rustix::net::sockopt::{ip_mtu, ipv6_mtu};

/// Any address and port in the family of `address`.
#[must_use]
pub fn unspecified_like(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// The address from which this host sends to `peer`.
#[must_use]
pub fn source_toward(peer: SocketAddr) -> Option<IpAddr> {
    Some(connect(peer).ok()?.local_addr().ok()?.ip())
}

/// The size of the largest packet that this host sends to `peer`.
///
/// # Errors
/// There is no route.
pub fn path_mtu(peer: SocketAddr) -> io::Result<u32> {
    Ok(match peer {
        SocketAddr::V4(_) => ip_mtu(connect(peer)?)?,
        SocketAddr::V6(_) => ipv6_mtu(connect(peer)?)?,
    })
}

fn connect(peer: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(unspecified_like(peer))?;
    socket.connect(peer).map(|()| socket)
}
