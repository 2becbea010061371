//! Forwards UDP between daemons on loopback, for labs without root.
//!
//! Each node advertises a port of the relay. A daemon sends from the port that it listens on, which identifies it, and
//! the relay forwards from that node's advertised port. VM processes connect to each other directly, so migration
//! traffic does not pass here.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;

use crate::links::{Queue, raise_priority};

/// Senders other than daemons: one `godwit cluster join` per node, and its retries.
const MAX_CLIENTS: usize = 64;
/// Datagrams read from one socket before the others get their turn.
const BATCH: usize = 64;

/// A sender, and the socket that represents it to all others.
pub(crate) struct Port {
    pub(crate) real: SocketAddr,
    pub(crate) socket: UdpSocket,
}

impl Port {
    pub(crate) fn new(real: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.set_nonblocking(true)?;
        Ok(Self { real, socket })
    }
}

/// Forwards until the lab is gone. `ports` are those of the nodes, in order.
pub(crate) fn run(mut ports: Vec<Port>, mut queue: Queue) {
    raise_priority();
    let mut buffer = vec![0; 1 << 16];
    let most = ports.len() + MAX_CLIENTS;
    while let Some(readable) = queue.wait(ports.iter().map(|port| port.socket.as_fd())) {
        for to in readable {
            for _ in 0..BATCH {
                let Ok((length, sender)) = ports[to].socket.recv_from(&mut buffer) else {
                    break;
                };
                let find = |ports: &[Port]| ports.iter().position(|port| port.real == sender);
                if find(&ports).is_none() && ports.len() < most {
                    ports.extend(Port::new(sender));
                }
                if let Some(from) = find(&ports) {
                    queue.push(from, to, &buffer[..length]);
                }
            }
        }
        while let Some(packet) = queue.pop() {
            let socket = &ports[packet.from].socket;
            // A datagram that cannot be delivered is lost, as on any network.
            let _ = socket.send_to(&packet.bytes, ports[packet.to].real);
        }
    }
}
