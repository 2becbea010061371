//! Follows the addresses behind the names of nodes: this node's own, at which its processes listen, and those of the others.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_peers::peers::Resolver;
use godwit_raft::Replica;
use godwit_system::udp::source_toward;
use tokio::time::Instant;

use crate::config::NodeConfig;
use crate::host::poll::next_poll;
use crate::vms::processes::Guests;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often names are resolved while the nodes stay the same, so that their addresses are current when the DNS server fails.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Runs as long as the daemon.
pub(crate) async fn follow(
    config: NodeConfig,
    resolver: Resolver,
    replica: Replica,
    guests: Arc<Guests>,
) {
    let (mut addresses, mut revision, mut refresh_at) = (BTreeSet::new(), None, Instant::now());
    loop {
        next_poll(CHECK_INTERVAL).await;
        let current = replica.with_state(|state| {
            let is_new = revision.replace(state.revision()) != Some(state.revision());
            is_new.then(|| of_nodes(state))
        });
        let changed = current.filter(|current| *current != addresses);
        if changed.is_none() && Instant::now() < refresh_at {
            continue;
        }
        addresses = changed.unwrap_or(addresses);
        for address in &addresses {
            // Whoever needs the address reports the error.
            let _ = resolver.resolve(address).await;
        }
        if !addresses.is_empty() {
            resolver.retain(|name| addresses.contains(name) || name == config.address());
        }
        let address = own(&config, &resolver, &addresses).await;
        let nodes = addresses.iter().flat_map(|node| resolver.last_result(node));
        if is_usable(address, nodes) {
            guests.set_address(address);
            refresh_at = Instant::now() + REFRESH_INTERVAL;
        } else {
            refresh_at = Instant::now() + RETRY_INTERVAL;
        }
    }
}

/// While the link is down, only an address is found that other hosts cannot reach. The previous one is better.
fn is_usable(own: IpAddr, mut nodes: impl Iterator<Item = SocketAddr>) -> bool {
    !(own.is_loopback() || own.is_unspecified()) || nodes.all(|node| node.ip().is_loopback())
}

/// The hosts and ports of all nodes.
pub(crate) fn of_nodes(state: &State) -> BTreeSet<String> {
    state.nodes().map(|node| node.address.clone()).collect()
}

/// The address of this host at which other nodes reach its processes. They must name a single one, even if the node listens on
/// all. `nodes` has the hosts and ports of all nodes.
pub(crate) async fn own(
    config: &NodeConfig,
    resolver: &Resolver,
    nodes: &BTreeSet<String>,
) -> IpAddr {
    let (listen, advertised) = (config.listen.ip(), config.address());
    if !listen.is_unspecified() {
        return listen;
    }
    let resolved = resolver.resolve(&advertised).await.unwrap_or_default();
    let others = nodes.iter().filter(|node| **node != advertised);
    let others = others.flat_map(|node| resolver.last_result(node));
    let is_name = advertised.parse::<SocketAddr>().is_err();
    choose(&resolved, others.filter(|_| is_name), source_toward).unwrap_or(listen)
}

/// Debian maps a host's own name to 127.0.1.1, which means nothing to the others. Their route then tells the address.
fn choose(
    resolved: &[SocketAddr],
    others: impl Iterator<Item = SocketAddr>,
    source_toward: impl Fn(SocketAddr) -> Option<IpAddr>,
) -> Option<IpAddr> {
    let own = resolved.iter().map(SocketAddr::ip);
    let own: Vec<_> = own.filter(|ip| UdpSocket::bind((*ip, 0)).is_ok()).collect();
    let reachable = own.iter().copied().find(|ip| !ip.is_loopback());
    let routed = || {
        // Behind NAT, the name has an address that is not this host's, and the others cannot use the route's either.
        let is_translated = own.is_empty() && !resolved.is_empty();
        let mut sources = others.filter(|_| !is_translated).filter_map(source_toward);
        sources.find(|ip| !ip.is_loopback())
    };
    reachable.or_else(routed).or(own.first().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loopback_address_is_usable_only_if_all_nodes_are_on_this_host() {
        let at = |host: &str| SocketAddr::new(host.parse().unwrap(), 7400);
        for (own, other, expected) in [
            ("192.0.2.1", "192.0.2.2", true),
            ("127.0.1.1", "127.0.0.2", true),
            ("127.0.1.1", "192.0.2.2", false),
            ("0.0.0.0", "192.0.2.2", false),
        ] {
            let nodes = [at("127.0.1.1"), at(other)].into_iter();
            assert_eq!(is_usable(at(own).ip(), nodes), expected, "{own} {other}");
        }
    }

    #[test]
    fn a_name_that_is_on_loopback_here_stands_for_the_address_toward_the_other_nodes() {
        let at = |host: &str| SocketAddr::new(host.parse().unwrap(), 7400);
        let route = |peer: SocketAddr| match peer.ip().is_loopback() {
            true => Some(at("127.0.0.1").ip()),
            false => Some(at("192.0.2.1").ip()),
        };
        for (resolved, other, expected) in [
            (Some("127.0.1.1"), Some("192.0.2.2"), Some("192.0.2.1")),
            (None, Some("192.0.2.2"), Some("192.0.2.1")),
            (Some("127.0.1.1"), None, Some("127.0.1.1")),
            (Some("127.0.0.2"), Some("127.0.0.3"), Some("127.0.0.2")),
            (Some("203.0.113.9"), Some("192.0.2.2"), None),
        ] {
            let own = Vec::from_iter(resolved.map(at));
            let found = choose(&own, other.map(at).into_iter(), route);
            assert_eq!(found, expected.map(|host| at(host).ip()), "{resolved:?}");
        }
    }
}
