//! Warns when a host firewall blocks a bridged network, as happens when Docker is installed later.

use std::collections::BTreeSet;
use std::time::Duration;

use godwit_network::{BRIDGE, HostFirewall};
use godwit_raft::Replica;
use tokio::task::spawn_blocking;

use crate::host::poll::next_poll;

const INTERVAL: Duration = Duration::from_secs(30);

pub(crate) async fn watch(replica: Replica) {
    let mut logged = BTreeSet::new();
    loop {
        next_poll(INTERVAL).await;
        let bridges: BTreeSet<_> = replica.with_state(|state| {
            let bridged = state.networks().filter(|network| network.bridge != BRIDGE);
            bridged
                .map(|network| (network.bridge.clone(), network.vlan.is_some()))
                .collect()
        });
        if bridges.is_empty() || !HostFirewall::may_filter_bridges() {
            logged.clear();
            continue;
        }
        let found = spawn_blocking(move || warnings(&bridges))
            .await
            .unwrap_or_default();
        for warning in found.difference(&logged) {
            tracing::warn!("{warning}");
        }
        logged = found;
    }
}

fn warnings(bridges: &BTreeSet<(String, bool)>) -> BTreeSet<String> {
    match HostFirewall::read() {
        Ok(firewall) => bridges
            .iter()
            .flat_map(|(bridge, has_vlan)| firewall.on_bridge(bridge, *has_vlan))
            .map(|blocked| blocked.to_string())
            .collect(),
        Err(error) => [format!(
            "cannot check whether a firewall blocks bridged networks: {}",
            error.coded()
        )]
        .into(),
    }
}
