//! New addresses of nodes, which an operator supplies while the cluster cannot commit them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// Maps old IP addresses to new ones.
///
/// An entry is only a hint. The old address is tried too, and TLS verifies which node answers, so an outdated entry does no
/// harm.
pub type Renumbering = BTreeMap<IpAddr, IpAddr>;

/// The new form of `address`, a host and a port, if it has one.
pub(super) fn renumbered(renumbering: &Renumbering, address: &str) -> Option<SocketAddr> {
    let old: SocketAddr = address.parse().ok()?;
    Some(SocketAddr::new(*renumbering.get(&old.ip())?, old.port()))
}
