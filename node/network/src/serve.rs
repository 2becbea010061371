//! The servers of a network, as tasks.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::dns::{self, Resolver, Scope};
use crate::nat::Facts;
use crate::{Leases, NatNetwork, NetworkError, Segment, dhcp};

/// How long a server waits when the kernel reports an error, such as a bridge that is down.
const REST: Duration = Duration::from_secs(1);

/// The servers of a network. They end when this is dropped.
#[derive(Debug)]
pub struct Servers {
    _tasks: JoinSet<()>,
    failures: Vec<NetworkError>,
    facts: Facts,
    segments: Vec<Segment>,
}

impl Servers {
    /// The servers that are missing, and why. The others work: a guest without names still has an address.
    #[must_use]
    pub fn failures(&self) -> &[NetworkError] {
        &self.failures
    }
}

impl NatNetwork {
    /// Starts the DHCP and DNS servers in the Tokio runtime of the caller. [`Mesh::advertise`](crate::mesh::Mesh::advertise)
    /// is for IPv6.
    pub fn serve(&self, leases: Arc<dyn Leases>) -> Servers {
        let mut tasks = JoinSet::new();
        let started = [
            ("DHCP", self.serve_addresses(&leases, &mut tasks)),
            ("DNS", self.serve_names(leases, &mut tasks)),
        ];
        let failures = started.into_iter().filter_map(|(service, started)| {
            let bridge = self.config.bridge.clone();
            let source = started.err()?;
            Some(NetworkError::Listen {
                service,
                bridge,
                source,
            })
        });
        Servers {
            failures: failures.collect(),
            _tasks: tasks,
            facts: self.facts,
            segments: self.config.segments().collect(),
        }
    }

    /// Whether `servers`, which an earlier [`NatNetwork::open`] started, are still right. If not, drop them and start
    /// others: the bridge was created again, guests have to be told something else, or a server is missing.
    #[must_use]
    pub fn is_served_by(&self, servers: &Servers) -> bool {
        !self.is_new
            && servers.failures.is_empty()
            && servers.facts == self.facts
            && self.config.segments().eq(servers.segments.iter().copied())
    }

    fn serve_addresses(&self, leases: &Arc<dyn Leases>, tasks: &mut JoinSet<()>) -> io::Result<()> {
        let networks = self.config.segments().map(|one| dhcp::Network {
            range: one.range,
            mtu: one.mtu,
            has_router: !one.is_private,
        });
        let socket = dhcp::listen(&self.config.bridge)?;
        tasks.spawn(dhcp::serve(socket, networks.collect(), Arc::clone(leases)));
        Ok(())
    }

    fn serve_names(&self, leases: Arc<dyn Leases>, tasks: &mut JoinSet<()>) -> io::Result<()> {
        let config = &self.config;
        let ranges = config.segments().map(|one| one.range).collect();
        let resolver = Arc::new(Resolver::new(leases, config.resolvers.clone(), ranges));
        for segment in config.segments() {
            let gateway6 = self.facts.has_ipv6.then(|| segment.range.gateway6().into());
            for address in [IpAddr::V4(segment.range.gateway())]
                .into_iter()
                .chain(gateway6)
            {
                let (udp, tcp) =
                    dns::listen(&config.bridge, (address, self.facts.dns_port).into())?;
                let scope = if segment.is_private {
                    Scope::Guests
                } else {
                    Scope::All
                };
                tasks.spawn(Arc::clone(&resolver).serve_udp(udp, scope));
                tasks.spawn(Arc::clone(&resolver).serve_tcp(tcp, scope));
            }
        }
        Ok(())
    }
}

/// Waits after an error, so that one that lasts does not keep a processor busy.
pub(crate) async fn rest(service: &str, error: &io::Error) {
    tracing::debug!(%error, service, "cannot receive from guests");
    sleep(REST).await;
}
