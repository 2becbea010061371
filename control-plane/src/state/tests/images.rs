//! Tests disk images.

use godwit_proto::api::Startup;
use godwit_proto::cluster::{Command, ImageCommand, ObjectRef};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::{ImageId, NodeId};
use godwit_proto::record::{Kind, RecordReader};

use super::{commands, rejected, restored};
use crate::state::{Refusal, State};
use crate::workload::Workload;

fn workload() -> (Workload, NodeId) {
    let workload = Workload::of_nodes(1, 1);
    let node = workload.state.nodes().next().unwrap().id;
    (workload, node)
}

fn create(number: u8, name: &str, size_bytes: u64, home: NodeId) -> Command {
    commands::create_image(ImageId::from_bytes([number; 16]), name, size_bytes, home)
}

#[test]
fn an_image_is_there_from_its_import_to_its_deletion() {
    let (mut workload, home) = workload();
    let id = ImageId::from_bytes([1; 16]);
    let applied = workload.apply(create(1, "ubuntu-24.04", 5, home)).unwrap();
    assert_eq!(applied.object, ObjectRef::Image(id));
    let image = workload.state.image_named("ubuntu-24.04").unwrap().clone();
    assert_eq!((image.id, image.size_bytes, image.home), (id, 5, home));
    let copy = restored(&workload.state);
    assert_eq!(copy.image(id), Some(&image));
    let delete = Command::Image(ImageCommand::Delete { id });
    workload.apply(delete.clone()).unwrap();
    assert_eq!(workload.state.images().len(), 0);
    rejected(workload.apply(delete), ErrorCode::NotFound);
}

#[test]
fn an_image_keeps_what_starts_guests_from_it() {
    let (mut workload, home) = workload();
    let id = ImageId::from_bytes([1; 16]);
    let set = || {
        let startup = Startup::Firmware;
        Command::Image(ImageCommand::SetStartup { id, startup })
    };
    rejected(workload.apply(set()), ErrorCode::NotFound);
    workload.apply(create(1, "freebsd-14.3", 5, home)).unwrap();
    workload.apply(set()).unwrap();
    let copy = restored(&workload.state);
    let image = copy.image_named("freebsd-14.3").unwrap();
    assert_eq!(image.startup, Some(Startup::Firmware));
}

#[test]
fn an_image_that_cannot_be_is_refused() {
    let (mut workload, home) = workload();
    workload.apply(create(1, "debian-13", 5, home)).unwrap();
    let long = "x".repeat(64);
    for name in [
        "", ".", "a..b", ".a", "a.", "a.-b", "A", "a_b", "a/b/c", &long,
    ] {
        let refusal = workload.apply(create(2, name, 5, home)).unwrap_err();
        let text = refusal.to_string();
        assert!(text.starts_with("image name must be"), "{name}: {text}");
    }
    let taken = workload.apply(create(2, "debian-13", 5, home)).unwrap_err();
    assert!(matches!(taken, Refusal::NameTaken { .. }), "{taken}");
    let same = workload.apply(create(1, "other", 5, home)).unwrap_err();
    assert!(matches!(same, Refusal::Exists { .. }), "{same}");
    for size in [0, u64::MAX] {
        let refusal = workload.apply(create(2, "other", size, home)).unwrap_err();
        assert_eq!(refusal.code(), ErrorCode::RequestInvalid);
    }
    let nowhere = NodeId::from_bytes([0xee; 16]);
    let refusal = workload.apply(create(2, "other", 5, nowhere)).unwrap_err();
    assert_eq!(refusal.code(), ErrorCode::NotFound);
    assert_eq!(workload.state.images().len(), 1);
}

/// Members that do not know images read the state of a cluster that has none.
#[test]
fn a_cluster_without_images_writes_no_record_of_them() {
    let kinds = |state: &State| -> Vec<Kind> {
        let chunks = state.snapshot().unwrap();
        let records = chunks.iter().flat_map(|chunk| {
            let reader = RecordReader::new(chunk).unwrap();
            let kinds = reader.remaining().iter().map(|record| record.kind);
            kinds.collect::<Vec<_>>()
        });
        records.collect()
    };
    let (mut workload, home) = workload();
    assert!(!kinds(&workload.state).contains(&Kind::Image));
    workload.apply(create(1, "debian-13", 5, home)).unwrap();
    assert!(kinds(&workload.state).contains(&Kind::Image));
}
