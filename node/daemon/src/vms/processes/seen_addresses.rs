//! The IP addresses that this node has seen the NICs of its VMs use.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Mutex;

use godwit_network::AddressWatch;
use godwit_proto::cluster::{MachineNet, Network};
use godwit_proto::id::GuestId;

use crate::threads::locked;

/// The MAC address of a NIC, whether it is on a NAT network, and its watch.
type Watch = ([u8; 6], bool, AddressWatch);

/// The watch of each VM's taps.
#[derive(Default)]
pub(super) struct SeenAddresses(Mutex<BTreeMap<(GuestId, String), Watch>>);

impl SeenAddresses {
    /// Does nothing for a tap that is watched already.
    pub(super) fn watch(&self, guest: GuestId, tap: &str, net: &MachineNet) {
        if let Entry::Vacant(entry) = locked(&self.0).entry((guest, tap.into())) {
            match AddressWatch::new(tap, net.mac) {
                Ok(watch) => {
                    entry.insert((net.mac, net.bridge == Network::NAT_BRIDGE, watch));
                }
                Err(error) => {
                    tracing::debug!(%error, tap, "cannot watch for the addresses of a VM");
                }
            }
        }
    }

    /// Reads what has arrived, and forgets the taps that are gone.
    pub(super) fn update(&self) {
        let mut watches = locked(&self.0);
        let gone = Vec::from_iter(watches.extract_if(.., |_, (.., watch)| !watch.update()));
        // Closing a packet socket takes milliseconds.
        if !gone.is_empty() {
            std::thread::spawn(move || drop(gone));
        }
    }

    /// The addresses of a VM, by MAC address. On a NAT network, the cluster has assigned that of IPv4.
    pub(super) fn of(&self, guest: GuestId) -> BTreeMap<String, Vec<String>> {
        let watches = locked(&self.0);
        let own = watches.range((guest, String::new())..);
        own.take_while(|((owner, _), _)| *owner == guest)
            .map(|(_, (mac, is_nat, watch))| {
                let addresses = Vec::from_iter(
                    watch
                        .addresses()
                        .iter()
                        .filter(|one| !is_nat || one.is_ipv6())
                        .map(ToString::to_string),
                );
                (mac.map(|byte| format!("{byte:02x}")).join(":"), addresses)
            })
            .filter(|(_, addresses)| !addresses.is_empty())
            .collect()
    }
}

impl super::Guests {
    /// The addresses that one NIC had used at the last update, in any of the VM's processes on this node.
    pub(crate) fn seen_addresses(&self, guest: GuestId, mac: [u8; 6]) -> Vec<std::net::IpAddr> {
        let watches = locked(&self.firewall.addresses.0);
        let own = watches
            .range((guest, String::new())..)
            .take_while(|((owner, _), _)| *owner == guest);
        own.filter(|(_, watch)| watch.0 == mac)
            .flat_map(|(_, watch)| watch.2.addresses())
            .collect()
    }

    /// The addresses that the NICs of each VM use now.
    pub(crate) fn addresses_in_use(&self) -> impl Fn(GuestId) -> BTreeMap<String, Vec<String>> {
        self.firewall.addresses.update();
        |guest| self.firewall.addresses.of(guest)
    }
}
