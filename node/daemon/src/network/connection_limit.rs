//! Finds the VMs that have more than their share of the host's connection table (NAT-09).

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use godwit_control_plane::state::State;
use godwit_network::{NatNetwork, exceeded_limit};
use godwit_proto::id::GuestId;
use godwit_raft::Replica;
use tokio::task::spawn_blocking;

use super::nat::addresses;

/// The addresses of each limited VM.
pub(super) type Limited = BTreeMap<GuestId, Vec<Ipv4Addr>>;

/// Updates the firewall, which has `written` if that is known. Returns what it has now.
pub(super) async fn update(
    network: Arc<NatNetwork>,
    replica: &Replica,
    written: Option<&Limited>,
) -> Result<Limited, String> {
    let mut limited = Limited::new();
    if let Some(limit) = exceeded_limit() {
        let network = network.clone();
        let counts = spawn_blocking(move || network.connections()).await;
        let counts = counts
            .map_err(|error| error.to_string())?
            .map_err(|error| format!("{error}; load nf_conntrack_netlink"))?;
        limited = replica.with_state(|state| above(state, &counts, limit));
    }
    if written != Some(&limited) {
        let all = BTreeSet::from_iter(limited.values().flatten().copied());
        let result = spawn_blocking(move || network.set_limited(&all)).await;
        result
            .map_err(|error| error.to_string())?
            .map_err(|error| error.to_string())?;
    }
    Ok(limited)
}

fn above(state: &State, counts: &BTreeMap<Ipv4Addr, u32>, limit: u32) -> Limited {
    let each = state.guests().filter_map(|vm| {
        let own = Vec::from_iter(addresses(state, vm).into_iter().map(|(_, address)| address));
        (own.iter()
            .filter_map(|address| counts.get(address))
            .sum::<u32>()
            > limit)
            .then_some((vm.id, own))
    });
    each.collect()
}
