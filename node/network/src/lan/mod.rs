//! Addresses of the hosts' LAN that follow VMs (NAT-04).
//!
//! ```text
//!  LAN ── uplink ── macvlan ── to_vm ── bridge ── tap ── VM      packets and ARP requests
//!  LAN ── uplink ── macvlan ── from_vm ─┘                        ARP replies and announcements
//!  LAN ── uplink ── the host's routes and firewall table ─┘      packets
//! ```
//!
//! The VM itself answers ARP, and the host only translates. So the rules that keep two copies of a VM from sending also keep
//! two nodes from answering, and nothing has to happen at a handover.

mod clients;
mod probe;
mod programs;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use godwit_system::ebpf::{Map, load_classifier};

use crate::addresses::overlap;
use crate::bridge_lock::Alone;
use crate::command::{IP, NFT};
use crate::host::{Family, Host, Link};
use crate::nat::{host_mac, text_of};
use crate::sysctl::Settings;
use crate::table::fill;
use crate::tap_filter::netlink::{self, Stage};
use crate::{Config, Interfaces, NetworkError, Range};
pub use clients::{UnreachableClient, unreachable_client};
pub use probe::{ask_to_announce, other_users};
use programs::Attached;

/// What the names of the macvlans begin with. The address follows in hexadecimal.
const PREFIX: &str = "gwlan";
/// The most addresses on a host, which bounds the length of a program.
const MAX_ADDRESSES: usize = 512;

/// A LAN address whose VM is on this host, or may come at any moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LanAddress {
    /// The address.
    pub address: Ipv4Addr,
    /// The VM's address on its NAT network.
    pub guest: Ipv4Addr,
    /// The MAC address of that NIC.
    pub mac: [u8; 6],
    /// The subnet of that network.
    pub range: Range,
    /// Whether the VM may be running here.
    pub is_here: bool,
}

/// Serves exactly these addresses. Returns those that cannot be served, with the reason.
///
/// # Errors
/// The network is not up, or this process lacks the privilege.
pub fn serve(
    config: &Config,
    addresses: &[LanAddress],
) -> Result<BTreeMap<Ipv4Addr, String>, NetworkError> {
    let _alone = Alone::at(&config.bridge);
    let host = Host::read()?;
    let (mut served, mut failed) = (Vec::new(), BTreeMap::new());
    for one in addresses {
        match uplink(&host, &config.bridge, one.address) {
            Ok((link, own)) if served.len() < MAX_ADDRESSES => served.push((*one, link, own)),
            Ok(_) => drop(failed.insert(
                one.address,
                format!("a host serves at most {MAX_ADDRESSES} addresses"),
            )),
            Err(reason) => drop(failed.insert(one.address, reason)),
        }
    }
    let is_current = |link: &&Link| {
        served.iter().any(|(one, uplink, _)| {
            link.name == name(one.address) && link.parent.as_ref() == Some(&uplink.name)
        })
    };
    let kept = BTreeSet::from_iter(
        host.links
            .iter()
            .filter(is_current)
            .map(|link| link.name.clone()),
    );
    remove_links(&host, &kept)?;
    NFT.run(
        "translate LAN addresses",
        &["-f", "-"],
        &table_text(&config.table, &served),
    )?;
    let mut attached = Vec::new();
    let pending = Map::lru(4096);
    for (one, uplink, _) in &served {
        let created = pending
            .as_ref()
            .map_err(ToString::to_string)
            .and_then(|pending| {
                attach(
                    config,
                    &host,
                    *one,
                    (!kept.contains(&name(one.address))).then_some(*uplink),
                    pending,
                )
            });
        match created {
            Ok(link) => attached.push(link),
            Err(reason) => drop(failed.insert(one.address, reason)),
        }
    }
    let answering = netlink::Link::open(&config.bridge).and_then(|bridge| match &pending {
        Ok(pending) if !attached.is_empty() => {
            bridge.add_qdisc()?;
            bridge.set_loaded(
                Stage::TO_LAN,
                &load_classifier(&programs::from_vm(&attached, pending))?,
            )
        }
        _ => bridge.set(Stage::TO_LAN, &[]),
    });
    if let Err(error) = answering {
        failed.extend(
            attached
                .iter()
                .map(|one| (one.lan.address, filter_error(&error))),
        );
    }
    Ok(failed)
}

/// Those of `addresses` that this host could not serve, with the reason. It blocks.
#[must_use]
pub fn unavailable(addresses: &BTreeSet<Ipv4Addr>) -> BTreeMap<Ipv4Addr, String> {
    let host = (!addresses.is_empty())
        .then(Host::read)
        .and_then(Result::ok);
    let interfaces = host.as_ref().and_then(|_| Interfaces::list().ok());
    let reason = |address| match uplink(host.as_ref()?, crate::BRIDGE, address) {
        Ok((link, _)) => interfaces
            .as_ref()?
            .lacks_carrier(&link.name)
            .then(|| format!("interface {} has no carrier", link.name)),
        Err(reason) => Some(reason),
    };
    BTreeMap::from_iter(
        addresses
            .iter()
            .filter_map(|address| Some((*address, reason(*address)?))),
    )
}

/// What keeps some clients from reaching a VM at `address` through this host, which can serve it. It blocks.
#[must_use]
pub fn routing_warning(address: Ipv4Addr) -> Option<String> {
    let host = Host::read().ok()?;
    let (link, _) = uplink(&host, crate::BRIDGE, address).ok()?;
    // Only the kernel knows which of several default routes wins. No specific route leads to a reserved address.
    let routes: Vec<serde_json::Value> = IP
        .ask(
            "read the host's default route",
            &["-json", "route", "get", "240.0.0.1"],
        )
        .ok()?;
    let (used, lan) = (routes.first()?["dev"].as_str()?, &link.name);
    (used != lan).then(|| {
        format!(
            "clients behind a router get no reply from {address} unless the hosts route to them through its LAN: this host's \
             default route uses {used}, not {lan}; add a route for them on each host, such as `ip route add CLIENTS via ROUTER dev {lan}`"
        )
    })
}

/// Whether this host has the interface of any address. It does not block.
#[must_use]
pub fn has_links() -> bool {
    has_interface(PREFIX)
}

/// The same for one address.
#[must_use]
pub fn has_link(address: Ipv4Addr) -> bool {
    has_interface(&name(address))
}

fn has_interface(prefix: &str) -> bool {
    let interfaces = std::fs::read_to_string("/proc/thread-self/net/dev");
    interfaces.is_ok_and(|text| text.contains(prefix))
}

/// Removes the macvlans that are not `kept`.
pub(crate) fn remove_links(host: &Host, kept: &BTreeSet<String>) -> Result<(), NetworkError> {
    let is_own = |name: &str| {
        name.strip_prefix(PREFIX)
            .is_some_and(|rest| rest.len() == 8)
    };
    for link in host
        .links
        .iter()
        .filter(|link| is_own(&link.name) && !kept.contains(&link.name))
    {
        IP.run(
            "remove the interface of a LAN address",
            &["link", "delete", &link.name],
            "",
        )?;
    }
    Ok(())
}

/// Gives the macvlan of an address its program, after creating it on `new_on`.
fn attach(
    config: &Config,
    host: &Host,
    lan: LanAddress,
    new_on: Option<&Link>,
    pending: &programs::Pending,
) -> Result<Attached, String> {
    let (name, mac) = (name(lan.address), mac(&config.owner, lan.address));
    let ip = |command: String| {
        let words = Vec::from_iter(command.split(' '));
        IP.run(
            "set up a macvlan, which needs the kernel module macvlan",
            &words,
            "",
        )
        .map_err(|error| error.to_string())
    };
    if let Some(uplink) = new_on {
        ip(format!(
            "link add {name} link {} address {} type macvlan mode bridge",
            uplink.name,
            text_of(mac)
        ))?;
    }
    // The host must never send from this MAC address, which would attract the VM's traffic.
    Settings::of(Family::V6, &name)
        .set("disable_ipv6", true)
        .map_err(|error| error.to_string())?;
    let bridge = host
        .link(&config.bridge)
        .ok_or("the NAT network is not up")?;
    let filter = || {
        let link = netlink::Link::open(&name)?;
        let (gateway, clients) = (
            host_mac(config.range.gateway()),
            Map::new(clients::CAPACITY)?,
        );
        let program = programs::to_vm(lan, gateway, bridge.index, pending, &clients);
        link.add_qdisc()?;
        link.set_loaded(Stage::FROM_LAN, &load_classifier(&program)?)?;
        link.set_up().map(|()| link.index())
    };
    let index = filter().map_err(|error| filter_error(&error))?;
    Ok(Attached { lan, mac, index })
}

fn filter_error(error: &io::Error) -> String {
    format!(
        "cannot add an eBPF filter, which needs Linux 5.8 with sch_ingress and cls_bpf: {error}"
    )
}

/// The interface whose subnet has `address`, and this host's own address there.
fn uplink<'a>(
    host: &'a Host,
    bridge: &str,
    address: Ipv4Addr,
) -> Result<(&'a Link, IpAddr), String> {
    let around = host
        .global_addresses(bridge)
        .filter(|(_, own, prefix)| overlap((*own, *prefix), (address.into(), 32)));
    let around = Vec::from_iter(around);
    let (link, own, prefix) = *around
        .iter()
        .max_by_key(|found| found.2)
        .ok_or("the host has no interface in its subnet")?;
    let host_bits = u32::MAX.unbounded_shr(prefix.into());
    if around.iter().any(|found| found.1 == address) {
        Err("the host itself has it".into())
    } else if prefix < 31 && [0, host_bits].contains(&(address.to_bits() & host_bits)) {
        Err("it is the first or the last address of its subnet".into())
    } else {
        Ok((link, own))
    }
}

fn name(address: Ipv4Addr) -> String {
    format!("{PREFIX}{:08x}", address.to_bits())
}

/// The same on every node, so that clients need no update. It differs between most clusters, which so notice each other.
fn mac(owner: &str, address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [
        0x0a,
        owner
            .bytes()
            .fold(0, |sum: u8, byte| sum.wrapping_mul(31).wrapping_add(byte)),
        a,
        b,
        c,
        d,
    ]
}

fn table_text(table: &str, served: &[(LanAddress, &Link, IpAddr)]) -> String {
    let (mut text, all) = (String::new(), served.iter());
    let here = all.clone().filter(|(one, ..)| one.is_here);
    fill(
        &mut text,
        "set",
        table,
        "lan_routes",
        all.clone()
            .map(|(one, link, _)| format!("{} . {}", one.guest, link.index)),
    );
    fill(
        &mut text,
        "map",
        table,
        "lan_sources",
        all.map(|(one, ..)| format!("{} : {}", one.guest, one.address)),
    );
    fill(
        &mut text,
        "set",
        table,
        "lan_local",
        here.clone().map(|(one, ..)| one.address.to_string()),
    );
    fill(
        &mut text,
        "map",
        table,
        "lan_targets",
        here.clone()
            .map(|(one, ..)| format!("{} : {}", one.address, one.guest)),
    );
    fill(
        &mut text,
        "map",
        table,
        "lan_hosts",
        here.map(|(one, _, own)| format!("{} : {own}", one.guest)),
    );
    text
}
