//! The DNS server of the gateway: the guests' names, and the way to the host's resolvers for everything else.

mod forward;
mod message;
mod system;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::serve::rest;
use crate::{DOMAIN, Leases, Range};
use forward::Transport;
use godwit_proto::cluster::project_name;
use message::{Code, Question};

pub(crate) const PORT: u16 = 53;
/// The port while a server of the host has the standard one on all addresses.
const OTHER_PORT: u16 = 7353;
/// The file that the system's resolver reads.
pub(crate) const SYSTEM_RESOLVERS: &str = "/etc/resolv.conf";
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

/// The names that a gateway resolves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// Only those of VMs. Other queries would carry data out of a private network.
    Guests,
}

/// What answers queries.
pub(crate) struct Resolver {
    leases: Arc<dyn Leases>,
    /// The file that names the host's resolvers.
    resolvers: PathBuf,
    /// The subnets of all networks.
    ranges: Vec<Range>,
    allowances: Vec<Arc<Semaphore>>,
}

/// [`DOMAIN`] as a sequence of labels (RFC 1035, section 3.1).
pub(crate) fn encoded_domain() -> Vec<u8> {
    encoded(DOMAIN)
}

fn encoded(name: &str) -> Vec<u8> {
    let mut domain = Vec::new();
    for label in name.split('.') {
        domain.push(label.len() as u8);
        domain.extend(label.as_bytes());
    }
    domain.push(0);
    domain
}

/// The port that the server can have.
pub(crate) fn free_port(range: Range) -> u16 {
    let is_taken = |address: IpAddr| {
        [Type::DGRAM, Type::STREAM].into_iter().any(|kind| {
            bind(None, (address, PORT).into(), kind)
                .is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        })
    };
    if is_taken(range.gateway().into()) || is_taken(range.gateway6().into()) {
        OTHER_PORT
    } else {
        PORT
    }
}

fn bind(bridge: Option<&str>, address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    socket.bind_device(bridge.map(str::as_bytes))?;
    // For a probe, the bridge need not exist yet.
    socket.set_freebind_v4(bridge.is_none())?;
    // Servers that were dropped a moment ago, and their connections, are no reason to wait.
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(kind == Type::STREAM)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Sockets at an address of the bridge, which only the bridge's guests reach.
pub(crate) fn listen(bridge: &str, address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let udp = bind(Some(bridge), address, Type::DGRAM)?;
    let tcp = bind(Some(bridge), address, Type::STREAM)?;
    tcp.listen(BACKLOG)?;
    let udp = UdpSocket::from_std(udp.into())?;
    Ok((udp, TcpListener::from_std(tcp.into())?))
}

impl Resolver {
    pub(crate) fn new(leases: Arc<dyn Leases>, resolvers: PathBuf, ranges: Vec<Range>) -> Self {
        let allowance = || Arc::new(Semaphore::new(UNDER_WAY));
        Self {
            leases,
            resolvers,
            ranges,
            allowances: std::iter::repeat_with(allowance).take(ALLOWANCES).collect(),
        }
    }

    /// Answers queries over UDP until it is dropped.
    pub(crate) async fn serve_udp(self: Arc<Self>, socket: UdpSocket, scope: Scope) {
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
                if let Some(answer) = resolver
                    .answer(&query, guest.ip(), Transport::Udp, scope)
                    .await
                    && let Err(error) = socket.send_to(&answer, guest).await
                {
                    tracing::debug!(%error, "cannot send a DNS answer to a guest");
                }
                drop(permit);
            });
        }
    }

    /// Answers queries over TCP until it is dropped.
    pub(crate) async fn serve_tcp(self: Arc<Self>, listener: TcpListener, scope: Scope) {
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
                let _ = timeout(CONNECTION, resolver.converse(stream, guest.ip(), scope)).await;
                drop(permit);
            });
        }
    }

    /// Answers the queries of a connection, one after the other.
    async fn converse(&self, mut stream: TcpStream, asker: IpAddr, scope: Scope) -> io::Result<()> {
        loop {
            let length = timeout(SILENCE, stream.read_u16()).await??;
            let mut query = vec![0; length.into()];
            timeout(SILENCE, stream.read_exact(&mut query)).await??;
            let Some(answer) = self.answer(&query, asker, Transport::Tcp, scope).await else {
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
    async fn answer(
        &self,
        query: &[u8],
        asker: IpAddr,
        transport: Transport,
        scope: Scope,
    ) -> Option<Vec<u8>> {
        let question = Question::parse(query)?;
        if let Some(answer) = self.of_guests(&question, asker).await {
            return Some(answer);
        }
        if scope == Scope::Guests {
            // A client then tries its next server, which a VM on a second network has.
            return Some(question.answer(Code::Refused, &[]));
        }
        let own = self
            .ranges
            .iter()
            .flat_map(|range| [range.gateway().into(), range.gateway6().into()]);
        let servers = forward::servers(&self.resolvers, &Vec::from_iter(own));
        let forwarded = forward::ask(&servers, query, &question, transport);
        let answer = match self.resolvers == Path::new(SYSTEM_RESOLVERS) {
            true => system::reconcile(&question, forwarded).await,
            false => forwarded.await,
        };
        Some(answer.unwrap_or_else(|| question.answer(Code::Failed, &[])))
    }

    /// The answer, if the question is about a VM or an address of the NAT networks.
    async fn of_guests(&self, question: &Question<'_>, asker: IpAddr) -> Option<Vec<u8>> {
        if let Some(address) = question.reversed_address() {
            let range = self.ranges.iter().find(|range| range.has(address))?;
            let name = range
                .owner(address)
                .and_then(|owner| self.leases.name_at(owner, asker));
            return Some(match name.as_deref().map(project_name::split) {
                Some((project_name::DEFAULT, name)) => {
                    question.answer_name(&format!("{name}.{DOMAIN}"))
                }
                Some((project, name)) => {
                    question.answer_name(&format!("{name}.{project}.{DOMAIN}"))
                }
                None => question.answer(Code::NoSuchName, &[]),
            });
        }
        let guest = question.guest()?;
        let name = guest.stored_name().unwrap_or_default();
        let mut addresses = self.leases.resolve(&name, asker);
        if !addresses.is_empty() && question.wants_ipv6() {
            addresses.extend(self.leases.resolve6(&name, asker).await);
        }
        if !addresses.is_empty() || guest.name.is_empty() {
            return Some(question.answer(Code::Good, &addresses));
        }
        // A short name may be one of the host's network.
        guest
            .is_in_domain
            .then(|| question.answer(Code::NoSuchName, &[]))
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;
    use crate::{Lease, prefix6};

    struct Nobody;

    impl Leases for Nobody {
        fn name_at(&self, _: Ipv4Addr, _: IpAddr) -> Option<String> {
            None
        }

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
