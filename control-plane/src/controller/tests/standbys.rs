//! Where and when the leader assigns standbys.

use godwit_proto::cluster::{EventKind, Standby, StandbyChange as Change, Switchover};

use super::*;
use crate::state::tests::replicated::{Cluster, VM, node};
use crate::state::tests::standby::command;

/// A VM without disks that runs on node 1 and wants a standby.
fn diskless(mut cluster: Cluster) -> World {
    cluster.create_vm(&[]);
    cluster.start(1).unwrap();
    cluster.want_standby();
    World::of(cluster.workload)
}

impl World {
    fn standby(&self) -> Option<Standby> {
        self.workload.state.guest(VM).unwrap().standby().cloned()
    }

    /// The next standby, and the seconds until it was assigned.
    fn next_standby(&mut self) -> (Standby, u64) {
        let found = (1..60).find_map(|seconds| {
            self.pass(1, &[]);
            Some((self.standby()?, seconds))
        });
        found.unwrap()
    }

    fn report_standby(&mut self, from: NodeId, change: Change) {
        let epoch = self.standby().unwrap().epoch;
        self.apply(command(epoch, from.as_bytes()[0], change));
    }

    fn arm_and_take_over(&mut self, standby: &Standby) {
        self.report_standby(standby.node, Change::Ready("token".into()));
        self.report_standby(standby.primary, Change::Arm);
        self.report_standby(standby.node, Change::TakeOver(1));
        self.workload.report(VM, ObservedState::Running).unwrap();
    }
}

#[test]
fn a_standby_goes_to_a_suitable_node_and_leaves_a_drained_one() {
    let mut cluster = Cluster::new(5);
    for number in [1, 4] {
        cluster.join(number, |report| report.failure_domain = "rack".into());
    }
    cluster.cordon(2);
    cluster.join(3, |report| report.cpu.features.physical_bits -= 1);
    let mut world = diskless(cluster);
    assert_eq!(world.next_standby().0.node, node(5));
    world.apply(commands::drain(node(5), OPERATION, false));
    assert_eq!(world.next_standby().0.node, node(4));
}

#[test]
fn a_standby_that_never_gets_ready_is_replaced_on_another_node() {
    let mut world = diskless(Cluster::new(3));
    let (first, _) = world.next_standby();
    world.pass(25, &[]);
    assert_eq!(world.standby().as_ref(), Some(&first));
    world.pass(7, &[]);
    assert_ne!(world.standby().unwrap().node, first.node);
}

#[test]
fn a_suspected_node_gets_no_standby_until_it_responds() {
    let mut world = diskless(Cluster::new(2));
    let (first, _) = world.next_standby();
    world.arm_and_take_over(&first);
    world.pass(2, &[node(1)]);
    assert!(world.workload.state.holds_lease(node(1)) && world.standby().is_none());
    assert_eq!(world.next_standby().1, 1);
}

#[test]
fn a_new_standby_waits_for_the_other_vms_of_a_silent_node() {
    let mut world = diskless(Cluster::new(3));
    let mut new = Box::new(world.workload.guest());
    let vm = world.workload.state.guest(VM).unwrap();
    (new.template, new.failover) = (vm.template.clone(), vm.failover);
    new.template.networks.clear();
    let guest = new.id;
    world.apply(Command::Guest(GuestCommand::Create(new)));
    world.apply(commands::start(guest, node(1)));
    let (first, _) = world.next_standby();
    world.arm_and_take_over(&first);
    while world.workload.state.holds_lease(node(1)) {
        world.pass(1, &[node(1)]);
        assert_eq!(world.standby().is_none(), world.owner(guest) == node(1));
    }
    assert!(world.standby().is_some());
}

#[test]
fn only_false_suspicions_lengthen_a_standbys_timeout() {
    let rounds = |outage: fn(&mut World, NodeId)| {
        let mut world = diskless(Cluster::new(2));
        [(); 6].map(|()| {
            let (standby, seconds) = world.next_standby();
            world.arm_and_take_over(&standby);
            outage(&mut world, standby.primary);
            (standby.timeout_ms, seconds)
        })
    };
    assert_eq!(
        rounds(|_, _| {}),
        [(200, 1), (200, 1), (400, 2), (800, 2), (1600, 3), (1600, 5)]
    );
    assert_eq!(
        rounds(|world, lost| drop(world.pass(60, &[lost]))),
        [(200, 1); 6]
    );
    assert_eq!(
        rounds(|world, restarted| drop(world.heartbeat(restarted, Revision::new(0)))),
        [(200, 1); 6]
    );
}

#[test]
fn failing_standbys_are_retried_with_backoff() {
    let mut world = diskless(Cluster::new(2));
    let error = CodedError::new(ErrorCode::TimedOut, "the link is too slow");
    let waits = [(); 10].map(|()| {
        let (_, seconds) = world.next_standby();
        world.report_standby(node(1), Change::Drop(Some(error.clone())));
        seconds
    });
    assert_eq!(waits, [1, 1, 2, 2, 3, 5, 9, 17, 31, 31]);
    let state = &world.workload.state;
    assert_eq!(state.standby_blocker(state.guest(VM).unwrap()), Some(error));
    assert_eq!(
        state.arming_guests().count(),
        0,
        "a roll must not wait for it"
    );
}

#[test]
fn a_vm_boots_if_its_standby_fails_or_does_not_take_over() {
    let booted = Owner::Node {
        node: node(2),
        epoch: godwit_proto::id::Epoch::new(3),
    };
    let owner = |world: &World| world.workload.state.guest(VM).unwrap().ownership.owner;
    let mut cluster = Cluster::armed();
    let mut world = World::of(cluster.workload.clone());
    world.alive(&[]);
    while world.workload.state.holds_lease(node(1)) {
        world.pass(1, &[node(1)]);
    }
    world.pass(3, &[node(1)]);
    assert!(
        world.standby().is_some(),
        "a takeover is better than a boot"
    );
    world.pass(4, &[node(1)]);
    assert_eq!(owner(&world), booted);

    cluster.standby(2, Change::TakeOver(1)).unwrap();
    let error = CodedError::new(ErrorCode::Disk, "cannot rewind");
    cluster.observe(ObservedState::Failed(error)).unwrap();
    let mut world = World::of(cluster.workload);
    world.pass(1, &[node(1)]);
    assert_eq!(owner(&world), booted);
}

#[test]
fn a_drain_switches_over_to_an_armed_standby_or_else_migrates() {
    let drained = || {
        let mut world = World::of(Cluster::armed().workload);
        world.apply(commands::drain(node(1), OPERATION, false));
        world.pass(5, &[]);
        assert_eq!(world.standby().unwrap().switchover, Switchover::Requested);
        assert_eq!(world.migrating(), []);
        world
    };
    let mut world = drained();
    world.report_standby(node(2), Change::TakeOver(1));
    let state = world.state();
    assert!(state.operation(OPERATION).unwrap().state.is_finished());
    assert_eq!(state.last_start(VM).unwrap().kind, EventKind::Started);

    let mut world = diskless(Cluster::new(3));
    let (standby, _) = world.next_standby();
    world.report_standby(standby.node, Change::Ready("token".into()));
    world.report_standby(node(1), Change::ArmOutdated);
    world.apply(commands::drain(node(1), OPERATION, false));
    world.pass(1, &[]);
    assert_eq!(world.migrating().len(), 1, "an outdated process migrates");

    let mut world = drained();
    world.pass(7, &[]);
    assert_eq!(world.migrating().len(), 1);

    let mut world = drained();
    world.report_standby(node(1), Change::Drop(None));
    world.pass(1, &[]);
    assert_eq!(world.migrating().len(), 1);
}
