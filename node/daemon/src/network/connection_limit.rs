//! Finds the VMs that have more than their share of the host's connection table (NAT-09).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use godwit_control_plane::state::State;
use godwit_network::{ConnectionOwner, NatNetwork, exceeded_limit};
use godwit_proto::id::GuestId;
use godwit_raft::Replica;
use tokio::task::spawn_blocking;

use super::nat::addresses;

/// Who gets no new connections.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Limited {
    pub(super) vms: Vec<GuestId>,
    pub(super) owners: BTreeSet<ConnectionOwner>,
}

/// Updates the firewall, which has `written` if that is known. Returns what it has now.
pub(super) async fn update(
    network: Arc<NatNetwork>,
    replica: &Replica,
    written: Option<&Limited>,
) -> Result<Limited, String> {
    let mut limited = Limited::default();
    if let Some(limit) = exceeded_limit() {
        let network = network.clone();
        let counts = spawn_blocking(move || network.connections()).await;
        let counts = counts
            .map_err(|error| error.to_string())?
            .map_err(|error| format!("{error}; load nf_conntrack_netlink"))?;
        limited = replica.with_state(|state| above(state, &counts, limit));
    }
    if written != Some(&limited) {
        let all = limited.owners.clone();
        let result = spawn_blocking(move || network.set_limited(&all)).await;
        result
            .map_err(|error| error.to_string())?
            .map_err(|error| error.to_string())?;
    }
    Ok(limited)
}

fn above(state: &State, counts: &BTreeMap<ConnectionOwner, u32>, limit: u32) -> Limited {
    let is_above = |owners: &[ConnectionOwner]| {
        owners
            .iter()
            .filter_map(|owner| counts.get(owner))
            .sum::<u32>()
            > limit
    };
    let mut limited = Limited::default();
    for vm in state.guests() {
        let nics = addresses(state, vm).into_iter();
        let nics = Vec::from_iter(nics.map(|(_, address)| ConnectionOwner::Nic(address)));
        if is_above(&nics) {
            limited.vms.push(vm.id);
            limited.owners.extend(nics);
        }
    }
    if is_above(&[ConnectionOwner::Foreign]) {
        limited.owners.insert(ConnectionOwner::Foreign);
    }
    limited
}
