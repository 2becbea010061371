//! Joins fragments into frames, and never waits for a lost one.
//!
//! A TCP frame of 64 KiB has 47 fragments, so 1% of loss would destroy more than a third of these frames. What has arrived
//! of such a frame is therefore delivered as shorter TCP segments.

use std::ops::Range;

use etherparse::checksum::Sum16BitWords;

use super::cipher::Header;
use super::message::Fragment;
use crate::mesh::{HEADER, MAX_FRAME_BYTES};

/// The offset of the IP header in a frame.
const IP: usize = HEADER + 14;
/// Values of the virtio-net header (virtio 1.2, section 5.1.6).
const NEEDS_CSUM: u8 = 1;
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;
const GSO_ECN: u8 = 0x80;
/// TCP flags (RFC 9293, section 3.1).
const FIN_PSH: u8 = 0x09;
const SYN_RST_URG: u8 = 0x26;
const CWR: u8 = 0x80;

/// The incomplete frames from one node: the current one, and the previous one for fragments that arrive late.
#[derive(Default)]
pub(super) struct Reassembly([Option<Partial>; 2]);

struct Partial {
    /// The epoch and sequence number of the first fragment.
    id: (u64, u32),
    stride: usize,
    bytes: Vec<u8>,
    /// A bit for each fragment.
    received: u64,
    delivered: u64,
}

impl Reassembly {
    pub(super) fn add(
        &mut self,
        header: Header,
        fragment: Fragment,
        payload: &mut [u8],
        deliver: &mut dyn FnMut(&mut [u8]),
    ) {
        let (index, stride) = (usize::from(fragment.index), usize::from(fragment.stride));
        let (start, length) = (index * stride, fragment.frame_bytes as usize);
        if length > MAX_FRAME_BYTES.min(63 * stride)
            || start >= length
            || payload.len() != stride.min(length - start)
        {
            return;
        }
        let id = (
            header.epoch,
            header.sequence.wrapping_sub(fragment.index.into()),
        );
        let is_same = |frame: &Partial| {
            frame.id == id && frame.stride == stride && frame.bytes.len() == length
        };
        let known = self
            .0
            .iter()
            .position(|frame| frame.as_ref().is_some_and(is_same));
        if known.is_none()
            && let Some(mut overtaken) = self.0[0].take()
        {
            overtaken.salvage(deliver);
            self.0[1] = Some(overtaken);
        }
        if payload.len() == length {
            return deliver(payload);
        }
        let slot = known.unwrap_or(0);
        let frame = self.0[slot].get_or_insert_with(|| Partial {
            id,
            stride,
            bytes: vec![0; length],
            received: 0,
            delivered: 0,
        });
        frame.bytes[start..start + payload.len()].copy_from_slice(payload);
        frame.received |= 1 << index;
        let count = length.div_ceil(stride);
        let is_complete = frame.received == (1 << count) - 1;
        if is_complete && frame.delivered == 0 {
            deliver(&mut frame.bytes);
        } else if slot > 0 || frame.received >> (count - 1) != 0 {
            frame.salvage(deliver);
        }
        if is_complete {
            self.0[slot] = None;
        }
    }
}

impl Partial {
    /// Delivers each run of new fragments, if this is a TCP frame whose headers have arrived.
    fn salvage(&mut self, deliver: &mut dyn FnMut(&mut [u8])) {
        // Missing fragments are zeros, which are no headers.
        let Some(tcp) = TcpHeaders::parse(&self.bytes[..self.stride]) else {
            return;
        };
        while self.received != self.delivered {
            let new = self.received & !self.delivered;
            let first = new.trailing_zeros() as usize;
            let count = (new >> first).trailing_ones() as usize;
            self.delivered |= ((1 << count) - 1) << first;
            let end = self.bytes.len().min((first + count) * self.stride);
            deliver(&mut tcp.segment(&self.bytes, tcp.end.max(first * self.stride)..end));
        }
    }
}

/// The position of the TCP header in a frame that is to be segmented.
struct TcpHeaders {
    is_ipv4: bool,
    start: usize,
    end: usize,
}

impl TcpHeaders {
    fn parse(first: &[u8]) -> Option<Self> {
        let [flags, gso_type, _, _, _, _, low, high] = *first.first_chunk()?;
        let (is_ipv4, ip_bytes) = match gso_type & !GSO_ECN {
            GSO_TCPV4 => (true, 20),
            GSO_TCPV6 => (false, 40),
            _ => return None,
        };
        let start = HEADER + usize::from(u16::from_le_bytes([low, high]));
        let end = start + 4 * usize::from(first.get(start + 12)? >> 4);
        let fits = start >= IP + ip_bytes && (start + 20..first.len()).contains(&end);
        (fits && flags & NEEDS_CSUM != 0 && first[start + 13] & SYN_RST_URG == 0).then_some(Self {
            is_ipv4,
            start,
            end,
        })
    }

    /// A frame with the headers of `frame`, and only this part of its payload.
    fn segment(&self, frame: &[u8], part: Range<usize>) -> Vec<u8> {
        let mut bytes = [&frame[..self.end], &frame[part.clone()]].concat();
        let (tcp, length) = (self.start, bytes.len());
        bytes[2..4].copy_from_slice(&((self.end - HEADER) as u16).to_le_bytes());
        if part.len() <= usize::from(u16::from_le_bytes([frame[4], frame[5]])) {
            bytes[1..6].fill(0);
        }
        let addresses = if self.is_ipv4 {
            bytes[IP + 2..IP + 4].copy_from_slice(&((length - IP) as u16).to_be_bytes());
            bytes[IP + 10..IP + 12].fill(0);
            let sum = Sum16BitWords::new()
                .add_slice(&bytes[IP..tcp])
                .ones_complement();
            bytes[IP + 10..IP + 12].copy_from_slice(&sum.to_ne_bytes());
            IP + 12..IP + 20
        } else {
            bytes[IP + 4..IP + 6].copy_from_slice(&((length - IP - 40) as u16).to_be_bytes());
            IP + 8..IP + 40
        };
        let sequence = u32::from_be_bytes([4, 5, 6, 7].map(|at| frame[tcp + at]));
        let sequence = sequence.wrapping_add((part.start - self.end) as u32);
        bytes[tcp + 4..tcp + 8].copy_from_slice(&sequence.to_be_bytes());
        if part.start > self.end {
            bytes[tcp + 13] &= !CWR;
        }
        if part.end < frame.len() {
            bytes[tcp + 13] &= !FIN_PSH;
        }
        // An incomplete checksum is the sum of the pseudo-header.
        let sum = Sum16BitWords::new()
            .add_slice(&frame[addresses])
            .add_2bytes([0, 6]);
        let sum = !sum
            .add_2bytes(((length - tcp) as u16).to_be_bytes())
            .ones_complement();
        bytes[tcp + 16..tcp + 18].copy_from_slice(&sum.to_ne_bytes());
        bytes
    }
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;

    use super::super::message::Message;
    use super::*;
    use crate::mutation;

    const STRIDE: usize = 200;

    /// These bytes of a TCP stream that ends at 900, with complete checksums.
    fn tcp(is_ipv4: bool, part: Range<usize>) -> Vec<u8> {
        let link = PacketBuilder::ethernet2([2; 6], [4; 6]);
        let (packet, kind, start) = match is_ipv4 {
            true => (link.ipv4([10, 86, 0, 5], [10, 86, 0, 6], 64), GSO_TCPV4, 34),
            false => (link.ipv6([5; 16], [6; 16], 64), GSO_TCPV6, 54),
        };
        let packet = packet
            .tcp(1, 2, (part.start as u32).wrapping_sub(300), 1000)
            .ack(1);
        let packet = if part.end == 900 {
            packet.fin()
        } else {
            packet
        };
        let mut bytes = vec![NEEDS_CSUM, kind, start + 20, 0, 100, 0, start, 0, 16, 0];
        let payload: Vec<u8> = part.map(|at| (at % 251) as u8).collect();
        packet.write_to_vec(&mut bytes, &payload).unwrap();
        bytes
    }

    fn header(sequence: u32) -> Header {
        Header {
            tunnel: 1,
            epoch: 1,
            sequence,
        }
    }

    /// What is delivered if the fragments with these sequence numbers arrive, of repetitions of `frame`.
    fn receive(frame: &[u8], sequences: &[usize]) -> Vec<Vec<u8>> {
        let (mut reassembly, mut delivered) = (Reassembly::default(), Vec::new());
        let parts: Vec<_> = frame.chunks(STRIDE).collect();
        for sequence in sequences.iter().filter(|_| !parts.is_empty()) {
            let index = sequence % parts.len();
            let fragment = Fragment {
                index: index as u8,
                stride: STRIDE as u16,
                frame_bytes: frame.len() as u32,
            };
            let mut deliver = |frame: &mut [u8]| delivered.push(frame.to_vec());
            reassembly.add(
                header(*sequence as u32),
                fragment,
                &mut parts[index].to_vec(),
                &mut deliver,
            );
        }
        delivered
    }

    #[test]
    fn a_lost_or_late_fragment_does_not_delay_other_frames() {
        let frame = vec![7; 3 * STRIDE - 1];
        for (sequences, count) in [
            (&[0, 2, 3, 4, 5][..], 1),
            (&[2, 0, 3, 1, 5, 4], 2),
            (&[0, 4, 8], 0),
        ] {
            assert_eq!(receive(&frame, sequences), vec![frame.clone(); count]);
        }
    }

    #[test]
    fn the_rest_of_a_tcp_frame_arrives_as_valid_segments() {
        for (is_ipv4, start) in [(true, IP + 20), (false, IP + 40)] {
            let frame = tcp(is_ipv4, 0..900);
            assert_eq!(receive(&frame, &[0, 1, 2, 3, 4]).concat(), frame);
            let offset = |index: usize| (index * STRIDE).saturating_sub(start + 20).min(900);
            for (sequences, runs) in [
                (&[0, 1, 3, 4][..], &[(0, 2), (3, 5)][..]),
                (&[0, 2, 5, 1], &[(0, 1), (2, 3), (1, 2)]),
                (&[1, 2, 3, 4], &[]),
            ] {
                let mut found = receive(&frame, sequences);
                for segment in &mut found {
                    // As a NIC completes the checksum.
                    let sum = Sum16BitWords::new()
                        .add_slice(&segment[start..])
                        .ones_complement();
                    segment[start + 16..start + 18].copy_from_slice(&sum.to_ne_bytes());
                }
                let expected = runs
                    .iter()
                    .map(|(from, to)| tcp(is_ipv4, offset(*from)..offset(*to)));
                assert_eq!(found, expected.collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn mutated_fragments_cause_no_panic() {
        mutation::run(&[tcp(true, 0..600), tcp(false, 0..600)], 5000, |frame| {
            !receive(frame, &[0, 3, 1]).is_empty()
        });
        let reassembly = std::cell::RefCell::new(Reassembly::default());
        let samples = [0, 1].map(|index| vec![0, index, 0, 2, 0, 0, 0, 4, 1, 1]);
        mutation::run(&samples, 5000, |content| {
            let mut content = content.to_vec();
            let Some((Message::Fragment(fragment), payload)) = Message::parse(&mut content) else {
                return false;
            };
            reassembly.borrow_mut().add(
                header(fragment.index.into()),
                fragment,
                payload,
                &mut |_| {},
            );
            true
        });
    }
}
