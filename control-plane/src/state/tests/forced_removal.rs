//! The forced removal of a node whose VMs may still run.

use godwit_proto::cluster::{
    Command, FailoverPolicy, FeatureLevel, GuestCommand, NodeCommand, PoolKind, RaiseLevel,
};

use super::ownership::World;

#[test]
fn a_vm_that_may_still_hold_its_disk_lease_cannot_be_deleted() {
    let mut world =
        World::with_volume_in(PoolKind::Shared, FailoverPolicy::Restart { priority: 0 });
    let raise = RaiseLevel {
        level: FeatureLevel::COMMITTED,
        supporters: world.nodes.into(),
    };
    world.workload.apply(Command::RaiseLevel(raise)).unwrap();
    world.lapse(0);
    let remove = NodeCommand::Remove {
        node: world.nodes[0],
        force: true,
    };
    world.workload.apply(Command::Node(remove)).unwrap();
    let (guest, expected) = (world.guest, None);
    let error = world
        .guest_command(GuestCommand::Delete { guest, expected })
        .unwrap_err();
    assert!(
        error.to_string().contains("may still be running"),
        "{error}"
    );
}
