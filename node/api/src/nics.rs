//! The addresses and filters of a VM's NICs.

use crate::access::Scoped;
use std::collections::BTreeSet;

use godwit_network::Range;
use godwit_proto::api::{NewNetworkCard, SetNic};
use godwit_proto::cluster::{FeatureLevel, Network, NetworkAttachment, NicFilter};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NetworkId;
use godwit_system::random;

/// NIC number `index` of a new VM that already has the NICs in `others`.
pub(super) fn attach(
    state: &Scoped<'_>,
    index: u32,
    card: &NewNetworkCard,
    others: &[NetworkAttachment],
) -> Result<NetworkAttachment, CodedError> {
    let id = card.id.clone().unwrap_or_else(|| format!("net{index}"));
    build(state, id, &format!("networks[{index}].mac"), card, others)
}

/// A new NIC of an existing VM.
pub(super) fn add(
    state: &Scoped<'_>,
    id: String,
    card: &NewNetworkCard,
) -> Result<NetworkAttachment, CodedError> {
    build(state, id, "mac", card, &[])
}

/// `field` is the name of the MAC address in errors.
fn build(
    state: &Scoped<'_>,
    id: String,
    field: &str,
    card: &NewNetworkCard,
    others: &[NetworkAttachment],
) -> Result<NetworkAttachment, CodedError> {
    let network = state.resolve::<Network>(&card.network)?;
    let is_nat = is_nat(state, network.id);
    let range = Range::of_network(network);
    let taken = || numbers(state, network, others);
    let mac_of = |number| match network.is_separate() {
        true => range.separate_mac(number),
        false => godwit_network::mac(number),
    };
    let fixed = match &card.address {
        None => None,
        Some(address) if is_nat => Some(fixed_number(range, address, &taken())?),
        Some(_) => {
            let text = format!(
                "network {} is a bridge, on which Godwit assigns no addresses",
                network.meta.name
            );
            return Err(invalid(text)
                .with_fix("set the address in the guest, for example with --network-config"));
        }
    };
    let mac = match (&card.mac, fixed) {
        (Some(_), Some(_)) => {
            let text = "on a NAT network, the MAC address and the IP address determine each other";
            return Err(invalid(text.into()).with_fix("specify only one of them"));
        }
        (None, Some(number)) => mac_of(number),
        (Some(text), None) => {
            let mac = parse_mac(text).ok_or_else(|| {
                invalid(format!(
                    "{field} must be a MAC address such as 52:54:00:12:34:56"
                ))
            })?;
            let number = number_of(network, mac);
            let is_foreign = match network.is_separate() {
                true => mac != mac_of(number),
                false => is_nat && mac.starts_with(&Network::SEPARATE_MAC_PREFIX),
            };
            if is_foreign {
                let text = format!(
                    "{field}: a MAC address is 06:67 followed by the IP address on a separate network, and nowhere else"
                );
                return Err(invalid(text)
                    .with_fix("omit the MAC address, or choose the IP address instead"));
            }
            if is_nat && (!range.guests().contains(&number) || taken().contains(&number)) {
                let text = format!(
                    "{field}: on a NAT network the last two bytes determine the VM's IP address, \
                     and {number} is in use or out of range"
                );
                return Err(invalid(text).with_fix("omit the MAC address, or use another one"));
            }
            mac
        }
        (None, None) if is_nat => mac_of(free_number(range, &taken())?),
        (None, None) => drawn_mac()?,
    };
    let can_filter = state.feature_level() >= FeatureLevel::COMMITTED;
    let nic = NetworkAttachment {
        id,
        network: network.id,
        mac,
        filter: NicFilter {
            anti_spoofing: card.anti_spoofing.unwrap_or(can_filter),
            host_isolation: card.host_isolation.unwrap_or(can_filter && is_nat),
        },
    };
    check_filter(state, &nic)?;
    Ok(nic)
}

/// Applies `request` to the one of `nics` that it names.
pub(super) fn change(
    state: &Scoped<'_>,
    nics: &mut [NetworkAttachment],
    request: &SetNic,
) -> Result<(), CodedError> {
    let Some(nic) = nics.iter_mut().find(|nic| nic.id == request.id) else {
        let text = format!("the VM has no NIC {:?}", request.id);
        return Err(invalid(text).with_fix("`godwit vm show` lists its NICs"));
    };
    let filter = &mut nic.filter;
    filter.anti_spoofing = request.anti_spoofing.unwrap_or(filter.anti_spoofing);
    filter.host_isolation = request.host_isolation.unwrap_or(filter.host_isolation);
    check_filter(state, nic)
}

fn check_filter(state: &Scoped<'_>, nic: &NetworkAttachment) -> Result<(), CodedError> {
    if nic.filter.host_isolation && !is_nat(state, nic.network) {
        let text = format!("NIC {}: host isolation requires a NAT network", nic.id);
        return Err(invalid(text)
            .with_fix("give the hosts no address on the bridge, or use their firewall"));
    }
    Ok(())
}

fn fixed_number(range: Range, address: &str, taken: &BTreeSet<u16>) -> Result<u16, CodedError> {
    match address
        .parse()
        .ok()
        .and_then(|address| range.guest_number(address))
    {
        Some(number) if !taken.contains(&number) => Ok(number),
        Some(_) => Err(invalid(format!("address {address} is already in use"))
            .with_fix("choose another address, or omit it")),
        None => {
            let [first, last] = range.guest_addresses();
            let text = format!("{address:?} is not an address for VMs on this network");
            Err(invalid(text).with_fix(format!(
                "use one from {first} to {last}, without a prefix length"
            )))
        }
    }
}

fn is_nat(state: &Scoped<'_>, network: NetworkId) -> bool {
    state
        .network(network)
        .is_some_and(|network| network.bridge == godwit_network::BRIDGE)
}

fn invalid(message: String) -> CodedError {
    CodedError::new(ErrorCode::RequestInvalid, message)
}

/// The number of a card on a NAT network. The guest's IP address has the same.
fn number_of(network: &Network, mac: [u8; 6]) -> u16 {
    let number = u16::from_be_bytes([mac[4], mac[5]]);
    match network.is_separate() {
        true => number & !Range::of_network(network).mask().to_bits() as u16,
        false => number,
    }
}

/// The numbers of the NICs in the subnet of a NAT `network`, with those in `more`.
fn numbers(state: &Scoped<'_>, network: &Network, more: &[NetworkAttachment]) -> BTreeSet<u16> {
    let has_subnet = |other: &Network| {
        other.nat_scope() == network.nat_scope() && other.subnet == network.subnet
    };
    let cards = state.guests().flat_map(|guest| &guest.template.networks);
    let cards = cards
        .chain(more)
        .filter(|card| state.network(card.network).is_some_and(has_subnet));
    cards.map(|card| number_of(network, card.mac)).collect()
}

/// The number of a new NIC on a NAT network where these numbers are taken. The search begins anywhere, so that two nodes
/// that create guests at the same time do not choose the same.
fn free_number(range: Range, taken: &BTreeSet<u16>) -> Result<u16, CodedError> {
    let numbers = range.guests();
    let start = u16::from_le_bytes(random::bytes()?) % numbers.end();
    let from_start = numbers.clone().filter(|number| *number >= start);
    let free = from_start
        .chain(numbers)
        .find(|number| !taken.contains(number));
    free.ok_or_else(|| {
        let text = "the network has no free addresses";
        CodedError::new(ErrorCode::LimitReached, text)
            .with_fix("delete unused VMs, or use another network")
    })
}

/// A random address with 40 random bits, so most likely unique. The first byte is that of QEMU's
/// addresses: one device, administered locally (IEEE 802, section 8.2).
fn drawn_mac() -> Result<[u8; 6], CodedError> {
    let mut mac = random::bytes::<6>()?;
    mac[0] = 0x52;
    Ok(mac)
}

fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let bytes = text.split(':').map(|byte| match byte.len() {
        2 if byte.bytes().all(|c| c.is_ascii_hexdigit()) => u8::from_str_radix(byte, 16).ok(),
        _ => None,
    });
    bytes.collect::<Option<Vec<_>>>()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cards_on_a_nat_network_have_numbers_of_their_own() {
        let mut taken: BTreeSet<u16> = Range::DEFAULT.guests().collect();
        assert!(free_number(Range::DEFAULT, &taken).is_err());
        taken.remove(&0x1234);
        assert_eq!(free_number(Range::DEFAULT, &taken).unwrap(), 0x1234);
    }

    #[test]
    fn an_address_is_six_bytes() {
        assert_eq!(
            parse_mac("52:54:00:aB:34:56"),
            Some([0x52, 0x54, 0, 0xab, 0x34, 0x56])
        );
        for text in [
            "",
            "52:54:00:12:34",
            "52:54:00:12:34:56:78",
            "5:54:00:12:34:56",
            "+2:54:00:12:34:56",
        ] {
            assert_eq!(parse_mac(text), None, "{text}");
        }
        assert_eq!(drawn_mac().unwrap()[0] & 0b11, 0b10);
    }
}
