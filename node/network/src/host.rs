//! The interfaces, addresses and routes of the host.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::Deserialize;

use crate::addresses::overlap;
use crate::command::IP;
use crate::error::NetworkError;
use crate::return_route;

/// Routes with a shorter prefix are ways out, as the two halves of all addresses that some VPNs route.
const SHORTEST_PREFIX: u8 = 2;

/// A family of addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    pub(crate) const BOTH: [Self; 2] = [Self::V4, Self::V6];

    /// The option of `ip` for the family.
    pub(crate) fn flag(self) -> &'static str {
        match self {
            Self::V4 => "-4",
            Self::V6 => "-6",
        }
    }
}

/// The interfaces and routes of the host.
#[derive(Debug, Default)]
pub(crate) struct Host {
    pub(crate) links: Vec<Link>,
    routes: Vec<(Family, Route)>,
}

/// An interface.
#[derive(Debug, Deserialize)]
pub(crate) struct Link {
    #[serde(rename = "ifname")]
    pub(crate) name: String,
    /// The text that an administrator or a program gave the interface.
    #[serde(rename = "ifalias")]
    pub(crate) alias: Option<String>,
    #[serde(default)]
    pub(crate) altnames: Vec<String>,
    #[serde(default, rename = "address")]
    pub(crate) mac: String,
    #[serde(default, rename = "ifindex")]
    pub(crate) index: u32,
    /// The interface below a macvlan or a VLAN.
    #[serde(rename = "link")]
    pub(crate) parent: Option<String>,
    pub(crate) mtu: u32,
    /// The bridge that the interface is a port of.
    pub(crate) master: Option<String>,
    linkinfo: Option<LinkInfo>,
    #[serde(rename = "addr_info", default)]
    pub(crate) addresses: Vec<Address>,
}

#[derive(Debug, Deserialize)]
struct LinkInfo {
    info_kind: Option<String>,
    #[serde(default)]
    info_data: serde_json::Value,
}

/// An address of an interface.
#[derive(Debug, Deserialize)]
pub(crate) struct Address {
    pub(crate) local: Option<IpAddr>,
    #[serde(rename = "prefixlen")]
    pub(crate) prefix: u8,
    pub(crate) scope: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Route {
    /// `default`, an address, or an address with the length of its prefix.
    dst: String,
    dev: Option<String>,
    gateway: Option<String>,
    /// `None` for the main one.
    table: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    #[serde(default)]
    nexthops: Vec<Hop>,
}

#[derive(Debug, Deserialize)]
struct Hop {
    dev: Option<String>,
}

impl Link {
    /// Whether an option of this kind of interface is on.
    pub(crate) fn has_option(&self, name: &str) -> bool {
        self.linkinfo
            .as_ref()
            .is_some_and(|info| info.info_data[name] == 1)
    }

    pub(crate) fn is_bridge(&self) -> bool {
        let kind = self.linkinfo.as_ref().and_then(|i| i.info_kind.as_deref());
        kind == Some("bridge")
    }
}

impl Host {
    /// Reads what the kernel has.
    pub(crate) fn read() -> Result<Self, NetworkError> {
        let mut host = Self {
            links: IP.ask(
                "read the host's interfaces",
                &["-json", "-details", "address", "show"],
            )?,
            routes: Vec::new(),
        };
        for family in Family::BOTH {
            let arguments = [family.flag(), "-json", "route", "show", "table", "all"];
            let routes: Vec<_> = IP.ask("read the host's routes", &arguments)?;
            // Those to other nodes lead nowhere else.
            let home = return_route::address(family).to_string();
            let is_other = |route: &Route| route.gateway.as_ref() != Some(&home);
            let routes = routes
                .into_iter()
                .filter(is_other)
                .map(|route| (family, route));
            host.routes.extend(routes);
        }
        Ok(host)
    }

    /// The interface of that name.
    pub(crate) fn link(&self, name: &str) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name)
    }

    /// The interfaces by which the host reaches everything else.
    pub(crate) fn uplinks(&self, family: Family) -> BTreeSet<String> {
        let ways_out = self.routes.iter().filter(|(of, route)| {
            let prefix = route.block(*of).map(|(_, prefix)| prefix);
            *of == family && prefix.is_some_and(|p| p < SHORTEST_PREFIX)
        });
        let interfaces = ways_out.flat_map(|(_, route)| {
            let hops = route.nexthops.iter().filter_map(|hop| hop.dev.clone());
            route.dev.clone().into_iter().chain(hops)
        });
        // The kernel's own route for what it cannot reach.
        interfaces.filter(|name| name != "lo").collect()
    }

    /// The interfaces by which the host reaches others, so that its guests may reach them too: the uplinks, and those
    /// with an address that means something on a network. The interface `own` is none of them.
    pub(crate) fn outside(&self, family: Family, own: &str) -> BTreeSet<String> {
        let is_outside = |link: &&Link| {
            link.addresses.iter().any(|address| {
                let is_global = address.scope.as_deref() == Some("global");
                is_global
                    && address
                        .local
                        .is_some_and(|a| a.is_ipv4() == (family == Family::V4))
            })
        };
        let links = self.links.iter().filter(is_outside);
        let mut names = self.uplinks(family);
        names.extend(links.map(|link| link.name.clone()));
        names.remove(own);
        names.remove(crate::tunnel::WIREGUARD);
        names
    }

    /// Whether a routing table other than the main one, as VPNs have, covers addresses of `range`.
    pub(crate) fn diverts(&self, range: crate::Range) -> bool {
        let mut routes = self
            .routes
            .iter()
            .filter(|(_, route)| route.table.as_deref().is_some_and(|table| table != "local"));
        routes.any(|(family, route)| {
            route
                .block(*family)
                .is_some_and(|block| overlap(block, (range.gateway().into(), range.prefix())))
        })
    }

    /// The addresses of the host that other machines can reach, without those of the interface `own`.
    pub(crate) fn global_addresses(&self, own: &str) -> impl Iterator<Item = (&Link, IpAddr, u8)> {
        self.links
            .iter()
            .filter(move |link| link.name != own)
            .flat_map(|link| {
                let global = link
                    .addresses
                    .iter()
                    .filter(|one| one.scope.as_deref() == Some("global"));
                global.filter_map(move |one| Some((link, one.local?, one.prefix)))
            })
    }

    /// What the host, without the interface `own`, has or reaches of a block of addresses: the addresses and the
    /// interface. A route counts only if its prefix has at least the length `shortest`.
    pub(crate) fn uses(
        &self,
        block: (IpAddr, u8),
        own: &str,
        shortest: u8,
    ) -> Option<(String, String)> {
        let others = self.links.iter().filter(|link| link.name != own);
        let mut addresses = others.flat_map(|link| link.addresses.iter().map(move |a| (link, a)));
        let address = addresses.find_map(|(link, address)| {
            let taken = (address.local?, address.prefix);
            let text = format!("{}/{}", taken.0, taken.1);
            overlap(taken, block).then(|| (text, link.name.clone()))
        });
        let mut routes = self.routes.iter();
        address.or_else(|| {
            routes.find_map(|(family, route)| {
                let taken = route.block(*family)?;
                let interface = route.interface();
                let is_taken = taken.1 >= SHORTEST_PREFIX.max(shortest)
                    && interface != own
                    && overlap(taken, block);
                is_taken.then(|| (route.dst.clone(), interface.to_owned()))
            })
        })
    }
}

impl Route {
    fn block(&self, family: Family) -> Option<(IpAddr, u8)> {
        if self.dst == "default" {
            let any: IpAddr = match family {
                Family::V4 => std::net::Ipv4Addr::UNSPECIFIED.into(),
                Family::V6 => std::net::Ipv6Addr::UNSPECIFIED.into(),
            };
            return Some((any, 0));
        }
        match self.dst.split_once('/') {
            Some((address, prefix)) => Some((address.parse().ok()?, prefix.parse().ok()?)),
            None => {
                let address: IpAddr = self.dst.parse().ok()?;
                Some((address, if address.is_ipv4() { 32 } else { 128 }))
            }
        }
    }

    /// The interface; for a route that has none, its kind, such as `blackhole`.
    fn interface(&self) -> &str {
        let hop = self.nexthops.iter().find_map(|hop| hop.dev.as_deref());
        let interface = self.dev.as_deref().or(hop);
        interface.or(self.kind.as_deref()).unwrap_or("a route")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host() -> Host {
        let links = r#"[
            {"ifname": "lo", "mtu": 65536, "addr_info": [{"local": "127.0.0.1", "prefixlen": 8}]},
            {"ifname": "eth0", "mtu": 1450, "addr_info": [{"local": "192.0.2.7", "prefixlen": 24}, {"prefixlen": 0}]},
            {"ifname": "eth1", "mtu": 9000, "addr_info": [{"local": "198.51.100.7", "prefixlen": 24, "scope": "global"}]},
            {"ifname": "godwit0", "mtu": 1500, "ifalias": "x", "linkinfo": {"info_kind": "bridge"},
             "addr_info": [{"local": "10.86.0.1", "prefixlen": 16, "scope": "global"}]},
            {"ifname": "tap0", "mtu": 1500, "master": "godwit0", "linkinfo": {"info_kind": "tun"}}
        ]"#;
        let routes = r#"[
            {"dst": "default", "gateway": "192.0.2.1", "dev": "eth0"},
            {"dst": "0.0.0.0/1", "dev": "tun0"},
            {"dst": "10.86.0.0/16", "dev": "godwit0"},
            {"dst": "10.9.0.0/16", "nexthops": [{"dev": "eth1"}, {"dev": "eth2"}]},
            {"type": "blackhole", "dst": "10.8.0.0/16"},
            {"type": "local", "dst": "10.7.0.1", "dev": "wg0", "table": "local"}
        ]"#;
        let routes: Vec<Route> = serde_json::from_str(routes).unwrap();
        Host {
            links: serde_json::from_str(links).unwrap(),
            routes: routes.into_iter().map(|r| (Family::V4, r)).collect(),
        }
    }

    #[test]
    fn a_range_is_taken_by_addresses_and_routes_but_not_by_the_ways_out() {
        for (block, expected) in [
            ("10.86.0.0", None),
            ("10.10.0.0", None),
            ("192.0.0.0", Some("eth0")),
            ("10.9.0.0", Some("eth1")),
            ("10.8.0.0", Some("blackhole")),
            ("10.7.0.0", Some("wg0")),
        ] {
            let found = host().uses((block.parse().unwrap(), 16), "godwit0", 0);
            let interface = found.map(|(_, interface)| interface);
            assert_eq!(interface.as_deref(), expected, "{block}");
        }
        // The bridge's route wins over a wider one.
        assert_eq!(host().uses(([10, 9, 1, 0].into(), 24), "godwit0", 24), None);
    }

    #[test]
    fn the_uplinks_have_the_ways_out() {
        let host = host();
        let uplinks = host.uplinks(Family::V4);
        assert_eq!(uplinks, ["eth0", "tun0"].map(String::from).into());
        let outside = host.outside(Family::V4, "godwit0");
        assert_eq!(outside, ["eth0", "eth1", "tun0"].map(String::from).into());
        assert!(host.outside(Family::V6, "godwit0").is_empty());
        let bridges: Vec<_> = host.links.iter().filter(|link| link.is_bridge()).collect();
        assert_eq!(bridges.len(), 1);
    }
}
