//! What an Ethernet frame says, as far as the mesh has to know it. Every byte may come from a guest or from another node.

use std::net::{IpAddr, Ipv6Addr};

pub(crate) type Mac = [u8; 6];

/// The bytes before each frame of a tap: a virtio-net header without the number of buffers (virtio 1.2, section 5.1.6).
/// With it a frame may be larger than the MTU, and whoever passes it on at last cuts it up.
pub(crate) const HEADER: usize = 10;
const ETHERNET: usize = 14;

const ETHERTYPE_IPV4: u16 = 0x0800;
const ETHERTYPE_ARP: u16 = 0x0806;
const ETHERTYPE_IPV6: u16 = 0x86dd;
/// For local experiments (IEEE 802, section 9.2.3): no program of a host or a guest listens to it.
const ETHERTYPE_LOCAL: u16 = 0x88b5;
pub(crate) const ICMP: u8 = 1;
pub(crate) const ICMPV6: u8 = 58;
/// The protocol of parts of an IPv6 packet.
const PART: u8 = 44;
/// Messages of ICMPv6 between neighbours (RFC 4861, section 4).
const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_ADVERTISEMENT: u8 = 134;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;
/// An answer to a question, which replaces what is known.
const SOLICITED_AND_OVERRIDE: [u8; 4] = [0x60, 0, 0, 0];
/// Those who receive messages between neighbours ignore them if a router has passed them on.
const HOP_LIMIT: u8 = 255;
/// The most headers between that of IPv6 and the content. Nobody needs more than a few.
const MAX_EXTENSIONS: usize = 8;
#[cfg(test)]
pub(crate) const TCP: u8 = 6;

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
    /// Somebody asks for the hardware address of `target` (RFC 826; RFC 4861, section 4.3).
    Question {
        sender: IpAddr,
        target: IpAddr,
    },
    /// Somebody asks for an IPv6 router.
    RouterQuestion,
}

/// An IP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Packet {
    pub(crate) source: IpAddr,
    pub(crate) destination: IpAddr,
    pub(crate) protocol: u8,
    /// The ports of source and destination, if this packet has them.
    pub(crate) ports: Option<(u16, u16)>,
    /// The address that the sender says to have, so that others send to its card.
    pub(crate) claimed: Option<IpAddr>,
}

impl Frame {
    /// Reads a frame with its virtio-net header; `None` if it has no part in the mesh.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let frame = bytes.get(HEADER..)?;
        let destination = frame.first_chunk()?;
        let source = frame.get(6..)?.first_chunk()?;
        let payload = frame.get(ETHERNET..)?;
        let content = match u16_at(frame, 12)? {
            ETHERTYPE_IPV4 => Content::Packet(Packet::parse(payload)?),
            ETHERTYPE_ARP => question(payload)?,
            ETHERTYPE_IPV6 => ipv6(payload)?,
            _ => return None,
        };
        Some(Self {
            destination: *destination,
            source: *source,
            content,
        })
    }
}

impl Packet {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let first = *bytes.first()?;
        let length = usize::from(first & 0xf) * 4;
        if first >> 4 != 4 || length < 20 {
            return None;
        }
        let protocol = *bytes.get(9)?;
        let is_first_part = u16_at(bytes, 6)? & 0x1fff == 0;
        let ports = || Some((u16_at(bytes, length)?, u16_at(bytes, length + 2)?));
        Some(Self {
            source: address_at(bytes, 12)?,
            destination: address_at(bytes, 16)?,
            protocol,
            ports: if is_first_part { ports() } else { None },
            claimed: None,
        })
    }
}

fn ipv6(bytes: &[u8]) -> Option<Content> {
    (*bytes.first()? >> 4 == 6).then_some(())?;
    let (source, destination) = (address6_at(bytes, 8)?, address6_at(bytes, 24)?);
    let (protocol, content) = content6(*bytes.get(6)?, bytes.get(40..)?)?;
    let mut claimed = None;
    if protocol == ICMPV6 {
        match content.first() {
            Some(&ROUTER_SOLICITATION) => return Some(Content::RouterQuestion),
            Some(&SOLICITATION) => {
                let (sender, target) = (source, address6_at(content, 8)?);
                return Some(Content::Question { sender, target });
            }
            Some(&ADVERTISEMENT) => claimed = Some(address6_at(content, 8)?),
            // Each host is the router of its own guests, and nobody else is.
            Some(&(ROUTER_ADVERTISEMENT | REDIRECT)) => return None,
            _ => {}
        }
    }
    let ports = || Some((u16_at(content, 0)?, u16_at(content, 2)?));
    Some(Content::Packet(Packet {
        source,
        destination,
        protocol,
        ports: if protocol == PART { None } else { ports() },
        claimed,
    }))
}

/// The protocol and the bytes after the headers that any packet may have (RFC 8200, section 4). Hosts look for messages
/// between neighbours behind them too, but not in the parts of a packet that was cut up (RFC 6980).
fn content6(mut protocol: u8, mut bytes: &[u8]) -> Option<(u8, &[u8])> {
    for _ in 0..MAX_EXTENSIONS {
        // Options for each hop, a route, and options for the destination.
        if !matches!(protocol, 0 | 43 | 60) {
            return Some((protocol, bytes));
        }
        protocol = *bytes.first()?;
        bytes = bytes.get((usize::from(*bytes.get(1)?) + 1) * 8..)?;
    }
    None
}

fn question(bytes: &[u8]) -> Option<Content> {
    // Ethernet, IPv4, and the lengths of their addresses; a request.
    let is_question = bytes.get(..8)? == [0, 1, 8, 0, 6, 4, 0, 1];
    is_question.then_some(())?;
    Some(Content::Question {
        sender: address_at(bytes, 14)?,
        target: address_at(bytes, 24)?,
    })
}

/// The answer that `target` is at `mac`, for who asked. The bridge learns from it where that is.
pub(crate) fn answer(
    question: &Frame,
    sender: IpAddr,
    target: IpAddr,
    mac: Mac,
) -> Option<Vec<u8>> {
    match (sender, target) {
        (IpAddr::V4(sender), IpAddr::V4(target)) => {
            let mut bytes = ethernet(question.source, mac, ETHERTYPE_ARP);
            bytes.extend([0, 1, 8, 0, 6, 4, 0, 2]);
            bytes.extend(mac);
            bytes.extend(target.octets());
            bytes.extend(question.source);
            bytes.extend(sender.octets());
            Some(bytes)
        }
        (IpAddr::V6(sender), IpAddr::V6(target)) => {
            let mut message = vec![ADVERTISEMENT, 0, 0, 0];
            message.extend(SOLICITED_AND_OVERRIDE);
            message.extend(target.octets());
            // The hardware address of the target.
            message.extend([2, 1]);
            message.extend(mac);
            Some(icmpv6((question.source, mac), target, sender, &message))
        }
        _ => None,
    }
}

/// A message of ICMPv6 between neighbours. Its checksum is filled in.
pub(crate) fn icmpv6(
    (destination, source): (Mac, Mac),
    from: Ipv6Addr,
    to: Ipv6Addr,
    message: &[u8],
) -> Vec<u8> {
    let length = message.len() as u16;
    let mut bytes = ethernet(destination, source, ETHERTYPE_IPV6);
    bytes.extend([0x60, 0, 0, 0]);
    bytes.extend(length.to_be_bytes());
    bytes.extend([ICMPV6, HOP_LIMIT]);
    bytes.extend(from.octets());
    bytes.extend(to.octets());
    let content = bytes.len();
    bytes.extend(message);
    // The checksum is over the addresses, the length and the protocol too (RFC 8200, section 8.1).
    let words = bytes[content - 32..].chunks(2).map(|word| {
        let [high, low] = [word[0], word.get(1).copied().unwrap_or(0)];
        u32::from(u16::from_be_bytes([high, low]))
    });
    let mut sum = words.sum::<u32>() + u32::from(length) + u32::from(ICMPV6);
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    bytes[content + 2..content + 4].copy_from_slice(&(!(sum as u16)).to_be_bytes());
    bytes
}

/// A frame with nothing in it, by which the bridge learns that `source` is at the port where it comes from.
pub(crate) fn lesson(destination: Mac, source: Mac) -> Vec<u8> {
    let mut bytes = ethernet(destination, source, ETHERTYPE_LOCAL);
    bytes.resize(HEADER + 60, 0);
    bytes
}

fn ethernet(destination: Mac, source: Mac, kind: u16) -> Vec<u8> {
    let mut bytes = vec![0; HEADER];
    bytes.extend(destination);
    bytes.extend(source);
    bytes.extend(kind.to_be_bytes());
    bytes
}

/// Writes other hardware addresses into a frame that was parsed.
pub(crate) fn readdress(bytes: &mut [u8], destination: Mac, source: Mac) {
    if let Some(addresses) = bytes.get_mut(HEADER..HEADER + 12) {
        addresses[..6].copy_from_slice(&destination);
        addresses[6..].copy_from_slice(&source);
    }
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn address_at(bytes: &[u8], at: usize) -> Option<IpAddr> {
    Some(IpAddr::from(*bytes.get(at..)?.first_chunk::<4>()?))
}

fn address6_at(bytes: &[u8], at: usize) -> Option<IpAddr> {
    Some(IpAddr::from(*bytes.get(at..)?.first_chunk::<16>()?))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const ONE: Mac = [2, 0, 0, 0, 0, 1];
    const TWO: Mac = [2, 0, 0, 0, 0, 2];

    /// A TCP packet in a frame.
    pub(crate) fn tcp(
        (destination, source): (Mac, Mac),
        from: (IpAddr, u16),
        to: (IpAddr, u16),
    ) -> Vec<u8> {
        let mut bytes = match (from.0, to.0) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                let mut bytes = ethernet(destination, source, ETHERTYPE_IPV4);
                bytes.extend([0x45, 0, 0, 40, 0, 0, 0, 0, 64, TCP, 0, 0]);
                bytes.extend([from.octets(), to.octets()].concat());
                bytes
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                let mut bytes = ethernet(destination, source, ETHERTYPE_IPV6);
                bytes.extend([0x60, 0, 0, 0, 0, 20, TCP, 64]);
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
        let kind = if asks { SOLICITATION } else { ADVERTISEMENT };
        let message = [&[kind, 0, 0, 0, 0, 0, 0, 0][..], &target.octets()].concat();
        icmpv6(addresses, from, to, &message)
    }

    pub(crate) fn ask(source: Mac, sender: IpAddr, target: IpAddr) -> Vec<u8> {
        let (IpAddr::V4(sender), IpAddr::V4(target)) = (sender, target) else {
            panic!("IPv6 asks otherwise");
        };
        let mut bytes = ethernet([0xff; 6], source, ETHERTYPE_ARP);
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
        for (kind, expected) in [
            (ROUTER_SOLICITATION, Some(Content::RouterQuestion)),
            (ROUTER_ADVERTISEMENT, None),
            (
                SOLICITATION,
                Some(Content::Question {
                    sender: FROM6.into(),
                    target,
                }),
            ),
            (REDIRECT, None),
        ] {
            for frame in [message(kind), behind(&behind(&message(kind), 60), 0)] {
                assert_eq!(content(&frame), expected, "{kind}");
            }
        }
        let claimed = |frame: &[u8]| match content(frame) {
            Some(Content::Packet(packet)) => packet.claimed,
            _ => None,
        };
        assert_eq!(claimed(&behind(&message(ADVERTISEMENT), 60)), Some(target));
        assert_eq!(claimed(&message(128)), None);
        let endless = (0..=MAX_EXTENSIONS).fold(message(ADVERTISEMENT), |m, _| behind(&m, 60));
        assert_eq!(content(&endless), None);
    }

    #[test]
    fn later_parts_of_a_packet_have_no_ports() {
        let mut part = tcp((ONE, TWO), (FROM, 1), (TO, 2));
        part[HEADER + ETHERNET + 7] = 1;
        let part6 = behind(&tcp((ONE, TWO), (FROM6.into(), 1), (TO6.into(), 2)), PART);
        for part in [part, part6] {
            let Some(Content::Packet(packet)) = content(&part) else {
                panic!("no packet");
            };
            assert_eq!(packet.ports, None);
        }
    }

    #[test]
    fn an_answer_is_for_who_asked() {
        let target = IpAddr::from([10, 86, 0, 6]);
        let question = Frame::parse(&ask(ONE, FROM, target)).unwrap();
        let sender = FROM;
        assert_eq!(question.content, Content::Question { sender, target });
        let told = answer(&question, sender, target, TWO).unwrap();
        assert_eq!(told[HEADER..HEADER + 12], [ONE, TWO].concat());
        assert_eq!(told.len(), HEADER + ETHERNET + 28);

        let told = answer(&question, FROM6.into(), TO6.into(), TWO).unwrap();
        assert_eq!(told[HEADER..HEADER + 12], [ONE, TWO].concat());
        let Some(Content::Packet(packet)) = content(&told) else {
            panic!("no packet");
        };
        assert_eq!(packet.destination, IpAddr::from(FROM6));
        assert_eq!(packet.claimed, Some(TO6.into()));
        // With the checksum in it, the sum is that of nothing.
        let summed = told[HEADER + ETHERNET + 8..].chunks(2);
        let words = summed.map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
        let sum = words.sum::<u32>() + 32 + u32::from(ICMPV6);
        assert_eq!((sum & 0xffff) + (sum >> 16), 0xffff);
        assert_eq!(answer(&question, FROM, TO6.into(), TWO), None);
    }
}
