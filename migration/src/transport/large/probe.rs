//! Finds out whether a target reassembles large packets, and which datagrams reach it.
//!
//! A request is [`REQUEST`], an 8-byte nonce, and padding. The reply is [`REPLY`], the nonce, and the request's length in two
//! bytes, little-endian. Requests go out before the first handshake and replies are read after it, so nothing waits for a
//! target that ignores them.

use std::io;
use std::net::{SocketAddr, UdpSocket};

use quinn::udp::UdpSocketState;
use ring::rand::SystemRandom;

use crate::transport::config::MIN_MTU;
use crate::transport::socket::any_address_for;

/// Both begin like a QUIC long header with a private version.
const REQUEST: &[u8] = b"\xc0GWP1";
const REPLY: &[u8] = b"\xc0GWR1";
const NONCE_BYTES: usize = 8;
/// UDP payloads of common paths: jumbo frames with and without a tunnel, Ethernet over IPv4 and IPv6, tunnels, and the minimum.
const SIZES: [u16; 6] = [8952, 8800, 1472, 1452, 1372, MIN_MTU];

/// Requests that were sent to one address.
#[derive(Debug)]
pub(in crate::transport) struct Probe {
    socket: UdpSocket,
    nonce: [u8; NONCE_BYTES],
}

impl Probe {
    pub(in crate::transport) fn send(to: SocketAddr, mtu_limit: u16) -> io::Result<Self> {
        let socket = UdpSocket::bind(any_address_for(to))?;
        // Forbids IP fragmentation and blocking.
        UdpSocketState::new((&socket).into())?;
        let nonce = ring::rand::generate(&SystemRandom::new())
            .map_err(|_| io::Error::other("no random numbers"))?;
        let nonce: [u8; NONCE_BYTES] = nonce.expose();
        let mut request = [REQUEST, &nonce].concat();
        for size in SIZES.into_iter().filter(|&size| size <= mtu_limit) {
            request.resize(size.into(), 0);
            // Fails for sizes above the interface's MTU.
            let _ = socket.send_to(&request, to);
        }
        Ok(Self { socket, nonce })
    }

    /// The largest request that has been answered by now.
    pub(in crate::transport) fn largest_answered(self) -> Option<u16> {
        let prefix = [REPLY, &self.nonce].concat();
        let (mut largest, mut buffer) = (None, [0; 256]);
        for _ in SIZES {
            let Ok(length) = self.socket.recv(&mut buffer) else {
                continue;
            };
            // The kernel may have joined several replies.
            for reply in buffer[..length].chunks(prefix.len() + 2) {
                let claimed = reply.strip_prefix(&prefix[..]);
                largest = largest.max(
                    SIZES
                        .into_iter()
                        .find(|size| claimed == Some(&size.to_le_bytes())),
                );
            }
        }
        largest
    }
}

/// The reply to `datagram`, if that is a request. It is much shorter, so it cannot amplify traffic with a forged sender.
pub(super) fn reply_to(datagram: &[u8]) -> Option<Vec<u8>> {
    let nonce = datagram.strip_prefix(REQUEST)?.get(..NONCE_BYTES)?;
    let length = u16::try_from(datagram.len())
        .ok()
        .filter(|&length| length >= MIN_MTU)?;
    Some([REPLY, nonce, &length.to_le_bytes()].concat())
}
