//! The encrypted content of a datagram: a prefix of 8 bytes, then a part of a frame or padding.

use super::cipher::{HEADER_BYTES, Sealer, TAG_BYTES};

const PREFIX_BYTES: usize = 8;
/// What a datagram has besides its payload.
pub(super) const OVERHEAD: usize = HEADER_BYTES + PREFIX_BYTES + TAG_BYTES;

#[derive(Clone, Copy, Debug)]
pub(super) enum Message {
    Fragment(Fragment),
    /// Padded to the size with this index in [`SIZES`](super::path::SIZES).
    Probe(u8),
    /// That probe has arrived.
    Reply(u8),
}

/// The place of a payload in its frame. The fragments of a frame have consecutive sequence numbers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fragment {
    pub(super) index: u8,
    /// The length of every fragment except the last.
    pub(super) stride: u16,
    pub(super) frame_bytes: u32,
}

impl Message {
    pub(super) fn parse(content: &mut [u8]) -> Option<(Self, &mut [u8])> {
        let (prefix, payload) = content.split_first_chunk_mut::<PREFIX_BYTES>()?;
        let message = match *prefix {
            [0, index, a, b, frame_bytes @ ..] => Self::Fragment(Fragment {
                index,
                stride: u16::from_be_bytes([a, b]),
                frame_bytes: u32::from_be_bytes(frame_bytes),
            }),
            [1, size, ..] => Self::Probe(size),
            [2, size, ..] => Self::Reply(size),
            _ => return None,
        };
        Some((message, payload))
    }

    /// Writes a datagram to the start of `buffer`, and returns its length.
    pub(super) fn seal(self, payload: &[u8], sealer: &mut Sealer, buffer: &mut [u8]) -> usize {
        let prefix = match self {
            Self::Fragment(fragment) => {
                let ([a, b], [c, d, e, f]) = (
                    fragment.stride.to_be_bytes(),
                    fragment.frame_bytes.to_be_bytes(),
                );
                [0, fragment.index, a, b, c, d, e, f]
            }
            Self::Probe(size) => [1, size, 0, 0, 0, 0, 0, 0],
            Self::Reply(size) => [2, size, 0, 0, 0, 0, 0, 0],
        };
        let (start, length) = (HEADER_BYTES + PREFIX_BYTES, OVERHEAD + payload.len());
        buffer[HEADER_BYTES..start].copy_from_slice(&prefix);
        buffer[start..length - TAG_BYTES].copy_from_slice(payload);
        sealer.seal(&mut buffer[..length]);
        length
    }
}
