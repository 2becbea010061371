//! Bit rot, and pools that return to an earlier state.

use std::cell::RefMut;

use godwit_proto::cluster::{ReplicaChange, ReplicaId, WriterReport};

use super::cluster::committed;
use super::disk::{Disk, INITIAL_SIZE};
use super::{NODES, World};

const SEEDS: u64 = 24;

impl World {
    /// A VM that has written to `count` replicas, which have passed a scrub.
    fn with_replicas(seed: u64, count: u8) -> Self {
        let mut world = Self::new(seed, false);
        world.change(ReplicaChange::SetWanted(count));
        world.write_for(3000);
        world.change(ReplicaChange::Scrub);
        world.recover();
        world
    }

    fn write_for(&mut self, steps: u32) {
        self.recover();
        self.write_interval = 1;
        (0..steps).for_each(|_| self.step());
        self.recover();
    }

    fn disk(&self, replica: ReplicaId) -> RefMut<'_, Disk> {
        self.disks[&replica].1.borrow_mut()
    }

    fn rot(&mut self, replica: ReplicaId) {
        let at = self.random.below(INITIAL_SIZE) as usize;
        self.is_damaged = true;
        let mut disk = self.disk(replica);
        disk.cached[at] ^= 0x55;
        disk.durable = disk.cached;
    }

    /// Whether a writer would report the result of a scrub if it were polled.
    fn has_scrub_result(&mut self) -> bool {
        let now = self.now;
        self.processes
            .iter_mut()
            .filter_map(|one| one.writer.as_mut())
            .flat_map(|writer| writer.reports(now))
            .any(|report| matches!(report, WriterReport::Scrubbed { .. }))
    }

    /// Lets the replicas recover, and checks that they have what the guest has flushed.
    fn assert_repaired(&mut self) {
        self.recover();
        self.is_damaged = false;
        self.check();
    }
}

#[test]
fn a_majority_repairs_any_replica_while_the_guest_writes() {
    for seed in 0..SEEDS {
        let mut world = World::with_replicas(seed, 3);
        world.rot(1 + seed % 3);
        world.change(ReplicaChange::Scrub);
        world.write_interval = world.random.one_of(&[2, 20, u64::MAX]);
        (0..3000).for_each(|_| world.step());
        world.assert_repaired();
    }
}

#[test]
fn a_canceled_scrub_does_not_count_for_the_next_one() {
    for seed in 0..SEEDS {
        let mut world = World::with_replicas(seed, 3);
        world.rot(1 + seed % 3);
        for change in [
            ReplicaChange::Scrub,
            ReplicaChange::CancelScrub,
            ReplicaChange::Scrub,
        ] {
            world.change(change);
            (0..world.random.below(200)).for_each(|_| world.step());
        }
        world.assert_repaired();
    }
}

#[test]
fn a_canceled_scrub_reports_the_conflicts_that_it_has_found() {
    for seed in 0..SEEDS {
        let mut world = World::with_replicas(seed, 2);
        world.rot(1 + seed % 2);
        // The writer learns that the previous scrub is over.
        (0..3000).for_each(|_| world.step());
        world.change(ReplicaChange::Scrub);
        for _ in 0..100_000 {
            if world.has_scrub_result() {
                break;
            }
            world.step();
        }
        world.change(ReplicaChange::CancelScrub);
        (0..5000).for_each(|_| world.step());
        assert!(committed(&world.log).has_dispute(), "seed {seed}");
    }
}

#[test]
fn without_a_majority_both_versions_stay_and_a_later_copy_has_no_vote() {
    for seed in 0..SEEDS {
        let mut world = World::with_replicas(seed, 2);
        world.rot(1 + seed % 2);
        let before = [1, 2].map(|id| world.disk(id).durable);
        world.change(ReplicaChange::SetWanted(2 + (seed / 2 % 2) as u8));
        world.settle();
        world.change(ReplicaChange::Scrub);
        world.settle();
        assert_eq!([1, 2].map(|id| world.disk(id).durable), before);
        assert!(committed(&world.log).scrub.conflict_bytes > 0);
    }
}

#[test]
fn a_replica_from_the_past_never_overwrites_newer_data_in_either_role() {
    for seed in 0..SEEDS {
        let mut world = World::with_replicas(seed, 2 + (seed / 2 % 2) as u8);
        let restored = 1 + seed % 2;
        let old = world.disk(restored).clone();
        world.write_for(3000);
        let current = world.disk(restored).durable;
        assert_ne!(old.durable, current);
        (0..NODES).for_each(|node| world.cut_power(node));
        world.connections.clear();
        *world.disk(restored) = old;
        world.is_damaged = true;
        (0..NODES).for_each(|node| world.restore(node));
        (0..20_000).for_each(|_| world.step());
        world.recover();
        assert_eq!(
            world.disk(committed(&world.log).writer.replica).durable,
            current,
            "seed {seed}"
        );
    }
}

/// A VM that has crashed, and whose replica `restored` lacks the last few flushes.
fn restored_by_a_moment(seed: u64, restored: ReplicaId) -> World {
    let mut world = World::with_replicas(seed, 2 + (seed / 2 % 2) as u8);
    world.write_interval = 1;
    let (old, flushes) = (world.disk(restored).clone(), world.events["flush"]);
    while world.events["flush"] < flushes + 3 {
        world.step();
    }
    (world.write_interval, world.is_damaged) = (u64::MAX, true);
    world.processes.clear();
    world.connections.clear();
    *world.disk(restored) = old;
    world
}

#[test]
fn a_replica_that_lacks_only_the_last_flushes_gets_them_back_in_either_role() {
    for seed in 0..SEEDS {
        restored_by_a_moment(seed, 1 + seed % 2).assert_repaired();
    }
}
