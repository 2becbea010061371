//! Lists and deletes entries of the kernel's connection table (`linux/netfilter/nfnetlink_conntrack.h`).

use std::io;
use std::net::{IpAddr, SocketAddr};

use rustix::net::netlink::NETFILTER;

use crate::Protocol;
use crate::tap_filter::netlink::attribute;
use crate::tunnel::netlink::{DUMP, NESTED, request, value, values};

const GET: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const LABELS: u16 = 22;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
const PROTOCOL_NUMBER: u16 = 1;

/// A tracked TCP or UDP flow.
pub(crate) struct Entry {
    pub(crate) protocol: Protocol,
    /// Where its first packet was sent.
    pub(crate) destination: SocketAddr,
    /// The same after translation.
    pub(crate) responder: SocketAddr,
}

/// Deletes the entries for which `is_stale` holds. The next packet of such a flow is translated again.
pub(crate) fn delete(is_stale: &dyn Fn(&Entry) -> bool) -> io::Result<()> {
    for message in request(Some(NETFILTER), GET, DUMP, &[0; 4])? {
        // `struct nfgenmsg` has the family.
        let Some((header, attributes)) = message.split_first_chunk::<4>() else {
            continue;
        };
        if let Some((entry, original)) = parse(attributes)
            && is_stale(&entry)
        {
            let key = [&header[..], &attribute(TUPLE_ORIGINAL | NESTED, original)].concat();
            match request(Some(NETFILTER), DELETE, 0, &key) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }
    Ok(())
}

/// The two machines of each entry of any protocol, as they know themselves, and whether it has this label.
pub(crate) fn ends(label: usize) -> io::Result<Vec<([IpAddr; 2], bool)>> {
    let messages = request(Some(NETFILTER), GET, DUMP, &[0; 4])?;
    let each = messages.iter().filter_map(|message| {
        let attributes = message.get(4..)?;
        let source = |tuple| address(values(attributes, tuple).next()?, 0);
        let labels = value(attributes, LABELS).map_or(0, u128::from_le_bytes);
        Some((
            [source(TUPLE_ORIGINAL)?, source(TUPLE_REPLY)?],
            labels >> label & 1 == 1,
        ))
    });
    Ok(each.collect())
}

/// The entry, and the tuple that identifies it.
fn parse(attributes: &[u8]) -> Option<(Entry, &[u8])> {
    let original = values(attributes, TUPLE_ORIGINAL).next()?;
    let protocol = match value(values(original, TUPLE_PROTOCOL).next()?, PROTOCOL_NUMBER)? {
        [6] => Protocol::Tcp,
        [17] => Protocol::Udp,
        _ => return None,
    };
    let entry = Entry {
        protocol,
        destination: end(original, 1)?,
        responder: end(values(attributes, TUPLE_REPLY).next()?, 0)?,
    };
    Some((entry, original))
}

/// The source (0) or the destination (1) of a tuple.
fn end(tuple: &[u8], which: u16) -> Option<SocketAddr> {
    let port = value(values(tuple, TUPLE_PROTOCOL).next()?, 2 + which)?;
    Some(SocketAddr::new(
        address(tuple, which)?,
        u16::from_be_bytes(port),
    ))
}

fn address(tuple: &[u8], which: u16) -> Option<IpAddr> {
    let addresses = values(tuple, TUPLE_IP).next()?;
    let v4 = value::<4>(addresses, 1 + which).map(IpAddr::from);
    v4.or_else(|| value::<16>(addresses, 3 + which).map(IpAddr::from))
}
