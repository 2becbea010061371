//! Connections that go by way of the node where they began.

use std::net::IpAddr;

use etherparse::IpNumber;

use super::frame::Packet;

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
