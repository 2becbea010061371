//! Digests after a crash (REP-23).

use std::time::Duration;

use super::cluster::committed;
use super::disk::INITIAL_SIZE;
use super::{NODES, World};

#[test]
fn bit_rot_in_a_marked_region_does_not_spread_after_all_nodes_have_crashed() {
    let mut checked = 0;
    for seed in 0..12 {
        let mut world = World::with_replicas(seed, 2);
        let primary = world.primary();
        let other = world.disks[&(3 - primary)].1.clone();
        let intact = other.borrow().durable;
        (0..NODES).for_each(|node| world.cut_power(node));
        for replica in [1, 2] {
            world.disk(replica).metadata.marks.0.fill(0xff);
        }
        world.rot(primary);
        world.nodes.iter_mut().for_each(|node| node.is_off = false);
        let is_disputed = (0..20_000).any(|_| {
            world.step();
            committed(&world.log)
                .replica(3 - primary)
                .is_some_and(|one| one.is_disputed)
        });
        world.settle();
        assert_eq!(other.borrow().cached, intact, "seed {seed}");
        checked += u32::from(is_disputed);
    }
    assert!(checked > 0);
}

#[test]
fn a_single_replica_reports_bit_rot_after_writes_and_a_power_cut() {
    let mut checked = 0;
    for (index, mut world) in World::singles().enumerate() {
        let primary = world.primary();
        let before = world.disk(primary).cached;
        world.now += Duration::from_secs(5);
        (0..200).for_each(|_| world.step());
        world.write_interval = 1;
        assert!((0..5000).any(|_| {
            world.step();
            world.disk(primary).cached != before
        }));
        let after = world.disk(primary).cached;
        (0..NODES).for_each(|node| world.cut_power(node));
        // Unlike zeros, a write is short, and so far from the first or the last byte.
        let last = INITIAL_SIZE as usize - 1;
        let Some(written) = (0..=last).find(|at| ![before[*at], 0].contains(&after[*at])) else {
            continue;
        };
        world.rot_at(primary, if written > last / 2 { 0 } else { last });
        let is_restore = index % 2 == 1;
        world.disk(primary).modified += u64::from(is_restore) << 36;
        world.settle();
        assert_eq!(world.scrub().changed_bytes == 0, is_restore);
        checked += u32::from(!is_restore);
    }
    assert!(checked > 0);
}
