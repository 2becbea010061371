//! First copies whose marks cannot be cleared in time (REP-30).

use std::time::Duration;

use godwit_proto::cluster::{ReplicaChange, ReplicaId};

use super::cluster::{POOLS, committed};
use super::{NODES, World};

/// Volumes without digests whose only complete replica has a server as its writer, or a VM that has written directly.
fn sources() -> impl Iterator<Item = World> {
    let stopped = (0..6).map(|seed| World {
        keeps_vm_stopped: true,
        write_interval: u64::MAX,
        ..World::new(seed, false)
    });
    stopped.chain(running())
}

fn running() -> impl Iterator<Item = World> {
    let singles = (0..).filter_map(|seed| {
        let mut world = World::new(seed, false);
        world.change(ReplicaChange::SetWanted(1));
        (committed(&world.log).wanted == 1).then(|| {
            world.write_for(500);
            world
        })
    });
    singles.take(6)
}

impl World {
    fn has_admission(&self) -> bool {
        committed(&self.log).in_sync().count() > 1
    }

    /// A replica that has a generation, so its copy has ended.
    fn finished_copy(&self) -> Option<ReplicaId> {
        let mut others = self.disks.keys().filter(|id| **id != self.primary());
        let found = others.find(|id| self.disk(**id).metadata.generation.lineage != 0);
        found.copied()
    }

    fn copy(&mut self, change: ReplicaChange) -> ReplicaId {
        self.change(change);
        self.until("the end of the copy", |world| {
            world.finished_copy().is_some()
        });
        self.finished_copy().unwrap()
    }

    /// Cuts the power at the moment of the admission, and damages the primary.
    fn assert_rot_stays_local(&mut self) {
        self.until("the admission", Self::has_admission);
        let members: Vec<_> = committed(&self.log).in_sync().map(|one| one.id).collect();
        let intact = self.disk(self.primary()).durable;
        (0..NODES).for_each(|node| self.cut_power(node));
        self.rot(self.primary());
        self.keeps_vm_stopped = false;
        let disks: Vec<_> = members.iter().map(|id| self.disks[id].1.clone()).collect();
        self.settle();
        let has_survived = disks.iter().any(|disk| disk.borrow().cached == intact);
        assert!(has_survived, "the intact replica was overwritten");
    }
}

#[test]
fn a_slow_clearing_does_not_spread_bit_rot() {
    for mut world in sources() {
        world.copy(ReplicaChange::SetWanted(2));
        world.jobs_resume_at = world.now + Duration::from_secs(15);
        world.assert_rot_stays_local();
    }
}

#[test]
fn an_absent_replica_does_not_preserve_the_marks_of_its_slow_copy() {
    for mut world in sources() {
        let older = world.copy(ReplicaChange::SetWanted(2));
        world.jobs_resume_at = world.now + Duration::from_secs(15);
        world.until("the admission", World::has_admission);
        world.nodes[usize::from(world.disks[&older].0)].is_isolated = true;
        world.change(ReplicaChange::SetWanted(3));
        world.until("a third replica", |world| {
            committed(&world.log).in_sync().any(|one| one.id > older)
        });
        world.assert_rot_stays_local();
    }
}

#[test]
fn an_unreachable_second_copy_does_not_spread_bit_rot() {
    for mut world in sources() {
        let lost = world.copy(ReplicaChange::SetWanted(3));
        world.nodes[usize::from(world.disks[&lost].0)].is_isolated = true;
        world.assert_rot_stays_local();
    }
}

#[test]
fn a_full_primary_does_not_spread_bit_rot() {
    for mut world in sources() {
        world.copy(ReplicaChange::SetWanted(2));
        // Any step of the clearing may be the first to fail.
        (0..world.random.below(150)).for_each(|_| world.step());
        world.disk(world.primary()).rejects_metadata = true;
        let end = world.now + Duration::from_secs(15);
        world.until("15 s or the admission", |world| {
            world.now > end || world.has_admission()
        });
        world.disk(world.primary()).rejects_metadata = false;
        world.assert_rot_stays_local();
    }
}

#[test]
fn a_single_replica_can_leave_a_pool_that_has_no_space_for_its_metadata() {
    for mut world in running() {
        let target = world.copy(ReplicaChange::MovePool(POOLS[1]));
        world.disk(world.primary()).rejects_metadata = true;
        world.until("the pool switch", |world| world.primary() == target);
    }
}
