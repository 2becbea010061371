//! The two halves of a cloned snapshot: what a replica's clone contains (BAK-21), and its admission (BAK-22).

use std::cell::RefCell;
use std::rc::Rc;

use godwit_proto::cluster::ReplicaChange;
use godwit_proto::id::Epoch;
use godwit_proto::replica_file::JOB_SEAL;

use super::cluster::committed;
use super::disk::{Disk, INITIAL_SIZE, Open};
use super::{NODES, World};
use crate::rules::{Change, Medium};

impl World {
    /// Gives the first two replicas files that are filled with a byte, and perhaps sealed by a job.
    fn with_files(seed: u64, files: [(u8, bool); 2]) -> Self {
        let mut world = Self::new(seed, false);
        for (node, (byte, is_sealed)) in (0..).zip(files) {
            let disk = Rc::new(RefCell::new(Disk::new(INITIAL_SIZE, seed)));
            let open = Open::new(&disk);
            let content = vec![byte; INITIAL_SIZE as usize];
            open.apply(&Change::Write(0, content.into())).unwrap();
            open.sync().unwrap();
            if is_sealed {
                let mut metadata = open.load().unwrap();
                metadata.seal = JOB_SEAL;
                metadata.marks.0.fill(0);
                open.store(&metadata, false).unwrap();
                open.sync_metadata().unwrap();
            }
            world.disks.insert(u64::from(node) + 1, (node, disk));
        }
        let (written, content) = ((Epoch::default(), 1), world.disks[&1].1.borrow().durable);
        world.history.record(written, content);
        world.history.acknowledge(written);
        world
    }

    /// Whenever the current writer reports equal replicas, they must be. The guest must not have written in its term.
    fn check_equal_report(&self) -> bool {
        let view = committed(&self.log);
        let mut writers = self.processes.iter().filter_map(|one| one.writer.as_ref());
        let is_reported = writers.any(|writer| writer.equal_version() == Some(view.version));
        let content = |id| self.disks[&id].1.borrow().cached;
        assert!(
            !is_reported
                || view
                    .in_sync()
                    .all(|one| content(one.id) == content(view.writer.replica))
        );
        is_reported
    }
}

#[test]
fn a_clone_is_admitted_without_a_comparison_only_if_both_replicas_have_the_seal() {
    for (files, is_compared) in [
        ([(7, true), (7, true)], false),
        ([(7, true), (9, false)], true),
        ([(7, false), (9, true)], true),
    ] {
        let was_compared = |seed| {
            let mut world = World::with_files(seed, files);
            world.recover();
            committed(&world.log).replica(2).unwrap().resync_bytes > 0
        };
        // In some runs, the VM starts between the opening of the primary and the first connection.
        assert_eq!((0..12).all(was_compared), is_compared);
    }
}

#[test]
fn a_power_cut_or_a_write_before_the_admission_of_a_clone_leaves_no_difference() {
    for seed in 0..60 {
        let mut world = World::with_files(seed, [(7, true); 2]);
        (0..seed * 20).for_each(|_| world.step());
        world.cut_power((seed % 3) as u8);
        (0..300).for_each(|_| world.step());
        world.recover();
    }
}

#[test]
fn after_a_crash_the_replicas_are_reported_equal_only_when_they_are() {
    for seed in 0..20 {
        let mut world = World::new(seed, false);
        world.change(ReplicaChange::SetWanted(3));
        world.recover();
        world.write_interval = 1;
        (0..1000).for_each(|_| world.step());
        world.write_interval = u64::MAX;
        for node in 0..NODES {
            world.cut_power(node);
            world.restore(node);
        }
        world.until("a report of equal replicas", World::check_equal_report);
    }
}
