//! The way of connections that began on another node: a route of their own, which only packets from the bridge take.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::Deserialize;

use crate::addresses::{Range, link_local};
use crate::command::IP;
use crate::error::NetworkError;
use crate::host::Family;
use crate::mesh::HOME;
use crate::nat::{host_mac, text_of};
use crate::table::MARKED;

/// The place of the rule among the host's routing rules: before those of VPNs.
const PRIORITY: u32 = 677;

/// The place of the rules of [`prefer_bridge`].
const SUBNET_PRIORITY: u32 = 678;

/// A routing rule of the host.
#[derive(Debug, Deserialize)]
struct Rule {
    priority: u32,
    iif: Option<String>,
    table: Option<String>,
    dst: Option<String>,
    dstlen: Option<u8>,
}

/// The router that stands for the nodes where connections began.
pub(crate) fn address(family: Family) -> IpAddr {
    match family {
        Family::V4 => HOME.into(),
        Family::V6 => link_local(host_mac(HOME)).into(),
    }
}

/// Makes the route, if it is missing. The bridge must be up.
pub(crate) fn route(family: Family, bridge: &str, range: Range) -> Result<(), NetworkError> {
    let (home, mac) = (address(family), text_of(host_mac(HOME)));
    let table = table(range);
    let mut commands = vec![
        format!("neighbour replace {home} lladdr {mac} dev {bridge} nud permanent"),
        format!("route replace default via {home} dev {bridge} onlink table {table}"),
    ];
    if family == Family::V4 {
        // For the copies of `table::own_replies`, which no rule selects.
        commands.push(format!("route replace {home} dev {bridge}"));
    }
    let current = table_of_rule(family, bridge)?;
    if current != Some(table.to_string()) {
        // The subnet may have changed while no daemon ran.
        if current.is_some() {
            forget(family, bridge)?;
        }
        commands.push(format!("rule add {} lookup {table}", selector(bridge)));
    }
    IP.run(
        "route the connections of migrated VMs",
        &[family.flag(), "-batch", "-"],
        &commands.join("\n"),
    )?;
    Ok(())
}

/// Removes the rule. The route goes with its bridge.
pub(crate) fn forget(family: Family, bridge: &str) -> Result<(), NetworkError> {
    if table_of_rule(family, bridge)?.is_some() {
        let command = format!("rule delete {}", selector(bridge));
        let arguments = [family.flag(), "-batch", "-"];
        IP.run("remove a routing rule", &arguments, &command)?;
    }
    Ok(())
}

/// Has exactly these subnets looked up in the main table first. A VPN's table would take them, however wide its route is.
pub(crate) fn prefer_bridge(ranges: impl IntoIterator<Item = Range>) -> Result<(), NetworkError> {
    let rules: Vec<Rule> = IP.ask(
        "read the host's routing rules",
        &["-4", "-json", "rule", "show"],
    )?;
    let own = rules
        .into_iter()
        .filter(|rule| rule.priority == SUBNET_PRIORITY && rule.table.as_deref() == Some("main"));
    let present =
        BTreeSet::from_iter(own.filter_map(|rule| Some(format!("{}/{}", rule.dst?, rule.dstlen?))));
    let wanted = BTreeSet::from_iter(ranges.into_iter().map(|range| range.to_string()));
    let changes = wanted.symmetric_difference(&present).map(|range| {
        let verb = if wanted.contains(range) {
            "add"
        } else {
            "delete"
        };
        format!("rule {verb} priority {SUBNET_PRIORITY} to {range} lookup main\n")
    });
    let commands = String::from_iter(changes);
    if !commands.is_empty() {
        IP.run(
            "route the subnets of VMs",
            &["-4", "-batch", "-"],
            &commands,
        )?;
    }
    Ok(())
}

fn selector(bridge: &str) -> String {
    format!("priority {PRIORITY} iif {bridge} fwmark {MARKED}")
}

/// The number of the routing table. No other network of the host has the same range.
fn table(range: Range) -> u32 {
    range.gateway().to_bits()
}

fn table_of_rule(family: Family, bridge: &str) -> Result<Option<String>, NetworkError> {
    let arguments = [family.flag(), "-json", "rule", "show"];
    let rules: Vec<Rule> = IP.ask("read the host's routing rules", &arguments)?;
    let is_ours = |rule: &Rule| rule.priority == PRIORITY && rule.iif.as_deref() == Some(bridge);
    Ok(rules.into_iter().find(is_ours).and_then(|rule| rule.table))
}
