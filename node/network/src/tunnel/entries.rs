//! What the programs' maps contain. This decides and encodes, and does no I/O.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use godwit_proto::id::NodeId;

use super::{MAX_NODES, VNI};
use crate::mesh::{Placed, Places};

/// The offsets in the entry of a VM, whose key is its IPv4 address. A node appears as the cookie that this node has given
/// it, and 0 is no node.
pub(super) mod guest {
    pub(crate) const ADDRESS: i16 = 0;
    pub(crate) const IS_HERE: i16 = 4;
    pub(crate) const MAC: i16 = 6;
    /// The node that gets its frames.
    pub(crate) const ROUTE: i16 = 16;
    /// The nodes that may send in its name.
    pub(crate) const SENDERS: [i16; 3] = [24, 32, 40];
    pub(crate) const BYTES: usize = 48;
}

/// The offsets in the entry of a node, whose key is the cookie that this node has given it.
pub(super) mod route {
    /// The end of the lease, by the monotonic clock. Only a probe sets it.
    pub(crate) const EXPIRY_MS: i16 = 0;
    /// The cookie that it has given this node.
    pub(crate) const COOKIE: i16 = 8;
    pub(crate) const MTU: i16 = 16;
    pub(crate) const KEY_FLAGS: i16 = 20;
    /// `struct bpf_tunnel_key`, without the local address.
    pub(crate) const KEY: i16 = 24;
    pub(crate) const KEY_BYTES: i32 = 28;
    pub(crate) const BYTES: usize = 56;
}

pub(super) type Guests = HashMap<[u8; 4], [u8; guest::BYTES]>;

/// The nodes that have the network up for a VM.
#[must_use]
pub fn active_nodes(places: &Places) -> BTreeSet<NodeId> {
    let nodes = places
        .guests()
        .flat_map(|vm| vm.at.iter().chain(&vm.next).chain(&vm.homes));
    nodes
        .filter(|node| places.nodes().contains_key(node))
        .copied()
        .collect()
}

/// The nodes with which `me` has tunnels. Each of them has `me` among its own.
#[must_use]
pub fn peers(places: &Places, me: NodeId) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<_> = active_nodes(places).into_iter().take(MAX_NODES).collect();
    if !nodes.remove(&me) {
        nodes.clear();
    }
    nodes
}

/// Whether all traffic with `node` is left to the forwarder, which can keep a single VM from a single node.
pub(super) fn is_suspended(places: &Places, node: NodeId) -> bool {
    places.holds.overdue.contains(&node)
        && places
            .guests_here()
            .any(|vm| places.holds.blocks(node, vm.address))
}

/// The running VMs that cannot meet outdated filters through the tunnel.
fn admitted<'a>(places: &'a Places, cookies: &HashMap<NodeId, u64>) -> Vec<&'a Placed> {
    let peers_of = |vm: &'a Placed| {
        vm.at
            .iter()
            .chain(&vm.left)
            .copied()
            .filter(|node| cookies.contains_key(node))
    };
    let mut vms: Vec<_> = places.guests().filter(|vm| !vm.at.is_empty()).collect();
    if !places.holds.changes.is_empty() {
        vms.retain(|&vm| !peers_of(vm).any(|node| places.holds.blocks(node, vm.address)));
        let reachable: BTreeSet<_> = vms.iter().copied().flat_map(peers_of).collect();
        vms.retain(|vm| {
            !places.has_here(vm.mac)
                || !reachable
                    .iter()
                    .any(|node| places.holds.blocks(*node, vm.address))
        });
    }
    vms
}

pub(super) fn guests(places: &Places, cookies: &HashMap<NodeId, u64>) -> Guests {
    let entries = admitted(places, cookies).into_iter().map(|vm| {
        let mut entry = [0; guest::BYTES];
        let is_here = vm.at.iter().any(|node| places.here().contains(node));
        put(&mut entry, guest::ADDRESS, &vm.address.octets());
        put(&mut entry, guest::IS_HERE, &[is_here.into()]);
        put(&mut entry, guest::MAC, &vm.mac);
        // The forwarder sends the frames for a migrating VM to both of its nodes.
        if let [node] = &vm.at[..]
            && (vm.next.is_none() || vm.is_next_standby)
            && let Some(cookie) = cookies.get(node)
        {
            put(&mut entry, guest::ROUTE, &cookie.to_le_bytes());
        }
        let senders = vm.at.iter().chain(&vm.left);
        let senders = senders.filter_map(|node| cookies.get(node));
        for (offset, cookie) in guest::SENDERS.into_iter().zip(senders) {
            put(&mut entry, offset, &cookie.to_le_bytes());
        }
        (vm.address.octets(), entry)
    });
    entries.collect()
}

/// The entry of a node without a lease.
pub(super) fn route(cookie: u64, remote: IpAddr, mtu: u32) -> [u8; route::BYTES] {
    const TTL: u8 = 64;
    let mut entry = [0; route::BYTES];
    put(&mut entry, route::COOKIE, &cookie.to_le_bytes());
    put(&mut entry, route::MTU, &mtu.to_le_bytes());
    put(&mut entry, route::KEY_FLAGS, &[remote.is_ipv6().into()]);
    put(&mut entry, route::KEY, &VNI.to_le_bytes());
    match remote {
        IpAddr::V4(remote) => put(&mut entry, route::KEY + 4, &remote.to_bits().to_le_bytes()),
        IpAddr::V6(remote) => put(&mut entry, route::KEY + 4, &remote.octets()),
    }
    put(&mut entry, route::KEY + 21, &[TTL]);
    entry
}

/// The largest IP packet of a VM that reaches `host` in one piece.
pub(super) fn inner_mtu(host: IpAddr, path_mtu: u32, is_encrypted: bool) -> u32 {
    const UDP: u32 = 8;
    const VXLAN_AND_ETHERNET: u32 = 8 + 14;
    let mut payload = path_mtu.max(576) - if host.is_ipv4() { 20 } else { 40 } - UDP;
    if is_encrypted {
        // WireGuard adds 32 bytes, and pads the inner IPv6 packet to a multiple of 16.
        payload = (payload - 32) / 16 * 16 - 40 - UDP;
    }
    payload - VXLAN_AND_ETHERNET
}

fn put(entry: &mut [u8], offset: i16, bytes: &[u8]) {
    entry[offset as usize..][..bytes.len()].copy_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_keeps_the_kernel_route_and_may_not_send() {
        let [me, primary, standby] = [1, 2, 3].map(|byte| NodeId::from_bytes([byte; 16]));
        for (is_next_standby, route) in [(true, 2), (false, 0)] {
            let address = [10, 86, 0, 5];
            let mut vm = crate::mesh::forwarding::tests::guest(5, 2, &[2]);
            (vm.next, vm.is_next_standby) = (Some(standby), is_next_standby);
            let nodes = [(standby, [10, 86, 255, 3].into())].into();
            let places = Places::new(crate::Range::DEFAULT, [me].into(), nodes, vec![vm]);
            let entry = guests(&places, &[(primary, 2), (standby, 3)].into())[&address];
            assert_eq!(entry[guest::ROUTE as usize], route);
            assert_eq!(
                guest::SENDERS.map(|offset| entry[offset as usize]),
                [2, 0, 0]
            );
            assert!(active_nodes(&places).contains(&standby));
        }
    }
}
