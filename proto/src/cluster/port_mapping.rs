//! Published ports, and their text in the API, in files and on the command line.
//!
//! ```text
//! mapping  [ host ":" ] ports [ ":" ports ] [ "/tcp" | "/udp" ]
//! host     "nodes" | IPV4-ADDRESS | "[" IPV6-ADDRESS "]"
//! ports    PORT [ "-" PORT ]
//! ```

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use rkyv::{Archive, Deserialize, Serialize};

use super::{Protocol, PublishedPort};

const FORM: &str = "use [HOST:]PORT[-LAST][:GUEST-PORT][/udp], such as 8080:80, 10000-10100/udp, 192.0.2.7:443, [::]:443 or nodes:80";

/// A range of host ports that is forwarded to a VM on a NAT network.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortMapping {
    /// The protocol.
    pub protocol: Protocol,
    /// Where the ports are served.
    pub host: PortHost,
    /// The first port of the host.
    pub first: u16,
    /// The last one.
    pub last: u16,
    /// The port of the VM to which the first one leads.
    pub guest_first: u16,
}

/// Where a published port is served.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortHost {
    /// On this address of the VM's node. An unspecified one means all of its family.
    Address(IpAddr),
    /// On all IPv4 addresses of every node.
    AllNodes,
}

impl PortHost {
    /// All IPv4 addresses of the VM's node.
    pub const NODE: Self = Self::Address(IpAddr::V4(Ipv4Addr::UNSPECIFIED));

    /// The address on a node that serves the port.
    #[must_use]
    pub const fn address(self) -> IpAddr {
        match self {
            Self::Address(address) => address,
            Self::AllNodes => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        }
    }
}

impl PortMapping {
    /// The most ports in all mappings of a VM.
    pub const MAX_PORTS: usize = 16_384;

    /// Reads mappings that are separated by commas.
    ///
    /// # Errors
    /// What is wrong with the first invalid one.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        let parts = text.split(',').map(str::trim).filter(|it| !it.is_empty());
        parts.map(str::parse).collect()
    }

    /// The ports of the host.
    #[must_use]
    pub const fn host_ports(self) -> RangeInclusive<u16> {
        self.first..=self.last
    }

    /// The ports of the VM.
    #[must_use]
    pub const fn guest_ports(self) -> RangeInclusive<u16> {
        let more = self.last.saturating_sub(self.first);
        self.guest_first..=self.guest_first.saturating_add(more)
    }

    /// Whether each port of the host has one in the VM.
    #[must_use]
    pub fn is_valid(self) -> bool {
        self.first != 0
            && self.guest_first != 0
            && self.first <= self.last
            && self.guest_ports().len() == self.host_ports().len()
    }

    /// Whether one node could not serve both.
    #[must_use]
    pub fn collides_with(self, other: Self) -> bool {
        let (one, two) = (self.host.address(), other.host.address());
        self.protocol == other.protocol
            && (self.first <= other.last && other.first <= self.last)
            && one.is_ipv4() == two.is_ipv4()
            && (one == two || one.is_unspecified() || two.is_unspecified())
    }

    /// The same port in the form that has a label, if it has one.
    #[must_use]
    pub fn as_label(self) -> Option<PublishedPort> {
        (self.host == PortHost::NODE && self.first == self.last).then_some(PublishedPort {
            protocol: self.protocol,
            host_port: self.first,
            guest_port: self.guest_first,
        })
    }
}

impl From<PublishedPort> for PortMapping {
    fn from(port: PublishedPort) -> Self {
        Self {
            protocol: port.protocol,
            host: PortHost::NODE,
            first: port.host_port,
            last: port.host_port,
            guest_first: port.guest_port,
        }
    }
}

impl FromStr for PortMapping {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (rest, protocol) = match text.rsplit_once('/') {
            None => (text, Protocol::Tcp),
            Some((rest, "tcp")) => (rest, Protocol::Tcp),
            Some((rest, "udp")) => (rest, Protocol::Udp),
            Some((_, other)) => return Err(format!("unknown protocol {other:?}; use tcp or udp")),
        };
        let (host, ports) =
            split_host(rest).ok_or_else(|| format!("{rest:?} has an invalid host; {FORM}"))?;
        let range = |text: &str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            let parsed = first.parse::<u16>().ok().zip(last.parse::<u16>().ok());
            let valid = parsed.filter(|(first, last)| (1..=*last).contains(first));
            valid.ok_or_else(|| format!("{text:?} is not a valid port or range; {FORM}"))
        };
        let (outer, inner) = ports.split_once(':').unwrap_or((ports, ports));
        let ((first, last), (guest_first, guest_last)) = (range(outer)?, range(inner)?);
        if last - first != guest_last - guest_first {
            return Err(format!(
                "{outer} and {inner} differ in length; use a range such as 8000-8009:9000-9009"
            ));
        }
        Ok(Self {
            protocol,
            host,
            first,
            last,
            guest_first,
        })
    }
}

fn split_host(text: &str) -> Option<(PortHost, &str)> {
    if let Some(rest) = text.strip_prefix('[') {
        let (address, ports) = rest.split_once("]:")?;
        let address = address.parse::<Ipv6Addr>().ok()?;
        // The kernel forwards neither to a VM.
        let is_usable = !address.is_loopback() && !address.is_unicast_link_local();
        return is_usable.then_some((PortHost::Address(address.into()), ports));
    }
    Some(match text.split_once(':') {
        Some(("nodes", ports)) => (PortHost::AllNodes, ports),
        Some((address, ports)) if address.contains('.') => {
            (PortHost::Address(IpAddr::V4(address.parse().ok()?)), ports)
        }
        _ => (PortHost::NODE, text),
    })
}

impl fmt::Display for PortMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host {
            PortHost::NODE => {}
            PortHost::AllNodes => f.write_str("nodes:")?,
            PortHost::Address(IpAddr::V4(address)) => write!(f, "{address}:")?,
            PortHost::Address(IpAddr::V6(address)) => write!(f, "[{address}]:")?,
        }
        let text = |ports: RangeInclusive<u16>| match ports.into_inner() {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        };
        f.write_str(&text(self.host_ports()))?;
        if self.guest_first != self.first {
            write!(f, ":{}", text(self.guest_ports()))?;
        }
        match self.protocol {
            Protocol::Tcp => Ok(()),
            Protocol::Udp => f.write_str("/udp"),
        }
    }
}
