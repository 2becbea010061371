//! The errors of records.

use super::Kind;

/// Why a record or a sequence of records was refused.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The bytes are not a sequence of records.
    #[error("not a Godwit state file: it starts with {found:02x?}")]
    NotASequence {
        /// The first bytes, at most six.
        found: Vec<u8>,
    },
    /// The sequence has a format that this build does not know.
    #[error("unknown state format {found}: this version of Godwit reads format {supported}")]
    SequenceVersion {
        /// The version found.
        found: u16,
        /// The version this build reads.
        supported: u16,
    },
    /// The bytes end within a record, or before the end record.
    #[error("truncated data: a record needs {needed} bytes, but only {found} remain")]
    Truncated {
        /// The length of the header, or of the whole record.
        needed: usize,
        /// The number of bytes that are left.
        found: usize,
    },
    /// The stored checksum does not match the bytes.
    #[error("checksum mismatch in record {kind:#06x}")]
    Checksum {
        /// The kind found; it may itself be damaged.
        kind: u16,
    },
    /// The payload is longer than a record allows.
    #[error("record {kind:#06x} of {length} bytes exceeds the limit of {max}")]
    TooLong {
        /// The kind found.
        kind: u16,
        /// Length of the payload, in bytes.
        length: u64,
        /// The longest payload allowed, in bytes.
        max: usize,
    },
    /// Reserved bits of a header are set.
    #[error("record {kind:#06x} has unknown flags {flags:#06x}")]
    UnknownFlags {
        /// The kind found.
        kind: u16,
        /// All flags found.
        flags: u16,
    },
    /// This build does not know the kind of a record that must not be skipped.
    #[error("record {kind:#06x} version {version} is unknown and cannot be skipped")]
    UnknownMandatory {
        /// The kind found.
        kind: u16,
        /// Its version.
        version: u16,
    },
    /// The record was written by a newer build.
    #[error("record {kind} has version {found}, newer than the supported version {supported}")]
    NewerVersion {
        /// The record.
        kind: Kind,
        /// Its version.
        found: u16,
        /// The newest version this build reads.
        supported: u16,
    },
    /// The cluster has reached a feature level that this version does not support.
    #[error(
        "the cluster is at feature level {found}, but this version supports at most level {supported}"
    )]
    FeatureLevel {
        /// The cluster's level.
        found: u16,
        /// The highest level that this version supports.
        supported: u16,
    },
    /// The record was written by a build that is too old.
    #[error("record {kind} has version {found}, too old for a reader of version {supported}")]
    OlderVersion {
        /// The record.
        kind: Kind,
        /// Its version.
        found: u16,
        /// The newest version this build reads.
        supported: u16,
    },
    /// The payload is not a valid archive of the type.
    #[error("record {kind} is malformed")]
    Payload {
        /// The record.
        kind: Kind,
        /// The reason.
        #[source]
        source: crate::PayloadError,
    },
    /// A newer version has set a field that must not be skipped.
    #[error("record {kind} has the field `{name}`, which this version of Godwit does not know")]
    UnknownField {
        /// The record.
        kind: Kind,
        /// The field.
        name: crate::field::Name,
    },
    /// Another record was expected.
    #[error("expected record {wanted}, found {found:#06x}")]
    WrongKind {
        /// The kind found.
        found: u16,
        /// The kind expected.
        wanted: Kind,
    },
    /// A required record is missing.
    #[error("record {kind} is missing")]
    Missing {
        /// The record.
        kind: Kind,
    },
    /// A record that may occur only once occurs several times.
    #[error("record {kind} appears {count} times")]
    Duplicate {
        /// The record.
        kind: Kind,
        /// How often it occurs.
        count: usize,
    },
    /// The reader of the sequence did not take a mandatory record.
    #[error("record {kind} is unexpected here and cannot be skipped")]
    Unused {
        /// The record.
        kind: Kind,
    },
    /// Bytes follow the end of the record or sequence.
    #[error("{count} unexpected bytes after the end of the data")]
    TrailingBytes {
        /// The number of bytes.
        count: usize,
    },
    /// The sequence has too many records.
    #[error("more than {max} records")]
    TooMany {
        /// The most records.
        max: usize,
    },
    /// The end record does not match the records before it: one was lost, added or moved.
    #[error("the end record does not match the {count} records before it")]
    End {
        /// The number of records found.
        count: usize,
    },
}

impl RecordError {
    /// The error for a version that [`super::Record::from_payload`] does not read.
    #[doc(hidden)]
    #[must_use]
    pub fn version(kind: Kind, found: u16, supported: u16) -> Self {
        if found > supported {
            Self::NewerVersion {
                kind,
                found,
                supported,
            }
        } else {
            Self::OlderVersion {
                kind,
                found,
                supported,
            }
        }
    }

    /// Whether a newer build could read this, to tell "upgrade" from "damaged".
    #[must_use]
    pub fn is_from_newer_build(&self) -> bool {
        match self {
            Self::NewerVersion { .. }
            | Self::UnknownMandatory { .. }
            | Self::UnknownField { .. }
            | Self::FeatureLevel { .. } => true,
            Self::SequenceVersion { found, supported } => found > supported,
            _ => false,
        }
    }
}
