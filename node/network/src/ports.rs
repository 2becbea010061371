//! Published ports: which of them this host can forward, and the flows that a change leaves behind (NAT-06).

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use godwit_proto::cluster::PortMapping;
use socket2::{Domain, Socket, Type};

use crate::command::NFT;
use crate::conntrack::{self, Entry};
use crate::host::Host;
use crate::table::fill;
use crate::{NatNetwork, NetworkError, Protocol, tunnel};

/// Ports of the host that lead to a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Publish {
    /// The ports.
    pub ports: PortMapping,
    /// The VM's address, of the same family as the host's.
    pub guest: IpAddr,
}

/// The published ports that concern this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ports {
    /// Those that it forwards. Of two that collide, the first one wins.
    pub served: Vec<Publish>,
    /// Those of VMs that have left, whose TCP connections continue through this host. The addresses are those of IPv4.
    pub migrated: Vec<Publish>,
}

/// Why a port is not forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// A program of the host listens on it.
    Host,
    /// The entry of [`Ports::served`] with this index has it.
    Entry(usize),
    /// The host lacks the address.
    NoAddress,
}

/// The forwarded ports of each protocol, port and address of the host, with their entries and targets.
type Forwarded = BTreeMap<(Protocol, u16), Vec<(IpAddr, usize, SocketAddr)>>;

impl NatNetwork {
    /// Makes exactly these ports of the host lead to VMs. Returns the ports that are left out, by the index of their entry.
    ///
    /// # Errors
    /// The table is gone, or this process lacks the privilege. Then the ports are as before.
    pub fn publish(
        &self,
        ports: &Ports,
    ) -> Result<BTreeMap<(usize, Obstacle), Vec<u16>>, NetworkError> {
        let host = Host::read()?;
        let addresses = Vec::from_iter(
            host.global_addresses(&self.config.bridge)
                .map(|found| found.1),
        );
        let local = host
            .links
            .iter()
            .flat_map(|link| &link.addresses)
            .filter_map(|one| one.local);
        let local = BTreeSet::from_iter(local);
        let is_local = |address: IpAddr| address.is_loopback() || local.contains(&address);
        let (mut forwarded, mut left_out) = (Forwarded::new(), BTreeMap::<_, Vec<_>>::new());
        for (index, Publish { ports, guest }) in ports.served.iter().enumerate() {
            let wanted = ports.host.address();
            for (port, guest_port) in ports.host_ports().zip(ports.guest_ports()) {
                let others = forwarded.entry((ports.protocol, port)).or_default();
                let free =
                    free_addresses(ports.protocol, SocketAddr::new(wanted, port), &addresses);
                let obstacle = match others
                    .iter()
                    .find(|(other, ..)| covers(*other, wanted) || covers(wanted, *other))
                {
                    Some((_, other, _)) => Obstacle::Entry(*other),
                    None if !wanted.is_unspecified() && !is_local(wanted) => Obstacle::NoAddress,
                    None if free.is_empty() => Obstacle::Host,
                    None => {
                        others.extend(
                            free.into_iter()
                                .map(|at| (at, index, SocketAddr::new(*guest, guest_port))),
                        );
                        continue;
                    }
                };
                left_out.entry((index, obstacle)).or_default().push(port);
            }
        }
        NFT.run(
            "set up port forwarding",
            &["-f", "-"],
            &text(&self.config.table, ports, &forwarded),
        )?;
        let is_stale = |entry: &Entry| {
            is_local(entry.destination.ip()) && self.is_stale(entry, ports, &forwarded)
        };
        if let Err(error) = conntrack::delete(&is_stale) {
            tracing::warn!(%error, "cannot reset the flows of changed ports, so steady UDP clients stay on their old path; load nf_conntrack_netlink");
        }
        Ok(left_out)
    }

    /// Whether a flow to this host goes elsewhere than a new one would. The kernel translates only the first packet.
    fn is_stale(&self, entry: &Entry, ports: &Ports, forwarded: &Forwarded) -> bool {
        let (protocol, port) = (entry.protocol, entry.destination.port());
        let mut candidates = forwarded.get(&(protocol, port)).into_iter().flatten();
        let wanted = candidates
            .find(|(at, ..)| covers(*at, entry.destination.ip()))
            .map(|found| found.2);
        if entry.responder.ip() == entry.destination.ip() {
            return protocol == Protocol::Udp && wanted.is_some();
        }
        let vm: Option<Ipv4Addr> = self
            .config
            .segments()
            .find_map(|one| one.range.owner(entry.responder.ip()));
        let continues = |old: &Publish| {
            Some(old.guest) == vm.map(Into::into)
                && old.ports.protocol == protocol
                && old.ports.host_ports().contains(&port)
        };
        vm.is_some()
            && wanted != Some(entry.responder)
            && (protocol == Protocol::Udp || !ports.migrated.iter().any(continues))
    }
}

/// The ports of `mapping` that programs of the host have on all of its addresses. It blocks.
#[must_use]
pub fn taken(mapping: PortMapping) -> Vec<u16> {
    let is_taken = |port: &u16, addresses: &[IpAddr]| {
        free_addresses(
            mapping.protocol,
            SocketAddr::new(mapping.host.address(), *port),
            addresses,
        )
        .is_empty()
    };
    let mut found = Vec::from_iter(mapping.host_ports().filter(|port| is_taken(port, &[])));
    if !found.is_empty() {
        let host = Host::read().unwrap_or_default();
        let addresses = Vec::from_iter(host.global_addresses(crate::BRIDGE).map(|found| found.1));
        found.retain(|port| is_taken(port, &addresses));
    }
    found
}

/// Where `wanted` can be forwarded: as it is, or else on those of the host's `addresses` that no program listens on. So a VM
/// cannot take the host's SSH away, and a resolver on a loopback address leaves port 53 to a VM.
fn free_addresses(protocol: Protocol, wanted: SocketAddr, addresses: &[IpAddr]) -> Vec<IpAddr> {
    // Two concurrent probes would find each other.
    static PROBING: std::sync::Mutex<()> = std::sync::Mutex::new(());
    let _probing = PROBING.lock();
    let is_free = |address: &IpAddr| {
        let bind = || {
            let address = SocketAddr::new(*address, wanted.port());
            let kind = if protocol == Protocol::Tcp {
                Type::STREAM
            } else {
                Type::DGRAM
            };
            let socket = Socket::new(Domain::for_address(address), kind, None)?;
            // Connections that ended a moment ago do not count.
            socket.set_reuse_address(protocol == Protocol::Tcp)?;
            if address.is_ipv6() {
                socket.set_only_v6(true)?;
            }
            socket.bind(&address.into())
        };
        !bind().is_err_and(|error: std::io::Error| error.kind() == ErrorKind::AddrInUse)
    };
    // The firewall tells the tunnel's packets from a VM's, so the two can share a port.
    if is_free(&wanted.ip()) || protocol == Protocol::Udp && tunnel::listens_on(wanted.port()) {
        return vec![wanted.ip()];
    }
    let others = addresses
        .iter()
        .copied()
        .filter(|address| covers(wanted.ip(), *address));
    others.filter(is_free).collect()
}

/// Whether a port on the address `outer` is also one on `inner`.
fn covers(outer: IpAddr, inner: IpAddr) -> bool {
    outer == inner || outer.is_unspecified() && outer.is_ipv4() == inner.is_ipv4()
}

/// The text that replaces all published ports.
fn text(table: &str, ports: &Ports, forwarded: &Forwarded) -> String {
    let mut text = String::new();
    let all = forwarded.iter().flat_map(|((protocol, port), each)| {
        each.iter()
            .map(move |(at, _, to)| (protocol.name(), port, at, to))
    });
    for (map, is_v4, is_bound) in [
        ("published4", true, false),
        ("published6", false, false),
        ("bound4", true, true),
        ("bound6", false, true),
    ] {
        let own = all
            .clone()
            .filter(|(_, _, at, _)| at.is_ipv4() == is_v4 && at.is_unspecified() != is_bound);
        let elements = own.map(|(protocol, port, at, to)| {
            let address = if is_bound {
                format!("{at} . ")
            } else {
                String::new()
            };
            format!("{address}{protocol} . {port} : {} . {}", to.ip(), to.port())
        });
        fill(
            &mut text,
            "map",
            table,
            map,
            BTreeSet::from_iter(elements).into_iter(),
        );
    }
    for (set, is_everywhere) in [("targets4", false), ("everywhere4", true)] {
        let is_wanted = |one: &&Publish| {
            one.guest.is_ipv4()
                && (one.ports.host == godwit_proto::cluster::PortHost::AllNodes) == is_everywhere
        };
        let elements =
            ports
                .served
                .iter()
                .filter(is_wanted)
                .flat_map(|Publish { ports, guest }| {
                    ports
                        .guest_ports()
                        .map(move |port| format!("{guest} . {} . {port}", ports.protocol.name()))
                });
        fill(
            &mut text,
            "set",
            table,
            set,
            BTreeSet::from_iter(elements).into_iter(),
        );
    }
    text
}
