//! The IP addresses that this node has seen the bridged NICs of its VMs use.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Mutex;

use godwit_network::AddressWatch;
use godwit_proto::cluster::{MachineNet, Network};
use godwit_proto::id::GuestId;

use crate::threads::locked;

/// A watch, and the MAC address of its NIC.
type Watch = ([u8; 6], AddressWatch);

/// The watch of each VM's taps.
#[derive(Default)]
pub(super) struct BridgedAddresses(Mutex<BTreeMap<(GuestId, String), Watch>>);

impl BridgedAddresses {
    /// Does nothing for a tap that is watched already.
    pub(super) fn watch(&self, guest: GuestId, tap: &str, net: &MachineNet) {
        if net.bridge == Network::NAT_BRIDGE {
            return;
        }
        if let Entry::Vacant(entry) = locked(&self.0).entry((guest, tap.into())) {
            match AddressWatch::new(tap, net.mac) {
                Ok(watch) => drop(entry.insert((net.mac, watch))),
                Err(error) => {
                    tracing::debug!(%error, tap, "cannot watch for the addresses of a VM");
                }
            }
        }
    }

    /// Reads what has arrived, and forgets the taps that are gone.
    pub(super) fn update(&self) {
        let mut watches = locked(&self.0);
        let gone = Vec::from_iter(watches.extract_if(.., |_, (_, watch)| !watch.update()));
        // Closing a packet socket takes milliseconds.
        if !gone.is_empty() {
            std::thread::spawn(move || drop(gone));
        }
    }

    /// The addresses of a VM, by MAC address.
    pub(super) fn of(&self, guest: GuestId) -> BTreeMap<String, Vec<String>> {
        let watches = locked(&self.0);
        let own = watches.range((guest, String::new())..);
        own.take_while(|((owner, _), _)| *owner == guest)
            .map(|(_, (mac, watch))| {
                let addresses = Vec::from_iter(watch.addresses().iter().map(ToString::to_string));
                (mac.map(|byte| format!("{byte:02x}")).join(":"), addresses)
            })
            .filter(|(_, addresses)| !addresses.is_empty())
            .collect()
    }
}

impl super::Guests {
    /// The addresses that the bridged NICs of each VM use now.
    pub(crate) fn bridged_addresses(&self) -> impl Fn(GuestId) -> BTreeMap<String, Vec<String>> {
        self.firewall.addresses.update();
        |guest| self.firewall.addresses.of(guest)
    }
}
