//! The valid rules of security groups, and their text in the API, in files and on the command line.
//!
//! ```text
//! rule     traffic [ ",from=" source | ",to=" ( source | "none" ) ]
//! traffic  "any" | "icmp" | ( "tcp" | "udp" ) [ ":" PORT [ "-" PORT ] ]
//! source   "any" | "nodes" | "vms" | ADDRESS [ "/" LENGTH ] | KEY "=" VALUE { "," KEY "=" VALUE }
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use super::{InboundRule, Labels, Traffic, TrafficSource};

const ALL_PORTS: (u16, u16) = (1, u16::MAX);
const SOURCES: &str = "use from= or to= with an address, a block such as 10.0.0.0/8, labels such as role=web, vms or nodes";

/// Why a rule is invalid. It does not repeat the rule's text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{cause}; {fix}")]
pub struct InboundRuleError {
    /// What is wrong.
    pub cause: &'static str,
    /// What to write instead.
    pub fix: String,
}

fn invalid(cause: &'static str, fix: impl Into<String>) -> InboundRuleError {
    let fix = fix.into();
    InboundRuleError { cause, fix }
}

impl InboundRule {
    /// Checks the ports and the address block.
    ///
    /// # Errors
    /// The rule could match nothing, or more than it seems to.
    pub fn check(&self) -> Result<(), InboundRuleError> {
        if let Traffic::Tcp(first, last) | Traffic::Udp(first, last) = self.traffic {
            if first == 0 || last == 0 {
                return Err(invalid_port());
            }
            if first > last {
                let fix = format!("write {last}-{first}");
                return Err(invalid("the first port is above the last", fix));
            }
        }
        if self.source == TrafficSource::Nobody && !self.is_outbound {
            return Err(invalid("the source is invalid", SOURCES));
        }
        if let TrafficSource::Block(address, length) = self.source {
            if length > bits(address) {
                return Err(invalid_length(address));
            }
            let start = block_start(address, length);
            if start != address {
                let fix = format!("write {start}/{length} for the block, or {address} alone");
                return Err(invalid("the address has bits beyond the prefix", fix));
            }
        }
        Ok(())
    }
}

impl FromStr for InboundRule {
    type Err = InboundRuleError;

    fn from_str(text: &str) -> Result<Self, InboundRuleError> {
        let mut parts = text.split(',').map(str::trim);
        let traffic = parse_traffic(parts.next().unwrap_or_default())?;
        let peer = parts.next().map(|part| part.split_once('='));
        let source = match peer {
            None => TrafficSource::Any,
            Some(Some(("to", "none"))) if parts.clone().next().is_none() => TrafficSource::Nobody,
            Some(Some(("from" | "to", first))) => parse_source(first, parts)?,
            Some(_) => {
                let fix = "write a separate rule for each port or range, and a source as in tcp:22,from=nodes";
                return Err(invalid("only from= or to= can follow the comma", fix));
            }
        };
        let rule = Self {
            traffic,
            source,
            is_outbound: matches!(peer, Some(Some(("to", _)))),
        };
        rule.check().map(|()| rule)
    }
}

impl fmt::Display for InboundRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (protocol, ports) = match self.traffic {
            Traffic::Any => ("any", ALL_PORTS),
            Traffic::Icmp => ("icmp", ALL_PORTS),
            Traffic::Tcp(first, last) => ("tcp", (first, last)),
            Traffic::Udp(first, last) => ("udp", (first, last)),
        };
        match ports {
            ALL_PORTS => f.write_str(protocol)?,
            (first, last) if first == last => write!(f, "{protocol}:{first}")?,
            (first, last) => write!(f, "{protocol}:{first}-{last}")?,
        }
        let word = if self.is_outbound { "to" } else { "from" };
        match &self.source {
            TrafficSource::Any if !self.is_outbound => Ok(()),
            TrafficSource::Any => write!(f, ",{word}=any"),
            TrafficSource::Nobody => write!(f, ",{word}=none"),
            TrafficSource::Nodes => write!(f, ",{word}=nodes"),
            TrafficSource::Block(address, length) => write!(f, ",{word}={address}/{length}"),
            TrafficSource::Guests(labels) if labels.is_empty() => write!(f, ",{word}=vms"),
            TrafficSource::Guests(labels) => {
                let labels = labels.iter().map(|(key, value)| format!("{key}={value}"));
                write!(f, ",{word}={}", labels.collect::<Vec<_>>().join(","))
            }
        }
    }
}

fn parse_traffic(text: &str) -> Result<Traffic, InboundRuleError> {
    let text = text.to_ascii_lowercase();
    let (protocol, ports) = match text.split_once(':') {
        Some((protocol, ports)) => (protocol, Some(ports)),
        None => (text.as_str(), None),
    };
    match (protocol, ports) {
        ("any", None) => Ok(Traffic::Any),
        ("icmp", None) => Ok(Traffic::Icmp),
        ("any" | "icmp", Some(_)) => Err(invalid(
            "only tcp and udp have ports",
            "remove the port, or use tcp or udp",
        )),
        ("tcp", _) => parse_ports(ports).map(|(first, last)| Traffic::Tcp(first, last)),
        ("udp", _) => parse_ports(ports).map(|(first, last)| Traffic::Udp(first, last)),
        _ => Err(invalid(
            "the rule does not start with a known protocol",
            "start with tcp, udp, icmp or any, as in tcp:22 or udp:53,from=10.0.0.0/8",
        )),
    }
}

fn parse_ports(text: Option<&str>) -> Result<(u16, u16), InboundRuleError> {
    let Some(text) = text else {
        return Ok(ALL_PORTS);
    };
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let port = |text: &str| text.trim().parse::<u16>().map_err(|_| invalid_port());
    Ok((port(first)?, port(last)?))
}

/// `first` follows `from=`, and `rest` are the parts after further commas.
fn parse_source<'a>(
    first: &'a str,
    mut rest: impl Iterator<Item = &'a str>,
) -> Result<TrafficSource, InboundRuleError> {
    let several = || {
        let fix = "write a separate rule for each source";
        invalid("the rule has more than one source", fix)
    };
    if first.contains('=') {
        let mut labels = BTreeMap::new();
        for part in std::iter::once(first).chain(rest) {
            let (key, value) = part.split_once('=').ok_or_else(several)?;
            // `role=web,role=db` is meant as "either", but labels must all match.
            if key == "from" || labels.insert(key, value).is_some() {
                return Err(several());
            }
        }
        return Ok(TrafficSource::Guests(labels.into_iter().collect()));
    }
    if rest.next().is_some() {
        return Err(several());
    }
    match first {
        "any" => Ok(TrafficSource::Any),
        "nodes" => Ok(TrafficSource::Nodes),
        "vms" => Ok(TrafficSource::Guests(Labels::none())),
        _ => parse_block(first),
    }
}

fn parse_block(text: &str) -> Result<TrafficSource, InboundRuleError> {
    let (address, length) = match text.split_once('/') {
        Some((address, length)) => (address, Some(length)),
        None => (text, None),
    };
    let address: IpAddr = address
        .parse()
        .map_err(|_| invalid("the source is invalid", SOURCES))?;
    let length = length.map_or(Ok(bits(address)), str::parse::<u8>);
    let length = length.map_err(|_| invalid_length(address))?;
    Ok(TrafficSource::Block(address, length))
}

fn invalid_port() -> InboundRuleError {
    let fix = "use a number from 1 to 65535, or a range such as 8000-8080";
    invalid("the port is invalid", fix)
}

fn invalid_length(address: IpAddr) -> InboundRuleError {
    let fix = format!("use a number from 0 to {} after the slash", bits(address));
    invalid("the prefix length is invalid", fix)
}

const fn bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// The address without the bits after the first `length`.
fn block_start(address: IpAddr, length: u8) -> IpAddr {
    match address {
        IpAddr::V4(address) => {
            let host = u32::MAX.checked_shr(length.into()).unwrap_or(0);
            Ipv4Addr::from_bits(address.to_bits() & !host).into()
        }
        IpAddr::V6(address) => {
            let host = u128::MAX.checked_shr(length.into()).unwrap_or(0);
            Ipv6Addr::from_bits(address.to_bits() & !host).into()
        }
    }
}
