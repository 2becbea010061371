//! Fields that were added to a type after its layout was released.
//!
//! An rkyv archive has a fixed layout, so a plain new field would make all stored records unreadable. An added field
//! takes no space in the archive. Its value is stored in a table before it, unless it is the type's default:
//!
//! ```ignore
#![doc = include_str!("../../tests/wire/examples/added_fields.rs")]
//! ```
//!
//! This works at any depth of a record or message, and in enum variants. Data that lacks the field is read with the
//! default. A reader that does not know the field skips it if it is [`Optional`], and rejects the data if it is
//! [`Required`]. Both attributes need a name that no other field has had, and that never changes.
//!
//! Releases `0126b1b` and `249b1025` do not know the table. They reject a *record* with a required field, because of
//! [a bit in its version](crate::record::HAS_REQUIRED_FIELDS), but they skip all added fields of a *message*.

use std::fmt;

use rkyv::rancor::{self, Source, Strategy};
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use rkyv::{Archive, Deserialize, Place, Serialize};

use crate::cluster::FeatureLevel;
use crate::payload::{self, Decode, Encode, Serializer};

/// Converts the name of a field, 1 to 16 bytes, to a const parameter.
///
/// # Panics
/// At compile time, if the name is empty or too long.
#[must_use]
pub const fn name(text: &str) -> u128 {
    let mut bytes = [0; 16];
    assert!(!text.is_empty() && text.len() <= bytes.len());
    let (start, _) = bytes.split_at_mut(text.len());
    start.copy_from_slice(text.as_bytes());
    u128::from_le_bytes(bytes)
}

/// An added field that may be lost: a reader that does not know it skips it, and omits it when it writes the value again.
///
/// The result of no command may depend on it, and it must not be part of a command, whose digest would then differ between
/// versions.
#[derive(Clone, Copy, Debug)]
pub struct Optional<const NAME: u128>;

/// An added field that a reader must know. The leader rejects a command that sets it while the cluster is below feature
/// level `LEVEL`.
#[derive(Clone, Copy, Debug)]
pub struct Required<const NAME: u128, const LEVEL: u16>;

/// The name of an added field.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name(u128);

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.0.to_le_bytes();
        let text = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
        text.escape_ascii().fmt(f)
    }
}

/// The required field with the highest level that is set in a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Newest {
    /// Its level.
    pub level: FeatureLevel,
    /// Its name.
    pub name: Name,
}

/// The newest required field that is set in `value`. `None` also if `value` cannot be encoded.
#[must_use]
pub fn newest(value: &impl Encode) -> Option<Newest> {
    payload::encode(value).ok()?.1
}

/// A row of the table.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct Row {
    name: Name,
    /// Which occurrence of the field this is, in the order of serialization: a list has one for each element.
    occurrence: u32,
    is_required: bool,
    /// A payload, which has its own table if its type has added fields.
    value: Vec<u8>,
}

/// Counts how often each field has occurred.
#[derive(Debug, Default)]
struct Occurrences(Vec<(Name, u32)>);

impl Occurrences {
    fn next(&mut self, name: Name) -> u32 {
        if let Some((_, count)) = self.0.iter_mut().find(|(known, _)| *known == name) {
            *count += 1;
            return *count;
        }
        self.0.push((name, 0));
        0
    }
}

/// Collects the added fields of a value while it is serialized.
#[derive(Debug, Default)]
pub(crate) struct TableWriter {
    occurrences: Occurrences,
    pub(crate) rows: Vec<Row>,
    pub(crate) newest: Option<Newest>,
}

impl TableWriter {
    fn put<F>(&mut self, name: Name, level: Option<u16>, field: &F) -> Result<(), rancor::Error>
    where
        F: Encode + Default + PartialEq,
    {
        let occurrence = self.occurrences.next(name);
        if *field == F::default() {
            return Ok(());
        }
        let (value, nested) = payload::encode(field).map_err(rancor::Error::new)?;
        let own = level.map(FeatureLevel).map(|level| Newest { level, name });
        // A reader that skips this field never sees the fields in it, but one that knows it must know them too.
        self.newest = self.newest.max(own).max(nested);
        self.rows.push(Row {
            name,
            occurrence,
            is_required: level.is_some(),
            value,
        });
        Ok(())
    }
}

/// Provides the added fields of a value while it is deserialized.
#[derive(Debug, Default)]
pub struct TableReader {
    occurrences: Occurrences,
    rows: std::collections::BTreeMap<(Name, u32), Row>,
    /// An unknown required field in the value of a known one.
    unknown: Option<Name>,
}

impl TableReader {
    /// `None` if a row occurs twice.
    pub(crate) fn new(rows: Vec<Row>) -> Option<Self> {
        let mut reader = Self::default();
        let mut rows = rows.into_iter();
        rows.all(|row| {
            reader
                .rows
                .insert((row.name, row.occurrence), row)
                .is_none()
        })
        .then_some(reader)
    }

    /// A required field that the type did not take.
    pub(crate) fn unknown(&self) -> Option<Name> {
        let left = self.rows.values().find(|row| row.is_required);
        self.unknown.or(left.map(|row| row.name))
    }

    fn take<F: Decode + Default>(&mut self, name: Name) -> Result<F, rancor::Error> {
        if self.rows.is_empty() {
            return Ok(F::default());
        }
        let Some(row) = self.rows.remove(&(name, self.occurrences.next(name))) else {
            return Ok(F::default());
        };
        match payload::decode(&row.value) {
            Err(payload::PayloadError::UnknownField { name }) => {
                self.unknown = Some(name);
                Ok(F::default())
            }
            other => other.map_err(rancor::Error::new),
        }
    }
}

/// Implements rkyv's traits for an attribute. They differ only in the level.
macro_rules! attribute {
    ($type:ident<$name:ident $(, $parameter:ident)?>, $level:expr) => {
        impl<F, const $name: u128 $(, const $parameter: u16)?> ArchiveWith<F> for $type<$name $(, $parameter)?> {
            type Archived = ();
            type Resolver = ();

            fn resolve_with(_: &F, (): (), _: Place<()>) {}
        }

        impl<F, const $name: u128 $(, const $parameter: u16)?> SerializeWith<F, Serializer<'_>>
            for $type<$name $(, $parameter)?>
        where
            F: Encode + Default + PartialEq,
        {
            fn serialize_with(field: &F, serializer: &mut Serializer<'_>) -> Result<(), rancor::Error> {
                serializer.writer.table.put(Name($name), $level, field)
            }
        }

        impl<F, const $name: u128 $(, const $parameter: u16)?>
            DeserializeWith<(), F, Strategy<TableReader, rancor::Error>> for $type<$name $(, $parameter)?>
        where
            F: Decode + Default,
        {
            fn deserialize_with((): &(), table: &mut Strategy<TableReader, rancor::Error>) -> Result<F, rancor::Error> {
                table.take(Name($name))
            }
        }
    };
}

attribute!(Optional<NAME>, None);
attribute!(Required<NAME, LEVEL>, Some(LEVEL));
