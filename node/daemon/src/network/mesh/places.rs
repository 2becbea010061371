//! Where the guests of the NAT network are, by this node's copy of the cluster's state.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_network::mesh::{Access, Networks, Placed, Places};
use godwit_network::{Range, Segment, nodes};
use godwit_proto::cluster::{
    FailoverPolicy, Guest, LeaseState, MigrationPhase, NatScope, Owner, PortHost, Window,
};
use godwit_proto::id::{GuestId, NodeId, Timestamp};
use godwit_system::udp::source_toward;

use crate::network::nat::addresses;

/// How long connections of a guest that has moved go by way of the node where they began.
const HOME_TIME: Duration = Duration::from_secs(24 * 3600);
/// How long frames of a guest may arrive from where it was: other nodes hear of a move later.
const LATE: Duration = Duration::from_secs(10);
/// The most nodes where a guest's connections may have begun.
const MAX_HOMES: usize = 8;
/// With more nodes, only a port on every node keeps the network up on all of them.
const SMALL_CLUSTER: usize = 64;

/// Finds out which nodes run on this host, as on a developer's machine. They share the bridge.
#[derive(Debug, Default)]
pub(crate) struct Neighbours(HashMap<String, bool>);

impl Neighbours {
    /// This node and those that share its bridge.
    pub(crate) fn here(&mut self, me: NodeId, state: &State) -> BTreeSet<NodeId> {
        if self.0.len() > state.nodes().len() {
            let current: BTreeSet<_> = state.nodes().map(|node| &node.address).collect();
            self.0.retain(|address, _| current.contains(address));
        }
        let nodes = state.nodes().filter(|node| {
            let known = self.0.get(&node.address).copied();
            node.id == me
                || known.unwrap_or_else(|| {
                    let is_own = is_own(&node.address);
                    self.0.insert(node.address.clone(), is_own);
                    is_own
                })
        });
        nodes.map(|node| node.id).collect()
    }
}

/// Whether an address is one of this host. The kernel sends from the same address what it sends to its own. That a
/// socket can be bound to it would say nothing where `ip_nonlocal_bind` is set.
fn is_own(address: &str) -> bool {
    // Names are for other hosts.
    let address = address.parse::<SocketAddr>();
    address.is_ok_and(|address| source_toward(address) == Some(address.ip()))
}

/// Where everybody is. `here` are this node and those that share its bridge.
pub(crate) fn places(state: &State, here: BTreeSet<NodeId>, now: Timestamp) -> Places {
    let mut moves: HashMap<GuestId, Vec<(Timestamp, NodeId)>> = HashMap::new();
    for migration in state.migrations() {
        if let MigrationPhase::Completed { at } = migration.phase
            && !migration.is_in_place()
            && is_within(at, now, HOME_TIME)
        {
            let of_guest = moves.entry(migration.guest).or_default();
            of_guest.push((at, migration.source));
        }
    }
    for moves in moves.values_mut() {
        moves.sort_by(|one, other| other.cmp(one));
    }
    let range = Range::of(state.networks());
    let mut taken = BTreeSet::new();
    let mut guests = Vec::new();
    for guest in state.guests() {
        let moves = moves.get(&guest.id).map(Vec::as_slice).unwrap_or_default();
        let takeover = taken_over_from(state, guest, now);
        for (mac, address) in addresses(state, guest) {
            taken.extend(
                range
                    .contains(address)
                    .then(|| u16::from_be_bytes([mac[4], mac[5]])),
            );
            let (at, next) = whereabouts(guest);
            // While it changes over, nobody knows yet that it has left.
            let mut homes: Vec<_> = next.and(at.first().copied()).into_iter().collect();
            for home in takeover.iter().chain(moves.iter().map(|(_, home)| home)) {
                if !homes.contains(home) && homes.len() < MAX_HOMES {
                    homes.push(*home);
                }
            }
            let late = moves.first().filter(|(at, _)| is_within(*at, now, LATE));
            guests.push(Placed {
                mac,
                address,
                at,
                next,
                is_next_standby: guest.controls.standby.current.is_some(),
                homes,
                left: late.map(|(_, node)| *node),
                access: access(state, guest, mac),
            });
        }
    }
    let mut ages: Vec<_> = state.nodes().map(|n| (n.meta.created, n.id)).collect();
    ages.sort_unstable();
    let ages = Vec::from_iter(ages.into_iter().map(|(_, node)| node));
    let networks = networks(state, &ages, &here);
    Places::new(range, here, nodes(range, ages, &taken), guests).with_networks(networks)
}

/// `all` are the nodes, from the oldest on.
fn networks(state: &State, all: &[NodeId], here: &BTreeSet<NodeId>) -> Networks {
    let mut found = Networks::default();
    for network in state
        .networks()
        .filter(|network| network.nat_scope().is_some())
    {
        if !network.is_separate() {
            found.mtu = network.nat.mtu;
            continue;
        }
        let range = Range::of_network(network);
        let addresses = nodes(range, all.iter().copied(), &BTreeSet::new());
        found.separate.push(Segment {
            range,
            is_private: network.nat.scope == NatScope::Private,
            mtu: network.nat.effective_mtu(),
            own_address: here.iter().find_map(|node| addresses.get(node)).copied(),
        });
        found
            .nodes
            .extend(addresses.into_iter().map(|(node, address)| (address, node)));
    }
    found
}

fn access(state: &State, guest: &Guest, mac: [u8; 6]) -> Access {
    let nic = guest.template.networks.iter().find(|nic| nic.mac == mac);
    let is_outward = state.outward_nic(guest).is_some_and(|nic| nic.mac == mac);
    let is_published_everywhere = is_outward
        && guest
            .details
            .ports
            .iter()
            .any(|port| port.host == PortHost::AllNodes);
    // A reverse proxy on any node can then reach a service that may move to any node.
    let is_ha_service = guest.failover != FailoverPolicy::Never
        && state.nodes().len() <= SMALL_CLUSTER
        && guest.port_mappings().next().is_some();
    Access {
        is_unfiltered: nic.is_some_and(|nic| !nic.filter.anti_spoofing),
        needs_all_nodes: is_published_everywhere || is_ha_service,
        is_published_everywhere,
        has_ipv6_ports: is_outward
            && guest
                .details
                .ports
                .iter()
                .any(|port| port.host.address().is_ipv6()),
        lan_address: guest.details.address.filter(|_| is_outward),
    }
}

/// The old primary's node, while it is alive: after a false suspicion or a crashed process, it still has the NAT state of
/// the VM's connections. It is never [`Placed::left`], because the old primary may still be sending.
fn taken_over_from(state: &State, guest: &Guest, now: Timestamp) -> Option<NodeId> {
    let loss = guest.controls.standby.last_loss.as_ref()?;
    let is_alive = state.lease(loss.node)?.state == LeaseState::Held;
    (is_alive && loss.error.is_none() && is_within(loss.at, now, HOME_TIME)).then_some(loss.node)
}

/// The nodes where a guest may be running, and the one that it is about to move to or that has its standby.
fn whereabouts(guest: &Guest) -> (Vec<NodeId>, Option<NodeId>) {
    match guest.ownership.owner {
        Owner::Nobody => (Vec::new(), None),
        Owner::Node { node, .. } => {
            let standby = guest.controls.standby.current.as_ref();
            (vec![node], standby.map(|standby| standby.node))
        }
        Owner::Moving(handoff) if handoff.is_in_place() => (vec![handoff.source], None),
        Owner::Moving(handoff) => {
            let (source, target) = (handoff.source, handoff.target);
            let at = match handoff.window {
                Window::Open => vec![source, target],
                Window::Closed => vec![source],
            };
            (at, Some(target))
        }
    }
}

fn is_within(at: Timestamp, now: Timestamp, time: Duration) -> bool {
    // The clocks of nodes differ a little.
    let age = now.as_millis().saturating_sub(at.as_millis());
    u128::from(age) < time.as_millis()
}

#[cfg(test)]
mod tests {
    use godwit_control_plane::workload::Workload;
    use godwit_proto::cluster::{Standby, StandbyLoss};

    use super::*;
    use crate::fixtures::size;

    #[test]
    fn a_standby_is_next_and_a_surviving_primary_keeps_the_nat_connections() {
        let state = Workload::full(size(8, 8, 1), 1).state;
        let running = state
            .guests()
            .find(|vm| vm.ownership.owner != Owner::Nobody);
        let (mut vm, now) = (running.unwrap().clone(), state.now());
        let (primary, epoch) = (whereabouts(&vm).0[0], vm.ownership.highest);
        let node = NodeId::from_bytes([0xee; 16]);
        vm.controls.standby.current = Some(Box::new(Standby {
            node,
            epoch,
            primary,
            primary_epoch: epoch,
            token: None,
            is_armed: false,
            timeout_ms: 200,
            since: now,
            switchover: Default::default(),
        }));
        assert_eq!(whereabouts(&vm), (vec![primary], Some(node)));
        for (node, home) in [(primary, Some(primary)), (node, None)] {
            vm.controls.standby.last_loss = Some(Box::new(StandbyLoss {
                node,
                at: now,
                error: None,
                streak: 1,
            }));
            assert_eq!(taken_over_from(&state, &vm, now), home);
        }
    }
}
