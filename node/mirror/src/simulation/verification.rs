//! Digests that are recorded in the background, and the copies and reads that check them.

use std::io::ErrorKind;
use std::time::Duration;

use godwit_proto::cluster::{ReplicaChange, ReplicaId};

use super::World;
use super::cluster::committed;
use super::damage::writer_of;
use super::disk::{INITIAL_SIZE, Open};
use crate::rules::Medium;

const SEEDS: u64 = 16;

impl World {
    /// A VM that has written to `count` replicas, which have never been scrubbed.
    fn unscrubbed(seed: u64, count: u8) -> Option<Self> {
        let mut world = Self::new(seed, false);
        world.change(ReplicaChange::SetWanted(count));
        world.write_for(2000);
        world.verifies = true;
        (committed(&world.log).wanted == count).then_some(world)
    }

    /// As [`World::unscrubbed`], once the VM has been idle.
    fn recorded(seed: u64, count: u8) -> Option<Self> {
        let mut world = Self::unscrubbed(seed, count)?;
        world.record();
        assert_eq!(committed(&world.log).scrub.count, 0);
        Some(world)
    }

    fn record(&mut self) {
        self.idle_time = Some(Duration::from_millis(200));
        (0..12_000).for_each(|_| self.step());
    }

    fn others(&self) -> Vec<ReplicaId> {
        let all = committed(&self.log).in_sync().map(|one| one.id);
        all.filter(|id| *id != self.primary()).collect()
    }

    /// What the guest gets with verified reads.
    fn read_verified(&mut self, at: u64) -> Result<u8, ErrorKind> {
        let term = committed(&self.log).writer.term;
        let read = (0..20_000).find_map(|_| {
            self.step();
            writer_of(&mut self.processes, term).read_verified(at..at + 1, self.now)
        });
        read.unwrap()
            .map(|data| data[0])
            .map_err(|error| error.kind())
    }
}

#[test]
fn idle_regions_get_digests_on_every_replica_without_a_scrub() {
    for seed in 0..SEEDS * 2 {
        let Some(mut world) = World::recorded(seed, 1 + (seed % 2) as u8) else {
            continue;
        };
        world.idle_time = None;
        // Without digests on both replicas, this would be a conflict.
        if let Some(other) = world.others().pop() {
            world.rot([other, world.primary()][seed as usize / 2 % 2]);
            world.scrub();
            world.assert_repaired();
        }
        assert_eq!(world.scrub().verified_bytes, INITIAL_SIZE, "seed {seed}");
    }
}

#[test]
fn rot_before_a_digest_never_outvotes_the_intact_replica() {
    for seed in 0..SEEDS {
        let mut world = World::unscrubbed(seed, 2).unwrap();
        let other = world.others()[0];
        let intact = world.disk(other).durable;
        world.rot(world.primary());
        world.record();
        assert!(committed(&world.log).has_dispute(), "seed {seed}");
        assert_eq!(world.disk(other).durable, intact);
    }
}

#[test]
fn a_first_copy_repairs_the_primary_before_its_admission() {
    for seed in 0..SEEDS {
        let mut world = World::recorded(seed, 2).unwrap();
        let intact = world.disk(world.primary()).durable;
        world.rot(world.primary());
        world.change(ReplicaChange::SetWanted(3));
        world.until("the admission", |world| world.others().len() == 2);
        for id in [world.others(), vec![world.primary()]].concat() {
            assert_eq!(world.disk(id).cached, intact, "seed {seed}");
        }
        assert_eq!(committed(&world.log).damage, None);
    }
}

#[test]
fn a_first_copy_reports_what_no_replica_has_intact() {
    for seed in 0..SEEDS * 2 {
        let count = 1 + (seed % 2) as u8;
        let Some(mut world) = World::recorded(seed, count) else {
            continue;
        };
        let at: u64 = world.random.below(INITIAL_SIZE);
        for id in [world.others(), vec![world.primary()]].concat() {
            world.rot_at(id, at as usize);
        }
        world.change(ReplicaChange::SetWanted(count + 1));
        world.until("the admission", |world| {
            world.others().len() == usize::from(count)
        });
        let damage = committed(&world.log).damage.unwrap();
        assert_eq!(damage.offset, at - at % Open::REGION_BYTES);
    }
}

#[test]
fn a_verified_read_returns_the_written_data_or_an_error() {
    for seed in 0..SEEDS {
        let mut world = World::recorded(seed, 2).unwrap();
        let at: u64 = world.random.below(INITIAL_SIZE);
        let written = world.disk(world.primary()).durable[at as usize];
        // The blocks are then known, which must not hide a later change.
        if seed % 2 == 0 {
            assert_eq!(world.read_verified(at), Ok(written));
        }
        world.rot_at(world.primary(), at as usize);
        assert_eq!(world.read_verified(at), Ok(written));
        assert_eq!(world.disk(world.primary()).cached[at as usize], written);
        // The repair is still on its way to the other replica.
        world.record();
        for id in [world.primary(), world.others()[0]] {
            world.rot_at(id, at as usize);
        }
        assert_eq!(world.read_verified(at), Err(ErrorKind::InvalidData));
        world.until("the report", |world| committed(&world.log).damage.is_some());
    }
}
