//! Block images of a pool from the middle of a flush, which have that flush's record without its data (REP-19).

use godwit_proto::cluster::ReplicaId;

use super::cluster::committed;
use super::damage::fail_over;
use super::{NODES, World};

const SEEDS: u64 = 24;

/// Ends all processes right after a flush of new data. The replica `restored` then has only the metadata of that flush.
fn restore_image(world: &mut World, restored: ReplicaId) {
    let disk = world.disks[&restored].1.clone();
    let old = disk.borrow().clone();
    (world.write_interval, world.is_damaged) = (1, true);
    let mut image = old.clone();
    assert!((0..100_000).any(|_| {
        if !disk.borrow().metadata.flushes.is_complete() {
            image = disk.borrow().clone();
        }
        world.step();
        !world.history.has_flushed_writes(&old.durable)
    }));
    world.kill_processes();
    world.write_interval = u64::MAX;
    (image.cached, image.durable) = (old.durable, old.durable);
    *disk.borrow_mut() = image;
}

#[test]
fn an_image_from_the_middle_of_the_final_flush_never_overwrites_that_flush() {
    for seed in 0..SEEDS * 3 {
        let mut world = World::with_replicas(seed, 2);
        let (primary, is_late) = (world.primary(), seed % 3 == 2);
        let restored = if seed % 3 == 0 { primary } else { 3 - primary };
        let intact = world.disks[&(3 - restored)].1.clone();
        restore_image(&mut world, restored);
        let flushed = world.history.clone();
        if is_late {
            fail_over(&mut world);
        } else {
            (0..NODES).for_each(|node| world.cut_power(node));
            (0..NODES).for_each(|node| world.restore(node));
            (0..10_000).for_each(|_| world.step());
        }
        assert!(
            flushed.has_flushed_writes(&intact.borrow().cached),
            "seed {seed}"
        );
    }
}

#[test]
fn a_power_cut_of_all_nodes_between_flushes_costs_no_full_copy() {
    for seed in 0..SEEDS {
        let mut world = World::with_replicas(seed, 2);
        (0..5000).for_each(|_| world.step());
        let other = world.disks[&(3 - world.primary())].0;
        world.cut_power(other);
        world.restore(other);
        fail_over(&mut world);
        let view = committed(&world.log);
        let is_kept = |id| view.replica(id).is_some_and(|one| !one.is_discarded);
        assert!(is_kept(1) && is_kept(2), "seed {seed}");
    }
}
