//! The payloads of records and messages: rkyv archives (little-endian, unaligned, 32-bit relative
//! pointers), which are checked before anything is read from them.
//!
//! If any [added field](crate::field) is set, a table precedes the archive:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | `ff 47 57 46` |
//! | 4 | length of the table, little-endian |
//! | length | the table: an archive of a list of (name, occurrence, required, value) |
//! | the rest | the archive of the value |
//!
//! The root of an archive is at its end and its pointers are relative, so a reader that knows no table ignores it.

use rkyv::api::high::{HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{self, Strategy};
use rkyv::ser::allocator::ArenaHandle;
use rkyv::ser::{Positional, Writer};
use rkyv::{Archive, Deserialize, Serialize};

use crate::field::{Name, Newest, Row, TableReader, TableWriter};

const TABLE_MAGIC: [u8; 4] = *b"\xffGWF";

/// Why a payload cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub enum PayloadError {
    /// The archive is invalid, or exceeds the range of a 32-bit relative pointer (2 GiB).
    #[error(transparent)]
    Archive(#[from] rancor::Error),
    /// The table has two values for one field.
    #[error("an added field occurs twice")]
    DuplicateField,
    /// A newer version has set a required field.
    #[error("field `{name}` is unknown and cannot be skipped")]
    UnknownField {
        /// Its name.
        name: Name,
    },
}

/// An archive that is being written, and its added fields.
#[derive(Debug, Default)]
pub struct Output {
    archive: Vec<u8>,
    pub(crate) table: TableWriter,
}

impl Positional for Output {
    fn pos(&self) -> usize {
        self.archive.len()
    }
}

impl<E> Writer<E> for Output {
    fn write(&mut self, bytes: &[u8]) -> Result<(), E> {
        self.archive.extend_from_slice(bytes);
        Ok(())
    }
}

pub(crate) type Serializer<'a> = HighSerializer<Output, ArenaHandle<'a>, rancor::Error>;

/// A type that can be written as a payload.
pub trait Encode: for<'a> Serialize<Serializer<'a>> {}

impl<T: for<'a> Serialize<Serializer<'a>>> Encode for T {}

/// A type that can be read from a payload.
pub trait Decode:
    Sized
    + Archive<
        Archived: for<'a> CheckBytes<HighValidator<'a, rancor::Error>>
                      + Deserialize<Self, Strategy<TableReader, rancor::Error>>,
    >
{
}

impl<T> Decode for T where
    T: Archive<
        Archived: for<'a> CheckBytes<HighValidator<'a, rancor::Error>>
                      + Deserialize<T, Strategy<TableReader, rancor::Error>>,
    >
{
}

/// Encodes `value`. Also returns its newest required field.
pub(crate) fn encode(value: &impl Encode) -> Result<(Vec<u8>, Option<Newest>), PayloadError> {
    let Output { archive, table } =
        rkyv::api::high::to_bytes_in::<_, rancor::Error>(value, Output::default())?;
    if table.rows.is_empty() {
        return Ok((archive, None));
    }
    let rows = rkyv::api::high::to_bytes_in::<_, rancor::Error>(&table.rows, Vec::new())?;
    let length = u32::try_from(rows.len()).map_err(<rancor::Error as rancor::Source>::new)?;
    let bytes = [&TABLE_MAGIC[..], &length.to_le_bytes(), &rows, &archive].concat();
    Ok((bytes, table.newest))
}

/// Checks the whole payload, then decodes the value. `bytes` may start at any address.
pub(crate) fn decode<T: Decode>(bytes: &[u8]) -> Result<T, PayloadError> {
    const {
        assert!(
            align_of::<T::Archived>() == 1,
            "rkyv must archive unaligned"
        );
    };
    // The first bytes of a plain archive can be chosen by a user or a guest, and may look like a table. But an archive has
    // no unused bytes, so what follows them is then not valid by itself.
    let with_table = split_table(bytes).and_then(|(table, archive)| {
        let archived = rkyv::access::<T::Archived, rancor::Error>(archive).ok()?;
        Some((table, archived))
    });
    let (mut table, archived) = match with_table {
        Some((table, archived)) => {
            let rows = rkyv::from_bytes::<Vec<Row>, rancor::Error>(table)?;
            let table = TableReader::new(rows).ok_or(PayloadError::DuplicateField)?;
            (table, archived)
        }
        None => (
            TableReader::default(),
            rkyv::access::<T::Archived, rancor::Error>(bytes)?,
        ),
    };
    let value = rkyv::api::deserialize_using::<T, _, rancor::Error>(archived, &mut table)?;
    match table.unknown() {
        Some(name) => Err(PayloadError::UnknownField { name }),
        None => Ok(value),
    }
}

fn split_table(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.strip_prefix(&TABLE_MAGIC)?.split_first_chunk()?;
    rest.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)
}
