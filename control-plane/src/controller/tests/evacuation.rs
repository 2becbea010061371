//! When VMs leave a node with a fault.

use godwit_proto::cluster::{Fault, GuestControl, HostFaultPolicy, ReplicaChange};

use super::*;
use crate::health::tests::{HANGING, UNPLUGGED, report, with_broken_rule};
use crate::state::tests::replicated::{Cluster, VM, node, pool};

/// A VM without disks on node 1 of three.
fn diskless() -> World {
    let mut cluster = Cluster::new(3);
    cluster.create_vm(&[]);
    cluster.start(1).unwrap();
    World::of(cluster.workload)
}

impl World {
    /// The target of the VM's next migration, and the seconds until it began.
    fn next_move(&mut self, within: u64) -> Option<(u8, u64)> {
        (1..=within).find_map(|seconds| {
            self.pass(1, &[]);
            let state = &self.workload.state;
            let migration = state.migration_of(state.guest(VM)?)?;
            Some((migration.target.as_bytes()[0], seconds))
        })
    }

    fn with_cluster(&mut self, act: impl FnOnce(&mut Cluster)) {
        let mut cluster = Cluster::new(0);
        cluster.workload = self.workload.clone();
        act(&mut cluster);
        self.workload = cluster.workload;
    }
}

#[test]
fn a_vm_leaves_a_node_that_has_lost_its_network_or_its_pool_for_a_healthy_one() {
    for fault in [UNPLUGGED, HANGING] {
        let mut world = World::of(Cluster::running(3).workload);
        world.apply(report(1, &[fault]));
        let (target, seconds) = world.next_move(10).unwrap();
        assert!(target == 2 && seconds <= 4, "to {target} after {seconds} s");
    }
    let mut world = World::of(Cluster::running(3).workload);
    (1..=2).for_each(|number| world.apply(report(number, &[UNPLUGGED])));
    assert_eq!(world.next_move(10).unwrap().0, 3, "with its disk");
}

#[test]
fn nothing_moves_when_a_switch_fails_and_its_ports_return_one_by_one() {
    let mut world = diskless();
    for number in 1..=3 {
        world.apply(report(number, &[UNPLUGGED]));
        world.now += Duration::from_millis(500);
        world.alive(&[]);
        assert_eq!(world.settle(), []);
    }
    assert_eq!(world.next_move(60), None);
    for number in [3, 2, 1] {
        world.apply(report(number, &[]));
        assert_eq!(world.next_move(5), None);
    }
    assert_eq!(world.next_move(60), None);
}

#[test]
fn nothing_moves_for_other_faults_with_alerts_only_or_during_an_ha_pause() {
    let mut world = diskless();
    world.apply(report(1, &[Fault::Clock, Fault::Cpu, HANGING]));
    assert_eq!(world.next_move(30), None);

    let mut paused = diskless();
    paused.apply(Command::Health(
        godwit_proto::cluster::HealthCommand::PauseHa(600),
    ));
    let alert = Some(HostFaultPolicy::Alert);
    world.workload.configure(|it| it.on_host_fault = alert);
    for mut world in [world, paused] {
        world.apply(report(1, &[UNPLUGGED]));
        assert_eq!(world.next_move(30), None);
    }
}

#[test]
fn a_fault_that_follows_a_vm_moves_it_ever_more_rarely() {
    let mut world = diskless();
    let mut waits = Vec::new();
    for _ in 0..8 {
        let sick = world.owner(VM);
        for number in 1..=3 {
            let faults = (node(number) == sick).then_some(UNPLUGGED);
            world.apply(report(number, faults.as_slice()));
        }
        waits.push(world.next_move(700).unwrap().1);
        world.with_cluster(|cluster| {
            cluster.open_window().unwrap();
            cluster.complete().unwrap();
        });
    }
    assert!(
        waits.is_sorted() && waits[1] >= 9 && waits[7] >= 500,
        "{waits:?}"
    );
}

#[test]
fn a_failed_evacuation_is_repeated_after_a_wait() {
    let mut world = diskless();
    world.apply(report(1, &[UNPLUGGED]));
    world.next_move(10).unwrap();
    world.pass(30, &[]);
    world.with_cluster(|cluster| cluster.abort(AbortCause::NotOpened).unwrap());
    assert!((9..=11).contains(&world.next_move(30).unwrap().1));
}

#[test]
fn an_evacuation_turns_to_another_node_when_its_target_gets_a_fault() {
    let mut world = diskless();
    world.apply(report(1, &[UNPLUGGED]));
    let (first, _) = world.next_move(10).unwrap();
    world.apply(report(first, &[UNPLUGGED]));
    assert_ne!(world.next_move(15).unwrap().0, first);
}

#[test]
fn any_migration_is_aborted_when_a_fault_would_stall_it_or_cut_its_vm_off() {
    let cases = [
        (&[(3, HANGING)][..], true),
        (&[(3, Fault::DataDirectory)], true),
        (&[(3, UNPLUGGED)], true),
        (&[(1, HANGING), (2, HANGING)], true),
        (&[(1, UNPLUGGED), (2, UNPLUGGED), (3, UNPLUGGED)], false),
        (&[(3, Fault::Clock)], false),
    ];
    for (faults, is_aborted) in cases {
        let mut cluster = Cluster::running(3);
        cluster.migrate(3).unwrap();
        let mut world = World::of(cluster.workload);
        for (number, fault) in faults {
            world.apply(report(*number, &[*fault]));
        }
        world.pass(1, &[]);
        let state = &world.workload.state;
        let migration = state.migration_of(state.guest(VM).unwrap());
        assert_eq!(migration.is_none(), is_aborted, "{faults:?}");
    }
}

#[test]
fn a_vm_that_has_left_its_own_disk_migrates_or_reboots_on_the_node_of_its_replica() {
    let mut cluster = Cluster::running(3);
    cluster.drop_replica(1, 1).unwrap();
    let mut world = World::of(cluster.workload.clone());
    assert_eq!(world.next_move(10).unwrap().0, 2);

    // A change of pools would wait for the disk forever, and excludes a migration.
    let mut moving = Cluster::running(3);
    moving.change(1, ReplicaChange::MovePool(pool(2))).unwrap();
    moving.drop_replica(1, 1).unwrap();
    assert_eq!(World::of(moving.workload).next_move(60).unwrap().0, 2);

    cluster.control(GuestControl::Reboot).unwrap();
    cluster.observe(ObservedState::Stopped).unwrap();
    let mut world = World::of(cluster.workload);
    world.pass(5, &[]);
    assert_eq!(world.owner(VM), node(2));
}

#[test]
fn a_rule_that_a_takeover_has_broken_is_fixed() {
    let mut world = World::of(with_broken_rule().workload);
    assert_eq!(world.next_move(10).unwrap().0, 1);
}

#[test]
fn a_replica_on_a_node_with_a_lasting_fault_is_replaced_unless_all_nodes_have_it() {
    for (sick, expected) in [(2..=2, true), (1..=3, false)] {
        let mut world = World::of(Cluster::running(3).workload);
        sick.for_each(|number| world.apply(report(number, &[UNPLUGGED])));
        let mut has_third = |seconds| {
            world.pass(seconds, &[]);
            world.workload.state.volumes_on(node(3)).count() == 1
        };
        assert!(!has_third(550));
        assert_eq!(has_third(60), expected);
    }
}
