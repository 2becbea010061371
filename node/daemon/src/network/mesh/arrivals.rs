//! Prepares the host for the VMs that are here or about to come: for their connections that began on other nodes (FWD-09),
//! and for their LAN addresses (NAT-04).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use godwit_network::NetworkError;
use godwit_network::mesh::Places;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::network::nat_activation::NatActivation;

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Calls `write`, which may block, whenever those VMs change or the table has lost them.
pub(super) async fn follow(
    mut placement: watch::Receiver<Arc<Places>>,
    nat: Arc<NatActivation>,
    write: impl Fn(&Places) -> Result<(), NetworkError> + Clone + Send + 'static,
) {
    let (mut written, mut is_checked) = (None, false);
    loop {
        let places = placement.borrow_and_update().clone();
        // Until it is known where VMs are, the table stays as an earlier daemon left it.
        if let Some(table) = nat.table_generation().filter(|_| !places.here().is_empty()) {
            let (addresses, nics) = (places.lan_addresses(), nics_here(&places));
            // The host's interfaces may have changed since the last check.
            let is_due = std::mem::take(&mut is_checked) && !addresses.is_empty();
            let wanted = Some((table, places.arrived(), addresses));
            if written != wanted || is_due {
                // A VM that has just left may be on its way back.
                nat.retain_prepared(&nics);
                let write = write.clone();
                let result = spawn_blocking(move || write(&places)).await;
                if !matches!(result, Ok(Ok(()))) {
                    tracing::debug!(
                        ?result,
                        "cannot update the firewall for migrated VMs; retrying"
                    );
                    sleep(RETRY_AFTER).await;
                    continue;
                }
                written = wanted;
            }
            nat.set_prepared(table, nics);
        }
        tokio::select! {
            () = nat.table_changed() => is_checked = true,
            changed = placement.changed() => if changed.is_err() { return },
        }
    }
}

/// The NICs that are on this host or about to come.
fn nics_here(places: &Places) -> BTreeSet<[u8; 6]> {
    let here = places.guests().filter(|vm| {
        let mut nodes = vm.at.iter().chain(&vm.next);
        nodes.any(|node| places.here().contains(node))
    });
    here.map(|vm| vm.mac).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::mpsc::sync_channel;

    use godwit_network::Range;

    use super::*;
    use crate::fixtures::{node, placed};

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_migration_waits_until_the_current_firewall_table_has_its_vm() {
        let [source, me] = [1, 2].map(node);
        let mut vm = placed(source, Some(me));
        vm.homes = vec![source];
        let (mac, address) = (vm.mac, vm.address);
        let places = Places::new(Range::DEFAULT, [me].into(), BTreeMap::new(), vec![vm]);
        let placement = watch::Sender::new(Arc::new(places));
        let nat = Arc::new(NatActivation::default());
        // A write ends only when the test takes it.
        let (write, writes) = sync_channel(0);
        tokio::spawn(follow(placement.subscribe(), nat.clone(), move |places| {
            write.send(places.arrived()).unwrap();
            Ok(())
        }));
        let (short, long) = (Duration::from_millis(20), Duration::from_secs(30));
        for _ in 0..2 {
            nat.table_replaced();
            nat.came(true);
            assert!(!nat.wait_until_prepared(mac, short));
            assert_eq!(writes.recv_timeout(long), Ok([address].into()));
            assert!(nat.wait_until_prepared(mac, long));
        }
    }
}
