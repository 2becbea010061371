//! Records which interfaces forward only for VMs, as alternative names of the bridge.
//!
//! The firewall table has the same list, but a firewall reload deletes it. The interfaces keep forwarding, and would then
//! look as if the administrator had configured that. The bridge survives a reload and a daemon restart, and, like the
//! forwarding settings, not a reboot.

use std::collections::BTreeSet;

use crate::command::IP;
use crate::host::{Family, Host};

fn prefix(bridge: &str, family: Family) -> String {
    match family {
        Family::V4 => format!("{bridge}-guards-ipv4-"),
        Family::V6 => format!("{bridge}-guards-ipv6-"),
    }
}

/// The recorded interfaces.
pub(crate) fn read(host: &Host, bridge: &str, family: Family) -> BTreeSet<String> {
    let prefix = prefix(bridge, family);
    let names = host
        .link(bridge)
        .into_iter()
        .flat_map(|link| &link.altnames);
    let interfaces = names.filter_map(|name| name.strip_prefix(&prefix));
    interfaces.map(String::from).collect()
}

/// Records exactly these interfaces. Alternative names need Linux 5.5, and the network works without them.
pub(crate) fn write(host: &Host, bridge: &str, family: Family, interfaces: &BTreeSet<String>) {
    let recorded = read(host, bridge, family);
    let added = interfaces.difference(&recorded).map(|name| ("add", name));
    let removed = recorded.difference(interfaces).map(|name| ("del", name));
    for (verb, interface) in added.chain(removed) {
        let name = prefix(bridge, family) + interface;
        let arguments = ["link", "property", verb, "dev", bridge, "altname", &name];
        if let Err(error) = IP.run("record a guarded interface", &arguments, "") {
            tracing::debug!(%error, "the forwarding guard will not survive a firewall reload");
        }
    }
}
