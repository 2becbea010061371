//! Log entries in memory.

use std::fmt;
use std::sync::Arc;

use godwit_proto::cluster::{Entry, EntryError, FeatureLevel};
use godwit_proto::raft::{LogEntry, LogId, LogPayload, Membership};
use godwit_proto::record::{Record, RecordError};

use super::StoreError;
use super::error::record_error;

/// A log entry in memory: cheap to clone, with its command decoded only once.
#[derive(Clone, Debug, PartialEq)]
pub struct Logged {
    /// The entry's term, leader and index.
    pub id: LogId,
    /// The entry's content.
    pub payload: Payload,
}

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq)]
pub enum Payload {
    /// No content: a leader's first entry.
    Blank,
    /// A command for the cluster's state.
    Command(Command),
    /// The members from this entry on.
    Membership(Arc<Membership>),
}

/// A command, both decoded and encoded.
#[derive(Clone)]
pub struct Command {
    entry: Arc<Entry>,
    bytes: Arc<[u8]>,
}

impl Command {
    /// Encodes `entry` for the log of a cluster at `level`.
    ///
    /// # Errors
    /// The entry is too long.
    pub fn new(entry: &Entry, level: FeatureLevel) -> Result<Self, EntryError> {
        // Decoding converts old spellings, and the leader must apply exactly what the other members do.
        Self::decode(entry.encode(level)?)
    }

    /// Decodes a command.
    ///
    /// # Errors
    /// The bytes are not an entry, or one of a newer version.
    pub fn decode(bytes: Vec<u8>) -> Result<Self, EntryError> {
        let entry = Arc::new(Entry::decode(&bytes)?);
        let bytes = bytes.into();
        Ok(Self { entry, bytes })
    }

    /// The decoded entry, for the state machine.
    #[must_use]
    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    /// The encoded entry, for the log.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl PartialEq for Command {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({} bytes)", self.bytes.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.bytes.len())
    }
}

impl Logged {
    /// The approximate size of the entry in memory, in a log file or in a message, in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        /// Headers, pointers and the fixed part of the decoded form.
        const FIXED: usize = 256;
        FIXED
            + match &self.payload {
                Payload::Blank => 0,
                Payload::Command(command) => 2 * command.bytes.len(),
                Payload::Membership(membership) => 128 * membership.members.len(),
            }
    }

    /// Converts the entry to its record.
    #[must_use]
    pub fn to_record(&self) -> LogEntry {
        LogEntry {
            id: self.id,
            payload: match &self.payload {
                Payload::Blank => LogPayload::Blank,
                Payload::Command(command) => LogPayload::Command(command.bytes.to_vec()),
                Payload::Membership(membership) => {
                    LogPayload::Membership(Membership::clone(membership))
                }
            },
        }
    }

    /// Converts a record to an entry.
    ///
    /// # Errors
    /// The record's command cannot be decoded.
    pub fn from_record(record: LogEntry) -> Result<Self, EntryError> {
        Ok(Self {
            id: record.id,
            payload: match record.payload {
                LogPayload::Blank => Payload::Blank,
                LogPayload::Command(bytes) => Payload::Command(Command::decode(bytes)?),
                LogPayload::Membership(membership) => Payload::Membership(membership.into()),
            },
        })
    }
}

/// Encodes an entry for the log.
pub(super) fn encode_entry(entry: &Logged) -> Result<Vec<u8>, StoreError> {
    let record = entry.to_record().encode();
    record.map_err(record_error("log entry"))
}

/// Decodes the log entry with this index.
pub(super) fn decode_entry(index: u64, bytes: &[u8]) -> Result<Logged, StoreError> {
    let record = LogEntry::decode(bytes).map_err(record_error(&format!("log entry {index}")))?;
    if record.id.index != index {
        return Err(StoreError::Record {
            what: format!("log entry {index}"),
            source: RecordError::WrongKind {
                found: 0,
                wanted: LogEntry::KIND,
            },
        });
    }
    Logged::from_record(record).map_err(|source| StoreError::Command { index, source })
}
