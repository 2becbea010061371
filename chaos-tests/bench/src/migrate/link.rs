//! Two hosts on one machine: network namespaces, joined by a pair of virtual interfaces.
//!
//! Each namespace belongs to a sleeping process and goes with it, whatever becomes of
//! the benchmark. A token bucket (tbf) at either end makes the link as fast as asked;
//! its count of sent bytes is that of the wire: every packet with its headers, however
//! large the pieces were that the sender handed over. A lossy link is a [`Relay`] instead.

use std::net::Ipv4Addr;
use std::time::Duration;

use super::super::{BenchError, failed};
use super::relay::{Path, Relay};
use crate::hosts::Host;

const INTERFACE: &str = "bench0";
/// The buffer of the link: 10 ms, as a switch with a shallow one.
const SHAPE: &str = "burst 64kb latency 10ms";
/// 1 Gb/s, bytes a second.
const GIGABIT: f64 = 125e6;
/// A path between two sites, with the customary buffer of one round trip.
const LOSSY: Path = Path {
    bytes_per_second: GIGABIT,
    round_trip: Duration::from_millis(20),
    buffer: Duration::from_millis(20),
    loss: 0.001,
};

/// How fast the link is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Speed {
    /// 1 Gb/s, packets of 1,500 bytes.
    Gigabit,
    /// As fast as the machine, packets of 9,000 bytes.
    Unshaped,
    /// The same with packets of 1,500 bytes.
    UnshapedOrdinary,
    /// [`LOSSY`], packets of 1,500 bytes.
    Lossy,
}

impl Speed {
    /// Bytes a second, when a token bucket limits it.
    pub(super) fn bytes_per_second(self) -> Option<f64> {
        (self == Self::Gigabit).then_some(GIGABIT)
    }

    pub(super) fn mtu(self) -> &'static str {
        match self {
            Self::Gigabit | Self::UnshapedOrdinary | Self::Lossy => "1500",
            Self::Unshaped => "9000",
        }
    }
}

/// One end of the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// Where guests start.
    Source,
    /// Where they move to.
    Target,
}

impl End {
    pub(super) fn other(self) -> Self {
        match self {
            Self::Source => Self::Target,
            Self::Target => Self::Source,
        }
    }

    /// Its address.
    pub(super) fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, 0, 1 + self as u8)
    }
}

/// Both hosts. They are gone when it is dropped.
#[derive(Debug)]
pub(super) struct Link {
    hosts: [Host; 2],
    relay: Option<Relay>,
    pub(super) speed: Speed,
}

impl Link {
    /// Makes both; needs the right to.
    pub(super) fn new(speed: Speed) -> Result<Self, BenchError> {
        let mut link = Self {
            hosts: [Host::new()?, Host::new()?],
            relay: None,
            speed,
        };
        if speed == Speed::Lossy {
            let tun = |end| {
                let opened = link.host(end).within(|| godwit_lab::open_tun(INTERFACE))?;
                opened.map_err(failed("create a TUN device"))
            };
            let devices = [tun(End::Source)?, tun(End::Target)?];
            link.relay = Some(Relay::start(devices, LOSSY));
        } else {
            link.hosts[0].wire(INTERFACE, &link.hosts[1], INTERFACE)?;
        }
        for end in [End::Source, End::Target] {
            link.set_up(end)?;
        }
        Ok(link)
    }

    fn set_up(&self, end: End) -> Result<(), BenchError> {
        let (host, address, mtu) = (self.host(end), end.address(), self.speed.mtu());
        host.ip(&[
            &format!("address add {address}/30 dev {INTERFACE}"),
            &format!("link set {INTERFACE} mtu {mtu} up"),
        ])?;
        if self.relay.is_some() {
            // Only the relay may drop packets.
            host.ip(&[&format!("link set {INTERFACE} txqueuelen 10000")])?;
        }
        if let Some(rate) = self.speed.bytes_per_second() {
            let bits = rate * 8.0;
            host.shape(INTERFACE, &format!("rate {bits:.0}bit {SHAPE}"))?;
        }
        Ok(())
    }

    pub(super) fn host(&self, end: End) -> &Host {
        &self.hosts[end as usize]
    }

    /// Bytes that one end has put on the wire of a shaped link, with all headers.
    pub(super) fn wire_bytes(&self, end: End) -> Result<u64, BenchError> {
        self.host(end).shaped_bytes(INTERFACE)
    }
}
