//! Frames, which separate the messages on a byte stream.
//!
//! A frame is a 24-byte header and a payload. All numbers are little-endian.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | magic, `GDWF` |
//! | 4 | 2 | version of the protocol that the payload is in; 0 in a hello |
//! | 6 | 2 | kind: [`FrameKind`] |
//! | 8 | 2 | flags: bit 0 optional; others zero, refused when set |
//! | 10 | 2 | zero |
//! | 12 | 4 | bytes of payload |
//! | 16 | 4 | CRC-32C of the payload |
//! | 20 | 4 | CRC-32C of bytes 0..20 |
//!
//! Each protocol sets its own limit for the payload ([`Limits`]). A longer payload is refused by
//! its header alone, before any of it is buffered. The header has its own checksum, so that a
//! damaged length is detected and the receiver does not wait for that many bytes. A frame of an
//! unknown kind is an error, unless it is marked optional: then it is skipped.
//!
//! Nothing here does I/O: the caller passes bytes to [`FrameDecoder`] and gets frames back.

mod decoder;

pub use decoder::FrameDecoder;

use crate::version::VersionRange;

/// Length of a frame header.
pub const HEADER_BYTES: usize = 24;

/// The version field of a [`FrameKind::Hello`], which is sent before a version is negotiated.
pub const UNSETTLED: u16 = 0;

const MAGIC: [u8; 4] = *b"GDWF";
/// Flag: a receiver that does not know the kind skips the frame.
const OPTIONAL: u16 = 1 << 0;

/// The kind of payload in a frame. Numbers are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum FrameKind {
    /// The versions that the sender speaks: [`VersionRange::to_bytes`]. The first frame in each
    /// direction.
    Hello = 1,
    /// [`crate::process::Request`].
    Request = 2,
    /// [`crate::process::Response`].
    Response = 3,
    /// [`crate::migrate::FromSource`].
    FromSource = 4,
    /// [`crate::migrate::FromTarget`].
    FromTarget = 5,
    /// Pages that the target of a migration requested, in batches as on bulk streams.
    Pages = 6,
    /// [`crate::peer::PeerRequest`].
    PeerRequest = 7,
    /// [`crate::peer::PeerResponse`].
    PeerResponse = 8,
}

impl FrameKind {
    /// The kind with this number; `None` if this build does not know it.
    #[must_use]
    pub const fn from_number(number: u16) -> Option<Self> {
        match number {
            1 => Some(Self::Hello),
            2 => Some(Self::Request),
            3 => Some(Self::Response),
            4 => Some(Self::FromSource),
            5 => Some(Self::FromTarget),
            6 => Some(Self::Pages),
            7 => Some(Self::PeerRequest),
            8 => Some(Self::PeerResponse),
            _ => None,
        }
    }

    /// The number written in a frame header.
    #[must_use]
    pub const fn number(self) -> u16 {
        self as u16
    }
}

/// The limits of a receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The versions that it speaks.
    pub versions: VersionRange,
    /// The longest payload, in bytes.
    pub max_payload_bytes: u32,
}

/// A received message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The kind of payload.
    pub kind: FrameKind,
    /// The protocol version of the payload.
    pub version: u16,
    /// The payload.
    pub payload: Vec<u8>,
}

/// Why bytes were refused as a frame, or a payload could not be sent as one. After such an error
/// nothing more can be read from the stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The stream does not consist of frames, or a frame boundary was lost.
    #[error("invalid frame magic number {found:02x?}")]
    BadMagic {
        /// The first four bytes.
        found: [u8; 4],
    },
    /// This build does not speak the protocol version of the frame.
    #[error("frame uses protocol version {peer}, but this version of Godwit supports {ours}")]
    VersionUnsupported {
        /// The version of the frame.
        peer: u16,
        /// The versions that the receiver speaks.
        ours: VersionRange,
    },
    /// The receiver does not know the kind of a frame that must not be skipped.
    #[error("unknown frame type {kind} cannot be skipped")]
    UnknownKind {
        /// The kind found.
        kind: u16,
    },
    /// Reserved bits are set.
    #[error("frame has unknown flags {flags:#06x}")]
    UnknownFlags {
        /// All flags found.
        flags: u16,
    },
    /// The payload is longer than the protocol allows.
    #[error("frame of {len} bytes exceeds the limit of {max}")]
    TooLong {
        /// Length of the payload, in bytes.
        len: u64,
        /// The longest payload allowed, in bytes.
        max: u32,
    },
    /// A checksum does not match the bytes.
    #[error("checksum mismatch in frame {part}")]
    Checksum {
        /// `header` or `payload`.
        part: &'static str,
    },
    /// There are not enough bytes.
    #[error("frame is truncated: at least {need} bytes are missing")]
    Truncated {
        /// The least number of missing bytes.
        need: usize,
    },
}

/// A header that passed its own checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FrameHeader {
    version: u16,
    /// `None` if the kind is unknown and the frame optional.
    kind: Option<FrameKind>,
    payload_bytes: usize,
    payload_crc: u32,
}

impl FrameHeader {
    fn decode(header: &[u8; HEADER_BYTES], limits: &Limits) -> Result<Self, FrameError> {
        let &[
            m0,
            m1,
            m2,
            m3,
            v0,
            v1,
            k0,
            k1,
            f0,
            f1,
            z0,
            z1,
            l0,
            l1,
            l2,
            l3,
            p0,
            p1,
            p2,
            p3,
            ref crc @ ..,
        ] = header;
        let magic = [m0, m1, m2, m3];
        if magic != MAGIC {
            return Err(FrameError::BadMagic { found: magic });
        }
        if crc32c::crc32c(&header[..20]) != u32::from_le_bytes(*crc) {
            return Err(FrameError::Checksum { part: "header" });
        }
        let flags = u16::from_le_bytes([f0, f1]);
        if flags & !OPTIONAL != 0 || [z0, z1] != [0, 0] {
            return Err(FrameError::UnknownFlags { flags });
        }
        let number = u16::from_le_bytes([k0, k1]);
        let kind = FrameKind::from_number(number);
        if kind.is_none() && flags & OPTIONAL == 0 {
            return Err(FrameError::UnknownKind { kind: number });
        }
        let version = u16::from_le_bytes([v0, v1]);
        let understood = match kind {
            Some(FrameKind::Hello) => version == UNSETTLED,
            Some(_) => limits.versions.contains(version),
            None => true,
        };
        if !understood {
            return Err(FrameError::VersionUnsupported {
                peer: version,
                ours: limits.versions,
            });
        }
        let length = u32::from_le_bytes([l0, l1, l2, l3]);
        if length > limits.max_payload_bytes {
            return Err(FrameError::TooLong {
                len: length.into(),
                max: limits.max_payload_bytes,
            });
        }
        Ok(Self {
            version,
            kind,
            payload_bytes: length as usize,
            payload_crc: u32::from_le_bytes([p0, p1, p2, p3]),
        })
    }
}

/// Encodes a frame: header and payload.
///
/// # Errors
/// [`FrameError::TooLong`] if `payload` is longer than `max_payload_bytes`.
pub fn encode(
    kind: FrameKind,
    version: u16,
    payload: &[u8],
    max_payload_bytes: u32,
) -> Result<Vec<u8>, FrameError> {
    encode_number(kind.number(), version, 0, payload, max_payload_bytes)
}

/// Encodes the hello of a side that speaks `versions`.
#[must_use]
pub fn encode_hello(versions: VersionRange) -> Vec<u8> {
    let payload = versions.to_bytes();
    encode(FrameKind::Hello, UNSETTLED, &payload, 4).expect("a hello is four bytes")
}

/// Decodes the frame at the start of `bytes`, and returns it with its length in bytes. `None`
/// instead of the frame means that it was optional and of an unknown kind.
///
/// # Errors
/// [`FrameError`]; [`FrameError::Truncated`] if more bytes are needed.
pub fn decode(bytes: &[u8], limits: &Limits) -> Result<(Option<Frame>, usize), FrameError> {
    let Some((header, rest)) = bytes.split_first_chunk() else {
        return Err(FrameError::Truncated {
            need: HEADER_BYTES - bytes.len(),
        });
    };
    let header = FrameHeader::decode(header, limits)?;
    let Some(payload) = rest.get(..header.payload_bytes) else {
        return Err(FrameError::Truncated {
            need: header.payload_bytes - rest.len(),
        });
    };
    if crc32c::crc32c(payload) != header.payload_crc {
        return Err(FrameError::Checksum { part: "payload" });
    }
    let frame = header.kind.map(|kind| Frame {
        kind,
        version: header.version,
        payload: payload.to_vec(),
    });
    Ok((frame, HEADER_BYTES + header.payload_bytes))
}

fn encode_number(
    kind: u16,
    version: u16,
    flags: u16,
    payload: &[u8],
    max_payload_bytes: u32,
) -> Result<Vec<u8>, FrameError> {
    let length = u32::try_from(payload.len())
        .ok()
        .filter(|&length| length <= max_payload_bytes)
        .ok_or(FrameError::TooLong {
            len: payload.len() as u64,
            max: max_payload_bytes,
        })?;
    let mut out = Vec::with_capacity(HEADER_BYTES + payload.len());
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&kind.to_le_bytes());
    out.extend_from_slice(&flags.to_le_bytes());
    out.extend_from_slice(&0u16.to_le_bytes());
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(&crc32c::crc32c(payload).to_le_bytes());
    out.extend_from_slice(&crc32c::crc32c(&out).to_le_bytes());
    out.extend_from_slice(payload);
    Ok(out)
}
