//! Tests of `field`.

use godwit_proto::PayloadError;
use godwit_proto::cluster::FeatureLevel;
use godwit_proto::field::{self, Optional, Required, name};
use godwit_proto::record::{
    HAS_REQUIRED_FIELDS, Kind, Record, RecordError, RecordReader, RecordWriter, support,
};
use proptest::prelude::*;
use rkyv::{Archive, Deserialize, Serialize};

/// The types as they were released.
mod old {
    use super::*;

    #[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
    pub(super) struct Vm {
        pub(super) data: Vec<u8>,
        pub(super) disks: Vec<Disk>,
    }
    godwit_proto::record!(Vm, Kind::Ged, version = 1);

    #[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
    pub(super) enum Disk {
        None,
        File { path: String },
    }
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
struct Vm {
    #[rkyv(with = Optional<{ name("test.comment") }>)]
    comment: String,
    data: Vec<u8>,
    disks: Vec<Disk>,
}
godwit_proto::record!(Vm, Kind::Ged, version = 1);

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
enum Disk {
    None,
    File {
        path: String,
        #[rkyv(with = Required<{ name("test.limit") }, 4>)]
        limit: Option<Limit>,
    },
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
struct Limit {
    iops: u32,
    #[rkyv(with = Required<{ name("test.burst") }, 5>)]
    burst: u32,
}

fn vm(comment: &str, limits: &[Option<(u32, u32)>]) -> Vm {
    let disk = |limit: &Option<(u32, u32)>| Disk::File {
        path: "/a/path/that/is/stored/out/of/line".into(),
        limit: limit.map(|(iops, burst)| Limit { iops, burst }),
    };
    Vm {
        comment: comment.into(),
        data: vec![1, 2, 3],
        disks: limits.iter().map(disk).chain([Disk::None]).collect(),
    }
}

fn payload(vm: &Vm) -> Vec<u8> {
    vm.to_payload().unwrap().1
}

fn old_vm(disks: usize) -> old::Vm {
    let path = "/a/path/that/is/stored/out/of/line".into();
    let mut disks = vec![old::Disk::File { path }; disks];
    disks.push(old::Disk::None);
    let data = vec![1, 2, 3];
    old::Vm { data, disks }
}

#[test]
fn fields_with_their_default_leave_the_released_bytes_unchanged() {
    let bytes = old_vm(2).encode().unwrap();
    assert_eq!(vm("", &[None, None]).encode().unwrap(), bytes);
    assert_eq!(Vm::decode(&bytes).unwrap(), vm("", &[None, None]));
}

#[test]
fn an_unknown_optional_field_is_skipped() {
    let (version, payload) = vm("web server", &[None]).to_payload().unwrap();
    assert_eq!(version, 1);
    assert_eq!(old::Vm::from_payload(1, &payload).unwrap(), old_vm(1));
    // This is how the releases read a payload.
    let released = rkyv::from_bytes::<old::Vm, rkyv::rancor::Error>(&payload);
    assert_eq!(released.unwrap(), old_vm(1));
}

#[test]
fn an_unknown_required_field_is_rejected_by_name() {
    let limited = vm("", &[None, Some((100, 0))]);
    let error = old::Vm::decode(&limited.encode().unwrap()).unwrap_err();
    assert!(matches!(error, RecordError::UnknownField { .. }));
    assert!(error.is_from_newer_build());
    assert!(error.to_string().contains("`test.limit`"), "{error}");
    assert_eq!(limited.to_payload().unwrap().0, 1 | HAS_REQUIRED_FIELDS);
}

#[test]
fn an_unknown_required_field_inside_a_known_one_is_rejected() {
    #[derive(Archive, Serialize, Deserialize, Debug, PartialEq)]
    struct Outer<T: Default + PartialEq> {
        #[rkyv(with = Optional<{ name("test.outer") }>)]
        inner: T,
    }
    let inner = Some(Limit { iops: 1, burst: 2 });
    let (_, bytes) = support::to_payload(Kind::Ged, 1, &Outer { inner }).unwrap();
    let error = support::from_payload::<Outer<Option<u32>>>(Kind::Ged, &bytes).unwrap_err();
    assert!(error.to_string().contains("`test.burst`"), "{error}");
}

#[test]
fn an_optional_record_with_an_unknown_required_field_counts_as_absent() {
    let mut writer = RecordWriter::new();
    let limited = vm("", &[Some((1, 0))]);
    writer.push_optional(&limited).unwrap();
    let bytes = writer.finish().unwrap();
    let reader = || RecordReader::new(&bytes).unwrap();
    assert_eq!(reader().optional::<old::Vm>().unwrap(), None);
    assert_eq!(reader().optional().unwrap(), Some(limited));
}

#[test]
fn the_newest_required_field_that_is_set_determines_the_level() {
    let newest = |vm: Vm| {
        let newest = field::newest(&vm);
        newest.map(|newest| (newest.level, newest.name.to_string()))
    };
    assert_eq!(newest(vm("comment", &[None])), None);
    let limit = Some((FeatureLevel(4), "test.limit".into()));
    assert_eq!(newest(vm("", &[Some((1, 0))])), limit);
    let burst = Some((FeatureLevel(5), "test.burst".into()));
    assert_eq!(newest(vm("", &[Some((1, 1)), Some((1, 0))])), burst);
}

#[test]
fn data_that_looks_like_a_table_stays_data() {
    let plain = vm("", &[]);
    let forged = payload(&vm("forged", &[]));
    let table_bytes = forged.len() - payload(&plain).len();
    for data in [&forged[..table_bytes], &forged] {
        let data = data.to_vec();
        let vm = Vm {
            data,
            ..plain.clone()
        };
        let bytes = payload(&vm);
        assert!(bytes.starts_with(&vm.data));
        assert_eq!(Vm::from_payload(1, &bytes).unwrap(), vm);
    }
}

#[test]
fn a_field_that_occurs_twice_is_rejected() {
    let mut bytes = payload(&vm("", &[Some((1, 0)), Some((2, 0))]));
    let second = [&name("test.limit").to_le_bytes()[..], &[1, 0, 0, 0]].concat();
    let at = bytes
        .windows(20)
        .position(|window| window == second)
        .unwrap();
    bytes[at + 16] = 0;
    let error = Vm::from_payload(1, &bytes).unwrap_err();
    assert!(
        matches!(
            error,
            RecordError::Payload {
                source: PayloadError::DuplicateField,
                ..
            }
        ),
        "{error}"
    );
}

proptest! {
    #[test]
    fn each_element_of_a_list_keeps_its_own_fields(
        comment in ".{0,20}",
        limits in prop::collection::vec(prop::option::of((0..3u32, 0..3u32)), 0..8),
    ) {
        let vm = vm(&comment, &limits);
        prop_assert_eq!(Vm::decode(&vm.encode().unwrap()).unwrap(), vm);
    }

    #[test]
    fn a_damaged_table_is_rejected_or_gives_a_valid_value(
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut bytes = payload(&vm("comment", &[Some((1, 2)), None, Some((3, 0))]));
        for (index, byte) in changes {
            *index.get_mut(&mut bytes) = byte;
        }
        if let Ok(vm) = Vm::from_payload(1, &bytes) {
            prop_assert_eq!(Vm::from_payload(1, &payload(&vm)).unwrap(), vm);
        }
    }
}
