//! Finds the clients of a LAN address whose replies the host routes elsewhere (NAT-09). The routes alone cannot tell: a LAN
//! without the default route is fine until a client behind its router appears.

use std::io;
use std::net::Ipv4Addr;

use rustix::io::Errno;

use super::programs::Clients;
use super::{LanAddress, name};
use crate::assembler::now_ms;
use crate::tap_filter::netlink::{Link, Stage, attribute};
use crate::tunnel::netlink::{request, value};

/// How many are sampled between two checks.
pub(super) const CAPACITY: u32 = 256;
/// How long a client is reported after it has given up.
const RETENTION_MS: u64 = 600_000;

// `linux/rtnetlink.h`
const RTM_GETROUTE: u16 = 26;
const RTA_DST: u16 = 1;
const RTA_SRC: u16 = 2;
const RTA_IIF: u16 = 3;
const RTA_OIF: u16 = 4;
const RTN_UNICAST: u8 = 1;
const ROUTE_HEADER_BYTES: usize = 12;

/// A recent client of a served address that gets no replies. It forgets the others.
///
/// # Errors
/// The address is not served, or this process lacks `CAP_SYS_ADMIN`.
pub fn unreachable_client(lan: &LanAddress) -> io::Result<Option<Ipv4Addr>> {
    let program = Link::open(&name(lan.address))?.loaded(Stage::FROM_LAN)?;
    let clients = Clients::of_program(program.ok_or(io::ErrorKind::NotFound)?)?;
    let bridge = Link::open(crate::BRIDGE)?.index();
    let interface_to = |destination| forwarding_interface(bridge, lan.guest, destination);
    let uplink = interface_to(lan.address)?;
    let mut unreachable = Vec::new();
    for (client, first_seen) in clients.entries(CAPACITY)? {
        let is_unreachable = match interface_to(client.into()) {
            Ok(used) => used.is_some() && used != uplink,
            Err(error) => matches!(
                Errno::from_io_error(&error),
                Some(Errno::NETUNREACH | Errno::HOSTUNREACH)
            ),
        };
        if !is_unreachable || now_ms() > u64::from_ne_bytes(first_seen) + RETENTION_MS {
            clients.remove(&client)?;
        }
        unreachable.extend(is_unreachable.then_some(Ipv4Addr::from(client)));
    }
    Ok(unreachable.into_iter().min())
}

/// Where the host forwards a VM's packet, with its routing rules. `None` if the destination is no other machine.
fn forwarding_interface(bridge: u32, vm: Ipv4Addr, to: Ipv4Addr) -> io::Result<Option<u32>> {
    let mut header = [0; ROUTE_HEADER_BYTES];
    // The family, and the lengths of both prefixes.
    header[..3].copy_from_slice(&[2, 32, 32]);
    let query = [
        header.into(),
        attribute(RTA_DST, &to.octets()),
        attribute(RTA_SRC, &vm.octets()),
        attribute(RTA_IIF, &bridge.to_ne_bytes()),
    ];
    let routes = request(None, RTM_GETROUTE, 0, &query.concat())?;
    Ok(routes.first().and_then(|route| {
        let ([.., kind, _, _, _, _], attributes) =
            route.split_first_chunk::<ROUTE_HEADER_BYTES>()?;
        (*kind == RTN_UNICAST).then_some(u32::from_ne_bytes(value(attributes, RTA_OIF)?))
    }))
}
