//! Free space as a constraint on migrations.

use godwit_proto::api::{HostSpace, HostUsage, PoolSpace};
use godwit_proto::cluster::{Command, FailoverPolicy, MigrationReason, PoolKind, VolumeAttachment};
use godwit_proto::id::{GuestId, MigrationId, NodeId, PoolId, VolumeId};
use godwit_proto::migrate::Terms;

use super::world::World;
use crate::plan::{Step, evacuate};
use crate::scheduler::Space;
use crate::state::tests::commands;

const GIB: u64 = 1 << 30;
const POOL: PoolId = PoolId::from_bytes([0x70; 16]);

fn volume(number: u8) -> VolumeId {
    VolumeId::from_bytes([number; 16])
}

/// Two nodes. The first has two VMs, each with a local volume of 1 TiB.
fn world() -> (World, [NodeId; 2], [GuestId; 2]) {
    let mut world = World::new();
    world.apply(commands::create_pool(
        POOL,
        "disks",
        PoolKind::Local,
        "/disks",
    ));
    let nodes = ["a", "b"].map(|name| world.node(name, "", &[]));
    let guests = [1, 2].map(|number| {
        let name = format!("vm{number}");
        let create =
            commands::create_volume(volume(number), &name, POOL, Some(nodes[0]), 1024 * GIB);
        world.apply(create);
        let mut new = world.new_guest(&name, &[]);
        new.failover = FailoverPolicy::Never;
        new.template.volumes.push(VolumeAttachment {
            id: "root".into(),
            volume: volume(number),
            read_only: false,
        });
        world.start_on(new, nodes[0])
    });
    (world, nodes, guests)
}

/// Each volume holds 10 GiB. The target has `free` GiB with a reserve of 1, and `copied` GiB of the first volume.
fn measured(world: &World, [source, target]: [NodeId; 2], free: u64, copied: u64) -> Space {
    let usage = |free: u64, volumes: &[(u8, u64)]| {
        let pool = PoolSpace {
            file_system: 1,
            free_bytes: free * GIB,
            reserve_bytes: GIB,
        };
        let volumes = volumes
            .iter()
            .map(|(number, gib)| (volume(*number).to_string(), gib * GIB));
        HostUsage {
            space: Some(HostSpace {
                pools: [(POOL.to_string(), pool)].into(),
                volumes: volumes.collect(),
                ..HostSpace::default()
            }),
            ..HostUsage::default()
        }
    };
    let mut space = Space::at(world.workload.state.revision());
    space.add(source, &usage(0, &[(1, 10), (2, 10)]));
    space.add(target, &usage(free, &[(1, copied)]));
    space
}

#[test]
fn a_drain_plans_only_as_many_allocated_bytes_as_fit_above_the_reserve() {
    let (world, nodes, _) = world();
    for (free, moves) in [(10, 0), (11, 1), (20, 1), (21, 2)] {
        let space = measured(&world, nodes, free, 0);
        let plan = evacuate(&world.workload.state, &space, nodes[0], true);
        assert_eq!((plan.moves.len(), plan.blocked.len()), (moves, 2 - moves));
    }
}

#[test]
fn a_migration_in_progress_counts_with_what_it_has_yet_to_write() {
    let (mut world, nodes, guests) = world();
    let step = Step {
        guest: guests[0],
        expected: world.workload.state.guest(guests[0]).unwrap().meta.revision,
        node: nodes[1],
    };
    let id = MigrationId::from_bytes([9; 16]);
    let prepare = step.to_migration(id, MigrationReason::Asked, Terms::default());
    world.apply(Command::Migration(prepare.with_volumes()));
    let state = &world.workload.state;
    let second = |free| {
        measured(&world, nodes, free, 6).check(state, state.guest(guests[1]).unwrap(), nodes[1])
    };
    second(15).unwrap();
    let error = second(14).unwrap_err().to_string();
    for part in [
        "pool disks",
        "need 10240 MiB",
        "14336 MiB are free",
        "1024 MiB are reserved",
        "4096 MiB are needed by other migrations",
        "free 1024 MiB in pool disks on node b",
    ] {
        assert!(error.contains(part), "{error}");
    }
    let first = |free| {
        measured(&world, nodes, free, 6).check_rest(state, state.migration(id).unwrap(), |_| true)
    };
    first(5).unwrap();
    first(4).unwrap_err();
}
