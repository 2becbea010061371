//! Finds the traffic that other firewalls on this host block.
//!
//! A packet passes only if every table accepts it, so Godwit's own table cannot help, and Godwit does not edit the others.

mod fix;
mod iptables;
mod nftables;
#[cfg(test)]
mod tests;
mod verdict;

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::{fmt, fs};

use self::verdict::{Packet, Table, Verdict};
use crate::Protocol;
use crate::command::Program;
use crate::error::NetworkError;
use crate::host::{Family, Host};
use crate::ruleset::Ruleset;

/// Stands for any traffic: no firewall has a rule for the discard service.
const ANY_PORT: u16 = 9;

/// The firewall tables of other programs.
#[derive(Debug)]
pub struct HostFirewall {
    tables: Vec<Table>,
    host: Host,
}

/// Traffic that a firewall blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocked {
    /// Names the firewall and the traffic.
    pub text: String,
    /// The command that allows it.
    pub command: String,
    /// False if a rule allows some of it, for example by address.
    pub is_certain: bool,
}

enum Flow<'a> {
    /// Between the ports of a bridge.
    Bridged(&'a str),
    /// From a NAT bridge to other networks.
    Outbound(&'a str),
    /// From a NAT bridge to the host's DHCP and DNS servers, over a protocol.
    Services(&'a str, &'a str),
    /// From other hosts to ports of a protocol.
    Inbound(&'a str, RangeInclusive<u16>),
}

impl HostFirewall {
    /// Reads nftables and legacy iptables.
    ///
    /// # Errors
    /// A program is missing, or this process lacks the privilege.
    pub fn read() -> Result<Self, NetworkError> {
        Self::with(&Ruleset::read()?, Host::read()?)
    }

    pub(crate) fn with(ruleset: &Ruleset, host: Host) -> Result<Self, NetworkError> {
        let save = |name| {
            let saved = Program::of_iptables(name).run(
                "read the host's firewall rules",
                &["-t", "filter"],
                "",
            );
            saved.map(|saved| iptables::chains(&String::from_utf8_lossy(&saved)))
        };
        let mut tables = nftables::tables(ruleset);
        for (family, command, nft_save, legacy, legacy_save) in [
            (
                "ip",
                "iptables",
                "iptables-nft-save",
                "iptables-legacy",
                "iptables-legacy-save",
            ),
            (
                "ip6",
                "ip6tables",
                "ip6tables-nft-save",
                "ip6tables-legacy",
                "ip6tables-legacy-save",
            ),
        ] {
            let is_of_iptables = |table: &&mut Table| {
                table.family == family
                    && table.name == "filter"
                    && table.chains.iter().all(|(name, chain)| {
                        chain.hook.is_empty() || *name == chain.hook.to_uppercase()
                    })
            };
            if let Some(table) = tables.iter_mut().find(is_of_iptables) {
                table.iptables = Some(command);
                // Without the program, the extensions count as unknown tests.
                if let Some(chains) = save(nft_save).ok().filter(|chains| !chains.is_empty()) {
                    table.chains = chains;
                }
            }
            // Reading a legacy table would create it.
            let names = fs::read_to_string(format!("/proc/thread-self/net/{family}_tables_names"));
            if names.is_ok_and(|names| names.lines().any(|name| name == "filter")) {
                tables.push(Table {
                    family: family.into(),
                    name: "filter".into(),
                    iptables: Some(legacy),
                    chains: save(legacy_save)?,
                });
            }
        }
        Ok(Self { tables, host })
    }

    /// Whether `br_netfilter` is loaded. Without it, IP firewalls see no bridged traffic.
    #[must_use]
    pub fn may_filter_bridges() -> bool {
        fs::exists("/proc/sys/net/bridge").unwrap_or(true)
    }

    /// What blocks the VMs of a bridged network.
    #[must_use]
    pub fn on_bridge(&self, bridge: &str, has_vlan: bool) -> Vec<Blocked> {
        let is_on = |name: &str| {
            fs::read_to_string(format!("/proc/sys/net/bridge/bridge-nf-{name}"))
                .is_ok_and(|value| value.trim() != "0")
        };
        let is_seen = Self::may_filter_bridges() && (!has_vlan || is_on("filter-vlan-tagged"));
        let Some(link) = self.host.link(bridge).filter(|_| is_seen) else {
            return Vec::new();
        };
        let is_filtered = |family| {
            let name = if family == Family::V4 {
                "iptables"
            } else {
                "ip6tables"
            };
            is_on(&format!("call-{name}")) || link.has_option(&format!("nf_call_{name}"))
        };
        let what = format!("VM traffic on bridge {bridge}, which br_netfilter passes to it");
        self.check(&Flow::Bridged(bridge), &what, &is_filtered, &[])
    }

    /// What blocks the VMs of the NAT network.
    #[must_use]
    pub fn on_nat(&self, bridge: &str) -> Vec<Blocked> {
        let uplinks = self.uplinks();
        let mut found = self.check(
            &Flow::Outbound(bridge),
            &format!("outbound VM traffic on {bridge}"),
            &|_| true,
            &uplinks,
        );
        found.extend(self.check(
            &Flow::Services(bridge, "udp"),
            &format!("DHCP and DNS requests from VMs on {bridge}"),
            &|_| true,
            &[],
        ));
        found.extend(self.check(
            &Flow::Services(bridge, "tcp"),
            &format!("DNS requests over TCP, which long answers need, from VMs on {bridge}"),
            &|_| true,
            &[],
        ));
        found.dedup_by(|a, b| a.command == b.command);
        found
    }

    /// What blocks the DNS server of the NAT network, if it has another port than the standard one.
    pub(crate) fn on_moved_dns(&self, bridge: &str, port: u16) -> Vec<Blocked> {
        let what = format!(
            "DNS requests from VMs, which are redirected to port {port} because another server has port 53"
        );
        let protocols = ["udp", "tcp"]
            .into_iter()
            .filter(|_| port != crate::dns::PORT);
        let each = protocols.flat_map(|protocol| {
            self.check(
                &Flow::Inbound(protocol, port..=port),
                &what,
                &|_| true,
                &[bridge.into()],
            )
        });
        each.collect()
    }

    /// What keeps all other hosts from ports at `address`, which serve `what`.
    #[must_use]
    pub fn on_ports(
        &self,
        what: &str,
        address: IpAddr,
        protocol: Protocol,
        ports: RangeInclusive<u16>,
    ) -> Vec<Blocked> {
        let protocol = if protocol == Protocol::Tcp {
            "tcp"
        } else {
            "udp"
        };
        let links = self
            .host
            .links
            .iter()
            .filter(|link| match address.is_unspecified() {
                true => {
                    link.addresses
                        .iter()
                        .any(|own| own.scope.as_deref() == Some("global"))
                        && link.name != crate::BRIDGE
                }
                false => link.addresses.iter().any(|own| own.local == Some(address)),
            });
        let links: Vec<_> = links.map(|link| link.name.clone()).collect();
        // A socket on `::` accepts IPv4 too.
        let is_used = |family| {
            !address.is_loopback()
                && match family {
                    Family::V4 => address.is_ipv4() || address.is_unspecified(),
                    Family::V6 => address.is_ipv6(),
                }
        };
        let mut found = self.check(&Flow::Inbound(protocol, ports), what, &is_used, &links);
        found.retain(|blocked| blocked.is_certain);
        found
    }

    fn uplinks(&self) -> Vec<String> {
        Family::BOTH
            .into_iter()
            .flat_map(|family| self.host.uplinks(family))
            .collect()
    }

    fn check(
        &self,
        flow: &Flow<'_>,
        what: &str,
        is_used: &dyn Fn(Family) -> bool,
        outside: &[String],
    ) -> Vec<Blocked> {
        let one = |name: &str| vec![name.to_owned()];
        let (hook, from, to, protocol, ports) = match flow {
            Flow::Bridged(bridge) => ("forward", one(bridge), one(bridge), "tcp", [ANY_PORT; 2]),
            Flow::Outbound(bridge) => (
                "forward",
                one(bridge),
                outside.to_vec(),
                "tcp",
                [ANY_PORT; 2],
            ),
            Flow::Services(bridge, protocol) => (
                "input",
                one(bridge),
                one(""),
                *protocol,
                [53, if *protocol == "udp" { 67 } else { 53 }],
            ),
            Flow::Inbound(protocol, ports) => (
                "input",
                outside.to_vec(),
                one(""),
                *protocol,
                [*ports.start(), *ports.end()],
            ),
        };
        let tables = self.tables.iter().filter(|table| {
            table.family != "ip6" && is_used(Family::V4)
                || table.family != "ip" && is_used(Family::V6)
        });
        let mut found = Vec::<Blocked>::new();
        for table in tables {
            for (name, chain) in table.chains.iter().filter(|(_, chain)| chain.hook == hook) {
                let verdicts = ports.map(|port| {
                    table.verdict(
                        chain,
                        &Packet {
                            from: &from,
                            to: &to,
                            protocol,
                            port,
                        },
                    )
                });
                let command = fix::command(table, name, flow);
                // One command of firewalld or ufw changes several chains.
                if verdicts == [Verdict::Accepted; 2]
                    || found.iter().any(|other| other.command == command)
                {
                    continue;
                }
                let is_certain = verdicts.contains(&Verdict::Dropped);
                let verb = if is_certain { "blocks" } else { "may block" };
                let text = format!(
                    "chain {name} in firewall table {} {} on this host {verb} {what}",
                    table.family, table.name
                );
                found.push(Blocked {
                    text,
                    command,
                    is_certain,
                });
            }
        }
        found
    }
}

impl fmt::Display for Blocked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; allow it with `{}`", self.text, self.command)
    }
}
