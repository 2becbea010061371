//! Versioned, checksummed records, and sequences of them.
//!
//! A record is a 16-byte header ([`HEADER_BYTES`]: kind, version, mandatory bit, length, CRC-32C)
//! and an rkyv archive. A derive and one line make a type a record:
//!
//! ```ignore
#![doc = include_str!("../../tests/wire/examples/record.rs")]
//! ```
//!
//! # Changing a record
//! Add a field with an attribute from [`crate::field`]; the version stays the same. A new enum variant goes last, and must
//! not be larger than the largest one, because that would change the layout (box it).
//!
//! Any other change needs a new version. A reader knows versions V and V-1, and writes V-1 if that can hold the value
//! ([`Previous`]). Keep the old type under another name (`TicksV1`), implement `From<TicksV1>` and `Previous<TicksV1>` for
//! `Ticks`, write `record!(Ticks, Kind::Ged, version = 2, previous = TicksV1)`, and keep the golden file of version 1. A newer
//! *optional* record counts as unknown.
//!
//! # Mandatory and optional
//! A record is mandatory unless it was written by [`RecordWriter::push_optional`]. An unknown
//! mandatory record fails the whole sequence; an unknown optional one is skipped.
//!
//! # Refused
//! Anything that fails its checksum, its archive check or its length limit ([`MAX_PAYLOAD_BYTES`]),
//! or has bytes left over. Reading never panics, and never allocates more than a small multiple of
//! the input.

mod error;
mod header;
mod kind;
mod reader;
mod writer;

pub use error::RecordError;
pub use header::{HEADER_BYTES, MAX_PAYLOAD_BYTES};
pub use kind::{Kind, check_payload};
pub use reader::{RawRecord, RecordReader};
pub use writer::RecordWriter;

use header::RecordHeader;

/// The most records in a sequence.
pub const MAX_RECORDS: usize = 4096;

/// Set in the version of a record that has a [required field](crate::field::Required). Releases that know no added fields
/// then reject the record as too new.
pub const HAS_REQUIRED_FIELDS: u16 = 1 << 15;

/// The first bytes of a sequence: `GODWIT`, then the version of the sequence format, little-endian.
const SEQUENCE_MAGIC: &[u8; 6] = b"GODWIT";
/// The version of the sequence format: magic, record header, end record.
const SEQUENCE_VERSION: u16 = 1;

/// A type that is saved or sent as one record. Implemented by [`record!`](crate::record!).
pub trait Record: Sized {
    /// The kind of the record.
    const KIND: Kind;
    /// The newest version that this build reads and writes.
    const VERSION: u16;

    /// Encodes the payload and returns it with its version.
    ///
    /// # Errors
    /// [`RecordError::Payload`] if the payload would exceed 2 GiB.
    fn to_payload(&self) -> Result<(u16, Vec<u8>), RecordError>;

    /// Decodes a payload that was written as `version`.
    ///
    /// # Errors
    /// When this build does not read the version, or the payload is not a valid archive.
    fn from_payload(version: u16, payload: &[u8]) -> Result<Self, RecordError>;

    /// Encodes one mandatory record: header and payload.
    ///
    /// # Errors
    /// [`RecordError::TooLong`] if the payload exceeds [`MAX_PAYLOAD_BYTES`].
    fn encode(&self) -> Result<Vec<u8>, RecordError> {
        let mut out = Vec::new();
        let (version, payload) = self.to_payload()?;
        let header = RecordHeader {
            kind: Self::KIND.number(),
            version,
            mandatory: true,
        };
        header.append(&payload, &mut out)?;
        Ok(out)
    }

    /// Decodes the result of [`Record::encode`]; `bytes` must hold exactly one record.
    ///
    /// # Errors
    /// When the bytes are damaged, or hold another kind of record.
    fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let (header, payload, rest) = RecordHeader::split(bytes)?;
        if header.kind != Self::KIND.number() {
            return Err(RecordError::WrongKind {
                found: header.kind,
                wanted: Self::KIND,
            });
        }
        if !rest.is_empty() {
            return Err(RecordError::TrailingBytes { count: rest.len() });
        }
        Self::from_payload(header.version & !HAS_REQUIRED_FIELDS, payload)
    }
}

/// A type whose record had another form, `Before`, in the previous version.
pub trait Previous<Before>: From<Before> {
    /// Converts the value to the previous version, which is then written; `None` if information
    /// would be lost.
    fn previous(&self) -> Option<Before> {
        None
    }
}

/// Makes a type with the rkyv derives a [`Record`](crate::record::Record):
/// `record!(Type, Kind::X, version = 1)`, later with `previous = TypeOfVersionBefore`, which must
/// convert by [`Previous`](crate::record::Previous), or with `; converted` for a [`Released`](crate::cluster::Released)
/// type. See the [module documentation](mod@crate::record).
#[macro_export]
macro_rules! record {
    ($type:ty, $kind:expr, version = $version:literal $(, previous = $previous:ty)? $(; $converted:ident)?) => {
        impl $crate::record::Record for $type {
            const KIND: $crate::record::Kind = $kind;
            const VERSION: u16 = $version;

            fn to_payload(&self) -> Result<(u16, Vec<u8>), $crate::record::RecordError> {
                $(
                    if let Some(before) = $crate::record::Previous::<$previous>::previous(self) {
                        return $crate::record::support::to_payload(Self::KIND, $version - 1, &before);
                    }
                )?
                $crate::record::support::to_payload(Self::KIND, $version, self)
            }

            fn from_payload(
                version: u16,
                payload: &[u8],
            ) -> Result<Self, $crate::record::RecordError> {
                match version {
                    $version => $crate::record::support::from_payload(Self::KIND, payload)
                        $(.map($crate::record::support::$converted))?,
                    $(
                        found if found == $version - 1 => {
                            $crate::record::support::from_payload::<$previous>(Self::KIND, payload)
                                .map(Into::into)
                        }
                    )?
                    found => Err($crate::record::RecordError::version(
                        Self::KIND,
                        found,
                        Self::VERSION,
                    )),
                }
            }
        }
    };
}

/// Support for the expansion of [`record!`](crate::record!); not for direct use.
#[doc(hidden)]
pub mod support {
    use super::{HAS_REQUIRED_FIELDS, Kind, RecordError};
    use crate::payload::{self, Decode, Encode, PayloadError};

    pub fn to_payload(
        kind: Kind,
        version: u16,
        value: &impl Encode,
    ) -> Result<(u16, Vec<u8>), RecordError> {
        match payload::encode(value) {
            Ok((bytes, None)) => Ok((version, bytes)),
            Ok((bytes, Some(_))) => Ok((version | HAS_REQUIRED_FIELDS, bytes)),
            Err(source) => Err(RecordError::Payload { kind, source }),
        }
    }

    pub fn converted<T: crate::cluster::Released>(mut value: T) -> T {
        value.upgrade();
        value
    }

    pub fn from_payload<T: Decode>(kind: Kind, payload: &[u8]) -> Result<T, RecordError> {
        payload::decode(payload).map_err(|source| match source {
            PayloadError::UnknownField { name } => RecordError::UnknownField { kind, name },
            source => RecordError::Payload { kind, source },
        })
    }
}
