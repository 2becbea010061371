//! Tests of `cluster::entry`.

use godwit_proto::cluster::{
    ClusterCommand, Command, Entry, EntryError, EntryHeader, FeatureLevel, MAX_ENTRY_BYTES,
    NodeCommand, RaiseLevel,
};
use godwit_proto::id::{NodeId, Timestamp};
use godwit_proto::record::{RecordReader, RecordWriter};
use godwit_proto::state::power::GedState;

fn header() -> EntryHeader {
    EntryHeader {
        now: Timestamp::from_millis(7),
        actor: "ann".into(),
        request: None,
        identity: None,
    }
}

#[test]
fn an_entry_comes_back_as_it_was_written() {
    let entry = Entry {
        header: header(),
        command: Command::Node(NodeCommand::Uncordon {
            node: NodeId::from_bytes([1; 16]),
            plan: None,
        }),
    };
    let bytes = entry.encode(FeatureLevel::SUPPORTED).unwrap();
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
fn a_proposal_carries_its_senders_level_in_a_record_that_older_leaders_skip() {
    let entry = Entry {
        header: header(),
        command: Command::Cluster(ClusterCommand::RaiseBaseline),
    };
    let proposal = entry.encode_proposal(FeatureLevel::INITIAL).unwrap();
    let decoded = Entry::decode_proposal(&proposal).unwrap();
    assert_eq!(decoded, (entry.clone(), FeatureLevel::SUPPORTED));
    let reader = RecordReader::new(&proposal).unwrap();
    let mandatory = reader.remaining().iter().filter(|record| record.mandatory);
    assert_eq!(mandatory.count(), 2);
    let of_release =
        Entry::decode_proposal(&entry.encode(FeatureLevel::SUPPORTED).unwrap()).unwrap();
    assert_eq!(of_release, (entry, FeatureLevel::IMAGES));
}

#[test]
fn a_version_does_not_read_past_a_level_that_it_does_not_support() {
    let decode = |level| {
        let supporters = Vec::new();
        let command = Command::RaiseLevel(RaiseLevel { level, supporters });
        let header = header();
        Entry::decode(
            &Entry { header, command }
                .encode(FeatureLevel::SUPPORTED)
                .unwrap(),
        )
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
    assert!(matches!(
        entry.encode(FeatureLevel::SUPPORTED),
        Err(EntryError::TooLong { .. })
    ));
    let bytes = vec![0; MAX_ENTRY_BYTES + 1];
    assert!(matches!(
        Entry::decode(&bytes),
        Err(EntryError::TooLong { .. })
    ));
}
