//! Keeps concurrent requests from giving two VMs one address on a NAT network.

use godwit_proto::cluster::{GuestTemplate, Network, NetworkAttachment, NicFilter, ObjectRef};

use super::{Refusal, State};

impl State {
    /// Checks only NICs with a filter. Older logs have none, so they replay unchanged.
    pub(super) fn check_nat_addresses(&self, new: &GuestTemplate) -> Result<(), Refusal> {
        let is_nat = |nic: &NetworkAttachment| {
            let network = self.network(nic.network);
            network.is_some_and(|network| network.bridge == Network::NAT_BRIDGE)
        };
        let nics = new.networks.iter();
        for nic in nics.filter(|nic| nic.filter != NicFilter::default() && is_nat(nic)) {
            // The last two bytes of the MAC address determine the IP address.
            let collides =
                |other: &NetworkAttachment| other.mac[4..] == nic.mac[4..] && is_nat(other);
            if let Some(holder) = self
                .guests()
                .find(|vm| vm.template.networks.iter().any(collides))
            {
                let holder = self.called(ObjectRef::Guest(holder.id));
                return Err(Refusal::invalid(
                    format!("the address of NIC {}", nic.id),
                    format!("was just assigned to {holder}; try again"),
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::cluster::{Command, GuestCommand, ResourceCommand};
    use godwit_proto::id::NetworkId;

    use super::*;
    use crate::workload::{Size, Workload};

    #[test]
    fn the_second_of_two_requests_for_one_address_is_rejected() {
        let mut workload = Workload::new(
            Size {
                nodes: 1,
                guests: 0,
                services: 0,
            },
            1,
        );
        let network = NetworkId::from_bytes([9; 16]);
        let nat = ResourceCommand::CreateNetwork {
            id: network,
            name: "nat".into(),
            bridge: Network::NAT_BRIDGE.into(),
            subnet: None,
        };
        workload.apply(Command::Resource(nat)).unwrap();
        for (number, anti_spoofing, is_created) in [
            (2, true, true),
            (2, true, false),
            (3, true, true),
            (2, false, true),
        ] {
            let mut new = workload.guest();
            new.template.volumes.clear();
            let nic = &mut new.template.networks[0];
            (nic.network, nic.mac[5]) = (network, number);
            nic.filter.anti_spoofing = anti_spoofing;
            let created = workload.apply(Command::Guest(GuestCommand::Create(Box::new(new))));
            assert_eq!(created.is_ok(), is_created, "{number} {anti_spoofing}");
        }
    }
}
