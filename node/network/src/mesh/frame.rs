//! The parts of an Ethernet frame that the mesh needs. Every byte may come from a guest or from another node.
//!
//! Headers are parsed one at a time, without allocation. The whole-packet parsers of `etherparse` would also skip VLAN tags
//! and fragment headers and check length fields, which would change what the mesh forwards.

use std::net::{IpAddr, Ipv6Addr};

use etherparse::icmpv6::{
    NdpOptionType, NeighborAdvertisementHeader, NeighborAdvertisementPayloadSlice,
    NeighborSolicitationPayloadSlice, TYPE_NEIGHBOR_ADVERTISEMENT, TYPE_NEIGHBOR_SOLICITATION,
    TYPE_REDIRECT_MESSAGE, TYPE_ROUTER_ADVERTISEMENT, TYPE_ROUTER_SOLICITATION,
};
use etherparse::ip_number::{IPV6_DEST_OPTIONS, IPV6_FRAG, IPV6_HOP_BY_HOP, IPV6_ICMP, IPV6_ROUTE};
use etherparse::{
    ArpEthIpv4Packet, ArpOperation, ArpPacketSlice, EtherType, Ethernet2Header, Icmpv6Header,
    Icmpv6Type, IpNumber, Ipv4Header, Ipv4HeaderSlice, Ipv6Header, Ipv6RawExtHeaderSlice,
    PacketBuilder,
};

pub(crate) type Mac = [u8; 6];

/// The length of the virtio-net header before each frame of a tap, without `num_buffers` (virtio 1.2, section 5.1.6). With
/// it, a frame may exceed the MTU, and the last hop segments it.
pub(crate) const HEADER: usize = 10;
/// For local experiments (IEEE 802, section 9.2.3), so that hosts and guests ignore the frame.
const ETHERTYPE_LOCAL: EtherType = EtherType(0x88b5);
/// Receivers ignore NDP messages with any other hop limit (RFC 4861, section 7.1).
const HOP_LIMIT: u8 = 255;
/// Bounds the work per IPv6 packet. Real packets have only a few extension headers.
const MAX_EXTENSIONS: usize = 8;

/// A frame's addresses and content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) destination: Mac,
    pub(crate) source: Mac,
    pub(crate) content: Content,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Packet(Packet),
    /// An ARP request or a neighbor solicitation for the MAC address of `target` (RFC 826; RFC 4861, section 4.3).
    Solicitation {
        sender: IpAddr,
        target: IpAddr,
    },
    /// An ARP reply: the sender has this address.
    ArpReply(IpAddr),
    RouterSolicitation,
}

/// An IP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Packet {
    pub(crate) source: IpAddr,
    pub(crate) destination: IpAddr,
    pub(crate) protocol: IpNumber,
    /// The source and destination ports, if this packet has them.
    pub(crate) ports: Option<(u16, u16)>,
    /// The target of a neighbor advertisement: the address that the sender claims for its NIC.
    pub(crate) claimed: Option<IpAddr>,
}

impl Frame {
    /// Parses a frame with its virtio-net header; `None` if the mesh never forwards it.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let (header, payload) = Ethernet2Header::from_slice(bytes.get(HEADER..)?).ok()?;
        let content = match header.ether_type {
            EtherType::IPV4 => parse_ipv4(payload)?,
            EtherType::ARP => parse_arp(payload)?,
            EtherType::IPV6 => parse_ipv6(payload)?,
            _ => return None,
        };
        Some(Self {
            destination: header.destination,
            source: header.source,
            content,
        })
    }
}

fn parse_ipv4(bytes: &[u8]) -> Option<Content> {
    // The mesh reads no options, and leaves it to the receiver to reject truncated ones.
    let mut padded = [0; Ipv4Header::MAX_LEN];
    padded[..Ipv4Header::MIN_LEN].copy_from_slice(bytes.get(..Ipv4Header::MIN_LEN)?);
    let header = Ipv4HeaderSlice::from_slice(&padded).ok()?;
    let is_first_fragment = header.fragments_offset().value() == 0;
    let payload = bytes.get(header.slice().len()..);
    Some(Content::Packet(Packet {
        source: header.source_addr().into(),
        destination: header.destination_addr().into(),
        protocol: header.protocol(),
        ports: payload.filter(|_| is_first_fragment).and_then(ports),
        claimed: None,
    }))
}

fn parse_ipv6(bytes: &[u8]) -> Option<Content> {
    let (header, rest) = Ipv6Header::from_slice(bytes).ok()?;
    let (protocol, payload) = skip_extensions(header.next_header, rest)?;
    let mut claimed = None;
    if protocol == IPV6_ICMP {
        let body = payload.get(Icmpv6Header::MIN_LEN..).unwrap_or_default();
        // `Icmpv6Type` would call these messages unknown if their code is not 0, and they would escape the checks.
        match payload.first().copied() {
            Some(TYPE_ROUTER_SOLICITATION) => return Some(Content::RouterSolicitation),
            Some(TYPE_NEIGHBOR_SOLICITATION) => {
                let body = NeighborSolicitationPayloadSlice::from_slice(body).ok()?;
                let (sender, target) = (header.source.into(), body.target_address().into());
                return Some(Content::Solicitation { sender, target });
            }
            Some(TYPE_NEIGHBOR_ADVERTISEMENT) => {
                let body = NeighborAdvertisementPayloadSlice::from_slice(body).ok()?;
                claimed = Some(body.target_address().into());
            }
            // A VM's only router is its own host.
            Some(TYPE_ROUTER_ADVERTISEMENT | TYPE_REDIRECT_MESSAGE) => return None,
            _ => {}
        }
    }
    Some(Content::Packet(Packet {
        source: header.source.into(),
        destination: header.destination.into(),
        protocol,
        ports: ports(payload).filter(|_| protocol != IPV6_FRAG),
        claimed,
    }))
}

/// The protocol and payload after the extension headers (RFC 8200, section 4). Hosts accept NDP messages behind these too,
/// but not in fragments (RFC 6980).
fn skip_extensions(mut protocol: IpNumber, mut bytes: &[u8]) -> Option<(IpNumber, &[u8])> {
    for _ in 0..MAX_EXTENSIONS {
        if !matches!(protocol, IPV6_HOP_BY_HOP | IPV6_ROUTE | IPV6_DEST_OPTIONS) {
            return Some((protocol, bytes));
        }
        let header = Ipv6RawExtHeaderSlice::from_slice(bytes).ok()?;
        protocol = header.next_header();
        bytes = bytes.get(header.slice().len()..)?;
    }
    None
}

/// Every protocol with ports begins with them, so the rest of its header need not be parsed.
fn ports(payload: &[u8]) -> Option<(u16, u16)> {
    let [a, b, c, d] = *payload.first_chunk()?;
    Some((u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d])))
}

fn parse_arp(bytes: &[u8]) -> Option<Content> {
    let packet = ArpPacketSlice::from_slice(bytes).ok()?.to_packet();
    let packet = packet.try_eth_ipv4().ok()?;
    let (sender, target) = (packet.sender_ipv4.into(), packet.target_ipv4.into());
    match packet.operation {
        ArpOperation::REQUEST => Some(Content::Solicitation { sender, target }),
        ArpOperation::REPLY => Some(Content::ArpReply(sender)),
        _ => None,
    }
}

/// The ARP reply or neighbor advertisement that `target` is at `mac`. The bridge also learns the port of `mac` from it.
pub(crate) fn answer(request: &Frame, sender: IpAddr, target: IpAddr, mac: Mac) -> Option<Vec<u8>> {
    match (sender, target) {
        (IpAddr::V4(sender), IpAddr::V4(target)) => {
            let reply = ArpEthIpv4Packet {
                operation: ArpOperation::REPLY,
                sender_mac: mac,
                sender_ipv4: target.octets(),
                target_mac: request.source,
                target_ipv4: sender.octets(),
            };
            let mut bytes = ethernet(request.source, mac, EtherType::ARP);
            bytes.extend(reply.to_bytes());
            Some(bytes)
        }
        (IpAddr::V6(sender), IpAddr::V6(target)) => {
            let kind = Icmpv6Type::NeighborAdvertisement(NeighborAdvertisementHeader {
                router: false,
                solicited: true,
                r#override: true,
            });
            let option = [NdpOptionType::TARGET_LINK_LAYER_ADDRESS.0, 1];
            let body = [&target.octets()[..], &option, &mac].concat();
            Some(ndp((request.source, mac), target, sender, kind, &body))
        }
        _ => None,
    }
}

/// A frame with an NDP message.
pub(crate) fn ndp(
    (destination, source): (Mac, Mac),
    from: Ipv6Addr,
    to: Ipv6Addr,
    kind: Icmpv6Type,
    body: &[u8],
) -> Vec<u8> {
    let mut bytes = vec![0; HEADER];
    PacketBuilder::ethernet2(source, destination)
        .ipv6(from.octets(), to.octets(), HOP_LIMIT)
        .icmpv6(kind)
        .write_to_vec(&mut bytes, body)
        .expect("every caller's body has a fixed size far below 64 KiB");
    bytes
}

/// An empty frame, from which the bridge learns that `source` is behind the port that the frame arrives on.
pub(crate) fn lesson(destination: Mac, source: Mac) -> Vec<u8> {
    let mut bytes = ethernet(destination, source, ETHERTYPE_LOCAL);
    bytes.resize(HEADER + 60, 0);
    bytes
}

fn ethernet(destination: Mac, source: Mac, ether_type: EtherType) -> Vec<u8> {
    let header = Ethernet2Header {
        source,
        destination,
        ether_type,
    };
    [&[0; HEADER][..], &header.to_bytes()].concat()
}

/// Replaces the sender of an ARP request that was parsed.
pub(crate) fn replace_arp_sender(bytes: &mut [u8], mac: Mac, address: std::net::Ipv4Addr) {
    bytes[HEADER + 6..][..6].copy_from_slice(&mac);
    bytes[HEADER + 22..][..10].copy_from_slice(&[&mac[..], &address.octets()].concat());
}

/// Replaces the MAC addresses of a frame that was parsed.
pub(crate) fn readdress(bytes: &mut [u8], destination: Mac, source: Mac) {
    if let Some(addresses) = bytes.get_mut(HEADER..HEADER + 12) {
        addresses[..6].copy_from_slice(&destination);
        addresses[6..].copy_from_slice(&source);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::net::Ipv4Addr;

    use etherparse::ip_number::TCP;

    use super::*;

    const ETHERNET: usize = Ethernet2Header::LEN;
    const ONE: Mac = [2, 0, 0, 0, 0, 1];
    const TWO: Mac = [2, 0, 0, 0, 0, 2];

    /// A frame with any ICMPv6 message. The checksum is filled in.
    pub(crate) fn icmpv6(
        macs: (Mac, Mac),
        from: Ipv6Addr,
        to: Ipv6Addr,
        message: &[u8],
    ) -> Vec<u8> {
        let (header, body) = Icmpv6Header::from_slice(message).unwrap();
        ndp(macs, from, to, header.icmp_type, body)
    }

    /// A TCP packet in a frame.
    pub(crate) fn tcp(
        (destination, source): (Mac, Mac),
        from: (IpAddr, u16),
        to: (IpAddr, u16),
    ) -> Vec<u8> {
        let mut bytes = match (from.0, to.0) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                let mut bytes = ethernet(destination, source, EtherType::IPV4);
                bytes.extend([0x45, 0, 0, 40, 0, 0, 0, 0, 64, TCP.0, 0, 0]);
                bytes.extend([from.octets(), to.octets()].concat());
                bytes
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                let mut bytes = ethernet(destination, source, EtherType::IPV6);
                bytes.extend([0x60, 0, 0, 0, 0, 20, TCP.0, 64]);
                bytes.extend([from.octets(), to.octets()].concat());
                bytes
            }
            _ => panic!("{from:?} and {to:?} are of two families"),
        };
        bytes.extend(from.1.to_be_bytes());
        bytes.extend(to.1.to_be_bytes());
        bytes.extend([0; 16]);
        bytes
    }

    /// A message about the hardware address of an IPv6 address: a question, or what somebody says unasked.
    pub(crate) fn about(
        addresses: (Mac, Mac),
        (from, to): (Ipv6Addr, Ipv6Addr),
        asks: bool,
        target: Ipv6Addr,
    ) -> Vec<u8> {
        let kind = if asks {
            TYPE_NEIGHBOR_SOLICITATION
        } else {
            TYPE_NEIGHBOR_ADVERTISEMENT
        };
        let message = [&[kind, 0, 0, 0, 0, 0, 0, 0][..], &target.octets()].concat();
        icmpv6(addresses, from, to, &message)
    }

    pub(crate) fn ask(source: Mac, sender: IpAddr, target: IpAddr) -> Vec<u8> {
        let (IpAddr::V4(sender), IpAddr::V4(target)) = (sender, target) else {
            panic!("IPv6 asks otherwise");
        };
        let mut bytes = ethernet([0xff; 6], source, EtherType::ARP);
        bytes.extend([0, 1, 8, 0, 6, 4, 0, 1]);
        bytes.extend(source);
        bytes.extend(sender.octets());
        bytes.extend([0; 6]);
        bytes.extend(target.octets());
        bytes
    }

    const FROM: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 86, 0, 5));
    const TO: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));
    const FROM6: Ipv6Addr = Ipv6Addr::new(0xfd67, 0x6f64, 0xa56, 5, 0, 0, 0, 9);
    const TO6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 7);

    fn content(frame: &[u8]) -> Option<Content> {
        Frame::parse(frame).map(|frame| frame.content)
    }

    fn packet(frame: &[u8]) -> Packet {
        match content(frame) {
            Some(Content::Packet(packet)) => packet,
            other => panic!("{other:?} is no packet"),
        }
    }

    /// Puts a header of 16 bytes before the content of an IPv6 packet.
    pub(crate) fn behind(frame: &[u8], header: u8) -> Vec<u8> {
        let mut longer = frame.to_vec();
        let next = std::mem::replace(&mut longer[HEADER + ETHERNET + 6], header);
        let content = HEADER + ETHERNET + 40;
        let options = [&[next, 1][..], &[0; 14]].concat();
        longer.splice(content..content, options);
        longer
    }

    #[test]
    fn frames_are_read_and_nothing_in_them_can_be_a_surprise() {
        let good = tcp((ONE, TWO), (FROM, 1000), (TO, 80));
        let newer = tcp((ONE, TWO), (FROM6.into(), 1000), (TO6.into(), 80));
        for (frame, source, destination) in [
            (&good, FROM, TO),
            (&newer, FROM6.into(), TO6.into()),
            (&behind(&behind(&newer, 0), 60), FROM6.into(), TO6.into()),
        ] {
            let expected = Packet {
                source,
                destination,
                protocol: TCP,
                ports: Some((1000, 80)),
                claimed: None,
            };
            assert_eq!(content(frame), Some(Content::Packet(expected)));
        }
        let frame = Frame::parse(&good).unwrap();
        assert_eq!((frame.destination, frame.source), (ONE, TWO));
        let asked = ask(ONE, FROM, TO);
        let asked6 = behind(&about((ONE, TWO), (FROM6, TO6), true, TO6), 43);
        for frame in [good, newer, asked, asked6, lesson(ONE, TWO)] {
            for length in 0..frame.len() {
                let _ = Frame::parse(&frame[..length]);
            }
            for at in 0..frame.len() {
                for value in [0, 1, 0x0f, 0x45, 0x4f, 0x7f, 0xff] {
                    let mut frame = frame.clone();
                    frame[at] = value;
                    let _ = Frame::parse(&frame);
                }
            }
        }
        assert_eq!(Frame::parse(&lesson(ONE, TWO)), None);
    }

    #[test]
    fn messages_between_neighbours_are_found_behind_other_headers() {
        let message = |kind: u8| icmpv6((ONE, TWO), FROM6, TO6, &[&[kind][..], &[7; 23]].concat());
        let target = IpAddr::from([7; 16]);
        let sender = FROM6.into();
        let solicitation = Content::Solicitation { sender, target };
        for (kind, expected) in [
            (TYPE_ROUTER_SOLICITATION, Some(Content::RouterSolicitation)),
            (TYPE_ROUTER_ADVERTISEMENT, None),
            (TYPE_NEIGHBOR_SOLICITATION, Some(solicitation)),
            (TYPE_REDIRECT_MESSAGE, None),
        ] {
            for frame in [message(kind), behind(&behind(&message(kind), 60), 0)] {
                assert_eq!(content(&frame), expected, "{kind}");
            }
        }
        let advertisement = message(TYPE_NEIGHBOR_ADVERTISEMENT);
        assert_eq!(packet(&behind(&advertisement, 60)).claimed, Some(target));
        assert_eq!(packet(&message(128)).claimed, None);
        let endless = (0..=MAX_EXTENSIONS).fold(advertisement, |m, _| behind(&m, 60));
        assert_eq!(content(&endless), None);
    }

    /// Stricter or more lenient parsers would treat each of these differently.
    #[test]
    fn only_the_fields_that_the_mesh_needs_are_checked() {
        let changed = |frame: &[u8], at: usize, value: u8| {
            let mut frame = frame.to_vec();
            frame[HEADER + ETHERNET + at] = value;
            content(&frame)
        };
        let good = tcp((ONE, TWO), (FROM, 1000), (TO, 80));
        // A wrong total length, truncated options, a header below the minimum, and the wrong version.
        assert_eq!(changed(&good, 2, 0xff), content(&good));
        let truncated = changed(&good, 0, 0x4f);
        assert!(matches!(
            truncated,
            Some(Content::Packet(Packet { ports: None, .. }))
        ));
        assert_eq!(changed(&good, 0, 0x44), None);
        assert_eq!(changed(&good, 0, 0x65), None);

        let mut tagged = good.clone();
        tagged.splice(HEADER + 12..HEADER + 12, [0x81, 0, 0, 1]);
        assert_eq!(content(&tagged), None);
        assert_eq!(
            changed(&ask(ONE, FROM, TO), 7, 2),
            Some(Content::ArpReply(FROM))
        );
        assert_eq!(changed(&ask(ONE, FROM, TO), 7, 3), None);

        // A nonzero code does not hide an NDP message.
        let advertisement = about((ONE, TWO), (FROM6, TO6), false, TO6);
        assert!(matches!(
            changed(&advertisement, 41, 1),
            Some(Content::Packet(packet)) if packet.claimed == Some(TO6.into())
        ));
        assert_eq!(content(&advertisement[..advertisement.len() - 1]), None);
    }

    #[test]
    fn later_parts_of_a_packet_have_no_ports() {
        let mut part = tcp((ONE, TWO), (FROM, 1), (TO, 2));
        part[HEADER + ETHERNET + 7] = 1;
        let whole6 = tcp((ONE, TWO), (FROM6.into(), 1), (TO6.into(), 2));
        assert_eq!(packet(&part).ports, None);
        assert_eq!(packet(&behind(&whole6, IPV6_FRAG.0)).ports, None);
    }

    #[test]
    fn an_answer_is_for_who_asked() {
        let target = IpAddr::from([10, 86, 0, 6]);
        let question = Frame::parse(&ask(ONE, FROM, target)).unwrap();
        let sender = FROM;
        assert_eq!(question.content, Content::Solicitation { sender, target });
        let told = answer(&question, sender, target, TWO).unwrap();
        assert_eq!(told[HEADER..HEADER + 12], [ONE, TWO].concat());
        assert_eq!(told.len(), HEADER + ETHERNET + 28);

        let told = answer(&question, FROM6.into(), TO6.into(), TWO).unwrap();
        assert_eq!(told[HEADER..HEADER + 12], [ONE, TWO].concat());
        let packet = packet(&told);
        assert_eq!(packet.destination, IpAddr::from(FROM6));
        assert_eq!(packet.claimed, Some(TO6.into()));
        // With the checksum in it, the sum is that of nothing.
        let summed = told[HEADER + ETHERNET + 8..].chunks(2);
        let words = summed.map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
        let sum = words.sum::<u32>() + 32 + u32::from(IPV6_ICMP.0);
        assert_eq!((sum & 0xffff) + (sum >> 16), 0xffff);
        assert_eq!(answer(&question, FROM, TO6.into(), TWO), None);
    }
}
