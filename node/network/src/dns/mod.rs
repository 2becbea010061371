//! The DNS server of the gateway: the guests' names, and the way to the host's resolvers for everything else.

mod forward;
mod message;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::serve::rest;
use crate::{DOMAIN, Leases};
use forward::Transport;
use message::{Code, Question};

pub(crate) const PORT: u16 = 53;
/// The longest query over UDP. Queries are short, even with extensions.
const MAX_QUERY: usize = 4096;
/// Guests share this many allowances by their addresses, so that one that floods the server leaves most others alone.
const ALLOWANCES: usize = 16;
/// The queries and connections of one allowance that are under way at once.
const UNDER_WAY: usize = 32;
/// How long a connection may be silent, and how long it lasts at most.
const SILENCE: Duration = Duration::from_secs(10);
const CONNECTION: Duration = Duration::from_secs(60);
const BACKLOG: i32 = 64;

/// What answers queries.
pub(crate) struct Resolver {
    leases: Arc<dyn Leases>,
    /// The file that names the host's resolvers.
    resolvers: PathBuf,
    /// The server's own addresses, which it never asks.
    own: Vec<IpAddr>,
    allowances: Vec<Arc<Semaphore>>,
}

/// [`DOMAIN`] as a sequence of labels (RFC 1035, section 3.1).
pub(crate) fn encoded_domain() -> Vec<u8> {
    let mut domain = Vec::new();
    for label in DOMAIN.split('.') {
        domain.push(label.len() as u8);
        domain.extend(label.as_bytes());
    }
    domain.push(0);
    domain
}

/// Sockets at an address of the bridge, which only the bridge's guests reach.
pub(crate) fn listen(bridge: &str, address: IpAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let bind = |kind, protocol| {
        let address = SocketAddr::new(address, PORT);
        let socket = Socket::new(Domain::for_address(address), kind, Some(protocol))?;
        socket.bind_device(Some(bridge.as_bytes()))?;
        // Servers that were dropped a moment ago, and their connections, are no reason to wait.
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(kind == Type::STREAM)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        io::Result::Ok(socket)
    };
    let udp = bind(Type::DGRAM, Protocol::UDP)?;
    let tcp = bind(Type::STREAM, Protocol::TCP)?;
    tcp.listen(BACKLOG)?;
    let udp = UdpSocket::from_std(udp.into())?;
    Ok((udp, TcpListener::from_std(tcp.into())?))
}

impl Resolver {
    pub(crate) fn new(leases: Arc<dyn Leases>, resolvers: PathBuf, own: Vec<IpAddr>) -> Self {
        let allowance = || Arc::new(Semaphore::new(UNDER_WAY));
        Self {
            leases,
            resolvers,
            own,
            allowances: std::iter::repeat_with(allowance).take(ALLOWANCES).collect(),
        }
    }

    /// Answers queries over UDP until it is dropped.
    pub(crate) async fn serve_udp(self: Arc<Self>, socket: UdpSocket) {
        let socket = Arc::new(socket);
        let mut buffer = [0; MAX_QUERY];
        loop {
            let (length, guest) = match socket.recv_from(&mut buffer).await {
                Ok(received) => received,
                Err(error) => {
                    rest("DNS", &error).await;
                    continue;
                }
            };
            // Without an allowance the query is lost, and the guest asks again.
            let Some(permit) = self.permit(guest.ip()) else {
                continue;
            };
            let (resolver, socket) = (Arc::clone(&self), Arc::clone(&socket));
            let query = buffer[..length].to_vec();
            tokio::spawn(async move {
                if let Some(answer) = resolver.answer(&query, guest.ip(), Transport::Udp).await
                    && let Err(error) = socket.send_to(&answer, guest).await
                {
                    tracing::debug!(%error, "cannot send a DNS answer to a guest");
                }
                drop(permit);
            });
        }
    }

    /// Answers queries over TCP until it is dropped.
    pub(crate) async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        loop {
            let (stream, guest) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    rest("DNS", &error).await;
                    continue;
                }
            };
            let Some(permit) = self.permit(guest.ip()) else {
                continue;
            };
            let resolver = Arc::clone(&self);
            tokio::spawn(async move {
                // However the connection ends, the guest can begin another.
                let _ = timeout(CONNECTION, resolver.converse(stream, guest.ip())).await;
                drop(permit);
            });
        }
    }

    /// Answers the queries of a connection, one after the other.
    async fn converse(&self, mut stream: TcpStream, asker: IpAddr) -> io::Result<()> {
        loop {
            let length = timeout(SILENCE, stream.read_u16()).await??;
            let mut query = vec![0; length.into()];
            timeout(SILENCE, stream.read_exact(&mut query)).await??;
            let Some(answer) = self.answer(&query, asker, Transport::Tcp).await else {
                return Ok(());
            };
            let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
            let message = [&length.to_be_bytes(), answer.as_slice()].concat();
            timeout(SILENCE, stream.write_all(&message)).await??;
        }
    }

    fn permit(&self, guest: IpAddr) -> Option<OwnedSemaphorePermit> {
        let last = match guest {
            IpAddr::V4(address) => address.octets()[3],
            // A VM chooses the second half freely. Its prefix ends like its IPv4 address.
            IpAddr::V6(address) => address.octets()[7],
        };
        let allowance = &self.allowances[usize::from(last) % ALLOWANCES];
        Arc::clone(allowance).try_acquire_owned().ok()
    }

    /// The answer to a query; `None` if it is none.
    async fn answer(&self, query: &[u8], asker: IpAddr, transport: Transport) -> Option<Vec<u8>> {
        let question = Question::parse(query)?;
        if let Some(guest) = question.guest() {
            let addresses = match guest.stored_name() {
                Some(name) => self.leases.resolve(&name, asker),
                None => Vec::new(),
            };
            if !addresses.is_empty() || guest.name.is_empty() {
                return Some(question.answer(Code::Good, &addresses));
            }
            // A short name may be one of the host's network.
            if guest.is_in_domain {
                return Some(question.answer(Code::NoSuchName, &[]));
            }
        }
        let servers = forward::servers(&self.resolvers, &self.own);
        let forwarded = forward::ask(&servers, query, &question, transport).await;
        Some(forwarded.unwrap_or_else(|| question.answer(Code::Failed, &[])))
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;
    use crate::{Lease, prefix6};

    struct Nobody;

    impl Leases for Nobody {
        fn lease(&self, _: [u8; 6]) -> Option<Lease> {
            None
        }

        fn resolve(&self, _: &str, _: IpAddr) -> Vec<IpAddr> {
            Vec::new()
        }
    }

    #[test]
    fn all_ipv6_addresses_of_a_vm_share_one_allowance() {
        let resolver = Resolver::new(Arc::new(Nobody), PathBuf::new(), Vec::new());
        let prefix = prefix6(Ipv4Addr::new(10, 86, 0, 5)).to_bits();
        let held: Vec<_> = (0..1024)
            .filter_map(|host| resolver.permit(Ipv6Addr::from_bits(prefix | host).into()))
            .collect();
        assert_eq!(held.len(), UNDER_WAY);
        let neighbor = Ipv4Addr::new(10, 86, 0, 6);
        assert!(resolver.permit(neighbor.into()).is_some());
    }
}
