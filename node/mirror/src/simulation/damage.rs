//! Bit rot, bad sectors, and pools that return to an earlier state.

use std::cell::{RefCell, RefMut};
use std::rc::Rc;

use godwit_proto::cluster::{DigestCheck, ReplicaChange, ReplicaId, VolumeReplica, WriterReport};

use super::cluster::committed;
use super::disk::{Disk, INITIAL_SIZE, Open};
use super::process::Process;
use super::{Connection, NODES, World};
use crate::rules::digests::{EMPTY, NONE, contribution};
use crate::rules::{Medium, Replica, Request, Response, Writer};

const SEEDS: u64 = 24;

impl World {
    /// Checks that no scrub has reported bit rot, and that no crash at this moment would leave a stale digest (REP-23).
    pub(super) fn check_digests(&mut self) {
        assert_eq!(self.digest_check().changed_bytes, 0, "a false alarm");
        if !self.random.one_in(100) {
            return;
        }
        for (id, (_, disk)) in &self.disks {
            let mut disk = disk.borrow().clone();
            (disk.fault, disk.bad_sector, disk.rejects_metadata) = (None, None, false);
            if self.random.one_in(2) {
                disk.cut_power();
            }
            let content = disk.cached[..disk.size as usize].to_vec();
            let files = Open::new(&Rc::new(RefCell::new(disk)));
            let mut replica = Replica::open(files, u64::MAX).unwrap();
            for (region, data) in (0..).zip(content.chunks(Open::REGION_BYTES as usize)) {
                let right = EMPTY ^ contribution::<Open>(region * Open::REGION_BYTES, data);
                let stored = replica.handle(&Request::Recall(region)).unwrap().unwrap();
                assert!(
                    [NONE, right].map(Response::Recalled).contains(&stored),
                    "replica {id} has a stale digest of region {region}"
                );
            }
        }
    }

    fn digest_check(&self) -> DigestCheck {
        committed(&self.log).scrub.digests.unwrap_or_default()
    }

    pub(super) fn scrub(&mut self) -> DigestCheck {
        self.change(ReplicaChange::Scrub);
        assert!(committed(&self.log).scrub.is_requested);
        self.settle();
        self.digest_check()
    }

    pub(super) fn primary(&self) -> ReplicaId {
        committed(&self.log).writer.replica
    }

    /// The first replica besides the primary that is in sync.
    pub(super) fn secondary(&self) -> Option<VolumeReplica> {
        let mut in_sync = committed(&self.log).in_sync();
        in_sync.find(|one| one.id != self.primary()).cloned()
    }

    /// Ends all processes in an orderly way.
    fn shut_down(&mut self) {
        for mut process in std::mem::take(&mut self.processes) {
            self.close(&mut process);
            if let Some(mut primary) = process.unsealed {
                primary.handle(&Request::Seal).unwrap();
            }
        }
        self.connections.clear();
    }

    /// Volumes with one replica, which a VM with failover cannot have.
    pub(super) fn singles() -> impl Iterator<Item = Self> {
        let worlds = (0..SEEDS * 2).map(|seed| Self::with_replicas(seed, 1));
        worlds.filter(|world| committed(&world.log).is_single())
    }

    /// Two replicas that have never been scrubbed.
    pub(super) fn without_digests(seed: u64) -> Self {
        let mut world = Self::new(seed, false);
        world.write_for(3000);
        world
    }

    /// A VM that has written to `count` replicas, which have passed a scrub.
    pub(super) fn with_replicas(seed: u64, count: u8) -> Self {
        let mut world = Self::new(seed, false);
        world.change(ReplicaChange::SetWanted(count));
        world.write_for(3000);
        world.change(ReplicaChange::Scrub);
        world.recover();
        world
    }

    pub(super) fn write_for(&mut self, steps: u32) {
        self.recover();
        self.write_interval = 1;
        (0..steps).for_each(|_| self.step());
        self.recover();
    }

    pub(super) fn disk(&self, replica: ReplicaId) -> RefMut<'_, Disk> {
        self.disks[&replica].1.borrow_mut()
    }

    pub(super) fn rot(&mut self, replica: ReplicaId) {
        let at = self.random.below(INITIAL_SIZE) as usize;
        self.rot_at(replica, at);
    }

    pub(super) fn rot_at(&mut self, replica: ReplicaId, at: usize) {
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
    pub(super) fn assert_repaired(&mut self) {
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
        let mut world = World::without_digests(seed);
        world.rot(1 + seed % 2);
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
        let mut world = World::without_digests(seed);
        world.rot(1 + seed % 2);
        let before = [1, 2].map(|id| world.disk(id).durable);
        world.change(ReplicaChange::SetWanted(2 + (seed / 2 % 2) as u8));
        world.settle();
        // The first scrub must not record the primary's version for the second.
        world.scrub();
        world.scrub();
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
        assert_eq!(world.disk(world.primary()).durable, current, "seed {seed}");
    }
}

/// A VM that has crashed, and whose replica `restored` lacks the last few flushes.
pub(super) fn restored_by_a_moment(seed: u64, restored: ReplicaId) -> World {
    let mut world = World::with_replicas(seed, 2 + (seed / 2 % 2) as u8);
    world.write_interval = 1;
    let (old, flushes) = (world.disk(restored).clone(), world.events["flush"]);
    while world.events["flush"] < flushes + 6 {
        world.step();
    }
    (world.write_interval, world.is_damaged) = (u64::MAX, true);
    world.kill_processes();
    *world.disk(restored) = old;
    world
}

#[test]
fn a_replica_that_lacks_only_the_last_flushes_gets_them_back_in_either_role() {
    for seed in 0..SEEDS {
        restored_by_a_moment(seed, 1 + seed % 2).assert_repaired();
    }
}

#[test]
fn the_last_flushes_also_come_back_after_a_power_cut_of_all_nodes() {
    for seed in 0..SEEDS * 2 {
        let mut world = restored_by_a_moment(seed, 1 + seed % 2);
        (0..NODES).for_each(|node| world.cut_power(node));
        world.assert_repaired();
    }
}

#[test]
fn a_replica_that_returns_after_the_boot_with_lost_flushes_is_retained() {
    let mut checked = 0;
    for seed in (0..SEEDS).map(|seed| seed * 4) {
        let mut world = restored_by_a_moment(seed, 1);
        let (node, other) = world.disks[&2].clone();
        world.cut_power(node);
        world.restore(node);
        world.nodes[usize::from(node)].is_isolated = true;
        let newer = other.borrow().durable;
        world.write_interval = 1;
        // The evidence must outlast the first writer.
        for _ in 0..=seed % 3 {
            world.kill_processes();
            let flushes = world.events["flush"];
            world.until("a flush", |world| world.events["flush"] > flushes);
        }
        // A VM that has started on the newer replica has lost nothing.
        if world.primary() == 2 {
            continue;
        }
        checked += 1;
        world.restore(node);
        world.until("the retention", |world| {
            let replica = committed(&world.log).replica(2);
            replica.is_none_or(|replica| replica.is_disputed)
        });
        assert!(other.borrow().cached == newer, "seed {seed}");
    }
    assert!(checked >= SEEDS / 4);
}

/// Loses the primary's node until the VM runs on the other replica, and returns the old primary once it has been checked.
pub(super) fn fail_over(world: &mut World) -> Option<VolumeReplica> {
    let old = world.primary();
    let node = world.disks[&old].0;
    world.cut_power(node);
    world.write_interval = u64::MAX;
    let has_booted = |world: &World| world.processes.iter().any(|one| one.guest.is_some());
    (0..20_000).find(|_| {
        world.step();
        has_booted(world)
    })?;
    world.restore(node);
    (0..100_000).find_map(|_| {
        world.step();
        let view = committed(&world.log);
        let is_checked = |one: &&VolumeReplica| {
            one.is_discarded || one.is_in_sync() && one.term == view.writer.term
        };
        view.replica(old).filter(is_checked).cloned()
    })
}

#[test]
fn a_final_flush_that_only_a_late_replica_has_is_retained() {
    let mut checked = 0;
    for seed in 0..SEEDS * 2 {
        let mut world = World::with_replicas(seed, 2);
        let restored = 3 - world.primary();
        let old = world.disk(restored).clone();
        let newer = world.disks[&world.primary()].1.clone();
        (world.write_interval, world.is_damaged) = (1, true);
        // Ends with the first flush of new data, whose place begins the record.
        let place = |disk: &Disk| disk.metadata.flushes.encode()[..16].to_vec();
        let (mut flushes, mut is_new) = (world.events["flush"], false);
        while !is_new {
            world.step();
            is_new = world.events["flush"] > flushes && place(&newer.borrow()) != place(&old);
            flushes = world.events["flush"];
        }
        world.kill_processes();
        *world.disk(restored) = old;
        newer.borrow_mut().cut_power();
        // An earlier flush has completed, and the new one has reached no disk.
        if place(&newer.borrow()) == place(&world.disk(restored))
            && newer.borrow().durable == world.disk(restored).durable
        {
            continue;
        }
        let flushed = newer.borrow().durable;
        if let Some(replica) = fail_over(&mut world) {
            assert!(replica.is_discarded, "seed {seed}");
            assert_eq!(newer.borrow().durable, flushed);
            checked += u64::from(!replica.is_disputed);
        }
    }
    assert!(checked > 0);
}

#[test]
fn a_flush_that_a_partition_has_stopped_costs_no_full_copy() {
    let mut checked = 0;
    for seed in 0..SEEDS {
        let mut world = World::with_replicas(seed, 2);
        let node = usize::from(world.disks[&world.primary()].0);
        (world.write_interval, world.nodes[node].is_isolated) = (1, true);
        (0..500).for_each(|_| world.step());
        if let Some(replica) = fail_over(&mut world) {
            assert!(!replica.is_discarded, "seed {seed}");
            checked += 1;
        }
    }
    assert!(checked > 0);
}

#[test]
fn a_failover_keeps_the_digests_of_marked_regions_that_were_not_written() {
    let mut checked = 0;
    for seed in 0..SEEDS {
        let mut world = World::with_replicas(seed, 2);
        // As after a new copy.
        let survivor = 3 - world.primary();
        world.disk(survivor).metadata.marks.0.fill(0xff);
        world.rot(survivor);
        let intact = world.disk(3 - survivor).durable;
        if let Some(replica) = fail_over(&mut world) {
            assert_eq!(world.disk(replica.id).cached, intact, "seed {seed}");
            checked += u64::from(replica.is_disputed);
        }
    }
    assert!(checked > 0);
}

#[test]
fn digests_decide_between_two_replicas_repeatedly_and_after_a_power_cut() {
    for seed in 0..SEEDS {
        let mut world = World::with_replicas(seed, 2);
        if seed % 3 == 0 {
            (0..NODES).for_each(|node| world.cut_power(node));
            world.recover();
        }
        for round in 0..4 {
            let replica = committed(&world.log).replicas[(seed as usize + round) % 2].id;
            world.rot(replica);
            world.scrub();
            assert!(committed(&world.log).scrub.repaired_bytes > 0);
            world.assert_repaired();
        }
    }
}

#[test]
fn a_replica_that_has_missed_a_write_does_not_win_with_its_old_digest() {
    for seed in 0..SEEDS {
        let mut world = World::with_replicas(seed, 2);
        let id = 1 + seed % 2;
        let old = world.disk(id).clone();
        world.write_for(3000);
        world.shut_down();
        world.is_damaged = true;
        let mut disk = world.disk(id);
        (disk.cached, disk.durable, disk.sectors) = (old.cached, old.durable, old.sectors);
        drop(disk);
        let current = world.disk(3 - id).durable;
        world.settle();
        world.scrub();
        assert_eq!(world.disk(3 - id).durable, current);
        assert!(committed(&world.log).has_dispute());
    }
}

#[test]
fn bit_rot_in_a_single_replica_is_reported_also_after_it_was_copied() {
    for mut world in World::singles() {
        world.write_for(300);
        world.scrub();
        world.shut_down();
        world.settle();
        assert_eq!(world.scrub().verified_bytes, INITIAL_SIZE);
        let source = world.primary();
        world.rot(source);
        let found = world.scrub();
        assert!(found.changed_bytes > 0 && found.first_damage.is_some());
        world.change(ReplicaChange::SetWanted(2));
        world.settle();
        let target = world.disks[&committed(&world.log).last_replica].0;
        for _ in 0..10 {
            world.migrate(target);
            world.settle();
        }
        assert_ne!(world.primary(), source);
        assert_eq!(world.scrub(), found);
    }
}

pub(super) fn writer_of(processes: &mut [Process], term: u64) -> &mut Writer<Open> {
    let mut writers = processes.iter_mut().filter_map(|one| one.writer.as_mut());
    writers.find(|one| one.identity().term == term).unwrap()
}

#[test]
fn a_write_during_a_scrub_does_not_hide_what_it_has_found() {
    let mut world = World::singles().next().unwrap();
    world.scrub();
    world.rot(world.primary());
    world.change(ReplicaChange::Scrub);
    let (view, now) = (committed(&world.log).clone(), world.now);
    let writer = writer_of(&mut world.processes, view.writer.term);
    writer.set_view(&view, None, now);
    // The last job follows the readings.
    while let Some(job) = writer.next_job(now) {
        writer.finish_job(job.run(), now);
        if writer.next_job_at().is_none() {
            assert!(writer.allow_bypass(std::slice::from_ref(&(0..INITIAL_SIZE))));
        }
    }
    assert!(writer.reports(now).iter().any(|report| {
        matches!(report, WriterReport::Scrubbed { digests: Some(check), .. } if check.changed_bytes > 0)
    }));
}

#[test]
fn a_canceled_scrub_reports_the_damage_that_it_has_found() {
    let mut world = World::singles().next().unwrap();
    world.scrub();
    world.rot(world.primary());
    world.change(ReplicaChange::Scrub);
    let (view, now) = (committed(&world.log).clone(), world.now);
    world.change(ReplicaChange::CancelScrub);
    let writer = writer_of(&mut world.processes, view.writer.term);
    writer.set_view(&view, None, now);
    while let Some(job) = writer.next_job(now) {
        writer.finish_job(job.run(), now);
    }
    writer.set_view(committed(&world.log), None, now);
    (0..2000).for_each(|_| world.step());
    assert_eq!(committed(&world.log).scrub.count, view.scrub.count);
    assert!(committed(&world.log).damage.is_some());
    world.change(ReplicaChange::ClearDamage);
    (0..2000).for_each(|_| world.step());
    assert_eq!(committed(&world.log).damage, None);
}

#[test]
fn a_scrub_in_a_full_pool_reports_that_its_digests_are_not_stored() {
    let mut unsaved = 0;
    for mut world in World::singles() {
        world.write_for(300);
        world.disk(world.primary()).fault = Some(std::io::ErrorKind::StorageFull);
        world.change(ReplicaChange::Scrub);
        (0..3000).for_each(|_| world.step());
        unsaved += u32::from(world.digest_check().is_unsaved);
        world.disk(world.primary()).fault = None;
        world.settle();
        assert!(!world.scrub().is_unsaved);
    }
    assert!(unsaved > 0);
}

#[test]
fn direct_writes_restores_and_older_processes_raise_no_alarm() {
    for mut world in World::singles() {
        for round in 0..12 {
            world.change(ReplicaChange::Scrub);
            world.write_interval = 8;
            (0..1000).for_each(|_| world.step());
            match round % 3 {
                0 => (0..NODES).for_each(|node| world.cut_power(node)),
                1 => world.shut_down(),
                _ => world.grow(),
            }
            world.settle();
            world.scrub();
        }
        for is_restore in [false, true] {
            world.shut_down();
            world.rot(world.primary());
            let mut disk = world.disk(world.primary());
            match is_restore {
                true => disk.modified += 1,
                // Format version 3 overwrites everything before the marks.
                false => disk.sectors.retain(|offset, _| *offset > 4096),
            }
            drop(disk);
            world.settle();
            assert_eq!(world.scrub(), DigestCheck::default());
        }
    }
}

#[test]
fn a_bad_sector_of_the_primary_is_rewritten_while_the_vm_runs() {
    for seed in 0..SEEDS {
        let mut world = World::with_replicas(seed, 2 + (seed / 2 % 2) as u8);
        let (owner, primary) = (world.owner(), world.primary());
        world.disk(primary).spoil_first_data();
        if seed % 2 == 0 {
            world.read_interval = 1;
            (0..5000).for_each(|_| world.step());
            assert!(world.events.contains_key("repeated read"));
        }
        world.scrub();
        assert!(committed(&world.log).scrub.repaired_bytes > 0);
        assert_eq!(
            (world.owner(), world.disk(primary).bad_sector),
            (owner, None)
        );
    }
}

#[test]
fn a_sector_that_no_replica_can_read_fails_the_primary_or_is_reported() {
    let spoil = |world: &World| {
        for (_, disk) in world.disks.values() {
            disk.borrow_mut().spoil_first_data().unwrap();
        }
    };
    let mut world = World::with_replicas(0, 2);
    spoil(&world);
    (world.read_interval, world.is_damaged) = (1, true);
    (0..5000).for_each(|_| world.step());
    assert!(world.events.contains_key("primary failure"));

    let mut world = World::singles().next().unwrap();
    spoil(&world);
    world.is_damaged = true;
    assert!(world.scrub().unreadable_bytes > 0);
}

#[test]
fn a_resync_does_not_overwrite_a_replica_from_a_region_that_fails_its_digest() {
    for seed in 0..SEEDS {
        let mut world = World::with_replicas(seed, 2);
        let id = 3 - world.primary();
        let other = world.disks[&id].1.clone();
        let intact = other.borrow().durable;
        world.rot(world.primary());
        world.connections.iter_mut().for_each(Connection::close);
        other.borrow_mut().metadata.marks.0.fill(0xff);
        world.until("the retention", |world| {
            committed(&world.log).replica(id).unwrap().is_disputed
        });
        assert!(other.borrow().cached == intact);
    }
}

#[test]
fn a_power_cut_right_after_a_first_copy_does_not_spread_bit_rot() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed, false);
        world.write_interval = u64::MAX;
        let mut new = 2;
        // A third replica, which is copied while the second is present or absent.
        if seed % 3 > 0 {
            world.recover();
            if seed % 3 == 2 {
                world.cut_power(world.disks[&2].0);
            }
            world.change(ReplicaChange::SetWanted(3));
            new = 3;
        }
        world.until("the admission", |world| {
            committed(&world.log).in_sync().any(|one| one.id == new)
        });
        let (rotten, other) = if seed % 2 == 0 { (new, 1) } else { (1, new) };
        let other = world.disks[&other].1.clone();
        let intact = other.borrow().durable;
        world.rot(rotten);
        if seed % 2 == 0 {
            fail_over(&mut world);
        } else {
            (0..NODES).for_each(|node| world.cut_power(node));
        }
        world.settle();
        assert_eq!(other.borrow().cached, intact, "seed {seed}");
    }
}

#[test]
fn the_first_of_two_copies_is_admitted_without_marks() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed, false);
        world.write_interval = u64::MAX;
        world.change(ReplicaChange::SetWanted(3));
        assert!((0..100_000).any(|_| {
            world.step();
            // The other copy stalls once the VM's writer has connected to it.
            let mut all = world.connections.iter().filter(|one| one.link.term > 1);
            if seed % 2 == 0 && all.any(|one| one.link.replica == 3 && !one.requests.is_empty()) {
                let is_unfinished = world.disk(3).metadata.generation.lineage == 0;
                world.nodes[usize::from(world.disks[&3].0)].is_isolated = is_unfinished;
            }
            committed(&world.log).in_sync().count() > 1
        }));
        for replica in committed(&world.log).in_sync() {
            let mut disk = world.disk(replica.id).clone();
            disk.cut_power();
            assert!(!disk.metadata.marks.contains(0), "seed {seed}");
        }
        world.recover();
    }
}
