//! Keeps concurrent requests from giving two VMs one address on a NAT network.

use godwit_proto::cluster::{
    AddressRange, FeatureLevel, GuestTemplate, Network, NetworkAttachment,
};

use super::{Refusal, State};

impl State {
    pub(super) fn is_nat(&self, nic: &NetworkAttachment) -> bool {
        self.network(nic.network)
            .is_some_and(|network| network.bridge == Network::NAT_BRIDGE)
    }

    pub(super) fn is_separate(&self, nic: &NetworkAttachment) -> bool {
        self.network(nic.network).is_some_and(Network::is_separate)
    }

    /// Checks the NICs that a change adds.
    pub(super) fn check_new_nat_addresses(
        &self,
        old: &GuestTemplate,
        new: &GuestTemplate,
    ) -> Result<(), Refusal> {
        let mut added = new.clone();
        added.networks.retain(|nic| {
            old.networks.iter().all(|old| {
                old.mac != nic.mac
                    || self.is_nat(old) != self.is_nat(nic)
                    || old.network != nic.network
                        && (self.is_separate(old) || self.is_separate(nic))
            })
        });
        self.check_nat_addresses(&added)
    }

    /// Applies from feature level 3, so that older logs replay unchanged.
    pub(super) fn check_nat_addresses(&self, new: &GuestTemplate) -> Result<(), Refusal> {
        if self.feature_level() < FeatureLevel::COMMITTED {
            return Ok(());
        }
        let is_nat = |nic: &NetworkAttachment| self.is_nat(nic);
        let nics = new.networks.iter();
        for nic in nics.filter(|nic| is_nat(nic)) {
            // The tap filters tell the networks apart by the MAC address.
            let [one, two, address @ ..] = nic.mac;
            let own = self
                .network(nic.network)
                .filter(|network| network.is_separate());
            let is_separate = [one, two] == Network::SEPARATE_MAC_PREFIX;
            let is_inside = |network: &Network| {
                AddressRange::of_subnet(network.subnet.as_deref()).contains(address.into())
            };
            if self.has_level_5()
                && own.map_or(is_separate, |network| !is_separate || !is_inside(network))
            {
                let field = format!("the MAC address of NIC {}", nic.id);
                return Err(Refusal::invalid(field, "belongs to another network"));
            }
            // On a shared network, the last two bytes of the MAC address determine the IP address.
            let collides = |other: &NetworkAttachment| match own {
                Some(_) => other.mac == nic.mac && is_nat(other),
                None => other.mac[4..] == nic.mac[4..] && is_nat(other) && !self.is_separate(other),
            };
            if self
                .guests()
                .any(|vm| vm.template.networks.iter().any(collides))
            {
                // The VM is not named, because it may be in another project.
                return Err(Refusal::invalid(
                    format!("the address of NIC {}", nic.id),
                    "was just assigned to another VM; try again",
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
    use crate::workload::Workload;

    #[test]
    fn the_second_of_two_requests_for_one_address_is_rejected() {
        let mut workload = Workload::of_nodes(1, 1);
        let network = NetworkId::from_bytes([9; 16]);
        let nat = ResourceCommand::CreateNetwork {
            id: network,
            name: "nat".into(),
            bridge: Network::NAT_BRIDGE.into(),
            subnet: None,
            vlan: None,
            nat: godwit_proto::cluster::NatOptions::default(),
        };
        workload.apply(Command::Resource(nat)).unwrap();
        let create = |workload: &mut Workload, number| {
            let mut new = workload.guest();
            new.template.volumes.clear();
            let nic = &mut new.template.networks[0];
            (nic.network, nic.mac[5]) = (network, number);
            workload
                .apply(Command::Guest(GuestCommand::Create(Box::new(new))))
                .is_ok()
        };
        assert_eq!(
            [2, 2].map(|number| create(&mut workload, number)),
            [true, true]
        );
        workload.raise_level(FeatureLevel::COMMITTED);
        assert_eq!(
            [3, 3].map(|number| create(&mut workload, number)),
            [true, false]
        );
    }
}
