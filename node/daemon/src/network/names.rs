//! What the gateway's DHCP and DNS servers know about VMs, from this node's state (NAT-07).

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_api::BoxFuture;
use godwit_control_plane::state::State;
use godwit_network::{AddressWatch, Lease, Leases, Range};
use godwit_peers::peers::Peers;
use godwit_proto::api::GuestUsage;
use godwit_proto::cluster::{Guest, project_name};
use godwit_proto::id::GuestId;
use godwit_proto::peer::PeerRequest;
use godwit_raft::Replica;

use super::nat::addresses;
use super::policies::{has_projects, project_of};
use crate::rpc::peer::{ask_for_document, peer_of};
use crate::threads::locked;
use crate::vms::processes::Guests;

/// A client waits for both families, so a node that does not respond must not delay it much.
const NODE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a node's response is used, which also limits the requests that a VM can cause.
const CACHE_TIME: Duration = Duration::from_secs(3);

pub(super) struct GuestNames {
    replica: Replica,
    peers: Peers,
    processes: Arc<Guests>,
    /// The addresses that other nodes have seen their VMs use.
    remote: Mutex<HashMap<GuestId, (Instant, Vec<IpAddr>)>>,
}

impl GuestNames {
    pub(super) fn new(replica: Replica, peers: Peers, processes: Arc<Guests>) -> Self {
        Self {
            replica,
            peers,
            processes,
            remote: Mutex::default(),
        }
    }

    async fn ipv6_addresses(&self, name: &str, asker: IpAddr) -> Option<Vec<IpAddr>> {
        let (id, nics, host) = self.replica.with_state(|state| {
            let vm = state.guest_named(name)?;
            let (node, _) = vm.ownership.runners().next()?;
            Some((vm.id, visible(state, vm, asker), peer_of(state, node).ok()?))
        })?;
        let mut seen = Vec::from_iter(
            nics.iter()
                .flat_map(|(mac, _)| self.processes.seen_addresses(id, *mac)),
        );
        let cached = locked(&self.remote)
            .get(&id)
            .filter(|(at, _)| at.elapsed() < CACHE_TIME)
            .cloned();
        if let Some((_, known)) = cached {
            seen.extend(known);
        } else if seen.is_empty() {
            let request = PeerRequest::GuestUsage { guest: id };
            let usage = tokio::time::timeout(
                NODE_TIMEOUT,
                ask_for_document::<GuestUsage>(&self.peers, &host, &request, NODE_TIMEOUT),
            )
            .await;
            let texts = usage
                .into_iter()
                .flatten()
                .flat_map(|usage| usage.addresses.into_values().flatten());
            seen.extend(texts.filter_map(|text| text.parse::<IpAddr>().ok()));
            let mut remote = locked(&self.remote);
            remote.retain(|_, (at, _)| at.elapsed() < CACHE_TIME);
            remote.insert(id, (Instant::now(), seen.clone()));
        }
        let stable = nics.into_iter().filter_map(|(mac, address)| {
            AddressWatch::stable_address(seen.iter().copied(), address, mac)
        });
        Some(stable.map(IpAddr::V6).collect())
    }
}

impl Leases for GuestNames {
    fn lease(&self, mac: [u8; 6]) -> Option<Lease> {
        self.replica.with_state(|state| {
            state.guests().find_map(|guest| {
                let has_nic = guest.template.networks.iter().any(|nic| nic.mac == mac);
                let nics = has_nic.then(|| addresses(state, guest))?;
                let (_, address) = nics.into_iter().find(|(nic, _)| *nic == mac)?;
                Some(Lease {
                    address,
                    hostname: guest.meta.name.clone(),
                })
            })
        })
    }

    fn resolve(&self, name: &str, asker: IpAddr) -> Vec<IpAddr> {
        self.replica.with_state(|state| {
            let nics = state.guest_named(name).map(|vm| visible(state, vm, asker));
            nics.into_iter()
                .flatten()
                .map(|(_, address)| address.into())
                .collect()
        })
    }

    fn resolve6<'a>(&'a self, name: &'a str, asker: IpAddr) -> BoxFuture<'a, Vec<IpAddr>> {
        Box::pin(async move { self.ipv6_addresses(name, asker).await.unwrap_or_default() })
    }

    fn name_at(&self, address: Ipv4Addr, asker: IpAddr) -> Option<String> {
        self.replica.with_state(|state| {
            let vm = guest_at(state, address)?;
            let is_visible = visible(state, vm, asker)
                .iter()
                .any(|(_, own)| *own == address);
            is_visible.then(|| vm.meta.name.clone())
        })
    }
}

/// The NICs of `vm` that the sender at `asker` may know of: those in its own project, on a subnet that it is on.
fn visible(state: &State, vm: &Guest, asker: IpAddr) -> Vec<([u8; 6], Ipv4Addr)> {
    let nat = state
        .networks()
        .filter(|network| network.nat_scope().is_some());
    let ranges = Vec::from_iter(nat.map(Range::of_network));
    let has_separate = state
        .networks()
        .any(godwit_proto::cluster::Network::is_separate);
    let mut nics = addresses(state, vm);
    // Any VM can have such an address.
    let is_anonymous = matches!(asker, IpAddr::V6(address) if address.is_unicast_link_local());
    if !has_projects(state) && !has_separate {
        return nics;
    }
    let owner = ranges.iter().find_map(|range| range.owner(asker));
    let sender = owner.and_then(|owner| guest_at(state, owner));
    let own = sender.map_or_else(
        || Vec::from_iter(owner),
        |sender| {
            addresses(state, sender)
                .into_iter()
                .map(|nic| nic.1)
                .collect()
        },
    );
    let is_reached = |address| {
        ranges
            .iter()
            .any(|range| range.contains(address) && own.iter().any(|own| range.contains(*own)))
    };
    let is_same_project = sender.map_or(project_name::DEFAULT, project_of) == project_of(vm);
    nics.retain(|(_, address)| {
        !is_anonymous && is_same_project && (!has_separate || is_reached(*address))
    });
    nics
}

fn guest_at(state: &State, address: Ipv4Addr) -> Option<&Guest> {
    // The MAC address ends with the last byte of the IP address, or with a part of it in a small subnet.
    let may_have = |vm: &&Guest| {
        vm.template
            .networks
            .iter()
            .any(|nic| address.octets()[3] & nic.mac[5] == nic.mac[5])
    };
    state
        .guests()
        .filter(may_have)
        .find(|vm| addresses(state, vm).iter().any(|(_, own)| *own == address))
}
