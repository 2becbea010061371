//! Probes the bridges of the cluster's bridged networks (HLT-03).

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use godwit_control_plane::health::Faults;
use godwit_network::{BRIDGE, BridgeWatch, Interfaces};
use godwit_proto::cluster::Fault;
use godwit_proto::id::NetworkId;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::node::Node;

/// A slower listing counts for a later sample.
const LISTING_WAIT: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct NetworkProbes {
    /// The kernel lists interfaces under a lock that a hung driver can hold.
    listing: Option<oneshot::Receiver<std::io::Result<Interfaces>>>,
    bridges: BTreeMap<NetworkId, BridgeWatch>,
}

impl NetworkProbes {
    pub(super) async fn sample(&mut self, node: &Node, faults: &mut Faults) {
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
        if !networks.is_empty()
            && let Some(interfaces) = self.list().await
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
    }

    async fn list(&mut self) -> Option<Interfaces> {
        let listing = self.listing.get_or_insert_with(|| {
            let (sender, receiver) = oneshot::channel();
            // A failure drops the sender, and the next sample tries again.
            let _ = thread::Builder::new()
                .name("bridge-probe".into())
                .spawn(move || drop(sender.send(Interfaces::list())));
            receiver
        });
        let result = timeout(LISTING_WAIT, listing).await.ok()?;
        self.listing = None;
        result.ok()?.ok()
    }
}
