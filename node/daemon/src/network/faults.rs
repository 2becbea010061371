//! What does not work of the NAT networks on this node. The health probe reports it as conditions (NAT-09).

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Mutex;

use godwit_control_plane::health::Faults;
use godwit_control_plane::state::State;
use godwit_network::lan::{self, LanAddress, UnreachableClient};
use godwit_network::{ConnectionOwner, Impairment, NetworkError, Range};
use godwit_proto::cluster::{Fault, NetworkFault, VmNetworkFault};
use godwit_proto::id::{GuestId, NodeId};

use super::connection_limit::Limited;
use crate::threads::locked;

/// Leaves room for the other conditions of the node.
const MAX_EXCLUDED: usize = godwit_proto::cluster::Condition::MAX / 2;
const NO_NIC: &str = "the VM has no NIC on a NAT network that is not private";

#[derive(Default)]
pub(crate) struct NatFaults {
    found: Mutex<Found>,
    /// The LAN addresses of any VMs that this host could not serve. They do not depend on whether the network is up.
    unavailable: Mutex<BTreeMap<Ipv4Addr, String>>,
}

#[derive(Default)]
struct Found {
    impairments: Vec<Impairment>,
    ports: BTreeMap<GuestId, String>,
    limited: Limited,
    unserved: BTreeMap<Ipv4Addr, String>,
    /// The MAC addresses of other machines that have a LAN address.
    conflicts: BTreeMap<Ipv4Addr, [u8; 6]>,
    /// For a LAN address: a client that gets no replies.
    unreachable_clients: BTreeMap<Ipv4Addr, UnreachableClient>,
}

impl NatFaults {
    /// The result of a check of the network that is up.
    pub(super) fn set_impairments(&self, impairments: Vec<Impairment>) {
        locked(&self.found).impairments = impairments;
    }

    pub(super) fn set_limited(&self, limited: Limited) {
        locked(&self.found).limited = limited;
    }

    /// Whether the interface of a VM that runs here is gone, although this host is on its LAN.
    pub(super) fn lacks_link(&self, addresses: &[LanAddress]) -> bool {
        let unavailable = locked(&self.unavailable);
        let mut expected = addresses
            .iter()
            .filter(|one| one.is_here && !unavailable.contains_key(&one.address));
        expected.any(|one| !lan::has_link(one.address))
    }

    /// The network is down, or cannot come up. A host without the privilege or the programs never had it, which is no fault.
    pub(super) fn set_unavailable(&self, error: Option<&NetworkError>) {
        let overlap = error.filter(|error| matches!(error, NetworkError::Overlap { .. }));
        let impairment = overlap.map(|error| Impairment {
            range: None,
            is_down: true,
            text: error.to_string(),
        });
        *locked(&self.found) = Found {
            impairments: Vec::from_iter(impairment),
            ..Found::default()
        };
    }

    pub(super) fn set_ports(&self, ports: BTreeMap<GuestId, String>) {
        locked(&self.found).ports = ports;
    }

    pub(super) fn set_unserved(&self, reasons: BTreeMap<Ipv4Addr, String>) {
        locked(&self.found).unserved = reasons;
    }

    pub(super) fn set_unavailable_addresses(&self, reasons: BTreeMap<Ipv4Addr, String>) {
        *locked(&self.unavailable) = reasons;
    }

    pub(super) fn has_unserved(&self) -> bool {
        !locked(&self.found).unserved.is_empty()
    }

    pub(super) fn set_conflicts(&self, conflicts: BTreeMap<Ipv4Addr, [u8; 6]>) {
        locked(&self.found).conflicts = conflicts;
    }

    pub(super) fn set_unreachable_clients(&self, clients: BTreeMap<Ipv4Addr, UnreachableClient>) {
        locked(&self.found).unreachable_clients = clients;
    }

    /// Why the bridge lacks a subnet.
    pub(super) fn why_down(&self, range: Range) -> Option<String> {
        let found = locked(&self.found);
        let down = found
            .impairments
            .iter()
            .find(|one| one.is_down && one.range == Some(range));
        down.map(|one| one.text.clone())
    }

    pub(crate) fn sample(&self, state: &State, me: NodeId, faults: &mut Faults) {
        if state.check_not_witness(me).is_err() {
            return;
        }
        let found = locked(&self.found);
        let foreign = found
            .limited
            .owners
            .get(&ConnectionOwner::Foreign)
            .map(|_| Impairment {
                range: None,
                is_down: false,
                text: foreign_connections(state, me),
            });
        for one in found.impairments.iter().chain(&foreign) {
            let kind = if one.is_down {
                NetworkFault::NoBridge
            } else {
                NetworkFault::Impaired
            };
            let all = state
                .networks()
                .filter(|network| network.nat_scope().is_some());
            for network in all.filter(|network| {
                one.range
                    .is_none_or(|range| range == Range::of_network(network))
            }) {
                faults
                    .entry(Fault::Network(network.id, kind))
                    .or_insert_with(|| one.text.clone());
            }
        }
        let mut add =
            |vm: GuestId, kind, text: String| drop(faults.insert(Fault::VmNetwork(vm, kind), text));
        // This keeps those VMs and their standbys off this node.
        let unavailable = locked(&self.unavailable);
        let all = state.guests().take_while(|_| !unavailable.is_empty());
        let excluded =
            all.filter_map(|vm| Some((vm.id, unavailable.get_key_value(&vm.details.address?)?)));
        for (vm, (address, cause)) in excluded.take(MAX_EXCLUDED) {
            add(
                vm,
                VmNetworkFault::Address,
                format!("address {address} does not work: {cause}"),
            );
        }
        for (vm, text) in &found.ports {
            add(*vm, VmNetworkFault::Port, text.clone());
        }
        for vm in &found.limited.vms {
            let text = "new connections are dropped, because the VM has a quarter of the host's connection table; raise net.netfilter.nf_conntrack_max";
            add(*vm, VmNetworkFault::Connections, text.into());
        }
        for vm in state
            .guests_on(me)
            .filter(|vm| vm.ownership.runners().any(|(node, _)| node == me))
        {
            let has_nic = state.outward_nic(vm).is_some();
            if let Some(port) = vm.port_mappings().next().filter(|_| !has_nic) {
                add(
                    vm.id,
                    VmNetworkFault::Port,
                    format!("port {port} is not forwarded: {NO_NIC}"),
                );
            }
            let Some(address) = vm.details.address else {
                continue;
            };
            let other = found.conflicts.get(&address).map(|mac| {
                format!(
                    "the machine {} also uses it",
                    mac.map(|byte| format!("{byte:02x}")).join(":")
                )
            });
            let cause = (!has_nic)
                .then(|| NO_NIC.into())
                .or_else(|| found.unserved.get(&address).cloned())
                .or(other);
            if let Some(cause) = cause {
                add(
                    vm.id,
                    VmNetworkFault::Address,
                    format!("address {address} does not work: {cause}"),
                );
            } else if let Some(UnreachableClient {
                address: client,
                uplink,
            }) = found.unreachable_clients.get(&address)
            {
                let text = format!(
                    "address {address} does not work for its client {client}, to which the host has no route through {uplink}; \
                     add one on each host, such as `ip route add {client} via ROUTER dev {uplink}`, with that LAN's router"
                );
                add(vm.id, VmNetworkFault::Address, text);
            }
        }
    }
}

fn foreign_connections(state: &State, me: NodeId) -> String {
    let suspects = state.guests_on(me).filter(|vm| {
        vm.template
            .networks
            .iter()
            .any(|nic| !nic.filter.anti_spoofing)
    });
    let names = Vec::from_iter(suspects.take(3).map(|vm| vm.meta.name.as_str())).join(", ");
    let examples = if names.is_empty() { "" } else { ", such as " };
    format!(
        "new connections from addresses that no NIC owns are dropped, because they have a quarter of the host's connection table; \
         raise net.netfilter.nf_conntrack_max, or stop the flood through a VM without anti-spoofing{examples}{names}"
    )
}
