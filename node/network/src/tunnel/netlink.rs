//! Netlink requests whose responses have data (netlink(7)).

use std::io;

use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};

const HEADER_BYTES: usize = 16;
const REQUEST_WITH_ACK: u16 = 0x1 | 0x4;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
pub(crate) const DUMP: u16 = 0x300;
pub(crate) const NESTED: u16 = 0x8000;

/// Returns the payloads of the response's messages.
pub(crate) fn request(
    protocol: Option<Protocol>,
    kind: u16,
    flags: u16,
    payload: &[u8],
) -> io::Result<Vec<Vec<u8>>> {
    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        protocol,
    )?;
    let length = (HEADER_BYTES + payload.len()) as u32;
    let message = [
        &length.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &(flags | REQUEST_WITH_ACK).to_ne_bytes(),
        &[0; 8],
        payload,
    ];
    send(&socket, &message.concat(), SendFlags::empty())?;
    let (mut payloads, mut buffer) = (Vec::new(), vec![0; 32 << 10]);
    loop {
        // The kernel has queued the next part when the previous call returns.
        let (received, _) = recv(&socket, &mut buffer[..], RecvFlags::DONTWAIT)?;
        let mut rest = &buffer[..received];
        while let Some(&[a, b, c, d, low, high]) = rest.first_chunk() {
            let length = u32::from_ne_bytes([a, b, c, d]) as usize;
            let payload = rest
                .get(HEADER_BYTES..length)
                .ok_or(io::ErrorKind::InvalidData)?;
            if matches!(u16::from_ne_bytes([low, high]), NLMSG_ERROR | NLMSG_DONE) {
                return match payload
                    .first_chunk()
                    .map_or(0, |code| i32::from_ne_bytes(*code))
                {
                    0 => Ok(payloads),
                    code => Err(io::Error::from_raw_os_error(-code)),
                };
            }
            payloads.push(payload.to_vec());
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// The values of the attributes of this kind.
pub(crate) fn values(mut bytes: &[u8], kind: u16) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        loop {
            let [a, b, c, d] = *bytes.first_chunk()?;
            let length = usize::from(u16::from_ne_bytes([a, b]));
            let value = bytes.get(4..length)?;
            bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
            if u16::from_ne_bytes([c, d]) & !NESTED == kind {
                return Some(value);
            }
        }
    })
}

/// The value of an attribute of fixed size.
pub(crate) fn value<const N: usize>(bytes: &[u8], kind: u16) -> Option<[u8; N]> {
    values(bytes, kind).next()?.try_into().ok()
}
