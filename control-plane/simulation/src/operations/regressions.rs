//! Sequences that random runs reach only once in thousands of seeds.

use godwit_proto::cluster::{FeatureLevel, ReplicaChange, Volume, WriterReport};

use super::files::replication;
use super::setup::NODES;
use super::world::World;

const TIE: WriterReport = WriterReport::Scrubbed {
    count: 0,
    repaired_bytes: 0,
    conflict_bytes: 4096,
    digests: None,
};

/// A cluster whose only volume has the replicas 1 and 2.
fn with_volume() -> World {
    let mut world = World::new(FeatureLevel::SUPPORTED, 0);
    world.create_disk(&NODES[..2]).unwrap();
    world.recover();
    world
}

fn volume(world: &World) -> Volume {
    world.state.volumes().next().unwrap().clone()
}

/// The current writer drops a replica.
fn drop_replica(world: &mut World, replica: u64) {
    let found = replication(&volume(world)).clone();
    let report = WriterReport::Drop {
        replica,
        version: found.version,
        reason: "timed out".into(),
    };
    change(world, ReplicaChange::Report(found.writer.term, report));
}

fn change(world: &mut World, change: ReplicaChange) {
    world.ask_change(volume(world).id, change).unwrap();
}

/// The replicas 1 and 2 have disagreed, replica 3 was added, and 2 was then promoted.
fn with_promoted_dispute() -> World {
    let mut world = with_volume();
    for step in [
        ReplicaChange::Report(1, TIE),
        ReplicaChange::SetWanted(3),
        ReplicaChange::Promote(2),
    ] {
        change(&mut world, step);
        world.recover();
    }
    world
}

#[test]
fn a_dispute_lasts_while_a_copy_of_the_other_side_remains() {
    let mut world = with_promoted_dispute();
    change(&mut world, ReplicaChange::Discard(1));
    world.recover();
    assert!(replication(&volume(&world)).replica(2).unwrap().is_disputed);
}

#[test]
fn a_copy_inherits_the_dispute_of_a_source_that_drops_out() {
    let mut world = with_promoted_dispute();
    assert!(!replication(&volume(&world)).replica(3).unwrap().is_disputed);
    drop_replica(&mut world, 1);
    assert!(replication(&volume(&world)).replica(3).unwrap().is_disputed);
}

#[test]
fn a_late_tie_protects_a_replica_that_was_just_dropped() {
    let mut world = with_volume();
    drop_replica(&mut world, 2);
    change(&mut world, ReplicaChange::Report(1, TIE));
    assert!(replication(&volume(&world)).has_dispute());
}

#[test]
fn a_replica_that_was_rolled_back_stays_lost() {
    let mut world = with_volume();
    let before = volume(&world);
    let found = replication(&before);
    let file = world.file(&before, &found.replicas[1]);
    let mut generation = file.unwrap().generation();
    generation.in_sync += 2;
    let report = WriterReport::Generation(found.version, generation);
    change(&mut world, ReplicaChange::Report(1, report));
    for _ in 0..2 {
        let now = volume(&world);
        let problem = world
            .inspect(&now, &replication(&now).replicas[1])
            .unwrap_err();
        change(&mut world, ReplicaChange::Unavailable(2, problem));
    }
}
