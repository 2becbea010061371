//! MAC addresses that two network cards have on one bridge: packets for either go to the one that was heard last.

use std::collections::BTreeSet;

use godwit_proto::cluster::{Guest, NetworkAttachment};

use crate::state::State;

/// A sentence for each card of `guest` whose address another card on its bridge has.
pub(super) fn taken(state: &State, guest: &Guest) -> Vec<String> {
    let cards = &guest.template.networks;
    let ours: BTreeSet<[u8; 6]> = cards.iter().map(|card| card.mac).collect();
    let has_one_of_ours = |other: &&Guest| {
        let mut theirs = other.template.networks.iter();
        other.id != guest.id && theirs.any(|card| ours.contains(&card.mac))
    };
    let rivals: Vec<&Guest> = state.guests().filter(has_one_of_ours).collect();
    let sentences = cards.iter().enumerate().filter_map(|(index, card)| {
        let clashes = |other: &NetworkAttachment| clash(state, card, other);
        let earlier = cards[..index].iter().find(|earlier| clashes(earlier));
        let mut others = rivals
            .iter()
            .filter(|rival| rival.template.networks.iter().any(clashes));
        let holder = match (earlier, others.next()) {
            (Some(earlier), _) => format!("its NIC {}", earlier.id),
            (None, Some(rival)) => match others.count() {
                0 => format!("VM {}", rival.meta.name),
                more => format!("VM {} and {more} more", rival.meta.name),
            },
            (None, None) => return None,
        };
        let network = state.network(card.network)?;
        Some(format!(
            "NIC {} of VM {} has MAC address {} on network {}, which is also used by {holder}: packets are lost while \
             both are in use; omit mac= to generate a unique address",
            card.id,
            guest.meta.name,
            text(card.mac),
            network.meta.name,
        ))
    });
    sentences.collect()
}

/// Whether packets for `one` may reach `other`. Two networks may be one bridge.
fn clash(state: &State, one: &NetworkAttachment, other: &NetworkAttachment) -> bool {
    let bridge = |card: &NetworkAttachment| Some(state.network(card.network)?.bridge.as_str());
    one.mac == other.mac && bridge(one) == bridge(other)
}

fn text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

#[cfg(test)]
mod tests {
    use godwit_proto::cluster::{Command, GuestCommand, ResourceCommand};
    use godwit_proto::id::NetworkId;

    use super::*;
    use crate::workload::Workload;

    const MAC: [u8; 6] = [0x52, 0x54, 0, 0xaa, 0xbb, 0xcc];

    /// Makes a guest with a card for each network and address; answers the warnings about it.
    fn told(workload: &mut Workload, cards: &[(u8, [u8; 6])]) -> Vec<String> {
        let mut new = workload.guest();
        new.template.volumes.clear();
        let named = (0..).zip(cards);
        let cards = named.map(|(index, (network, mac))| NetworkAttachment {
            id: format!("net{index}"),
            network: NetworkId::from_bytes([*network; 16]),
            mac: *mac,
            filter: Default::default(),
        });
        new.template.networks = cards.collect();
        let id = new.id;
        let create = GuestCommand::Create(Box::new(new));
        workload.apply(Command::Guest(create)).unwrap();
        taken(&workload.state, workload.state.guest(id).unwrap())
    }

    #[test]
    fn an_address_that_is_taken_on_its_bridge_is_told_with_who_has_it() {
        let mut workload = Workload::of_nodes(1, 1);
        let alias = ResourceCommand::CreateNetwork {
            id: NetworkId::from_bytes([9; 16]),
            name: "alias".into(),
            bridge: "br0".into(),
            subnet: None,
            vlan: None,
            nat: godwit_proto::cluster::NatOptions::default(),
        };
        workload.apply(Command::Resource(alias)).unwrap();
        let none: Vec<String> = Vec::new();
        assert_eq!(told(&mut workload, &[(0, MAC)]), none, "the first one");
        assert_eq!(told(&mut workload, &[(1, MAC)]), none, "another bridge");
        assert_eq!(told(&mut workload, &[(0, [0x52; 6])]), none);
        for (network, holders) in [(0, "also used by VM guest-0:"), (9, " and 1 more:")] {
            let [said] = &told(&mut workload, &[(network, MAC)])[..] else {
                panic!("one card, one sentence");
            };
            assert!(said.contains("52:54:00:aa:bb:cc"), "{said}");
            assert!(said.contains(holders), "{said}");
        }
        let [said] = &told(&mut workload, &[(1, [2; 6]), (1, [2; 6])])[..] else {
            panic!("a pair is told once");
        };
        assert!(said.contains("its NIC net0"), "{said}");
    }
}
