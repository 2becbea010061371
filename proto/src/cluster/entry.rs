//! Entries of the log: a command as a [sequence of records](crate::record) that begins with a
//! header.

use rkyv::{Archive, Deserialize, Serialize};

use super::command::said_anew;
use super::{
    AdmittedMachine, ClusterCommand, Command, DrainPlan, FeatureLevel, GuestCommand, GuestNote,
    NodeCommand, ProposerLevel, RaiseLevel, ResourceCommand, RoomForNodeLoss, VolumeContent,
    limits,
};
use crate::id::{RequestId, Timestamp};
use crate::record;
use crate::record::{Kind, RawRecord, RecordError, RecordReader, RecordWriter};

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
    /// The proposer's time of day. The state's own time never goes back.
    pub now: Timestamp,
    /// The user or component that proposed the command.
    pub actor: String,
    /// The idempotency key: repetitions of a request carry the same one, and the command is applied
    /// once.
    pub request: Option<RequestId>,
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
    /// Encodes the entry.
    ///
    /// # Errors
    /// [`EntryError::TooLong`].
    pub fn encode(&self) -> Result<Vec<u8>, EntryError> {
        self.encode_with(None)
    }

    /// Encodes the entry as a proposal to the leader, with the feature level that this version supports.
    ///
    /// # Errors
    /// [`EntryError::TooLong`].
    pub fn encode_proposal(&self) -> Result<Vec<u8>, EntryError> {
        self.encode_with(Some(FeatureLevel::SUPPORTED))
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

    fn encode_with(&self, proposer: Option<FeatureLevel>) -> Result<Vec<u8>, EntryError> {
        let mut writer = RecordWriter::new();
        writer.push(&self.header)?;
        push(&mut writer, &self.command)?;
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
        let admitted = reader.optional()?;
        let plan = reader.optional()?;
        let room = reader.optional()?;
        let content = reader.optional()?;
        let note = reader.optional()?;
        let mut commands = Vec::new();
        for record in reader.remaining() {
            commands.extend(command(record)?);
        }
        let count = commands.len();
        match commands.pop().map(|command| with_note(command, note)) {
            Some(command) if count == 1 => {
                let command = with_plan(with_admitted(command, admitted), plan);
                let command = with_content(with_room(command, room), content);
                Ok(Self { header, command })
            }
            _ => Err(EntryError::Commands { count }),
        }
    }
}

fn push(writer: &mut RecordWriter, command: &Command) -> Result<(), RecordError> {
    match command {
        Command::Node(command) => writer.push(command),
        Command::Guest(command) => writer.push(command),
        Command::Migration(command) => writer.push(command),
        Command::Resource(command) => writer.push(command),
        Command::Cluster(command) => writer.push(command),
        Command::Image(command) => writer.push(command),
        Command::RaiseLevel(command) => writer.push(command),
        Command::Admit { by, machine } => {
            writer.push(&said_anew(by))?;
            writer.push_optional(machine)
        }
        Command::Planned { command, plan } => {
            push(writer, command)?;
            writer.push_optional(&**plan)
        }
        Command::WithRoom { command, room } => {
            push(writer, command)?;
            writer.push_optional(room)
        }
        Command::WithContent { command, content } => {
            push(writer, command)?;
            writer.push_optional(content)
        }
        Command::Noted { report, note } => {
            writer.push(&GuestCommand::Report(report.clone()))?;
            writer.push_optional(note)
        }
    }
}

/// The command in `record`; `None` if it is an optional record of another kind.
fn command(record: &RawRecord<'_>) -> Result<Option<Command>, RecordError> {
    Ok(Some(match record.kind {
        Kind::NodeCommand => Command::Node(record.decode()?),
        Kind::GuestCommand => Command::Guest(record.decode()?),
        Kind::MigrationCommand => Command::Migration(record.decode()?),
        Kind::ResourceCommand => Command::Resource(record.decode()?),
        Kind::ClusterCommand => Command::Cluster(record.decode()?),
        Kind::ImageCommand => Command::Image(record.decode()?),
        Kind::RaiseLevel => {
            let raise: RaiseLevel = record.decode()?;
            raise.level.check_supported()?;
            Command::RaiseLevel(raise)
        }
        kind if record.mandatory => return Err(RecordError::Unused { kind }),
        _ => return Ok(None),
    }))
}

/// Combines a command with the record of an admitted machine. The record counts only next to a
/// `Join` that does not lower the baseline.
fn with_admitted(command: Command, admitted: Option<AdmittedMachine>) -> Command {
    match (command, admitted) {
        (
            Command::Node(NodeCommand::Join {
                report: by,
                lower_baseline: false,
            }),
            Some(machine),
        ) => Command::Admit { by, machine },
        (command, _) => command,
    }
}

/// Combines a command with the record of a plan. The record counts only next to the commands of a drain.
fn with_plan(command: Command, plan: Option<DrainPlan>) -> Command {
    let is_of_drain = matches!(
        command,
        Command::Node(NodeCommand::Drain { .. } | NodeCommand::Uncordon { .. })
            | Command::Cluster(ClusterCommand::ReportBlockers { .. })
    );
    match plan {
        Some(plan) if is_of_drain => Command::Planned {
            command: Box::new(command),
            plan: Box::new(plan),
        },
        _ => command,
    }
}

/// Combines a command with the decision about the room for the loss of a node. The record counts only next to commands for
/// which that is a question.
fn with_room(command: Command, room: Option<RoomForNodeLoss>) -> Command {
    let is_setting = matches!(command, Command::Cluster(ClusterCommand::Configure { .. }));
    match room {
        Some(room) if is_setting || command.takes_room() => Command::WithRoom {
            command: Box::new(command),
            room,
        },
        _ => command,
    }
}

/// Combines a command with the content of a new volume. The record counts only next to the creation of a volume.
fn with_content(command: Command, content: Option<VolumeContent>) -> Command {
    match (&command, content) {
        (Command::Resource(ResourceCommand::CreateVolume { .. }), Some(content)) => {
            let command = Box::new(command);
            Command::WithContent { command, content }
        }
        _ => command,
    }
}

/// Combines a command with a note. The record counts only next to a report.
fn with_note(command: Command, note: Option<GuestNote>) -> Command {
    match (command, note) {
        (Command::Guest(GuestCommand::Report(report)), Some(note)) => {
            Command::Noted { report, note }
        }
        (command, _) => command,
    }
}

fn check_length(bytes: &[u8]) -> Result<(), EntryError> {
    const { assert!(limits::MAX_RECEIPT_BYTES * 2 < MAX_ENTRY_BYTES) };
    match bytes.len() {
        length if length > MAX_ENTRY_BYTES => Err(EntryError::TooLong { length }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{
        Capacity, ClusterCommand, CpuFeatures, Labels, NodeCpu, NodeProcessor, NodeReport,
    };
    use crate::id::NodeId;
    use crate::state::power::GedState;

    fn header() -> EntryHeader {
        EntryHeader {
            now: Timestamp::from_millis(7),
            actor: "ann".into(),
            request: None,
        }
    }

    #[test]
    fn the_content_of_a_new_volume_is_an_optional_record_next_to_its_creation() {
        let create = Command::Resource(ResourceCommand::CreateVolume {
            id: crate::id::VolumeId::from_bytes([1; 16]),
            name: "root".into(),
            pool: crate::id::PoolId::from_bytes([2; 16]),
            node: None,
            size_bytes: 512,
        });
        let entry = Entry {
            header: header(),
            command: Command::WithContent {
                command: Box::new(create),
                content: VolumeContent { is_blank: true },
            },
        };
        let bytes = entry.encode().unwrap();
        assert_eq!(Entry::decode(&bytes).unwrap(), entry);
        let reader = RecordReader::new(&bytes).unwrap();
        let mut records = reader.remaining().iter();
        assert!(records.any(|record| record.kind == Kind::VolumeContent && !record.mandatory));
    }

    #[test]
    fn an_entry_comes_back_as_it_was_written() {
        let entry = Entry {
            header: header(),
            command: Command::Node(NodeCommand::Uncordon {
                node: NodeId::from_bytes([1; 16]),
            }),
        };
        let bytes = entry.encode().unwrap();
        assert_eq!(Entry::decode(&bytes).unwrap(), entry);
    }

    #[test]
    fn an_entry_has_exactly_one_command_and_nothing_mandatory_beside() {
        let command = ClusterCommand::RaiseBaseline;
        let entry = |commands: usize, mandatory: bool| {
            let mut writer = RecordWriter::new();
            writer.push(&header()).unwrap();
            for _ in 0..commands {
                writer.push(&command).unwrap();
            }
            let other = GedState { pending: 0 };
            match mandatory {
                true => writer.push(&other).unwrap(),
                false => writer.push_optional(&other).unwrap(),
            }
            Entry::decode(&writer.finish().unwrap())
        };
        assert!(entry(1, false).is_ok());
        assert!(matches!(
            entry(0, false),
            Err(EntryError::Commands { count: 0 })
        ));
        assert!(matches!(
            entry(2, false),
            Err(EntryError::Commands { count: 2 })
        ));
        assert!(matches!(entry(1, true), Err(EntryError::Record(_))));
    }

    #[test]
    fn an_admission_is_the_word_of_a_member_to_builds_that_know_of_none() {
        let id = NodeId::from_bytes([1; 16]);
        let by = Box::new(NodeReport {
            id,
            name: "a".into(),
            labels: Labels::default(),
            address: "192.0.2.1:7400".into(),
            certificate: [2; 32],
            capacity: Capacity::default(),
            cpu: NodeCpu {
                features: CpuFeatures {
                    vendor: "GenuineIntel".into(),
                    signature: 0,
                    physical_bits: 46,
                    features: Vec::new(),
                    components: Vec::new(),
                },
                level: None,
                processor: NodeProcessor::Kvm,
            },
            failure_domain: String::new(),
            pools: Vec::new(),
            networks: Vec::new(),
        });
        let machine = AdmittedMachine {
            id: NodeId::from_bytes([3; 16]),
            name: "b".into(),
            since: Timestamp::from_millis(7),
        };
        let known = said_anew(&by);
        let entry = Entry {
            header: header(),
            command: Command::Admit { by, machine },
        };
        let bytes = entry.encode().unwrap();
        assert_eq!(Entry::decode(&bytes).unwrap(), entry);
        // Older builds know version 1 of the command and skip optional records.
        let reader = RecordReader::new(&bytes).unwrap();
        let records = reader.remaining().iter();
        let mandatory: Vec<_> = records.filter(|record| record.mandatory).collect();
        let [_, command] = mandatory[..] else {
            panic!("{mandatory:?}")
        };
        assert_eq!((command.kind, command.version), (Kind::NodeCommand, 1));
        assert_eq!(command.decode::<NodeCommand>().unwrap(), known);
        // Both have the same digest, so both builds recognize a repeated request.
        assert_eq!(
            entry.command.encode().unwrap(),
            Command::Node(known).encode().unwrap()
        );
    }

    #[test]
    fn a_decision_about_the_room_for_a_node_loss_is_skipped_by_builds_that_know_of_none() {
        let cordon = Command::Node(NodeCommand::Cordon {
            node: NodeId::from_bytes([1; 16]),
            reason: String::new(),
        });
        let with_room = |command: &Command| Entry {
            header: header(),
            command: Command::WithRoom {
                command: Box::new(command.clone()),
                room: RoomForNodeLoss { kept: false },
            },
        };
        let entry = with_room(&cordon);
        let bytes = entry.encode().unwrap();
        assert_eq!(Entry::decode(&bytes).unwrap(), entry);
        let reader = RecordReader::new(&bytes).unwrap();
        let records = reader.remaining().iter();
        let mandatory: Vec<_> = records.filter(|record| record.mandatory).collect();
        let [_, known] = mandatory[..] else {
            panic!("{mandatory:?}")
        };
        assert_eq!(Command::Node(known.decode().unwrap()), cordon);
        assert_eq!(entry.command.encode().unwrap(), cordon.encode().unwrap());
        // It means nothing next to a command that takes no room.
        let raise = Command::Cluster(ClusterCommand::RaiseBaseline);
        let bytes = with_room(&raise).encode().unwrap();
        assert_eq!(Entry::decode(&bytes).unwrap().command, raise);
    }

    #[test]
    fn a_proposal_carries_its_senders_level_in_a_record_that_older_leaders_skip() {
        let entry = Entry {
            header: header(),
            command: Command::Cluster(ClusterCommand::RaiseBaseline),
        };
        let proposal = entry.encode_proposal().unwrap();
        let decoded = Entry::decode_proposal(&proposal).unwrap();
        assert_eq!(decoded, (entry.clone(), FeatureLevel::SUPPORTED));
        let reader = RecordReader::new(&proposal).unwrap();
        let mandatory = reader.remaining().iter().filter(|record| record.mandatory);
        assert_eq!(mandatory.count(), 2);
        let of_release = Entry::decode_proposal(&entry.encode().unwrap()).unwrap();
        assert_eq!(of_release, (entry, FeatureLevel::IMAGES));
    }

    #[test]
    fn a_version_does_not_read_past_a_level_that_it_does_not_support() {
        let decode = |level| {
            let supporters = Vec::new();
            let command = Command::RaiseLevel(RaiseLevel { level, supporters });
            let header = header();
            Entry::decode(&Entry { header, command }.encode().unwrap())
        };
        decode(FeatureLevel::SUPPORTED).unwrap();
        let error = decode(FeatureLevel(FeatureLevel::SUPPORTED.0 + 1)).unwrap_err();
        assert!(matches!(&error, EntryError::Record(error) if error.is_from_newer_build()));
    }

    #[test]
    fn an_entry_that_is_too_long_is_neither_written_nor_read() {
        let entry = Entry {
            header: EntryHeader {
                actor: "x".repeat(MAX_ENTRY_BYTES),
                ..header()
            },
            command: Command::Cluster(ClusterCommand::RaiseBaseline),
        };
        assert!(matches!(entry.encode(), Err(EntryError::TooLong { .. })));
        let bytes = vec![0; MAX_ENTRY_BYTES + 1];
        assert!(matches!(
            Entry::decode(&bytes),
            Err(EntryError::TooLong { .. })
        ));
    }
}
