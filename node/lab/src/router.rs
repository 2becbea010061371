//! Forwards IP packets between the TUN devices of the nodes' network namespaces. All traffic passes here, migrations
//! included.

use std::fs::File;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;

use crate::links::{Queue, raise_priority};

/// Packets read from one device before the others get their turn.
const BATCH: usize = 64;

/// The address of a node. It exists only inside the lab's namespaces.
pub(crate) fn address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, node as u8 + 1)
}

/// Forwards until the lab is gone.
pub(crate) fn run(devices: &[File], mut queue: Queue) {
    raise_priority();
    let mut buffer = vec![0; 1 << 16];
    while let Some(readable) = queue.wait(devices.iter().map(AsFd::as_fd)) {
        for from in readable {
            for _ in 0..BATCH {
                let Ok(length) = (&devices[from]).read(&mut buffer) else {
                    break;
                };
                let packet = &buffer[..length];
                // RFC 791: the version is in the first four bits, the destination at byte 16.
                let is_for = |node: &usize| {
                    packet.get(16..20) == Some(&address(*node).octets()) && packet[0] >> 4 == 4
                };
                if let Some(to) = (0..devices.len()).find(is_for) {
                    queue.push(from, to, packet);
                }
            }
        }
        while let Some(packet) = queue.pop() {
            // A packet that cannot be delivered is lost, as on any network.
            let _ = (&devices[packet.to]).write(&packet.bytes);
        }
    }
}
