//! Delays a NIC until the forwarder no longer takes its address for another VM's (FWD-08).

use std::collections::BTreeMap;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_proto::id::GuestId;

use super::nat::addresses;
use crate::threads::locked;

/// The VM of each MAC address on the NAT network.
pub(crate) type Owners = BTreeMap<[u8; 6], GuestId>;

pub(crate) fn owners_in(state: &State) -> Owners {
    let mut owners = Owners::new();
    for guest in state.guests() {
        for (mac, _) in addresses(state, guest) {
            owners.insert(mac, guest.id);
        }
    }
    owners
}

/// The owners that the forwarder has applied. They are unknown while it has those of an earlier daemon.
#[derive(Default)]
pub(crate) struct AppliedOwners {
    owners: Mutex<Option<Owners>>,
    changed: Condvar,
}

impl AppliedOwners {
    pub(crate) fn set(&self, owners: Owners) {
        *locked(&self.owners) = Some(owners);
        self.changed.notify_all();
    }

    /// Returns whether `guest` may use `mac`. Nothing is forwarded for an address without an owner.
    pub(super) fn wait(&self, guest: GuestId, mac: [u8; 6], limit: Duration) -> bool {
        let owners = locked(&self.owners);
        let waited = self.changed.wait_timeout_while(owners, limit, |owners| {
            owners
                .as_ref()
                .is_none_or(|all| all.get(&mac).is_some_and(|owner| *owner != guest))
        });
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_address_waits_until_the_forwarder_knows_its_new_owner() {
        let [old, new] = [1, 2].map(|byte| GuestId::from_bytes([byte; 16]));
        let applied = AppliedOwners::default();
        let may_use = |mac| applied.wait(new, mac, Duration::from_millis(1));
        assert!(!may_use([1; 6]));
        applied.set([([1; 6], old)].into());
        assert!(!may_use([1; 6]) && may_use([2; 6]));
        applied.set([([1; 6], new)].into());
        assert!(may_use([1; 6]));
    }
}
