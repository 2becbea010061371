//! The bridge of the NAT networks, with the gateway's addresses.

use std::net::IpAddr;

use crate::Config;
use crate::addresses::{first6, link_local};
use crate::command::IP;
use crate::error::NetworkError;
use crate::host::Host;
use crate::nat::{host_mac, text_of};
use crate::table::mark;

/// The MTU of the bridge's ports. They never drop a frame for its size, whichever MTU a running VM was told.
pub(crate) const PORT_MTU: u32 = 65_000;

/// Creates the bridge, or what is missing of it. A new one is down.
pub(crate) fn configure(config: &Config, host: &Host, has_ipv6: bool) -> Result<(), NetworkError> {
    let Config { bridge, range, .. } = config;
    let link = host.link(bridge);
    let mut commands = Vec::new();
    let mac = text_of(host_mac(range.gateway()));
    match link {
        None => commands.push(format!("link add {bridge} address {mac} type bridge")),
        // The network was created again with another subnet.
        Some(link) if link.mac != mac => commands.push(format!("link set {bridge} address {mac}")),
        Some(_) => {}
    }
    commands.push(format!(
        "link set {bridge} alias \"{}\"",
        mark(&config.owner)
    ));
    // What the host sends must fit every network.
    let mtu = u32::from(
        config
            .segments()
            .map(|one| one.mtu)
            .min()
            .unwrap_or(config.mtu),
    );
    if link.is_none_or(|link| link.mtu != mtu) {
        // A bridge follows the MTU of its ports until its own has been changed.
        commands.extend([mtu + 1, mtu].map(|mtu| format!("link set {bridge} mtu {mtu}")));
    }
    // With snooping, a guest that poses as a querier of multicast groups would keep neighbor solicitations away from the
    // port to other nodes.
    commands.push(format!("link set {bridge} type bridge mcast_snooping 0"));

    let wanted = addresses(config, has_ipv6);
    let present = link.iter().flat_map(|link| &link.addresses);
    let global = present.filter(|address| address.scope.as_deref() == Some("global"));
    for (address, prefix) in global.filter_map(|found| Some((found.local?, found.prefix))) {
        if !wanted.contains(&(address, prefix)) {
            commands.push(format!("address delete {address}/{prefix} dev {bridge}"));
        }
    }
    for (address, prefix) in wanted {
        let option = match (address, prefix) {
            // The host sends from the gateway's unless told otherwise.
            (IpAddr::V6(_), 128) => " nodad preferred_lft 0",
            (IpAddr::V6(_), _) => " nodad",
            (IpAddr::V4(_), _) => "",
        };
        commands.push(format!(
            "address replace {address}/{prefix} dev {bridge}{option}"
        ));
    }
    IP.run(
        "set up the network's bridge",
        &["-batch", "-"],
        &commands.join("\n"),
    )?;
    Ok(())
}

fn addresses(config: &Config, has_ipv6: bool) -> Vec<(IpAddr, u8)> {
    // The router's address, which guests keep when they move, is the same however this host chooses such ones.
    let mut all = vec![(link_local(host_mac(config.range.gateway())).into(), 64)];
    for segment in config.segments() {
        let (range, own) = (segment.range, segment.own_address);
        all.push((range.gateway().into(), range.prefix()));
        all.extend(own.map(|address| (address.into(), 32)));
        all.push((range.gateway6().into(), range.block6().1));
        all.extend(own.map(|address| (first6(address).into(), 128)));
    }
    all.retain(|(address, _): &(IpAddr, u8)| has_ipv6 || address.is_ipv4());
    all
}
