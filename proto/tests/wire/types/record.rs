//! Tests of `record`.

use godwit_proto::record::*;
use godwit_proto::state::memory::{MemoryLayout, MemoryRange};
use godwit_proto::state::power::GedState;
use rkyv::{Archive, Deserialize, Serialize};

/// Version 1 of a record, without the unit that version 2 has.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct DelayV1 {
    seconds: u32,
}
godwit_proto::record!(DelayV1, Kind::Clock, version = 1);

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct Delay {
    nanoseconds: u64,
}
godwit_proto::record!(Delay, Kind::Clock, version = 2, previous = DelayV1);

impl From<DelayV1> for Delay {
    fn from(old: DelayV1) -> Self {
        Self {
            nanoseconds: u64::from(old.seconds) * 1_000_000_000,
        }
    }
}

impl Previous<DelayV1> for Delay {
    fn previous(&self) -> Option<DelayV1> {
        let seconds = u32::try_from(self.nanoseconds / 1_000_000_000).ok()?;
        self.nanoseconds
            .is_multiple_of(1_000_000_000)
            .then_some(DelayV1 { seconds })
    }
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct DelayV3 {
    picoseconds: u64,
}
godwit_proto::record!(DelayV3, Kind::Clock, version = 3);

/// Asserts that `result` is an error that matches `pattern`, and returns the error.
macro_rules! assert_fails {
    ($result:expr, $pattern:pat) => {{
        let error = $result.unwrap_err();
        assert!(matches!(error, $pattern), "{error}");
        error
    }};
}

fn layout() -> MemoryLayout {
    MemoryLayout {
        size_bytes: 0x100_0000,
        page_size: 4096,
        ranges: vec![MemoryRange {
            start: 0,
            len: 0x100_0000,
        }],
    }
}

fn sequence(build: impl FnOnce(&mut RecordWriter)) -> Vec<u8> {
    let mut writer = RecordWriter::new();
    build(&mut writer);
    writer.finish().unwrap()
}

fn raw_record(kind: u16, version: u16, mandatory: bool, payload: &[u8]) -> Vec<u8> {
    let mut header = [kind, version, mandatory.into(), 0]
        .map(u16::to_le_bytes)
        .concat();
    header.extend(u32::try_from(payload.len()).unwrap().to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header), payload);
    [&header[..], &crc.to_le_bytes(), payload].concat()
}

/// A sequence of a record of an unknown kind and `layout()`, as a later release could write it.
fn with_unknown_kind(mandatory: bool) -> Vec<u8> {
    let mut bytes = sequence(|_| ())[..8].to_vec();
    bytes.extend(raw_record(0xfffe, 7, mandatory, b"new"));
    bytes.extend(layout().encode().unwrap());
    let end = [2, crc32c::crc32c(&bytes)].map(u32::to_le_bytes).concat();
    bytes.extend(raw_record(Kind::End.number(), 1, true, &end));
    bytes
}

#[test]
fn a_build_reads_its_own_version_and_the_one_before() {
    let old = DelayV1 { seconds: 3 }.encode().unwrap();
    assert_eq!(
        Delay::decode(&old).unwrap(),
        Delay {
            nanoseconds: 3_000_000_000
        }
    );
    let own = Delay { nanoseconds: 5 };
    assert_eq!(Delay::decode(&own.encode().unwrap()).unwrap(), own);
}

#[test]
fn a_value_that_the_version_before_can_hold_is_written_in_that_one() {
    let whole = Delay {
        nanoseconds: 2_000_000_000,
    };
    let bytes = whole.encode().unwrap();
    assert_eq!(DelayV1::decode(&bytes).unwrap(), DelayV1 { seconds: 2 });
    assert_eq!(Delay::decode(&bytes).unwrap(), whole);
    let in_sequence = sequence(|writer| writer.push(&whole).unwrap());
    let mut reader = RecordReader::new(&in_sequence).unwrap();
    assert_eq!(reader.one::<DelayV1>().unwrap(), DelayV1 { seconds: 2 });

    let finer = Delay { nanoseconds: 1 }.encode().unwrap();
    assert!(DelayV1::decode(&finer).unwrap_err().is_from_newer_build());
}

#[test]
fn a_newer_version_is_refused_by_name() {
    let newer = DelayV3 { picoseconds: 1 }.encode().unwrap();
    let error = Delay::decode(&newer).unwrap_err();
    let RecordError::NewerVersion {
        kind: Kind::Clock,
        found: 3,
        supported: 2,
    } = error
    else {
        panic!("{error}");
    };
    assert!(error.is_from_newer_build());
}

#[test]
fn a_version_two_back_is_refused_by_name() {
    let old = DelayV1 { seconds: 3 }.encode().unwrap();
    let error = DelayV3::decode(&old).unwrap_err();
    let RecordError::OlderVersion {
        kind: Kind::Clock,
        found: 1,
        supported: 3,
    } = error
    else {
        panic!("{error}");
    };
    assert!(!error.is_from_newer_build());
}

#[test]
fn a_newer_optional_record_counts_as_absent_but_a_mandatory_one_does_not() {
    let optional = sequence(|w| w.push_optional(&DelayV3 { picoseconds: 1 }).unwrap());
    let mut reader = RecordReader::new(&optional).unwrap();
    assert_eq!(reader.optional::<Delay>().unwrap(), None);
    reader.finish().unwrap();

    let mandatory = sequence(|w| w.push(&DelayV3 { picoseconds: 1 }).unwrap());
    let mut reader = RecordReader::new(&mandatory).unwrap();
    assert_fails!(reader.optional::<Delay>(), RecordError::NewerVersion { .. });
}

#[test]
fn an_unknown_mandatory_record_fails_with_its_kind_and_version() {
    let bytes = with_unknown_kind(true);
    let error = RecordReader::new(&bytes).unwrap_err();
    assert!(error.is_from_newer_build());
    assert_eq!(
        error.to_string(),
        "record 0xfffe version 7 is unknown and cannot be skipped"
    );
}

#[test]
fn an_unknown_optional_record_is_skipped() {
    let bytes = with_unknown_kind(false);
    let mut reader = RecordReader::new(&bytes).unwrap();
    assert_eq!(reader.one::<MemoryLayout>().unwrap(), layout());
    reader.finish().unwrap();
}

#[test]
fn a_missing_a_doubled_and_an_unused_record_are_told_apart() {
    let bytes = sequence(|w| {
        w.push(&GedState { pending: 1 }).unwrap();
        w.push(&GedState { pending: 2 }).unwrap();
    });
    let mut reader = RecordReader::new(&bytes).unwrap();
    assert_fails!(
        reader.one::<MemoryLayout>(),
        RecordError::Missing {
            kind: Kind::MemoryLayout
        }
    );
    let mut fresh = RecordReader::new(&bytes).unwrap();
    assert_fails!(
        fresh.one::<GedState>(),
        RecordError::Duplicate {
            kind: Kind::Ged,
            count: 2
        }
    );
    assert_eq!(reader.remaining().len(), 2);
    assert_fails!(reader.finish(), RecordError::Unused { kind: Kind::Ged });
}

#[test]
fn records_of_a_kind_come_in_the_order_they_were_pushed() {
    let bytes = sequence(|w| {
        for pending in [3, 1, 2] {
            w.push(&GedState { pending }).unwrap();
        }
    });
    let mut reader = RecordReader::new(&bytes).unwrap();
    let pushed = [3, 1, 2].map(|pending| GedState { pending });
    assert_eq!(reader.many::<GedState>().unwrap(), pushed);
    reader.finish().unwrap();
}

#[test]
fn a_sequence_is_refused_when_a_whole_record_was_lost_or_moved() {
    let record = |pending| GedState { pending }.encode().unwrap();
    let bytes = sequence(|w| {
        w.push(&GedState { pending: 1 }).unwrap();
        w.push(&GedState { pending: 2 }).unwrap();
    });
    let (magic, rest) = bytes.split_at(8);
    let end = &rest[record(1).len() * 2..];

    let lost = [magic, &record(1), end].concat();
    assert_fails!(RecordReader::new(&lost), RecordError::End { count: 1 });

    let moved = [magic, &record(2), &record(1), end].concat();
    assert_fails!(RecordReader::new(&moved), RecordError::End { count: 2 });

    let without_end = [magic, &record(1), &record(2)].concat();
    assert_fails!(
        RecordReader::new(&without_end),
        RecordError::Truncated { .. }
    );
}

#[test]
fn bytes_after_the_end_are_refused() {
    let mut bytes = sequence(|_| ());
    RecordReader::new(&bytes).unwrap().finish().unwrap();
    bytes.push(0);
    assert_fails!(
        RecordReader::new(&bytes),
        RecordError::TrailingBytes { count: 1 }
    );

    let mut record = layout().encode().unwrap();
    record.extend_from_slice(b"xy");
    assert_fails!(
        MemoryLayout::decode(&record),
        RecordError::TrailingBytes { count: 2 }
    );
}

#[test]
fn a_file_of_something_else_or_of_another_format_is_named() {
    assert_fails!(
        RecordReader::new(b"\x7fELF....."),
        RecordError::NotASequence { .. }
    );
    assert_fails!(
        RecordReader::new(b""),
        RecordError::Truncated {
            needed: 8,
            found: 0
        }
    );
    let error = assert_fails!(
        RecordReader::new(b"GODWIT\x02\x00"),
        RecordError::SequenceVersion {
            found: 2,
            supported: 1
        }
    );
    assert!(error.is_from_newer_build());
}

#[test]
fn a_record_of_another_kind_is_refused() {
    assert_fails!(
        GedState::decode(&layout().encode().unwrap()),
        RecordError::WrongKind {
            found: 0x0010,
            wanted: Kind::Ged
        }
    );
}

#[test]
fn reserved_header_bits_are_refused_even_with_a_right_checksum() {
    for (offset, value) in [(4, 0x03), (5, 0x80), (6, 1), (7, 1)] {
        let mut bytes = GedState { pending: 1 }.encode().unwrap();
        bytes[offset] = value;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[HEADER_BYTES..]);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        let error = GedState::decode(&bytes).unwrap_err();
        assert!(
            matches!(error, RecordError::UnknownFlags { .. }),
            "{offset}: {error}"
        );
    }
}

#[test]
fn length_and_count_are_bounded_on_both_sides() {
    let long = godwit_proto::state::serial::SerialState {
        in_buffer: vec![0; MAX_PAYLOAD_BYTES],
        ..Default::default()
    };
    assert_fails!(long.encode(), RecordError::TooLong { .. });

    let mut bytes = GedState { pending: 1 }.encode().unwrap();
    bytes[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
    assert_fails!(GedState::decode(&bytes), RecordError::TooLong { .. });

    let mut writer = RecordWriter::new();
    for _ in 0..MAX_RECORDS {
        writer.push(&GedState { pending: 0 }).unwrap();
    }
    assert_fails!(
        writer.push(&GedState { pending: 0 }),
        RecordError::TooMany { .. }
    );
    let full = writer.finish().unwrap();
    let mut reader = RecordReader::new(&full).unwrap();
    assert_eq!(reader.many::<GedState>().unwrap().len(), MAX_RECORDS);

    let record = GedState { pending: 0 }.encode().unwrap();
    let overfull = [&full[..8], &record.repeat(MAX_RECORDS + 1)].concat();
    assert_fails!(RecordReader::new(&overfull), RecordError::TooMany { .. });
}
