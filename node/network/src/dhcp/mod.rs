//! The DHCP server of the bridge (RFC 2131).
//!
//! It gives out nothing and remembers nothing: an address belongs to its guest for as long as the guest exists. So the
//! servers of all nodes answer alike, and a guest that has moved renews its lease at the new host.

mod answer;
mod message;

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use rustix::net::{SendFlags, sendto};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use crate::Leases;
pub(crate) use answer::Network;
use message::Request;

const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;
/// The longest request that is read. Clients send no more than an Ethernet frame.
const MAX_REQUEST: usize = 1500;

/// A socket on the bridge alone, beside the DHCP servers of other bridges.
pub(crate) fn listen(bridge: &str) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
    socket.bind_device(Some(bridge.as_bytes()))?;
    socket.set_reuse_address(true)?;
    socket.set_broadcast(true)?;
    socket.set_nonblocking(true)?;
    let any = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, SERVER_PORT);
    socket.bind(&any.into())?;
    UdpSocket::from_std(socket.into())
}

/// Answers requests until it is dropped.
pub(crate) async fn serve(socket: UdpSocket, networks: Vec<Network>, leases: Arc<dyn Leases>) {
    let mut buffer = [0; MAX_REQUEST];
    loop {
        let length = match socket.recv_from(&mut buffer).await {
            Ok((length, _)) => length,
            Err(error) => {
                crate::serve::rest("DHCP", &error).await;
                continue;
            }
        };
        let Some(request) = Request::parse(&buffer[..length]) else {
            continue;
        };
        let lease = leases.lease(request.mac);
        let has_address = lease
            .as_ref()
            .is_some_and(|lease| lease.address == request.client);
        let is_own = |network: &&Network| {
            lease
                .as_ref()
                .is_some_and(|lease| network.range.contains(lease.address))
        };
        let network = networks.iter().find(is_own);
        let Some(answer) = network.and_then(|network| network.answer(&request, lease)) else {
            continue;
        };
        // A client without an address cannot answer the kernel's question for its hardware address. The reply names
        // the VM, so it goes to no other address either; the tap filters keep a broadcast from other projects.
        let to = if has_address && !answer.is_refusal() {
            request.client
        } else {
            Ipv4Addr::BROADCAST
        };
        let to = SocketAddrV4::new(to, CLIENT_PORT);
        if let Err(error) = send_with_checksum(&socket, &answer.to_bytes(&request), to) {
            tracing::debug!(%error, "cannot send a DHCP answer to a guest");
        }
    }
}

/// Sends a datagram with a complete checksum. The kernel normally leaves that to the device, which a tap never does, and
/// FreeBSD's DHCP client then drops the reply. For a datagram that is sent in parts, the kernel computes it.
fn send_with_checksum(socket: &UdpSocket, bytes: &[u8], to: SocketAddrV4) -> io::Result<()> {
    sendto(socket, bytes, SendFlags::MORE, &to)?;
    sendto(socket, &[], SendFlags::empty(), &to)?;
    Ok(())
}
