//! The network as the kernel has it: bridge, table, and forwarding.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use crate::addresses::Range;
use crate::advertise::Router;
use crate::bridge_lock::Alone;
use crate::command::{IP, NFT};
use crate::error::NetworkError;
use crate::guard_record;
use crate::host::{Family, Host};
use crate::host_firewall::HostFirewall;
use crate::return_route;
use crate::ruleset::Ruleset;
use crate::sysctl::Settings;
use crate::table::{self, owner_in};
use crate::tunnel;
use crate::{Config, bridge, dns, lan};

/// The longest name of an interface, without the byte at its end (`IFNAMSIZ`).
const MAX_NAME_BYTES: usize = 15;
/// The longest owner: a comment of nftables has 128 bytes.
const MAX_OWNER_BYTES: usize = 64;

/// A network that is up. It stays up when this is dropped, so that guests outlive the daemon.
#[derive(Debug)]
pub struct NatNetwork {
    pub(crate) config: Config,
    pub(crate) facts: Facts,
    /// Whether the bridge was not there before.
    pub(crate) is_new: bool,
    has_new_table: bool,
    can_isolate: bool,
    warnings: Vec<String>,
    impairments: Vec<Impairment>,
}

/// What keeps a subnet from working fully on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Impairment {
    /// The subnet; `None` for all.
    pub range: Option<Range>,
    /// Whether the bridge lacks it.
    pub is_down: bool,
    /// The cause.
    pub text: String,
}

/// What the host's own network means for guests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Facts {
    /// The port of the DNS server. The firewall redirects queries if it is not the standard one.
    pub(crate) dns_port: u16,
    /// Whether the host has IPv6 at all.
    pub(crate) has_ipv6: bool,
    /// Whether the host can pass on what guests send by IPv6.
    pub(crate) forwards6: bool,
    /// Whether guests reach the outside by IPv6.
    pub(crate) has_way_out6: bool,
}

impl NatNetwork {
    /// Brings the network up, or what is missing of it. Published ports stay as they are.
    ///
    /// Call it again from time to time, since the host's uplinks and firewalls change. It waits for other programs, so
    /// not in a task.
    ///
    /// # Errors
    /// The host uses addresses of the range, the bridge or the table belongs to another, a program is missing, or this
    /// process lacks the privilege. Then the host is as it was before.
    pub fn open(mut config: Config) -> Result<Self, NetworkError> {
        check_names(&config)?;
        let _alone = Alone::at(&config.bridge);
        let host = Host::read()?;
        let rules = Ruleset::read()?;
        check_owner(&config, &host, &rules)?;
        let impairments = leave_out_overlaps(&mut config, &host)?;

        let new_links6 = Settings::of(Family::V6, "default");
        let forwards6 = Settings::is_router(Family::V6) || new_links6.can_forward();
        let mut network = Self {
            facts: Facts {
                dns_port: dns::free_port(config.range),
                has_ipv6: new_links6.exists() && !new_links6.is_on("disable_ipv6"),
                forwards6,
                has_way_out6: forwards6 && !host.uplinks(Family::V6).is_empty(),
            },
            is_new: host.link(&config.bridge).is_none(),
            has_new_table: rules.owner(&config.table).is_none(),
            can_isolate: true,
            warnings: Vec::new(),
            impairments,
            config,
        };
        if let Err(error) = network.bring_up(&host, &rules) {
            if network.is_new {
                // The first error is the one to report.
                let _ = Self::take_down(&network.config);
            }
            return Err(error);
        }
        if network.facts.has_ipv6
            && let Err(error) =
                return_route::route(Family::V6, &network.config.bridge, network.range())
        {
            // Everything else works.
            let text = format!("outbound IPv6 connections will drop when a VM migrates: {error}");
            network.warnings.push(text);
        }
        match HostFirewall::with(&rules, host) {
            Ok(firewall) => {
                let (bridge, port) = (&network.config.bridge, network.facts.dns_port);
                for blocked in firewall
                    .on_nat(bridge)
                    .into_iter()
                    .chain(firewall.on_moved_dns(bridge, port))
                {
                    network.warnings.push(blocked.to_string());
                    network
                        .impairments
                        .extend(blocked.is_certain.then(|| Impairment {
                            range: None,
                            is_down: false,
                            text: blocked.to_string(),
                        }));
                }
            }
            Err(error) => network.warnings.push(format!(
                "cannot check whether a firewall blocks VM traffic: {}",
                error.coded()
            )),
        }
        Ok(network)
    }

    /// What the administrator should know: other firewalls that block guests, each with the command that allows them.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// What is certainly in the way of a subnet.
    #[must_use]
    pub fn impairments(&self) -> &[Impairment] {
        &self.impairments
    }

    /// Whether the firewall table was missing, so that it lacks the published ports and the VMs that have arrived.
    #[must_use]
    pub const fn has_new_table(&self) -> bool {
        self.has_new_table
    }

    /// Whether the firewall enforces [host isolation](crate::tap_filter::isolate_from_host).
    #[must_use]
    pub const fn can_isolate(&self) -> bool {
        self.can_isolate
    }

    /// The guests' addresses.
    #[must_use]
    pub fn range(&self) -> Range {
        self.config.range
    }

    /// This host as an IPv6 router; `None` if it has no IPv6.
    #[must_use]
    pub fn router(&self) -> Option<Router> {
        self.facts.has_ipv6.then_some(Router {
            range: self.config.range,
            mtu: self.config.mtu,
            forwards: self.facts.forwards6,
            has_way_out: self.facts.has_way_out6,
        })
    }

    /// Keeps the WireGuard packets of these hosts from a VM that publishes [`tunnel::WIREGUARD_PORT`].
    ///
    /// # Errors
    /// The table is gone, or this process lacks the privilege.
    pub fn set_tunnel_peers(&self, hosts: &BTreeSet<IpAddr>) -> Result<(), NetworkError> {
        let text = table::tunnel_peers(&self.config.table, hosts);
        NFT.run("set up port forwarding", &["-f", "-"], &text)?;
        Ok(())
    }

    /// Checks whether this host can have the network, and changes nothing.
    ///
    /// # Errors
    /// As [`NatNetwork::open`].
    pub fn check(config: &Config) -> Result<(), NetworkError> {
        check_names(config)?;
        let (host, rules) = (Host::read()?, Ruleset::read()?);
        check_owner(config, &host, &rules)?;
        let mut config = config.clone();
        leave_out_overlaps(&mut config, &host)?;
        let text = table::text(&config, dns::PORT, &Default::default());
        NFT.run("create a firewall table", &["--check", "-f", "-"], &text)?;
        Ok(())
    }

    /// Why this host could not have a network with this subnet, if it uses those addresses otherwise.
    #[must_use]
    pub fn overlap(range: Range) -> Option<NetworkError> {
        let host = Host::read().ok()?;
        check_range(range, |block| host.uses(block, crate::BRIDGE, block.1)).err()
    }

    /// A range that this host does not use otherwise: the default one if it is free, or if no other is.
    #[must_use]
    pub fn free_range() -> Range {
        let host = Host::read().unwrap_or_default();
        let is_free =
            |range: &Range| check_range(*range, |block| host.uses(block, crate::BRIDGE, 0)).is_ok();
        Range::CANDIDATES
            .into_iter()
            .find(is_free)
            .unwrap_or_default()
    }

    /// Whether VMs are on the network's bridge while its firewall table is missing.
    ///
    /// # Errors
    /// A program is missing, or this process lacks the privilege.
    pub fn lacks_table(config: &Config) -> Result<bool, NetworkError> {
        let is_used = has_taps(&Host::read()?, &config.bridge);
        Ok(is_used && Ruleset::read()?.owner(&config.table).is_none())
    }

    /// Tells which guests have come from other nodes with connections that began there. Their packets go to
    /// [`Mesh`](crate::mesh::Mesh).
    ///
    /// # Errors
    /// The network is not up, or this process lacks the privilege.
    pub fn set_arrived(config: &Config, guests: &BTreeSet<Ipv4Addr>) -> Result<(), NetworkError> {
        let text = table::nics(&config.table, "arrived", guests);
        NFT.run("update the firewall for migrated VMs", &["-f", "-"], &text)?;
        Ok(())
    }

    /// Takes the network down, if the host has it and no guest's tap is on its bridge. Returns whether it is gone.
    ///
    /// # Errors
    /// This process lacks the privilege.
    pub fn close_unused(config: &Config) -> Result<bool, NetworkError> {
        let _alone = Alone::at(&config.bridge);
        let (host, rules) = (Host::read()?, Ruleset::read()?);
        check_owner(config, &host, &rules)?;
        if has_taps(&host, &config.bridge) {
            return Ok(false);
        }
        close(config, &rules)?;
        Ok(true)
    }

    /// Takes the network down. The bridge stays if a guest's tap is on it.
    ///
    /// # Errors
    /// The network belongs to another, or this process lacks the privilege.
    pub fn close(config: &Config) -> Result<(), NetworkError> {
        let _alone = Alone::at(&config.bridge);
        Self::take_down(config)
    }

    fn take_down(config: &Config) -> Result<(), NetworkError> {
        let (host, rules) = (Host::read()?, Ruleset::read()?);
        check_owner(config, &host, &rules)?;
        close(config, &rules)
    }

    fn bring_up(&mut self, host: &Host, rules: &Ruleset) -> Result<(), NetworkError> {
        let outside = Family::BOTH.map(|family| {
            let mut names = host.outside(family, &self.config.bridge);
            // On a router, an interface that does not forward was told so by somebody.
            let is_router = Settings::is_router(family);
            names.retain(|name| !is_router && Settings::of(family, name).can_forward());
            names
        });
        let guarded = [0, 1].map(|index| {
            let family = Family::BOTH[index];
            let earlier = guarded_before(&self.config, host, rules, family);
            let forwards = |name: &str| Settings::of(family, name).forwards();
            let is_router = Settings::is_router(family);
            guarded(&outside[index], &earlier, is_router, forwards)
        });
        // The table is there before anything is forwarded.
        self.write_table(&guarded)?;
        bridge::configure(&self.config, host, self.facts.has_ipv6)?;
        let purpose = "let this host reach its VMs at the ports of other nodes, which needs the module nft_dup_ipv4";
        if let Err(error) = NFT.run(purpose, &["-f", "-"], &table::own_replies(&self.config)) {
            self.warnings.push(error.to_string());
        }
        let bridge = &self.config.bridge;
        for (family, interfaces) in Family::BOTH.into_iter().zip(&guarded) {
            guard_record::write(host, bridge, family, interfaces);
        }
        Settings::of(Family::V4, bridge).set("route_localnet", true)?;
        // Each node's bridge is a network of its own, so no address of it can be a duplicate. The kernel would look for
        // one while the first guest already asks for a router.
        Settings::of(Family::V6, bridge).set("accept_dad", false)?;
        // Neighbours forget a router that does not say in its answers that it is one.
        Settings::of(Family::V6, bridge).become_router()?;
        for (family, outside) in Family::BOTH.into_iter().zip(&outside) {
            for interface in outside.iter().chain([bridge]) {
                Settings::of(family, interface).forward(true)?;
            }
        }
        let up = ["link", "set", bridge, "up"];
        IP.run("bring up the network's bridge", &up, "")?;
        return_route::prefer_bridge(
            self.config
                .segments()
                .map(|one| one.range)
                .filter(|range| host.diverts(*range)),
        )?;
        return_route::route(Family::V4, bridge, self.config.range)
    }

    /// Writes the table, with each further part for which the kernel has the modules.
    fn write_table(&mut self, guarded: &[BTreeSet<String>; 2]) -> Result<(), NetworkError> {
        let text = table::text(&self.config, self.facts.dns_port, guarded);
        let isolation = table::isolation(&self.config, self.facts.dns_port);
        let write = |operation, text: &str| NFT.run(operation, &["-f", "-"], text);
        let rate = table::connection_rate(&self.config, crate::connections::table_size());
        let all = format!("{text}{isolation}{rate}");
        if write("write the network's firewall table", &all).is_ok() {
            return Ok(());
        }
        if let Err(error) = write("enable host isolation", &format!("{text}{isolation}")) {
            write("write the network's firewall table", &text)?;
            self.can_isolate = false;
            self.warnings.push(error.to_string());
        }
        if let Err(error) = write(
            "limit the rate of new connections, which needs the module nft_limit and CONFIG_NF_CONNTRACK_LABELS",
            &rate,
        ) {
            self.warnings.push(error.to_string());
        }
        Ok(())
    }
}

fn close(config: &Config, rules: &Ruleset) -> Result<(), NetworkError> {
    let Config { bridge, table, .. } = config;
    let host = Host::read()?;
    for family in Family::BOTH {
        // An interface that forwarded before the first network was opened is in no set.
        let others = rules.guarded(family, Some(table));
        for interface in guarded_before(config, &host, rules, family).difference(&others) {
            if !Settings::is_router(family) {
                Settings::of(family, interface).forward(false)?;
            }
        }
        guard_record::write(&host, bridge, family, &BTreeSet::new());
    }
    if rules.has_table(table) {
        for family in ["bridge", "ip"] {
            // It is missing if an older version created the network, or if the kernel lacks its modules.
            let _ = NFT.run(
                "remove a firewall table",
                &["delete", "table", family, table],
                "",
            );
        }
        let text = format!("delete table inet {table}");
        NFT.run("remove the network's firewall table", &["-f", "-"], &text)?;
    }
    for family in Family::BOTH {
        if Settings::of(family, "all").exists() {
            return_route::forget(family, bridge)?;
        }
    }
    return_route::prefer_bridge([])?;
    let host = Host::read()?;
    lan::remove_links(&host, &BTreeSet::new())?;
    if has_taps(&host, bridge) {
        // Without the table, guests could reach what listens on the host's loopback addresses.
        return Settings::of(Family::V4, bridge).set("route_localnet", false);
    }
    if bridge == crate::BRIDGE
        && let Err(error) = tunnel::remove_devices()
    {
        tracing::warn!(%error, "cannot remove the kernel tunnel");
    }
    if host.link(bridge).is_some() {
        let delete = ["link", "delete", bridge];
        IP.run("remove the network's bridge", &delete, "")?;
    }
    Ok(())
}

fn has_taps(host: &Host, bridge: &str) -> bool {
    let mut links = host.links.iter();
    links.any(|link| link.master.as_deref() == Some(bridge))
}

/// The interfaces on which a network of this host has enabled forwarding.
fn guarded_before(
    config: &Config,
    host: &Host,
    rules: &Ruleset,
    family: Family,
) -> BTreeSet<String> {
    &rules.guarded(family, None) | &guard_record::read(host, &config.bridge, family)
}

/// The interfaces that forward for guests alone: those of `outside` that did not forward before, and earlier ones.
/// On a host that is a router there are none.
fn guarded(
    outside: &BTreeSet<String>,
    earlier: &BTreeSet<String>,
    is_router: bool,
    forwards: impl Fn(&str) -> bool,
) -> BTreeSet<String> {
    if is_router {
        return BTreeSet::new();
    }
    let new = outside.iter().filter(|name| !forwards(name));
    new.chain(earlier).cloned().collect()
}

/// What the hardware addresses of hosts begin with: administered locally.
pub(crate) const HOST: [u8; 2] = godwit_proto::cluster::Network::HOST_MAC_PREFIX;

/// The hardware address that belongs to an address of a host. That of the gateway is the same on every node: a guest that
/// has moved goes on with what it knows.
pub(crate) fn host_mac(address: Ipv4Addr) -> [u8; 6] {
    let ([one, two], [a, b, c, d]) = (HOST, address.octets());
    [one, two, a, b, c, d]
}

pub(crate) fn text_of(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

fn check_names(config: &Config) -> Result<(), NetworkError> {
    let is_plain = |name: &str, longest: usize| {
        let plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
        name.len() <= longest && name.bytes().all(plain)
    };
    let is_name = |name: &str| {
        is_plain(name, MAX_NAME_BYTES)
            && name.starts_with(|first: char| first.is_ascii_alphabetic())
    };
    let Config {
        bridge,
        table,
        owner,
        ..
    } = config;
    for (part, name, is_good) in [
        ("bridge", bridge, is_name(bridge)),
        ("table", table, is_name(table)),
        (
            "owner",
            owner,
            !owner.is_empty() && is_plain(owner, MAX_OWNER_BYTES),
        ),
    ] {
        if !is_good {
            let name = name.clone();
            return Err(NetworkError::Name { part, name });
        }
    }
    Ok(())
}

/// Refuses a bridge or a table that is there and not this network's.
fn check_owner(config: &Config, host: &Host, rules: &Ruleset) -> Result<(), NetworkError> {
    let bridge = host.link(&config.bridge).map(|link| {
        let alias = link.alias.as_deref().unwrap_or_default();
        let owner = owner_in(alias).filter(|_| link.is_bridge());
        owner.unwrap_or("another program").to_owned()
    });
    let table = rules.owner(&config.table);
    for (part, name, owner) in [
        ("interface", &config.bridge, bridge),
        ("firewall table", &config.table, table),
    ] {
        if let Some(owner) = owner.filter(|owner| *owner != config.owner) {
            let name = name.clone();
            return Err(NetworkError::Taken { part, name, owner });
        }
    }
    Ok(())
}

/// Removes the separate subnets that this host uses otherwise. One that is up already stays, because its VMs need DHCP and DNS.
fn leave_out_overlaps(config: &mut Config, host: &Host) -> Result<Vec<Impairment>, NetworkError> {
    let mut found = Vec::new();
    for range in Vec::from_iter(config.segments().map(|one| one.range)) {
        // A wider route loses to the bridge's.
        let Err(error) = check_range(range, |block| host.uses(block, &config.bridge, block.1))
        else {
            continue;
        };
        let mut present = host
            .link(&config.bridge)
            .into_iter()
            .flat_map(|link| &link.addresses);
        let is_down = !present.any(|address| address.local == Some(range.gateway().into()));
        if is_down && range == config.range {
            return Err(error);
        }
        config.separate.retain(|one| !is_down || one.range != range);
        found.push(Impairment {
            range: Some(range),
            is_down,
            text: error.to_string(),
        });
    }
    Ok(found)
}

fn check_range(
    range: Range,
    uses: impl Fn((IpAddr, u8)) -> Option<(String, String)>,
) -> Result<(), NetworkError> {
    let (address, prefix) = range.block6();
    let mut blocks = [
        (range.gateway().into(), range.prefix()),
        (IpAddr::V6(address), prefix),
    ]
    .into_iter();
    let Some((block, (taken, interface))) = blocks.find_map(|block| Some((block, uses(block)?)))
    else {
        return Ok(());
    };
    let range = match block.0 {
        IpAddr::V4(_) => range.to_string(),
        IpAddr::V6(address) => format!("{address}/{}", block.1),
    };
    Err(NetworkError::Overlap {
        range,
        taken,
        interface,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_interfaces_that_did_not_forward_are_guarded() {
        let names = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect();
        let outside: BTreeSet<String> = names(&["eth0", "eth1", "eth2"]);
        let earlier: BTreeSet<String> = names(&["eth1", "eth3"]);
        let forwards = |name: &str| name != "eth0";
        let found = guarded(&outside, &earlier, false, forwards);
        assert_eq!(found, names(&["eth0", "eth1", "eth3"]));
        assert!(guarded(&outside, &earlier, true, forwards).is_empty());
    }

    #[test]
    fn names_that_a_program_could_take_for_more_are_refused() {
        let good = Config::new("0123-abc");
        assert!(check_names(&good).is_ok());
        for bad in [
            "",
            "a b",
            "a\nflush ruleset",
            "a\"",
            "-x",
            "sixteen-letters-",
        ] {
            for part in 0..3 {
                let mut config = good.clone();
                let field = [&mut config.bridge, &mut config.table, &mut config.owner];
                *field.into_iter().nth(part).unwrap() = bad.into();
                let is_owner = part == 2 && bad.len() > 1 && !bad.contains([' ', '\n', '"']);
                assert_eq!(check_names(&config).is_ok(), is_owner, "{bad:?} {part}");
            }
        }
    }
}
