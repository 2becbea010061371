//! The host's side of a NAT network that needs no set-up: a bridge with a gateway, a way out, addresses and names.
//!
//! [`NatNetwork::open`] brings the bridge up, [`NatNetwork::serve`] answers the guests' requests. Every node has the
//! same gateway and gives a guest the same address, so a guest that moves keeps both. The crate keeps no state: what it
//! needs to know of an earlier run is in the kernel.

#![forbid(unsafe_code)]

mod address_watch;
mod addresses;
mod advertise;
mod assembler;
mod bridge;
mod bridge_lock;
mod command;
mod connections;
mod conntrack;
mod dhcp;
mod dns;
mod error;
mod firewall_watch;
pub mod forwarder;
mod guard_record;
mod host;
mod host_firewall;
pub mod lan;
pub mod mesh;
#[cfg(test)]
mod mutation;
mod nat;
mod ports;
mod return_route;
mod ruleset;
mod serve;
mod sysctl;
mod table;
pub mod tap_filter;
pub mod tunnel;
mod uplinks;

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::pin::Pin;

use godwit_proto::cluster::NatOptions;

pub use address_watch::AddressWatch;
pub use addresses::{Range, RangeError, address, derived6, mac, nodes, prefix6};
pub use connections::{ConnectionOwner, exceeded_limit};
pub use error::NetworkError;
pub use firewall_watch::FirewallWatch;
pub use godwit_proto::cluster::Protocol;
pub use host_firewall::{Blocked, HostFirewall};
pub use nat::{Impairment, NatNetwork};
pub use ports::{Obstacle, Ports, Publish, taken};
pub use serve::Servers;
pub use uplinks::{BridgeWatch, Interfaces};

/// The domain of the guests' names.
pub const DOMAIN: &str = "godwit.internal";

/// The name of the bridge of [`Config::new`].
pub const BRIDGE: &str = godwit_proto::cluster::Network::NAT_BRIDGE;

/// A NAT network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The name of the bridge.
    pub bridge: String,
    /// The name of the nftables table.
    pub table: String,
    /// Whose the network is, such as the cluster's id. Another owner's bridge or table is refused.
    pub owner: String,
    /// The addresses of the shared networks, which also determine the gateway's MAC address.
    pub range: Range,
    /// Their MTU.
    pub mtu: u16,
    /// The separate networks on the same bridge.
    pub separate: Vec<Segment>,
    /// This host's own address within the range, one of [`nodes`]. Guests see it instead of the gateway's, which every
    /// node has, and so answer this host wherever they are.
    pub own_address: Option<Ipv4Addr>,
    /// The file that names the host's resolvers.
    pub resolvers: PathBuf,
}

impl Config {
    /// The network that a cluster has without being asked.
    #[must_use]
    pub fn new(owner: impl Into<String>) -> Self {
        Self {
            bridge: BRIDGE.into(),
            table: "godwit".into(),
            owner: owner.into(),
            range: Range::DEFAULT,
            mtu: NatOptions::DEFAULT_MTU,
            separate: Vec::new(),
            own_address: None,
            resolvers: dns::SYSTEM_RESOLVERS.into(),
        }
    }

    /// All subnets, the shared one first.
    pub(crate) fn segments(&self) -> impl Iterator<Item = Segment> + Clone {
        let shared = Segment {
            range: self.range,
            is_private: false,
            mtu: self.mtu,
            own_address: self.own_address,
        };
        std::iter::once(shared).chain(self.separate.iter().copied())
    }

    /// The bridge's port that leads to other nodes.
    pub(crate) fn port(&self) -> String {
        format!("{}-nodes", self.bridge)
    }
}

/// A subnet on the bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Segment {
    /// Its addresses.
    pub range: Range,
    /// Whether it has no route out.
    pub is_private: bool,
    /// The MTU that its VMs are told.
    pub mtu: u16,
    /// See [`Config::own_address`].
    pub own_address: Option<Ipv4Addr>,
}

/// What a guest is told about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Its address, the same on every node.
    pub address: Ipv4Addr,
    /// Its stored name, such as `web` or `red/web`, from which its host name and domain are derived.
    pub hostname: String,
}

/// What the servers ask about guests. It is called for every request, so it answers from memory.
pub trait Leases: Send + Sync + 'static {
    /// The lease of the guest whose card has this address; `None` if the network has no such guest.
    fn lease(&self, mac: [u8; 6]) -> Option<Lease>;
    /// The addresses of the guest with this stored name, such as `web` or `red/web`; empty if there is none, or if the
    /// guest at the address `asker` may not know of it.
    fn resolve(&self, name: &str, asker: IpAddr) -> Vec<IpAddr>;

    /// The IPv6 addresses that the same VM has chosen. Its node may have to be asked.
    fn resolve6<'a>(
        &'a self,
        _name: &'a str,
        _asker: IpAddr,
    ) -> Pin<Box<dyn Future<Output = Vec<IpAddr>> + Send + 'a>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// The stored name of the VM with this address, if the VM at `asker` may know of it.
    fn name_at(&self, address: Ipv4Addr, asker: IpAddr) -> Option<String>;
}
