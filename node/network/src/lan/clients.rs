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
/// A client tries again within this range of times. Anything else may be a stray packet.
const RETRY_MS: std::ops::Range<u64> = 500..30_000;

// `linux/rtnetlink.h`
const RTM_GETROUTE: u16 = 26;
const RTA_DST: u16 = 1;
const RTA_SRC: u16 = 2;
const RTA_IIF: u16 = 3;
const RTA_OIF: u16 = 4;
const RTN_UNICAST: u8 = 1;
const ROUTE_HEADER_BYTES: usize = 12;

/// A client that gets no replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreachableClient {
    /// Its address.
    pub address: Ipv4Addr,
    /// The host's interface on the LAN, through which it needs a route.
    pub uplink: String,
}

/// A recent client of a served address that has no route through its LAN. It forgets those that have one.
///
/// # Errors
/// The address is not served, or this process lacks `CAP_SYS_ADMIN`.
pub fn unreachable_client(lan: &LanAddress) -> io::Result<Option<UnreachableClient>> {
    let program = Link::open(&name(lan.address))?.loaded(Stage::FROM_LAN)?;
    let clients = Clients::of_program(program.ok_or(io::ErrorKind::NotFound)?)?;
    let bridge = Link::open(crate::BRIDGE)?;
    let interface_to = |destination| forwarding_interface(bridge.index(), lan.guest, destination);
    let uplink = interface_to(lan.address)?.ok_or(io::ErrorKind::NotFound)?;
    let lacks_route = |client: Ipv4Addr| match interface_to(client) {
        Ok(used) => used.is_some_and(|used| used != uplink),
        // The last two are for `prohibit` and `blackhole`.
        Err(error) => matches!(
            Errno::from_io_error(&error),
            Some(Errno::NETUNREACH | Errno::HOSTUNREACH | Errno::ACCESS | Errno::INVAL)
        ),
    };
    let mut unreachable = Vec::new();
    for (key, times) in clients.entries(CAPACITY)? {
        let (client, times) = (Ipv4Addr::from(key), times.as_chunks().0);
        let [first, last] = [times[0], times[1]].map(u64::from_ne_bytes);
        let has_retried = last.saturating_sub(first) >= RETRY_MS.start;
        let end = last
            + if has_retried {
                RETENTION_MS
            } else {
                RETRY_MS.end
            };
        if now_ms() > end || !is_routable(client) || !lacks_route(client) {
            clients.remove(&key)?;
        } else if has_retried {
            unreachable.push(client);
        }
    }
    let Some(address) = unreachable.into_iter().min() else {
        return Ok(None);
    };
    let uplink = bridge.name_of(uplink)?;
    Ok(Some(UnreachableClient { address, uplink }))
}

fn is_routable(client: Ipv4Addr) -> bool {
    !client.is_link_local() && !matches!(client.octets()[0], 0 | 127 | 224..)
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
