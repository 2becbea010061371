//! Entries of the log: a command as a [sequence of records](crate::record) that begins with a
//! header.

use rkyv::{Archive, Deserialize, Serialize};

use super::released::SideRecords;
use super::{Command, FeatureLevel, ProposerLevel, limits};
use crate::field::{self, Required};
use crate::id::{IdentityId, RequestId, Timestamp};
use crate::record;
use crate::record::{Kind, RecordError, RecordReader, RecordWriter};

/// The longest entry in bytes. An entry with a receipt of full length is below 100 KiB.
pub const MAX_ENTRY_BYTES: usize = 1 << 20;

/// A command, with everything that its application depends on besides the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The time and the author of the proposal.
    pub header: EntryHeader,
    /// The command.
    pub command: Command,
}

/// The time and the author of a proposal.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct EntryHeader {
    /// The proposer's time of day. The state's own time goes back only with `SetTimeBack`.
    pub now: Timestamp,
    /// The user or component that proposed the command.
    pub actor: String,
    /// The idempotency key: repetitions of a request carry the same one, and the command is applied
    /// once.
    pub request: Option<RequestId>,
    /// The identity whose roles must allow the command when it is applied. `None` for the cluster itself, and for callers
    /// that have all rights without an identity.
    #[rkyv(with = Required<{ field::name("entry.identity") }, 3>)]
    pub identity: Option<IdentityId>,
}
record!(EntryHeader, Kind::ClusterEntry, version = 1);

/// The reason why an entry cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum EntryError {
    /// A record of the entry is invalid.
    #[error("malformed log entry")]
    Record(#[from] RecordError),
    /// The entry has no command, or several.
    #[error("a log entry must contain exactly one command, found {count}")]
    Commands {
        /// The number of commands.
        count: usize,
    },
    /// The entry is too long.
    #[error("log entry of {length} bytes exceeds the limit of {MAX_ENTRY_BYTES}")]
    TooLong {
        /// Its length in bytes.
        length: usize,
    },
}

impl Entry {
    /// Encodes the entry for the log of a cluster at `level`.
    ///
    /// # Errors
    /// [`EntryError::TooLong`].
    pub fn encode(&self, level: FeatureLevel) -> Result<Vec<u8>, EntryError> {
        self.encode_with(level, None)
    }

    /// Encodes the entry as a proposal to the leader of a cluster at `level`, with the feature level that this version supports.
    ///
    /// # Errors
    /// [`EntryError::TooLong`].
    pub fn encode_proposal(&self, level: FeatureLevel) -> Result<Vec<u8>, EntryError> {
        self.encode_with(level, Some(FeatureLevel::SUPPORTED))
    }

    /// Decodes a proposal, and the highest feature level that its sender may support.
    ///
    /// # Errors
    /// As [`Entry::decode`].
    pub fn decode_proposal(bytes: &[u8]) -> Result<(Self, FeatureLevel), EntryError> {
        let entry = Self::decode(bytes)?;
        let proposer: Option<ProposerLevel> = RecordReader::new(bytes)?.optional()?;
        Ok((
            entry,
            proposer.map_or(FeatureLevel::IMAGES, |proposer| proposer.level),
        ))
    }

    fn encode_with(
        &self,
        level: FeatureLevel,
        proposer: Option<FeatureLevel>,
    ) -> Result<Vec<u8>, EntryError> {
        let mut writer = RecordWriter::new();
        writer.push(&self.header)?;
        if level < FeatureLevel::COMMITTED {
            let (command, side) = SideRecords::split(self.command.clone());
            command.push_to(&mut writer)?;
            side.write(&mut writer)?;
        } else {
            self.command.push_to(&mut writer)?;
        }
        if let Some(level) = proposer {
            writer.push_optional(&ProposerLevel { level })?;
        }
        let bytes = writer.finish()?;
        check_length(&bytes)?;
        Ok(bytes)
    }

    /// Decodes an entry. Unknown optional records are skipped.
    ///
    /// # Errors
    /// The reason why the bytes are not a valid entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, EntryError> {
        check_length(bytes)?;
        let mut reader = RecordReader::new(bytes)?;
        let header = reader.one()?;
        let side = SideRecords::read(&mut reader)?;
        let mut commands = Vec::new();
        for record in reader.remaining() {
            match Command::from_record(record)? {
                Some(command) => commands.push(command),
                None if record.mandatory => {
                    return Err(RecordError::Unused { kind: record.kind }.into());
                }
                None => {}
            }
        }
        let [command] = <[Command; 1]>::try_from(commands)
            .map_err(|all| EntryError::Commands { count: all.len() })?;
        if let Command::RaiseLevel(raise) = &command {
            raise.level.check_supported()?;
        }
        let command = side.merge(command);
        Ok(Self { header, command })
    }
}

fn check_length(bytes: &[u8]) -> Result<(), EntryError> {
    const { assert!(limits::MAX_RECEIPT_BYTES * 2 < MAX_ENTRY_BYTES) };
    match bytes.len() {
        length if length > MAX_ENTRY_BYTES => Err(EntryError::TooLong { length }),
        _ => Ok(()),
    }
}
