//! The forced removal of a node whose VMs may still run.

use godwit_proto::cluster::{FailoverPolicy, FeatureLevel, PoolKind};

use super::ownership::World;
use super::{assert_refused, commands};

#[test]
fn a_vm_that_may_still_hold_its_disk_lease_cannot_be_deleted() {
    let mut world =
        World::with_volume_in(PoolKind::Shared, FailoverPolicy::Restart { priority: 0 });
    world.workload.raise_level(FeatureLevel::COMMITTED);
    world.lapse(0);
    let remove = commands::remove(world.nodes[0], true);
    world.workload.apply(remove).unwrap();
    assert_refused(world.delete(), "may still be running");
}
