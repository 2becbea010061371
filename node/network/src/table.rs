//! The text of the network's table, for `nft`.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};

use crate::addresses::{first6, prefix6};
use crate::host::Family;
use crate::nat::{HOST, host_mac, text_of};
use crate::tap_filter::ISOLATED_GROUP;
use crate::tunnel::{firewall_rules, vxlan_match, wireguard_match};
use crate::{Config, Range, Segment, dns};

/// What the mark of a bridge and of a table begins with. The owner follows.
const MARK: &str = "godwit network of ";
/// The mark of packets that go to the node where their connection began. Kubernetes, Calico, Cilium and Tailscale use
/// other bits.
pub(crate) const MARKED: u32 = 0x67;
/// The priority that tags packets from isolated taps, because IP hooks see only the bridge. A mark would affect routing.
const ISOLATED: &str = "6777:0";
/// The priority of a packet whose source address is not that of its NIC, and of one that is from an isolated tap too. Queues
/// look only at the last four bits.
pub(crate) const FOREIGN: i32 = 0x6777_0010;
const FOREIGN_TEXT: &str = "6777:10";
const ISOLATED_FOREIGN: &str = "6777:20";
/// The bit in the labels of the connections that such packets open. A mark would collide with those of other firewalls.
pub(crate) const FOREIGN_LABEL: usize = 103;

/// The text that tells whose a bridge or a table is.
pub(crate) fn mark(owner: &str) -> String {
    format!("{MARK}{owner}")
}

/// The owner in a mark; `None` if the text is no mark.
pub(crate) fn owner_in(text: &str) -> Option<&str> {
    text.strip_prefix(MARK)
}

/// The name of the set of interfaces that forward for guests alone.
pub(crate) fn guarded_set(family: Family) -> &'static str {
    match family {
        Family::V4 => "godwit_guarded4",
        Family::V6 => "godwit_guarded6",
    }
}

/// The table in one transaction, with published ports as they are if the table exists.
///
/// `guarded` are the interfaces that forward only because of guests. What they receive for another network is dropped, so
/// the host becomes no router.
pub(crate) fn text(config: &Config, dns_port: u16, guarded: &[BTreeSet<String>; 2]) -> String {
    let Config { bridge, table, .. } = config;
    let (range, range6) = (
        each(config, |range| range.to_string()),
        each(config, block6),
    );
    let (gateway, gateway6) = (each(config, Range::gateway), each(config, Range::gateway6));
    let redirected = String::from_iter(config.segments().filter(|_| dns_port != dns::PORT).map(|one| {
        let (v4, v6, queries) = (one.range.gateway(), one.range.gateway6(), "meta l4proto { tcp, udp } th dport 53");
        format!("ip daddr {v4} {queries} dnat ip to {v4}:{dns_port}\nip6 daddr {v6} {queries} dnat ip6 to [{v6}]:{dns_port}\n")
    }));
    let private = String::from_iter(config.separate.iter().filter(|one| one.is_private).map(|one| {
        let (v4, v6) = (one.range, block6(one.range));
        format!("oifname != \"{bridge}\" ip saddr {v4} drop\noifname != \"{bridge}\" ip6 saddr {v6} drop\n")
    }));
    let mark = mark(&config.owner);
    let gateway_mac = text_of(host_mac(config.range.gateway()));
    let [one, two] = HOST;
    let by_node = format!("ether saddr & ff:ff:00:00:00:00 == {one:02x}:{two:02x}:00:00:00:00");
    let translated =
        String::from_iter(config.segments().map(|one| source_translation(config, one)));
    // With br_netfilter, the frames that an uplink bridges among its ports pass the forward hook too.
    let uplinks: BTreeSet<_> = guarded.iter().flatten().collect();
    let bridged = uplinks.iter().map(|name| {
        format!("iifname \"{name}\" oifname \"{name}\" meta iifkind \"bridge\" accept")
    });
    let bridged = bridged.collect::<Vec<_>>().join("\n        ");
    let (tunnel, vxlan, wireguard) = (firewall_rules(bridge), vxlan_match(), wireguard_match());
    let mut text = format!(
        r#"add table inet {table}
flush table inet {table}
table inet {table} {{
    map published4 {{ type inet_proto . inet_service : ipv4_addr . inet_service; }}
    map published6 {{ type inet_proto . inet_service : ipv6_addr . inet_service; }}
    map bound4 {{ type ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service; }}
    map bound6 {{ type ipv6_addr . inet_proto . inet_service : ipv6_addr . inet_service; }}
    # The ports of VMs that are published: on this node, and on every node.
    set targets4 {{ type ipv4_addr . inet_proto . inet_service; }}
    set everywhere4 {{ type ipv4_addr . inet_proto . inet_service; }}
    # LAN addresses: each VM's uplink and address. For those that run here also the reverse, and the uplink's own address.
    set lan_routes {{ type ipv4_addr . iface_index; }}
    map lan_sources {{ type ipv4_addr : ipv4_addr; }}
    set lan_local {{ type ipv4_addr; }}
    map lan_targets {{ type ipv4_addr : ipv4_addr; }}
    map lan_hosts {{ type ipv4_addr : ipv4_addr; }}
    set godwit_guarded4 {{ type ifname; }}
    set godwit_guarded6 {{ type ifname; }}
    set arrived4 {{ type ipv4_addr; }}
    set arrived6 {{ type ipv6_addr; flags interval; }}
    # The VMs that have too many connections.
    set limited4 {{ type ipv4_addr; }}
    set limited6 {{ type ipv6_addr; flags interval; }}
    set limited_foreign {{ type nf_proto; }}
    set peers4 {{ type ipv4_addr; }}
    set peers6 {{ type ipv6_addr; }}
    # The host answers its own loopback addresses on the bridge, so that published ports work there. Guests may not.
    chain checked {{
        type filter hook prerouting priority raw; policy accept;
        {tunnel}
        iifname != "{bridge}" accept
        ip daddr 127.0.0.0/8 drop comment "{mark}"
        # Where bridges ask the firewall: the connection is known to the node that sent this, and not here.
        {by_node} ether daddr != {gateway_mac} notrack
        ip saddr . fib daddr oif @lan_routes ip daddr != @lan_local ip saddr . meta l4proto . th sport != @targets4 notrack
    }}
    # Connections that a guest has taken with it are known where they began.
    chain continued {{
        type filter hook prerouting priority mangle; policy accept;
        # Nearly every packet: what follows costs throughput.
        ct state established,related accept
        iifname "{bridge}" {by_node} ether daddr {gateway_mac} ct state new,invalid drop
        # Only one direction of these passes here, which other firewalls would drop as invalid.
        iifname "{bridge}" ip saddr . fib daddr oif @lan_routes notrack accept
        iifname "{bridge}" ip saddr . meta l4proto . th sport @everywhere4 ip daddr != {range} ct state new,invalid meta mark set {MARKED} notrack accept
        iifname "{bridge}" ip saddr @arrived4 ip daddr != {range} ct state new,invalid tcp flags & (syn | ack) != syn meta mark set {MARKED}
        iifname "{bridge}" ip6 saddr @arrived6 ip6 daddr != {range6} ct state new,invalid tcp flags & (syn | ack) != syn meta mark set {MARKED}
        # A flow without replies stays new, but only its first packet adds an entry.
        ct status & confirmed == 0 jump admitted_from
    }}
    chain admitted_from {{
        ip saddr 0.0.0.0 udp sport 68 udp dport 67 return
        meta priority {{ {FOREIGN_TEXT}, {ISOLATED_FOREIGN} }} goto admitted_foreign
        iifname "{bridge}" ip saddr != {range} goto admitted_foreign
        iifname "{bridge}" ip6 saddr != {range6} goto admitted_foreign
        ip saddr @limited4 drop
        ip6 saddr @limited6 drop
    }}
    chain admitted_foreign {{
        meta nfproto @limited_foreign drop
    }}
    chain admitted_to {{
        ip daddr @limited4 drop
        ip6 daddr @limited6 drop
    }}
    chain arriving {{
        type nat hook prerouting priority dstnat; policy accept;
        ip saddr @peers4 {wireguard} accept
        ip6 saddr @peers6 {wireguard} accept
        iifname "{bridge}" dnat ip to ip daddr map @lan_targets
        fib daddr type local jump to_guests
    }}

    chain to_guests {{
        {redirected}
        ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport {{ 53, 67, {dns_port} }} accept
        ip6 daddr {gateway6} meta l4proto {{ tcp, udp }} th dport {{ 53, {dns_port} }} accept
        dnat ip to ip daddr . meta l4proto . th dport map @bound4
        dnat ip to meta l4proto . th dport map @published4
        dnat ip6 to ip6 daddr . meta l4proto . th dport map @bound6
        ip6 daddr != ::1 dnat ip6 to meta l4proto . th dport map @published6
    }}

    # The tunnel's probes carry a secret, which a VM that publishes their port must not get.
    chain probes {{
        type filter hook output priority raw; policy accept;
        oif "lo" {vxlan} notrack
    }}
    chain begun_here {{
        type nat hook output priority -100; policy accept;
        dnat ip to ip daddr map @lan_targets
        fib daddr type local jump to_guests
    }}
    chain forwarded {{
        type filter hook forward priority filter; policy accept;
        # An uplink may have a smaller MTU than the network, and the errors that say so are often filtered.
        tcp flags syn iifname "{bridge}" oifname != "{bridge}" tcp option maxseg size set rt mtu
        tcp flags syn oifname "{bridge}" iifname != "{bridge}" tcp option maxseg size set rt mtu
        {private}
        ct status & confirmed == 0 jump admitted_to
        iifname "{bridge}" accept
        ct state established,related accept
        ct status dnat accept
        oifname "{bridge}" drop
        {bridged}
        meta nfproto ipv4 iifname @godwit_guarded4 drop
        meta nfproto ipv6 iifname @godwit_guarded6 drop
    }}
    # After the ports are translated, the kernel thinks that neighbours could talk directly, and would tell them so.
    chain told {{
        type filter hook output priority filter; policy accept;
        oifname "{bridge}" icmp type redirect drop
        oifname "{bridge}" icmpv6 type nd-redirect drop
    }}
    chain leaving {{
        type nat hook postrouting priority srcnat; policy accept;
        ip saddr . oif @lan_routes accept
        ip saddr {range} ip daddr != {range} oifname != "{bridge}" masquerade
        ip6 saddr {range6} ip6 daddr != {range6} oifname != "{bridge}" masquerade
        # As from any other node. With this node's address on the NAT network, a VM would pass rules that are for nodes.
        oifname "{bridge}" ct status dnat ct original ip daddr @lan_local snat ip to ip daddr map @lan_hosts
        {translated}
    }}

    chain from_lan_address {{
        type filter hook postrouting priority srcnat + 10; policy accept;
        ip saddr . oif @lan_routes ip saddr set ip saddr map @lan_sources
    }}
}}
"#
    );
    for (family, interfaces) in Family::BOTH.into_iter().zip(guarded) {
        let set = guarded_set(family);
        let names = interfaces.iter().map(|name| format!("\"{name}\""));
        fill(&mut text, "set", table, set, names);
    }
    text
}

/// An anonymous set with a value for each subnet.
fn each<T: ToString>(config: &Config, value: impl Fn(Range) -> T) -> String {
    let values = config.segments().map(|one| value(one.range).to_string());
    format!("{{ {} }}", Vec::from_iter(values).join(", "))
}

fn block6(range: Range) -> String {
    let (block, length) = range.block6();
    format!("{block}/{length}")
}

/// The rules that make the VMs of `segment` respond to this host: for what it begins itself, and for a published port that a
/// neighbor or a loopback address uses.
fn source_translation(config: &Config, segment: Segment) -> String {
    let (to_vm, range) = (format!("oifname \"{}\"", config.bridge), segment.range);
    let (neighbors, neighbors6, range6) = (
        each(config, |range| range),
        each(config, block6),
        block6(range),
    );
    let (gateway, gateway6) = (range.gateway(), range.gateway6());
    let own = segment.own_address.unwrap_or(gateway);
    let own6 = segment.own_address.map_or(gateway6, first6);
    format!(
        "{to_vm} ct status dnat ip daddr {range} ip saddr {neighbors} snat ip to {own}
        {to_vm} ct status dnat ip daddr {range} ip saddr 127.0.0.0/8 snat ip to {own}
        {to_vm} ct status dnat ip6 daddr {range6} ip6 saddr {neighbors6} snat ip6 to {own6}
        {to_vm} ip saddr {gateway} udp sport != 67 snat ip to {own}
        {to_vm} ip saddr {gateway} meta l4proto != udp snat ip to {own}
        {to_vm} ip6 saddr {gateway6} snat ip6 to {own6}
        "
    )
}

/// The rules of host isolation, to follow [`text`] in the same transaction. They need further kernel modules.
pub(crate) fn isolation(config: &Config, dns_port: u16) -> String {
    let Config { bridge, table, .. } = config;
    let (gateway, gateway6, port) = (
        each(config, Range::gateway),
        each(config, Range::gateway6),
        config.port(),
    );
    format!(
        r#"add table bridge {table}
flush table bridge {table}
table bridge {table} {{
    chain to_host {{
        type filter hook input priority filter; policy accept;
        iifgroup {ISOLATED_GROUP} meta priority {FOREIGN_TEXT} meta priority set {ISOLATED_FOREIGN} accept
        iifgroup {ISOLATED_GROUP} meta priority set {ISOLATED}
        # The broadcasts of VMs on other nodes.
        iifname "{port}" ether daddr & 01:00:00:00:00:00 != 00:00:00:00:00:00 meta priority set {ISOLATED}
    }}
}}
table inet {table} {{
    # The kernel delivers frames for link-local MAC addresses (01:80:c2:00:00:0x) on the tap, bypassing the bridge.
    chain from_tap {{
        type filter hook prerouting priority raw; policy accept;
        iifgroup {ISOLATED_GROUP} drop
    }}
    chain to_host {{
        type filter hook input priority filter; policy accept;
        iifname != "{bridge}" accept
        meta priority != {{ {ISOLATED}, {ISOLATED_FOREIGN} }} accept
        ct state established,related accept
        ip daddr 255.255.255.255 udp dport 67 accept
        ip daddr {gateway} udp dport 67 accept
        ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport {dns_port} accept
        ip6 daddr {gateway6} meta l4proto {{ tcp, udp }} th dport {dns_port} accept
        icmp type echo-request accept
        icmpv6 type {{ echo-request, nd-neighbor-solicit, nd-neighbor-advert }} accept
        reject with icmpx type admin-prohibited
    }}
}}
"#
    )
}

/// The table for replies to this host itself, in connections that began on another node. Routing would deliver them here, without
/// that node's translation. The bridge must exist.
pub(crate) fn own_replies(config: &Config) -> String {
    let (Config { bridge, table, .. }, home) = (config, crate::mesh::HOME);
    format!(
        r#"add table ip {table}
flush table ip {table}
table ip {table} {{
    chain returned {{
        type filter hook prerouting priority mangle + 1; policy accept;
        meta mark {MARKED} iifname "{bridge}" fib daddr type local dup to {home} device "{bridge}" drop
    }}
}}
"#
    )
}

/// The rules, to follow [`text`], that slow a VM's new connections down enough for the daemon to count them in time.
pub(crate) fn connection_rate(config: &Config, table_size: u32) -> String {
    let (rate, burst) = ((table_size / 16).max(100), (table_size / 8).max(100));
    let over = format!("limit rate over {rate}/second burst {burst} packets");
    let (range, range6) = (each(config, |range| range), each(config, block6));
    let chains = [("admitted_from", "saddr"), ("admitted_to", "daddr")].map(|(chain, end)| {
        format!(
            "chain {chain} {{
        ip {end} {range} update @opening4 {{ ip {end} {over} }} drop
        ip6 {end} {range6} update @opening6 {{ ip6 {end} & ffff:ffff:ffff:ffff:: {over} }} drop
    }}
"
        )
    });
    format!(
        "table inet {} {{
    set opening4 {{ type ipv4_addr; size 65536; flags dynamic, timeout; timeout 10s; }}
    set opening6 {{ type ipv6_addr; size 65536; flags dynamic, timeout; timeout 10s; }}
    {}
    chain admitted_foreign {{
        {over} drop
        ct label set {FOREIGN_LABEL}
    }}
}}
",
        config.table,
        chains.concat()
    )
}

/// The text that replaces the hosts whose WireGuard packets are for the tunnel.
pub(crate) fn tunnel_peers(table: &str, hosts: &BTreeSet<IpAddr>) -> String {
    let mut text = String::new();
    for (set, is_v4) in [("peers4", true), ("peers6", false)] {
        let hosts = hosts.iter().filter(|host| host.is_ipv4() == is_v4);
        fill(&mut text, "set", table, set, hosts.map(ToString::to_string));
    }
    text
}

/// The text that replaces the NICs in the two sets whose names begin with `set`.
pub(crate) fn nics(table: &str, set: &str, nics: &BTreeSet<Ipv4Addr>) -> String {
    let mut text = String::new();
    let addresses = nics.iter().map(ToString::to_string);
    fill(&mut text, "set", table, &format!("{set}4"), addresses);
    let prefixes = nics.iter().map(|nic| format!("{}/64", prefix6(*nic)));
    fill(&mut text, "set", table, &format!("{set}6"), prefixes);
    text
}

/// Replaces the elements of a set or map.
pub(crate) fn fill(
    text: &mut String,
    kind: &str,
    table: &str,
    name: &str,
    elements: impl Iterator<Item = String>,
) {
    let elements: Vec<_> = elements.collect();
    // Writing to a string cannot fail.
    let _ = writeln!(text, "flush {kind} inet {table} {name}");
    if !elements.is_empty() {
        let elements = elements.join(", ");
        let _ = writeln!(text, "add element inet {table} {name} {{ {elements} }}");
    }
}
