//! Bit rot in a marked region without a digest, which a resync cannot tell from a lost write (REP-32).

use super::cluster::committed;
use super::damage::{fail_over, restored_by_a_moment};
use super::disk::{Content, Disk, apply_to};
use super::{Connection, NODES, World};

/// The content before all resyncs.
fn with_saved_blocks(disk: &Disk) -> Content {
    let mut content = disk.cached;
    for change in disk.saved.iter().rev() {
        apply_to(&mut content, change);
    }
    content
}

#[test]
fn a_resync_never_destroys_the_only_good_version_of_a_block() {
    let (mut overwritten, mut retained) = (0, 0);
    for seed in 0..24 {
        let mut world = World::without_digests(seed);
        let id = if seed % 3 == 0 {
            world.primary()
        } else {
            3 - world.primary()
        };
        let good = world.disks[&id].1.clone();
        let intact = good.borrow().durable;
        good.borrow_mut().saved.clear();
        good.borrow_mut().may_save = seed % 4 > 0;
        world.rot(3 - id);
        match seed % 3 {
            0 => {}
            1 => (0..NODES).for_each(|node| world.cut_power(node)),
            _ => world.connections.iter_mut().for_each(Connection::close),
        }
        world.disk(3 - id).metadata.marks.0.fill(0xff);
        world.disk(id).metadata.marks.0.fill(0xff);
        if seed % 3 == 0 {
            fail_over(&mut world);
        }
        world.settle();
        assert_eq!(with_saved_blocks(&good.borrow()), intact, "seed {seed}");
        overwritten += u32::from(good.borrow().cached != intact);
        retained += u32::from(committed(&world.log).replica(id).is_none());
    }
    assert!(overwritten >= 8 && retained > 0, "{overwritten} {retained}");
}

#[test]
fn a_primary_that_catches_up_saves_its_blocks() {
    let mut overwritten = 0;
    for seed in 0..8 {
        let mut world = restored_by_a_moment(seed, 1);
        let disk = world.disks[&1].1.clone();
        let before = disk.borrow().cached;
        disk.borrow_mut().saved.clear();
        world.settle();
        assert_eq!(with_saved_blocks(&disk.borrow()), before, "seed {seed}");
        overwritten += u32::from(world.primary() == 1 && disk.borrow().cached != before);
    }
    assert!(overwritten > 0);
}
