//! Connections that go by way of the node where they began.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use etherparse::IpNumber;

use super::frame::{Content, Frame, Packet};

/// A connection as its guest sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Flow {
    protocol: IpNumber,
    guest: (IpAddr, u16),
    other: (IpAddr, u16),
}

impl Flow {
    /// The connection of a packet that its guest sends.
    pub(crate) fn from(packet: Packet) -> Option<Self> {
        let (own, other) = packet.ports?;
        Some(Self {
            protocol: packet.protocol,
            guest: (packet.source, own),
            other: (packet.destination, other),
        })
    }

    /// The connection of a packet that its guest receives.
    pub(crate) fn to(packet: Packet) -> Option<Self> {
        let (other, own) = packet.ports?;
        Some(Self {
            protocol: packet.protocol,
            guest: (packet.destination, own),
            other: (packet.source, other),
        })
    }
}

/// A number for the connection of a frame, which is the same in both directions.
pub(crate) fn hash(frame: &[u8]) -> usize {
    let Some(Content::Packet(packet)) = Frame::parse(frame).map(|frame| frame.content) else {
        return 0;
    };
    let ports = packet
        .ports
        .filter(|_| matches!(packet.protocol, IpNumber::TCP | IpNumber::UDP));
    let (from, to) = ports.unwrap_or_default();
    let (from, to) = ((packet.source, from), (packet.destination, to));
    let mut hasher = DefaultHasher::new();
    (from.min(to), from.max(to)).hash(&mut hasher);
    hasher.finish() as usize
}
