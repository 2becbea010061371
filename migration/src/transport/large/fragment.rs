//! Splits a packet into fragments and reassembles it. No I/O.
//!
//! | offset | bytes | field (little-endian) |
//! |---|---|---|
//! | 0 | 1 | `0xc0` plus the index of the fragment |
//! | 1 | 4 | `b"GWF1"`, where a QUIC long header has its version |
//! | 5 | 4 | the number of the packet |
//! | 9 | 2 | the offset of the fragment in the packet |
//! | 11 | 2 | the length of the packet |

use std::collections::VecDeque;
use std::net::SocketAddr;

const HEADER_BYTES: usize = 13;
const LONG_HEADER: u8 = 0xc0;
const MAGIC: [u8; 4] = *b"GWF1";
/// The most incomplete packets of a socket. Another one replaces the oldest of its sender, or else of all.
const MAX_INCOMPLETE: usize = 8;

/// Replaces `out` by the fragments of `packet`. All but the last have `datagram_bytes`, which is at least 1,200.
pub(super) fn split(packet: &[u8], number: u32, datagram_bytes: usize, out: &mut Vec<u8>) {
    out.clear();
    let step = datagram_bytes - HEADER_BYTES;
    for (index, payload) in packet.chunks(step).enumerate() {
        out.push(LONG_HEADER | index as u8);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&number.to_le_bytes());
        out.extend_from_slice(&((index * step) as u16).to_le_bytes());
        out.extend_from_slice(&(packet.len() as u16).to_le_bytes());
        out.extend_from_slice(payload);
    }
}

/// A fragment that lies within its packet.
pub(super) struct Fragment<'a> {
    index: u8,
    number: u32,
    offset: usize,
    length: usize,
    payload: &'a [u8],
}

impl<'a> Fragment<'a> {
    pub(super) fn parse(datagram: &'a [u8]) -> Option<Self> {
        let (header, payload) = datagram.split_first_chunk::<HEADER_BYTES>()?;
        let fragment = Self {
            index: header[0].checked_sub(LONG_HEADER)?,
            number: u32::from_le_bytes([header[5], header[6], header[7], header[8]]),
            offset: u16::from_le_bytes([header[9], header[10]]).into(),
            length: u16::from_le_bytes([header[11], header[12]]).into(),
            payload,
        };
        (header[1..5] == MAGIC && fragment.offset + payload.len() <= fragment.length)
            .then_some(fragment)
    }
}

/// If `batch` holds exactly one packet's fragments in order, `stride` bytes apart, moves the packet to its start and returns
/// its length. That is the usual case, and needs no second buffer.
pub(super) fn join_in_place(batch: &mut [u8], stride: usize) -> Option<usize> {
    let Fragment { number, length, .. } = Fragment::parse(batch.get(..stride)?)?;
    let end = batch.chunks(stride).try_fold(0, |end, datagram| {
        let next = Fragment::parse(datagram)?;
        (next.number == number && next.offset == end).then_some(end + next.payload.len())
    })?;
    if end != length {
        return None;
    }
    for (index, start) in (0..batch.len()).step_by(stride).enumerate() {
        let payload = start + HEADER_BYTES..batch.len().min(start + stride);
        batch.copy_within(payload, index * (stride - HEADER_BYTES));
    }
    Some(length)
}

/// Packets whose fragments arrive separately, in any order.
#[derive(Debug, Default)]
pub(super) struct Reassembly(VecDeque<Incomplete>);

#[derive(Debug)]
struct Incomplete {
    /// The sender, and the packet's number and length.
    key: (SocketAddr, u32, usize),
    /// One bit for each fragment that has arrived.
    seen: u64,
    received: usize,
    bytes: Vec<u8>,
}

impl Reassembly {
    /// Returns the packet that `fragment` completes.
    pub(super) fn add(&mut self, from: SocketAddr, fragment: &Fragment<'_>) -> Option<Vec<u8>> {
        let key = (from, fragment.number, fragment.length);
        let at = self
            .0
            .iter()
            .position(|packet| packet.key == key)
            .unwrap_or_else(|| {
                if self.0.len() == MAX_INCOMPLETE {
                    let own = self.0.iter().rposition(|packet| packet.key.0 == from);
                    self.0.remove(own.unwrap_or(MAX_INCOMPLETE - 1));
                }
                let bytes = Vec::with_capacity(fragment.length);
                self.0.push_front(Incomplete {
                    key,
                    seen: 0,
                    received: 0,
                    bytes,
                });
                0
            });
        let (packet, bit) = (&mut self.0[at], 1 << fragment.index);
        if packet.seen & bit != 0 {
            return None;
        }
        packet.seen |= bit;
        packet.received += fragment.payload.len();
        let end = fragment.offset + fragment.payload.len();
        packet.bytes.resize(packet.bytes.len().max(end), 0);
        packet.bytes[fragment.offset..end].copy_from_slice(fragment.payload);
        if packet.received < fragment.length {
            return None;
        }
        self.0.remove(at).map(|packet| packet.bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::PACKET_BYTES;
    use super::*;

    fn sender(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    fn fragments(length: usize, number: u32, stride: usize) -> (Vec<u8>, Vec<u8>) {
        let packet: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
        let mut batch = Vec::new();
        split(&packet, number, stride, &mut batch);
        (packet, batch)
    }

    #[test]
    fn the_largest_packet_fits_one_batch_of_the_smallest_datagrams() {
        let (_, batch) = fragments(PACKET_BYTES.into(), 0x0403_0201, 1200);
        assert!(batch.len() <= 65_400 && batch.len().div_ceil(1200) <= 64);
        assert_eq!(
            batch[1200..1213],
            *b"\xc1GWF1\x01\x02\x03\x04\xa3\x04\x30\xf2"
        );
    }

    #[test]
    fn fragments_of_different_senders_or_packets_are_not_joined() {
        let mut reassembly = Reassembly::default();
        let ((_, one), (_, two)) = (fragments(2000, 1, 1200), fragments(2000, 2, 1200));
        for (port, datagram) in [(1, &one[..1200]), (2, &one[1200..]), (1, &two[1200..])] {
            assert_eq!(
                reassembly.add(sender(port), &Fragment::parse(datagram).unwrap()),
                None
            );
        }
        assert_eq!(
            join_in_place(&mut [&one[..1200], &two[1200..]].concat(), 1200),
            None
        );
    }

    proptest! {
        #[test]
        fn a_packet_is_reassembled_despite_reordering_and_duplicates(
            length in 9000..=usize::from(PACKET_BYTES),
            stride in 1200..9000usize,
            order in Just((0..64).collect::<Vec<usize>>()).prop_shuffle(),
        ) {
            let (packet, mut batch) = fragments(length, 7, stride);
            let mut reassembly = Reassembly::default();
            let whole: Vec<_> = order
                .into_iter()
                .filter_map(|index| batch.chunks(stride).nth(index))
                .flat_map(|datagram| [datagram; 2])
                .filter_map(|datagram| reassembly.add(sender(1), &Fragment::parse(datagram)?))
                .collect();
            prop_assert!(whole == [&packet[..]]);
            prop_assert_eq!(join_in_place(&mut batch[..stride], stride), None);
            prop_assert_eq!(join_in_place(&mut batch, stride), Some(length));
            prop_assert!(batch[..length] == packet);
        }

        #[test]
        fn arbitrary_fragments_take_bounded_memory(
            claims in prop::collection::vec((0..64u8, 0..12u8, 0..40u8, 30..34u8, 0..40usize), 0..200),
        ) {
            let mut reassembly = Reassembly::default();
            for (index, number, offset, length, bytes) in claims {
                let mut datagram = [&[LONG_HEADER | index][..], &MAGIC, &[number, 0, 0, 0, offset, 0, length, 0], &vec![1; bytes]].concat();
                let packet = Fragment::parse(&datagram).and_then(|fragment| reassembly.add(sender(1), &fragment));
                prop_assert!(packet.is_none_or(|packet| packet.len() <= length.into()));
                prop_assert!(reassembly.0.len() <= MAX_INCOMPLETE);
                prop_assert!(join_in_place(&mut datagram, bytes + usize::from(index)).is_none_or(|joined| joined == bytes));
            }
        }
    }
}
