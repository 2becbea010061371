//! Probes the bridges of the cluster's bridged networks (HLT-03).

use std::collections::BTreeMap;
use std::thread::{self, JoinHandle};

use godwit_control_plane::health::Faults;
use godwit_network::{BRIDGE, BridgeWatch, Interfaces};
use godwit_proto::cluster::Fault;
use godwit_proto::id::NetworkId;

use crate::node::Node;

#[derive(Default)]
pub(super) struct NetworkProbes {
    /// The kernel lists interfaces under a lock that a hung driver can hold.
    listing: Option<JoinHandle<std::io::Result<Interfaces>>>,
    bridges: BTreeMap<NetworkId, BridgeWatch>,
}

impl NetworkProbes {
    pub(super) fn sample(&mut self, node: &Node, faults: &mut Faults) {
        let networks: Vec<_> = node.log.with_state(|state| {
            let is_host = state.check_not_witness(node.id).is_ok();
            let bridged = state
                .networks()
                .filter(|network| is_host && network.bridge != BRIDGE);
            let with_use = bridged.map(|network| {
                let mut nics = state
                    .guests_on(node.id)
                    .flat_map(|guest| &guest.template.networks);
                (
                    network.id,
                    network.bridge.clone(),
                    nics.any(|nic| nic.network == network.id),
                )
            });
            with_use.collect()
        });
        self.bridges
            .retain(|id, _| networks.iter().any(|network| network.0 == *id));
        if let Some(finished) = self.listing.take_if(|thread| thread.is_finished())
            && let Ok(Ok(interfaces)) = finished.join()
        {
            for (id, bridge, is_used) in &networks {
                let found =
                    self.bridges
                        .entry(*id)
                        .or_default()
                        .check(&interfaces, bridge, *is_used);
                faults.extend(found.map(|(fault, cause)| (Fault::Network(*id, fault), cause)));
            }
        }
        if self.listing.is_none() && !networks.is_empty() {
            self.listing = thread::Builder::new()
                .name("bridge-probe".into())
                .spawn(Interfaces::list)
                .ok();
        }
    }
}
