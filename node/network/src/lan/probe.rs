//! The ARP requests that the host itself sends for LAN addresses.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::thread::sleep;
use std::time::Duration;

use godwit_system::packet_socket::{self, Instruction};

use super::programs::{ARP_REQUEST, SENDER_ADDRESS, SENDER_MAC};
use super::{LanAddress, mac, uplink};
use crate::Config;
use crate::host::{Host, Link};
use crate::nat::host_mac;

/// The wait after each round of probes.
const WAITS: [Duration; 2] = [Duration::from_millis(150), Duration::from_millis(250)];
/// Bounds the work on a LAN that floods.
const MAX_FRAMES: usize = 4096;

/// Accepts ARP.
const FILTER: &[Instruction] = &[
    (0x28, 0, 0, 12),     // load the EtherType
    (0x15, 0, 1, 0x0806), // ARP: accept, or else drop
    (0x06, 0, 0, 42),
    (0x06, 0, 0, 0),
];

/// Probes `addresses` (RFC 5227), and returns those that a machine other than a VM of this cluster has, with its MAC address.
/// One that is on no LAN of this host counts as free. Blocks for 0.4 s.
#[must_use]
pub fn other_users(config: &Config, addresses: &[Ipv4Addr]) -> BTreeMap<Ipv4Addr, [u8; 6]> {
    let host = Host::read().unwrap_or_default();
    let (mut sockets, mut probes) = (BTreeMap::new(), Vec::new());
    let mut found = BTreeMap::new();
    let mac_of = |link: &Link| {
        let bytes = link
            .mac
            .split(':')
            .filter_map(|byte| u8::from_str_radix(byte, 16).ok());
        <[u8; 6]>::try_from(Vec::from_iter(bytes)).ok()
    };
    for address in addresses {
        // A host does not answer its own probe.
        if let Some((link, ..)) = host
            .global_addresses(&config.bridge)
            .find(|(_, own, _)| own == address)
        {
            found.insert(*address, mac_of(link).unwrap_or_default());
        } else if let Ok((link, _)) = uplink(&host, &config.bridge, *address)
            && let Some(own) = mac_of(link)
        {
            sockets
                .entry(&link.name)
                .or_insert_with(|| packet_socket::open(&link.name, FILTER, 256 << 10));
            probes.push((
                &link.name,
                request([0xff; 6], own, Ipv4Addr::UNSPECIFIED, *address),
            ));
        }
    }
    for wait in WAITS.into_iter().filter(|_| !probes.is_empty()) {
        for (link, probe) in &probes {
            // A probe can be lost in any case.
            let _ = sockets[link]
                .as_ref()
                .map(|socket| rustix::io::write(socket, probe));
        }
        sleep(wait);
        for socket in sockets.values().flatten() {
            let mut frame = [0; 42];
            for _ in 0..MAX_FRAMES {
                if rustix::io::read(socket, &mut frame).is_err() {
                    break;
                }
                let sender: [u8; 6] =
                    std::array::from_fn(|index| frame[SENDER_MAC as usize + index]);
                let address = Ipv4Addr::from(std::array::from_fn::<_, 4, _>(|index| {
                    frame[SENDER_ADDRESS as usize + index]
                }));
                if addresses.contains(&address) && sender != mac(&config.owner, address) {
                    found.insert(address, sender);
                }
            }
        }
    }
    found
}

/// Sends each VM an ARP request. Its reply makes the host announce its address, which a VM that has just booted needs.
///
/// # Errors
/// The bridge is missing or down.
pub fn ask_to_announce(config: &Config, addresses: &[LanAddress]) -> io::Result<()> {
    let socket = packet_socket::open(&config.bridge, &[(0x06, 0, 0, 0)], 0)?;
    for one in addresses {
        let frame = request(
            one.mac,
            host_mac(config.range.gateway()),
            one.range.gateway(),
            one.guest,
        );
        rustix::io::write(&socket, &frame)?;
    }
    Ok(())
}

fn request(to: [u8; 6], from: [u8; 6], sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    [
        &to[..],
        &from,
        &ARP_REQUEST,
        &from,
        &sender.octets(),
        &[0; 6],
        &target.octets(),
    ]
    .concat()
}
