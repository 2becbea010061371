//! The leader's part in prepared drains.

use godwit_proto::cluster::{
    DriverReport, HostCommand, RollChange, RollCommand, RollOptions, RollStep,
};

use super::*;
use crate::plan::roll::{Action, Facts, Host, Memory, next};
use crate::state::tests::replicated::{Cluster, node};

#[test]
fn a_preparation_expires_in_a_cluster_without_other_entries() {
    let mut cluster = Cluster::preparing();
    cluster.sync();
    let mut world = World::of(cluster.workload);
    assert_eq!(
        world.pass(55, &[]),
        [],
        "the planner leaves the copies alone"
    );
    world.pass(10, &[]);
    assert!(world.state().preparation(node(1)).is_none());
}

#[test]
fn a_drain_prefers_the_prepared_target() {
    for target in [2, 3] {
        let mut cluster = Cluster::preparing();
        let start = crate::state::tests::preparation::start(target);
        cluster.apply(start).unwrap();
        let mut world = World::of(cluster.workload);
        world.apply(commands::drain(node(1), OPERATION, false));
        world.pass(1, &[]);
        assert_eq!(world.migrating()[0].target, node(target));
    }
}

#[test]
fn a_roll_prepares_its_next_node_while_the_current_one_is_in_maintenance() {
    let mut cluster = Cluster::new(3);
    cluster.failover = FailoverPolicy::Never;
    cluster.create_volume(1, &[1]);
    cluster.create_vm(&[1]);
    cluster.start(1).unwrap();
    let mut world = World::of(cluster.workload);
    let change = |change| {
        Command::Roll(RollCommand {
            roll: OPERATION,
            change,
        })
    };
    let options = RollOptions {
        driver: 1,
        commands: vec![HostCommand {
            digest: 1,
            reboots: false,
        }],
        timeout_s: 200,
        ..RollOptions::default()
    };
    let batches = [2, 1, 3].map(|number| vec![node(number)]);
    world.apply(change(RollChange::Start(options, batches.into())));
    let (mut facts, mut memory) = (Facts::default(), Memory::default());
    for id in world.nodes() {
        facts.group.voters.push((id, None));
        facts.hosts.insert(id, Host::default());
    }
    let mut reach = |world: &mut World, report, index: usize, step| {
        world.apply(change(RollChange::Driver(1, report)));
        for _ in 0..30 {
            if world.state().active_roll().unwrap().nodes[index].step >= step {
                return;
            }
            facts.now += s(1);
            for action in next(world.state(), &facts, &mut memory) {
                if let Action::Propose(command) = action {
                    world.apply(*command);
                }
            }
            world.pass(1, &[]);
        }
        panic!("{:#?}", world.state().active_roll());
    };

    let request = DriverReport::RequestDrain(node(2));
    reach(&mut world, request, 0, RollStep::Drained);
    let prepared = world.state().readiness(node(1));
    assert_eq!(prepared[0].target, Some(node(3)));

    // The copy never completes, and the roll continues regardless.
    let request = DriverReport::RequestCommand(node(2), 0);
    reach(&mut world, request, 0, RollStep::CommandGranted);
    let succeeded = DriverReport::Succeeded {
        node: node(2),
        index: 0,
        went_down: false,
    };
    reach(&mut world, succeeded, 0, RollStep::Done);
    let request = DriverReport::RequestDrain(node(1));
    reach(&mut world, request, 1, RollStep::Draining);
    assert_eq!(world.migrating()[0].target, node(3));

    world.apply(change(RollChange::Abort));
    assert!(world.state().preparation(node(1)).is_none());
}
