//! Tests how the level rises, and what it keeps out.

use godwit_proto::cluster::{CommittedLevel, Desired, GuestCommand, GuestOptions, ImageCommand};
use godwit_proto::id::ImageId;
use godwit_proto::record::{HAS_REQUIRED_FIELDS, Kind, RecordReader, RecordWriter};

use super::*;
use crate::state::tests::ownership::World;
use crate::state::tests::{assert_refused, restored};
use crate::state::{Restore, RestoreError};

fn reports(world: &World, levels: &[u16]) -> Reports {
    let levels = levels.iter().map(|level| FeatureLevel(*level));
    Reports(world.nodes.into_iter().zip(levels).collect())
}

fn name(world: &World, index: usize) -> &str {
    let node = world.workload.state.node(world.nodes[index]);
    &node.unwrap().meta.name
}

fn raised(mut world: World) -> World {
    let raise = reports(&world, &[3, 3, 3]).raise(&world.workload.state, &BTreeSet::new());
    let raise = Command::RaiseLevel(raise.unwrap());
    world.workload.apply(raise).unwrap();
    world
}

fn image_command() -> Command {
    let id = ImageId::from_bytes([1; 16]);
    Command::Image(ImageCommand::Delete { id })
}

#[test]
fn the_level_rises_only_as_far_as_every_member_and_this_version_support() {
    let world = World::new();
    let raise = |levels| reports(&world, levels).raise(&world.workload.state, &BTreeSet::new());
    assert_eq!(raise(&[3, 3]), None, "one node is down");
    assert_eq!(raise(&[3, 3, 1]), None);
    assert_eq!(
        raise(&[3, 2, 3]),
        None,
        "level 2 could not read the command"
    );
    assert_eq!(raise(&[3, 4, 3]).unwrap().level, FeatureLevel(3));
    assert_eq!(raise(&[99, 99, 99]).unwrap().level, FeatureLevel::SUPPORTED);
}

#[test]
fn a_raise_that_leaves_out_a_member_or_repeats_an_earlier_leaders_is_rejected() {
    let mut world = World::new();
    let raise = |supporters: &[NodeId]| {
        Command::RaiseLevel(RaiseLevel {
            level: FeatureLevel::SUPPORTED,
            supporters: supporters.into(),
        })
    };
    let nodes = world.nodes;
    assert_refused(world.workload.apply(raise(&nodes[..2])), name(&world, 2));
    assert_eq!(world.workload.state.feature_level(), FeatureLevel::INITIAL);
    world.workload.apply(raise(&nodes)).unwrap();
    world.workload.apply(raise(&nodes)).unwrap_err();
    assert_eq!(
        world.workload.state.feature_level(),
        FeatureLevel::SUPPORTED
    );
}

#[test]
fn a_command_that_a_member_cannot_read_is_rejected_with_that_members_name() {
    let world = World::new();
    let state = &world.workload.state;
    let needed = requirement(state, &image_command()).unwrap();
    let check = |levels| reports(&world, levels).check(state, needed.clone());
    for levels in [&[3, 1, 3][..], &[3, 2]] {
        let error = check(levels).unwrap_err();
        assert_eq!(error.code(), ErrorCode::FeatureLevel);
        let start = format!("node {} runs an unsupported", name(&world, 1));
        assert!(error.message.starts_with(&start), "{error}");
        assert!(error.fix.unwrap().contains("0.2.0"));
    }
    check(&[3, 3]).expect("one node is down");
    let world = raised(world);
    assert_eq!(requirement(&world.workload.state, &image_command()), None);
}

#[test]
fn a_feature_of_a_level_that_can_be_committed_waits_for_the_commit() {
    let world = World::new();
    let needed = Requirement {
        level: FeatureLevel::COMMITTED,
        feature: "it".into(),
    };
    let fix = |levels| {
        let checked = reports(&world, levels).check(&world.workload.state, needed.clone());
        checked.unwrap_err().fix.unwrap()
    };
    assert!(fix(&[3, 3]).ends_with(name(&world, 2)), "one node is down");
    assert!(fix(&[3, 3, 3]).contains("try again"));
}

#[test]
fn a_host_below_the_level_cannot_join() {
    let world = World::new();
    check_new_node(&world.workload.state, FeatureLevel::COMMITTED).unwrap();
    let error = check_new_node(&world.workload.state, FeatureLevel::IMAGES).unwrap_err();
    assert!(error.message.contains("249b1025"), "{error}");
    let state = raised(world).workload.state;
    let error = check_new_node(&state, FeatureLevel::IMAGES).unwrap_err();
    assert_eq!(error.code(), ErrorCode::FeatureLevel);
    check_new_node(&state, FeatureLevel(4)).unwrap();
}

#[test]
fn a_snapshot_has_a_level_only_once_it_is_committed_and_no_older_version_reads_it() {
    let level_is_mandatory = |state: &State| {
        let chunks = state.snapshot().unwrap();
        let reader = RecordReader::new(&chunks[0]).unwrap();
        let mut records = reader.remaining().iter();
        let level = records.find(|record| record.kind == Kind::CommittedLevel);
        level.map(|record| record.mandatory)
    };
    let world = World::new();
    assert_eq!(level_is_mandatory(&world.workload.state), None);
    let state = raised(world).workload.state;
    assert_eq!(level_is_mandatory(&state), Some(true));
    assert_eq!(restored(&state).feature_level(), FeatureLevel::COMMITTED);

    let chunks = state.snapshot().unwrap();
    let header: godwit_proto::cluster::StateHeader =
        RecordReader::new(&chunks[0]).unwrap().one().unwrap();
    let mut newer = RecordWriter::new();
    newer.push(&header).unwrap();
    let level = FeatureLevel(FeatureLevel::SUPPORTED.0 + 1);
    newer.push(&CommittedLevel { level }).unwrap();
    let error = Restore::new().push(&newer.finish().unwrap()).unwrap_err();
    assert!(matches!(&error, RestoreError::Record(error) if error.is_from_newer_build()));
}

#[test]
fn the_level_does_not_rise_while_a_removed_node_still_votes() {
    let world = World::new();
    let raise = |voter| {
        let voters = BTreeSet::from([world.nodes[0], voter]);
        reports(&world, &[3, 3, 3]).raise(&world.workload.state, &voters)
    };
    assert_eq!(raise(NodeId::from_bytes([0xee; 16])), None);
    assert!(raise(world.nodes[1]).is_some());
}

#[test]
fn a_command_that_sets_a_required_field_needs_that_fields_level() {
    let mut world = World::new();
    let mut new = world.workload.guest();
    new.options.image = Some("debian-13".into());
    let create = |new| Command::Guest(GuestCommand::Create(Box::new(new)));
    // Released versions have a spelling for this one.
    assert_eq!(
        requirement(&world.workload.state, &create(new.clone())),
        None
    );
    new.template.slots = new.template.device_set().request(&[("lan", 9)]).unwrap();
    let needed = requirement(&world.workload.state, &create(new.clone())).unwrap();
    let checked = reports(&world, &[3, 3]).check(&world.workload.state, needed);
    let (error, expected) = (
        checked.unwrap_err(),
        "`vm.devices` requires feature level 3",
    );
    assert!(error.message.contains(expected), "{error}");
    assert!(error.fix.unwrap().ends_with(name(&world, 2)));
    assert_eq!(
        requirement(&raised(world).workload.state, &create(new)),
        None
    );
}

#[test]
fn a_snapshot_has_added_fields_only_from_level_3_and_loses_nothing_below_it() {
    let mut world = World::new();
    let mut new = world.workload.guest();
    let labels = [
        ("image", "debian-13"),
        ("publish-tcp-8080", "80"),
        ("tier", "web"),
    ];
    (new.labels, new.options) = GuestOptions::split(labels.into_iter().collect());
    new.template.firmware = Some("auto".into());
    let guest = new.id;
    world.workload.make(new);
    let reserve = |it: &mut Desired| it.reserve_failover_capacity = Some(true);
    world.workload.configure(reserve);
    let has_fields = |state: &State| {
        let copy = restored(state);
        assert_eq!(copy.guest(guest), state.guest(guest));
        assert_eq!(copy.settings(), state.settings());
        state.snapshot().unwrap().iter().any(|chunk| {
            let reader = RecordReader::new(chunk).unwrap();
            let mut records = reader.remaining().iter();
            records.any(|record| record.version & HAS_REQUIRED_FIELDS != 0)
        })
    };
    assert!(!has_fields(&world.workload.state));
    assert!(has_fields(&raised(world).workload.state));
}
