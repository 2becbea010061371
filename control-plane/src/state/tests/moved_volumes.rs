//! Volumes that only one node has, and that move with their guest.

use godwit_proto::cluster::{
    AbortCause, Command, FailoverPolicy, GuestCommand, Labels, MigrationCommand, MigrationReason,
    ObservedState, PoolKind,
};
use godwit_proto::id::{NodeId, PoolId, VolumeId};
use godwit_proto::migrate::Terms;

use super::commands;
use super::ownership::{MIGRATION, World, join};
use crate::scheduler::{Demand, Purpose, Scheduler};
use crate::state::Refusal;

pub(crate) const POOL: PoolId = PoolId::from_bytes([7; 16]);
pub(crate) const VOLUME: VolumeId = VolumeId::from_bytes([8; 16]);

impl World {
    /// A guest runs on the first node with a volume that only this node has. The second node reaches the pool as well,
    /// the third does not.
    pub(crate) fn with_volume() -> Self {
        Self::with_volume_in(PoolKind::Local, FailoverPolicy::Never)
    }

    pub(super) fn with_volume_in(kind: PoolKind, failover: FailoverPolicy) -> Self {
        let mut world = Self::new();
        let create = commands::create_pool(POOL, "disks", kind, "/disks");
        world.workload.apply(create).unwrap();
        for node in [world.nodes[0], world.nodes[1]] {
            join(&mut world.workload, node, vec![POOL]);
        }
        let home = (kind == PoolKind::Local).then_some(world.nodes[0]);
        let create = commands::create_volume(VOLUME, "root", POOL, home, 4096);
        world.workload.apply(create).unwrap();
        let mut new = world.workload.guest();
        new.template.volumes.truncate(1);
        new.template.volumes[0].volume = VOLUME;
        new.template.networks.clear();
        new.template.node_selector = Labels::none();
        new.template.cpu = godwit_proto::cluster::CpuChoice::Host;
        new.labels = Labels::none();
        new.failover = failover;
        world.guest = new.id;
        world
            .guest_command(GuestCommand::Create(Box::new(new)))
            .unwrap();
        world.start(world.nodes[0]).unwrap();
        world.report(ObservedState::Running).unwrap();
        world
    }

    fn prepare_with_volumes(&mut self, target: usize) -> Result<(), Refusal> {
        let prepare = MigrationCommand::Prepare {
            migration: MIGRATION,
            guest: self.guest,
            target: self.nodes[target],
            reason: MigrationReason::Asked,
            terms: Terms::default(),
            expected: None,
        };
        let prepare = self.workload.state.with_own_volumes(self.guest, prepare);
        assert!(matches!(
            prepare,
            MigrationCommand::PrepareWithVolumes { .. }
        ));
        self.workload.apply(Command::Migration(prepare)).map(drop)
    }

    /// The node that has the volume.
    pub(super) fn home(&self) -> Option<NodeId> {
        self.workload.state.volume(VOLUME).unwrap().node
    }
}

#[test]
fn a_volume_is_where_its_guest_has_moved() {
    let mut world = World::with_volume();
    let state = &world.workload.state;
    let guest = state.guest(world.guest).unwrap();
    let demand = Demand::new(state, state.inventory(), guest, Purpose::Move);
    let chosen = Scheduler::new().choose(state.inventory(), &demand);
    assert_eq!(chosen, Some(world.nodes[1]));

    // The command of builds that cannot move volumes goes on to mean what it did.
    assert!(matches!(world.prepare(1), Err(Refusal::DoesNotFit { .. })));
    let refused = world.prepare_with_volumes(2).unwrap_err();
    let causes = refused.to_coded_error().causes.join("; ");
    assert!(causes.contains("pool disks"), "{causes}");

    world.prepare_with_volumes(1).unwrap();
    world.open().unwrap();
    assert_eq!(world.home(), Some(world.nodes[0]));
    world.complete(2).unwrap();
    assert_eq!(world.home(), Some(world.nodes[1]));
}

#[test]
fn a_volume_stays_when_its_guest_does_and_follows_a_lost_source_only_once_the_guest_runs() {
    let mut world = World::with_volume();
    world.prepare_with_volumes(1).unwrap();
    world.abort(AbortCause::NotOpened).unwrap();
    assert_eq!(world.home(), Some(world.nodes[0]));

    let mut world = World::with_volume();
    world.prepare_with_volumes(1).unwrap();
    world.open().unwrap();
    world.abort(AbortCause::SourceGone).unwrap();
    assert_eq!(
        world.home(),
        Some(world.nodes[0]),
        "half of it may be there"
    );
    world.report_as(1, 2).unwrap();
    assert_eq!(world.home(), Some(world.nodes[1]));
}
