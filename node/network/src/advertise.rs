//! IPv6 router advertisements (RFC 4861, section 4.2): guests choose addresses of their own in a prefix that only they have
//! (RFC 8273). So each address tells whose it is, however many a guest has and however often it changes them.

use std::net::Ipv6Addr;

use etherparse::Icmpv6Type;
use etherparse::icmpv6::{PrefixInformation, RouterAdvertisementHeader};

use crate::Segment;
use crate::addresses::{Range, link_local, prefix6};
use crate::dns::encoded_domain;
use crate::mesh::{HOME, Placed, ndp};
use crate::nat::host_mac;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// How long guests remember a router and a prefix.
const ROUTER_SECONDS: u16 = 1800;
const PREFIX_SECONDS: u32 = 7 * 24 * 3600;

/// What guests are told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Router {
    pub(crate) range: Range,
    pub(crate) mtu: u16,
    /// Whether the host passes on what guests send.
    pub(crate) forwards: bool,
    /// Whether that leads to the outside. If not, guests have addresses among themselves, and those that come from
    /// elsewhere can go on with the connections that they have.
    pub(crate) has_way_out: bool,
}

impl Router {
    /// The frame for one guest. A bridge would take one from the gateway's card for a loop.
    pub(crate) fn advertisement(&self, guest: &Placed, separate: Option<Segment>) -> Vec<u8> {
        let router = link_local(host_mac(self.range.gateway()));
        let macs = (guest.mac, host_mac(HOME));
        let is_of_use = (self.has_way_out
            || self.forwards && (!guest.homes.is_empty() || guest.access.has_ipv6_ports))
            && separate.is_none_or(|one| !one.is_private);
        let (range, mtu) = separate.map_or((self.range, self.mtu), |one| (one.range, one.mtu));
        let kind = Icmpv6Type::RouterAdvertisement(RouterAdvertisementHeader {
            cur_hop_limit: 64,
            managed_address_config: false,
            other_config: false,
            router_lifetime: if is_of_use { ROUTER_SECONDS } else { 0 },
        });
        ndp(macs, router, ALL_NODES, kind, &self.body(guest, range, mtu))
    }

    fn body(&self, guest: &Placed, range: Range, mtu: u16) -> Vec<u8> {
        // The reachable time and the retransmission timer are unspecified.
        let mut bytes = vec![0; 8];
        option(&mut bytes, 1, &[&host_mac(self.range.gateway())]);
        let mtu = u32::from(mtu).to_be_bytes();
        option(&mut bytes, 5, &[&[0; 2], &mtu]);
        let (block, length) = range.block6();
        let seconds = PREFIX_SECONDS.to_be_bytes();
        for (prefix, prefix_length, is_own) in
            [(block, length, false), (prefix6(guest.address), 64, true)]
        {
            let information = PrefixInformation {
                prefix_length,
                on_link: true,
                autonomous_address_configuration: is_own,
                valid_lifetime: PREFIX_SECONDS,
                preferred_lifetime: PREFIX_SECONDS,
                prefix: prefix.octets(),
            };
            bytes.extend(information.to_bytes());
        }
        // The DNS server and the domain of names (RFC 8106).
        let server = range.gateway6().octets();
        option(&mut bytes, 25, &[&[0; 2], &seconds, &server]);
        option(&mut bytes, 31, &[&[0; 2], &seconds, &encoded_domain()]);
        bytes
    }
}

/// Adds an option, whose length counts in units of 8 bytes.
fn option(bytes: &mut Vec<u8>, number: u8, parts: &[&[u8]]) {
    let mut data = parts.concat();
    let units = (2 + data.len()).div_ceil(8);
    data.resize(units * 8 - 2, 0);
    bytes.extend([number, units as u8]);
    bytes.extend(data);
}

#[cfg(test)]
mod tests {
    use godwit_proto::id::NodeId;

    use super::*;
    use crate::mesh::forwarding::tests::guest;

    #[test]
    fn an_advertisement_is_a_row_of_whole_options() {
        let mut guest = guest(5, 1, &[]);
        guest.at.clear();
        let home = NodeId::from_bytes([1; 16]);
        for (forwards, has_way_out, homes, is_router) in [
            (false, false, vec![home], false),
            (true, false, vec![], false),
            (true, false, vec![home], true),
            (true, true, vec![], true),
        ] {
            guest.homes = homes;
            let router = Router {
                range: Range::DEFAULT,
                mtu: 1450,
                forwards,
                has_way_out,
            };
            let frame = router.advertisement(&guest, None);
            // After the virtio-net, Ethernet and IPv6 headers.
            let bytes = &frame[10 + 14 + 40..];
            assert_eq!(bytes[6..8] != [0, 0], is_router);
            let mut rest = &bytes[16..];
            let mut found = Vec::new();
            while let [number, units, ..] = rest {
                found.push((*number, *units));
                rest = &rest[usize::from(*units) * 8..];
            }
            assert_eq!(found, [(1, 1), (5, 1), (3, 4), (3, 4), (25, 3), (31, 4)]);
        }
    }
}
