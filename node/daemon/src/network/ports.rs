//! The published ports that this node serves, by the cluster's state (NAT-06).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use godwit_control_plane::state::State;
use godwit_network::tunnel::WIREGUARD_PORT;
use godwit_network::{
    AddressWatch, NatNetwork, NetworkError, Obstacle, Ports, Protocol, Publish, derived6,
};
use godwit_peers::peers::Resolver;
use godwit_proto::cluster::{Guest, Owner, PortHost};
use godwit_proto::id::{GuestId, NodeId};

use super::nat::addresses;
use crate::vms::processes::Guests;

/// The ports that concern this node.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct NodePorts {
    ports: Ports,
    /// The VM of each served entry, with its name.
    owners: Vec<(GuestId, String)>,
    /// The addresses of the nodes, if a guest shares its port with their WireGuard tunnels.
    peers: Option<BTreeSet<IpAddr>>,
}

impl NodePorts {
    /// `here` are the nodes of this host.
    pub(super) fn of(
        state: &State,
        here: &BTreeSet<NodeId>,
        resolver: &Resolver,
        processes: &Guests,
    ) -> Self {
        let departures = state
            .migrations()
            .filter(|migration| here.contains(&migration.source));
        let departed = BTreeSet::from_iter(departures.map(|migration| migration.guest));
        let mut guests = Vec::from_iter(
            state
                .guests()
                .filter(|vm| vm.port_mappings().next().is_some()),
        );
        // Of two VMs that publish one port, the older one gets it.
        guests.sort_by_key(|guest| guest.meta.created);
        let (mut ports, mut owners) = (Ports::default(), Vec::new());
        for vm in guests {
            let is_here = match vm.ownership.owner {
                Owner::Nobody => continue,
                Owner::Node { node, .. } => here.contains(&node),
                Owner::Moving(handoff) => here.contains(&handoff.source),
            };
            let Some((mac, address)) = outward_address(state, vm) else {
                continue;
            };
            let was_primary = vm
                .controls
                .standby
                .last_loss
                .as_ref()
                .is_some_and(|loss| here.contains(&loss.node));
            for mapping in vm.port_mappings() {
                let mut publish = Publish {
                    ports: mapping,
                    guest: address.into(),
                };
                if is_here || mapping.host == PortHost::AllNodes {
                    if mapping.host.address().is_ipv6() {
                        let seen = AddressWatch::stable_address(
                            processes.seen_addresses(vm.id, mac),
                            address,
                            mac,
                        );
                        publish.guest = seen.unwrap_or_else(|| derived6(address, mac)).into();
                    }
                    ports.served.push(publish);
                    owners.push((vm.id, vm.meta.name.clone()));
                } else if was_primary || departed.contains(&vm.id) {
                    ports.migrated.push(publish);
                }
            }
        }
        let is_shared = |one: &Publish| {
            one.ports.protocol == Protocol::Udp && one.ports.host_ports().contains(&WIREGUARD_PORT)
        };
        let peers = (state.has_level_4() && ports.served.iter().any(is_shared)).then(|| {
            // A node whose name has never been resolved still has the forwarder.
            let resolved = state
                .nodes()
                .flat_map(|node| resolver.last_result(&node.address));
            resolved.map(|peer| peer.ip().to_canonical()).collect()
        });
        Self {
            ports,
            owners,
            peers,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// Returns, for each VM with ports that are left out, which and why. It blocks.
    pub(super) fn apply(
        &self,
        network: &NatNetwork,
    ) -> Result<BTreeMap<GuestId, String>, NetworkError> {
        if let Some(peers) = &self.peers {
            network.set_tunnel_peers(peers)?;
        }
        let mut faults = BTreeMap::<_, Vec<_>>::new();
        for ((index, obstacle), numbers) in network.publish(&self.ports)? {
            let mapping = self.ports.served[index].ports;
            let cause = match obstacle {
                Obstacle::Host => "a process of the host uses it".into(),
                Obstacle::Entry(other) => format!("VM {} uses it", self.owners[other].1),
                Obstacle::NoAddress => {
                    format!("the host lacks the address {}", mapping.host.address())
                }
            };
            let more = match numbers.len() {
                1 => String::new(),
                count => format!(" (like {} more)", count - 1),
            };
            let text = format!(
                "port {}/{} is not forwarded{more}: {cause}",
                numbers[0],
                mapping.protocol.name()
            );
            faults.entry(self.owners[index].0).or_default().push(text);
        }
        Ok(faults
            .into_iter()
            .map(|(vm, texts)| (vm, texts.join("; ")))
            .collect())
    }

    pub(super) fn all_failed(&self, error: &NetworkError) -> BTreeMap<GuestId, String> {
        self.owners
            .iter()
            .map(|(vm, _)| (*vm, format!("its ports may not be forwarded: {error}")))
            .collect()
    }
}

fn outward_address(state: &State, vm: &Guest) -> Option<([u8; 6], std::net::Ipv4Addr)> {
    let nic = state.outward_nic(vm)?;
    addresses(state, vm)
        .into_iter()
        .find(|(mac, _)| *mac == nic.mac)
}
