//! Has the VMs on this node announce their LAN addresses, and notices other machines that use one, addresses that are on
//! no LAN of this host (NAT-05), and clients that get no replies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use godwit_network::lan;
use godwit_proto::id::ClusterId;
use tokio::task::spawn_blocking;

use super::mesh::Forwarding;
use super::nat_activation::NatActivation;
use crate::host::poll::next_poll;

const ROUND: Duration = Duration::from_secs(1);
/// A VM that has just come is asked in each round, because it may still be booting. Later, once in this many is enough to keep
/// the switches informed.
const EAGER_ROUNDS: u32 = 30;
const PROBE_ROUNDS: u32 = 10;
const CHECK_ROUNDS: u32 = 5;

/// Runs as long as the daemon.
pub(crate) async fn run(cluster: ClusterId, mesh: Arc<Forwarding>, nat: Arc<NatActivation>) {
    let (mut ages, mut checked) = (BTreeMap::new(), BTreeSet::new());
    for round in (0..PROBE_ROUNDS).cycle() {
        next_poll(ROUND).await;
        let places = mesh.places();
        let all = BTreeSet::from_iter(places.guests().filter_map(|vm| vm.access.lan_address));
        if all != checked || round % CHECK_ROUNDS == 0 && !all.is_empty() {
            checked.clone_from(&all);
            let found = spawn_blocking(move || lan::unavailable(&all)).await;
            nat.faults
                .set_unavailable_addresses(found.unwrap_or_default());
        }
        let mut here = places.lan_addresses();
        here.retain(|one| one.is_here);
        ages = BTreeMap::from_iter(here.iter().map(|one| {
            let key = (one.address, one.mac);
            (
                key,
                ages.get(&key).map_or(0, |age: &u32| age.wrapping_add(1)),
            )
        }));
        let is_new = ages.values().any(|age| *age == 0);
        if here.is_empty() {
            nat.faults.set_conflicts(BTreeMap::new());
            nat.faults.set_unreachable_clients(BTreeMap::new());
            continue;
        }
        let served = here.clone();
        here.retain(|one| {
            ages.get(&(one.address, one.mac))
                .is_some_and(|age| *age < EAGER_ROUNDS || age.is_multiple_of(EAGER_ROUNDS))
        });
        let (config, nat) = (places.config(cluster.to_string()), nat.clone());
        let work = spawn_blocking(move || {
            if !here.is_empty()
                && let Err(error) = lan::ask_to_announce(&config, &here)
            {
                tracing::debug!(%error, "cannot ask VMs to announce their LAN addresses");
            }
            if round % CHECK_ROUNDS == 0 {
                // An address that is not served has a condition of its own.
                let clients = served
                    .iter()
                    .filter_map(|one| Some((one.address, lan::unreachable_client(one).ok()??)));
                nat.faults.set_unreachable_clients(clients.collect());
            }
            if round == 0 || is_new {
                let addresses = Vec::from_iter(served.iter().map(|one| one.address));
                nat.faults
                    .set_conflicts(lan::other_users(&config, &addresses));
            }
        });
        let _ = work.await;
    }
}
