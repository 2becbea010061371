//! Learns the IP addresses of a NIC from its ARP and neighbor discovery messages (GA-08).
//!
//! Other packets do not count, because a router forwards those of other hosts.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use godwit_system::packet_socket::{self, Instruction};
use rustix::io::Errno;

const MAX_ADDRESSES: usize = 8;
/// An address is forgotten once the NIC has claimed only others of its family for this long.
const REPLACED_AFTER: Duration = Duration::from_mins(10);
const BUFFER_BYTES: usize = 8 << 10;
/// Bounds the work for a guest that floods.
const MAX_FRAMES: usize = 64;
const FRAME_BYTES: u32 = 96;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;

/// Accepts ARP, and the neighbor solicitations and advertisements of ICMPv6.
const FILTER: &[Instruction] = &[
    (0x28, 0, 0, 12),                   // load the EtherType
    (0x15, 6, 0, 0x0806),               // ARP: accept
    (0x15, 0, 6, 0x86dd),               // not IPv6: drop
    (0x30, 0, 0, 20),                   // load the next header
    (0x15, 0, 4, 58),                   // not ICMPv6: drop
    (0x30, 0, 0, 54),                   // load the type
    (0x15, 1, 0, SOLICITATION as u32),  // accept
    (0x15, 0, 1, ADVERTISEMENT as u32), // accept, or else drop
    (0x06, 0, 0, FRAME_BYTES),
    (0x06, 0, 0, 0),
];

/// The addresses that a guest claims on one tap.
#[derive(Debug)]
pub struct AddressWatch {
    socket: OwnedFd,
    mac: [u8; 6],
    claims: Claims,
}

/// The addresses, and when each was last claimed, oldest first.
#[derive(Debug, Default)]
struct Claims(Vec<(IpAddr, Instant)>);

impl AddressWatch {
    /// Begins to watch `tap` for the messages of `mac`.
    ///
    /// # Errors
    /// There is no such tap, or the process may not open packet sockets.
    pub fn new(tap: &str, mac: [u8; 6]) -> io::Result<Self> {
        Ok(Self {
            socket: packet_socket::open(tap, FILTER, BUFFER_BYTES)?,
            mac,
            claims: Claims::default(),
        })
    }

    /// Reads the queued messages. Returns false if the tap has gone down or was removed.
    pub fn update(&mut self) -> bool {
        let mut frame = [0; FRAME_BYTES as usize];
        for _ in 0..MAX_FRAMES {
            match rustix::io::read(&self.socket, &mut frame) {
                Ok(length) => {
                    if let Some(address) = claimed(&frame[..length], self.mac) {
                        self.claims.add(address, Instant::now());
                    }
                }
                Err(error) => return error == Errno::AGAIN,
            }
        }
        true
    }

    /// The address of the VM at `guest` that is most likely to last: the one derived from the MAC address, or else the lowest.
    #[must_use]
    pub fn stable_address(
        seen: impl IntoIterator<Item = IpAddr>,
        guest: Ipv4Addr,
        mac: [u8; 6],
    ) -> Option<Ipv6Addr> {
        let derived = crate::addresses::derived6(guest, mac);
        let own = seen.into_iter().filter_map(|address| match address {
            IpAddr::V6(address) if address.segments()[..4] == derived.segments()[..4] => {
                Some(address)
            }
            _ => None,
        });
        own.min_by_key(|address| (*address != derived, *address))
    }

    /// The addresses, IPv4 first.
    #[must_use]
    pub fn addresses(&self) -> Vec<IpAddr> {
        let mut addresses = Vec::from_iter(self.claims.0.iter().map(|(address, _)| *address));
        addresses.sort();
        addresses
    }
}

impl Claims {
    fn add(&mut self, new: IpAddr, now: Instant) {
        self.0.retain(|(old, at)| {
            *old != new && (old.is_ipv4() != new.is_ipv4() || now - *at < REPLACED_AFTER)
        });
        self.0.push((new, now));
        if self.0.len() > MAX_ADDRESSES {
            self.0.remove(0);
        }
    }
}

/// The address that `mac` claims in a frame that has passed the filter.
fn claimed(frame: &[u8], mac: [u8; 6]) -> Option<IpAddr> {
    let v6 = |at: usize| Some(Ipv6Addr::from(*frame.get(at..)?.first_chunk::<16>()?));
    let address: IpAddr = match (frame.get(6..12)? == mac, frame.get(12..14)?) {
        (false, _) => return None,
        // Ethernet and IPv4 (RFC 826).
        (_, [0x08, 0x06]) if frame.get(14..20)? == [0, 1, 8, 0, 6, 4] => {
            Ipv4Addr::from(*frame.get(28..)?.first_chunk::<4>()?).into()
        }
        // RFC 4861, sections 4.3 and 4.4.
        (_, [0x86, 0xdd]) if *frame.get(54)? == ADVERTISEMENT => v6(62)?.into(),
        // Duplicate address detection has no source yet (RFC 4862, section 5.4).
        (_, [0x86, 0xdd]) if v6(22)?.is_unspecified() => v6(62)?.into(),
        (_, [0x86, 0xdd]) => v6(22)?.into(),
        _ => return None,
    };
    let is_link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    let is_special = address.is_unspecified() || address.is_multicast() || address.is_loopback();
    (!is_link_local && !is_special).then_some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: [u8; 6] = [2, 0, 0, 0, 0, 7];

    #[test]
    fn only_the_own_routable_addresses_of_a_nic_count() {
        let arp = |mac: [u8; 6], sender: [u8; 4]| {
            let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
            [&[0xff; 6][..], &mac, &header, &mac, &sender, &[0; 10]].concat()
        };
        let icmp = |kind, source: &str, target: &str| {
            let [source, target] = [source, target].map(|it| it.parse::<Ipv6Addr>().unwrap());
            let header = [0x86, 0xdd, 0x60, 0, 0, 0, 0, 24, 58, 255];
            let (source, target, message) = (source.octets(), target.octets(), [kind; 8]);
            [
                &[0x33; 6][..],
                &MAC,
                &header,
                &source,
                &[0; 16],
                &message,
                &target,
            ]
            .concat()
        };
        for (frame, expected) in [
            (arp(MAC, [192, 0, 2, 5]), Some("192.0.2.5")),
            (arp(MAC, [0; 4]), None),
            (arp([2; 6], [192, 0, 2, 5]), None),
            (
                icmp(SOLICITATION, "2001:db8::5", "2001:db8::1"),
                Some("2001:db8::5"),
            ),
            (
                icmp(ADVERTISEMENT, "fe80::5", "2001:db8::6"),
                Some("2001:db8::6"),
            ),
            (icmp(SOLICITATION, "fe80::5", "2001:db8::1"), None),
        ] {
            assert_eq!(claimed(&frame, MAC), expected.map(|it| it.parse().unwrap()));
            assert!((0..30).all(|length| claimed(&frame[..length], MAC).is_none()));
        }
    }

    #[test]
    fn a_replaced_address_is_forgotten_and_a_flood_is_bounded() {
        let (mut claims, start) = (Claims::default(), Instant::now());
        let v4 = |last| IpAddr::from([192, 0, 2, last]);
        claims.add("2001:db8::5".parse().unwrap(), start);
        claims.add(v4(1), start);
        claims.add(v4(2), start + REPLACED_AFTER);
        assert!(claims.0.len() == 2 && claims.0[1].0 == v4(2));
        (0..=255).for_each(|last| claims.add(v4(last), start + REPLACED_AFTER));
        assert_eq!(claims.0.len(), MAX_ADDRESSES);
    }
}
