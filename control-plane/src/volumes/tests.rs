//! Directories left by earlier releases, removed nodes, deleted volumes, and
//! files that an operator has touched.

use godwit_proto::cluster::{
    AbortCause, Command, MigrationCommand, MigrationReason, ObservedState, ResourceCommand,
    VolumeContent,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, MigrationId, VolumeId};
use godwit_proto::migrate::Terms;

use super::*;
use crate::controller::desired;
use crate::state::tests::moved_volumes::{POOL, VOLUME};
use crate::state::tests::ownership::World;
use crate::state::tests::{commands, restored};

const SIZE: u64 = 4096;

fn id(number: u8) -> MigrationId {
    MigrationId::from_bytes([number; 16])
}

impl World {
    fn run(&mut self, command: MigrationCommand) {
        self.workload.apply(Command::Migration(command)).unwrap();
    }

    /// Begins a migration to the second node.
    fn begin(&mut self, number: u8) {
        self.run(MigrationCommand::PrepareWithVolumes {
            migration: id(number),
            guest: self.guest,
            target: self.nodes[1],
            reason: MigrationReason::Asked,
            terms: Terms::default(),
            expected: None,
        });
    }

    fn hand_over(&mut self, number: u8) {
        self.begin(number);
        let migration = id(number);
        self.run(MigrationCommand::OpenWindow { migration });
    }

    fn migrate(&mut self, number: u8) {
        self.begin(number);
        self.workload.hand_over(id(number));
    }

    fn end(&mut self, number: u8, cause: AbortCause) {
        let error = CodedError::new(ErrorCode::Other, "it failed");
        let abort = commands::abort(id(number), cause, error);
        self.workload.apply(abort).unwrap();
    }

    fn remove_target(&mut self) {
        let remove = commands::remove(self.nodes[1], true);
        self.workload.apply(remove).unwrap();
    }

    /// Deletes the VM, which has no owner, and its volume with the image kept.
    fn delete_volume(&mut self) {
        self.delete().unwrap();
        let delete = ResourceCommand::DeleteVolume { id: VOLUME };
        self.workload.apply(Command::Resource(delete)).unwrap();
    }

    fn name(&self, node: usize, direction: Direction, number: u8) -> String {
        let name = TransitName {
            volume: VOLUME,
            direction,
            migration: id(number),
            node: self.nodes[node],
        };
        name.to_string()
    }

    /// Files by name and inode.
    fn files(&self, node: usize, files: &[(&str, u64)]) -> VolumeFiles {
        let size_bytes = SIZE;
        let facts = |&(name, inode): &(&str, u64)| (name.into(), FileFacts { size_bytes, inode });
        Listing::new(self.nodes[node], files.iter().map(facts)).into_files(VOLUME)
    }

    fn boot(
        &self,
        node: usize,
        epoch: u64,
        files: &VolumeFiles,
    ) -> Result<Vec<FileOp>, VolumeError> {
        let volume = self.workload.state.volume(VOLUME).unwrap();
        before_boot(volume, self.nodes[node], Epoch::new(epoch), files)
    }

    fn reconciled(&self, node: usize, files: &[(&str, u64)]) -> Reconciliation {
        let files = self.files(node, files);
        reconcile(&self.workload.state, self.nodes[node], POOL, &files)
    }
}

#[test]
fn only_the_copy_of_the_last_migration_becomes_the_volume() {
    let mut world = World::with_volume();
    world.begin(1);
    world.end(1, AbortCause::NotOpened);
    world.migrate(2);
    let [partial, whole] = [1, 2].map(|number| world.name(1, Direction::Arriving, number));
    let plan = world.reconciled(1, &[(&partial, 1), (&whole, 2)]);
    assert_eq!(
        plan.ops,
        [FileOp::remove(&partial), FileOp::rename(&whole, &VOLUME)]
    );

    let plan = world.reconciled(1, &[(&partial, 1)]);
    assert_eq!((plan.ops.len(), plan.unexplained.len()), (0, 1));
}

#[test]
fn of_two_copies_that_could_be_the_volume_both_are_kept_and_neither_boots() {
    let mut world = World::with_volume();
    world.migrate(1);
    let (main, copy) = (VOLUME.to_string(), world.name(1, Direction::Arriving, 1));
    let files = [(&*main, 1), (&*copy, 2)];
    let plan = world.reconciled(1, &files);
    assert_eq!((plan.ops.len(), &plan.unexplained[0].name), (0, &copy));
    let volume = world.workload.state.volume(VOLUME).unwrap();
    let refused = world.boot(1, 3, &world.files(1, &files));
    let message = refused.unwrap_err().coded(volume, "/pool").message;
    assert!(message.contains(&copy), "{message}");
}

#[test]
fn the_source_deletes_only_its_own_file_and_only_while_a_member_has_the_volume() {
    let mut world = World::with_volume();
    world.migrate(1);
    let (main, link) = (VOLUME.to_string(), world.name(0, Direction::Leaving, 1));
    let own = [(&*main, 1), (&*link, 1)];
    assert_eq!(
        world.reconciled(0, &own).ops,
        [FileOp::remove(&main), FileOp::remove(&link)]
    );
    let plan = world.reconciled(0, &[(&main, 2), (&link, 1)]);
    assert_eq!(plan.ops, [FileOp::remove(&link)]);
    assert_eq!(plan.unexplained[0].name, main);

    world.lapse(1);
    world.remove_target();
    let plan = world.reconciled(0, &own);
    assert_eq!((plan.ops.len(), plan.unexplained.len()), (0, 1));

    // The operator frees the volume's name, to import that copy.
    world.delete_volume();
    assert_eq!(world.reconciled(0, &own).ops, [FileOp::remove(&link)]);
}

#[test]
fn a_file_that_the_volume_has_left_is_not_booted_when_the_volume_returns_to_the_node() {
    let mut world = World::with_volume();
    world.migrate(1);
    world.nodes.swap(0, 1);
    world.migrate(2);
    let (main, link) = (VOLUME.to_string(), world.name(1, Direction::Leaving, 1));
    let files = [(&*main, 1), (&*link, 1)];
    assert_eq!(world.reconciled(1, &files).ops, []);
    let booted = world.boot(1, 4, &world.files(1, &files));
    assert!(
        matches!(booted, Err(VolumeError::Conflict(_))),
        "{booted:?}"
    );
}

#[test]
fn a_partly_restored_file_is_not_filled_with_zeros() {
    let world = World::with_volume();
    let mut files = world.files(0, &[(&VOLUME.to_string(), 1)]);
    files.main.as_mut().unwrap().size_bytes = SIZE / 2;
    let booted = world.boot(0, 2, &files);
    assert_eq!(booted, Err(VolumeError::Missing));
}

#[test]
fn a_file_that_is_larger_than_its_volume_boots_only_in_the_default_project() {
    let world = World::with_volume();
    let mut volume = world.workload.state.volume(VOLUME).unwrap().clone();
    let mut files = world.files(0, &[(&VOLUME.to_string(), 1)]);
    files.main.as_mut().unwrap().size_bytes = 2 * SIZE;
    let booted = before_boot(&volume, world.nodes[0], Epoch::new(2), &files);
    assert_eq!(booted, Ok(Vec::new()));

    volume.meta.name = "red/data".into();
    let booted = before_boot(&volume, world.nodes[0], Epoch::new(2), &files);
    assert_eq!(booted, Err(VolumeError::Larger(2 * SIZE)));
    // The node has applied a growth that this state does not have yet.
    assert_eq!(check_length(&volume, 2 * SIZE, 2 * SIZE), Ok(()));
}

#[test]
fn the_kept_image_of_a_deleted_volume_outlives_a_cancelled_migration() {
    let mut world = World::with_volume();
    world.begin(1);
    world.end(1, AbortCause::NotOpened);
    world.report(ObservedState::Stopped).unwrap();
    world.delete_volume();
    let (main, link) = (VOLUME.to_string(), world.name(0, Direction::Leaving, 1));
    let plan = world.reconciled(0, &[(&main, 1), (&link, 1)]);
    assert_eq!(plan.ops, [FileOp::remove(&link)]);
}

#[test]
fn a_dead_target_claims_a_marked_copy_and_reports_nothing_while_it_finds_none() {
    let mut world = World::with_volume();
    world.hand_over(1);
    let error = CodedError::new(ErrorCode::Other, "it died");
    let gone = commands::abort(id(1), AbortCause::TargetGone, error);
    let state = &world.workload.state;
    assert_eq!(deciding_volumes(state, world.nodes[1], &gone).len(), 1);
    for files in [None, Some(VolumeFiles::none(VOLUME))] {
        assert_eq!(amend(state, gone.clone(), Handover::of([files])), None);
    }
    let copy = world.name(1, Direction::Arriving, 1);
    let mut files = world.files(1, &[(&copy, 1)]);
    let amended =
        |files: &VolumeFiles| amend(state, gone.clone(), Handover::of([Some(files.clone())]));
    assert_eq!(amended(&files).as_ref(), Some(&gone));

    files.transit[0].1.size_bytes += 1;
    let claim = amended(&files).unwrap();
    world.workload.apply(claim).unwrap();
    let unmark = FileOp::Truncate {
        name: VOLUME.to_string(),
        size_bytes: SIZE,
    };
    let plan = reconcile(&world.workload.state, world.nodes[1], POOL, &files);
    assert_eq!(plan.ops, [FileOp::rename(&copy, &VOLUME), unmark]);
}

#[test]
fn old_memory_is_not_revived_when_its_target_is_removed_by_force() {
    let revives = |world: &World| {
        let guests = desired(&world.workload.state, world.nodes[0]).guests;
        let guest = guests.iter().find(|guest| guest.id == world.guest);
        guest.unwrap().revives
    };
    let mut world = World::with_volume();
    world.hand_over(1);
    world.end(1, AbortCause::TargetNeverRan);
    assert_eq!(revives(&world), Some(Epoch::new(1)));

    let mut world = World::with_volume();
    world.hand_over(1);
    world.lapse(1);
    let state = &world.workload.state;
    let (node, advice) = doubt(state, state.volume(VOLUME).unwrap()).unwrap();
    assert!(
        node == world.nodes[1] && advice.contains("node remove n2 --force"),
        "{advice}"
    );
    world.remove_target();
    assert_eq!(revives(&world), None);
}

#[test]
fn a_file_is_created_only_for_a_volume_that_never_had_data() {
    let mut world = World::with_volume();
    let home = world.nodes[0];
    for (number, is_blank) in [(1, Some(true)), (2, Some(false)), (3, None)] {
        let command = Command::Resource(ResourceCommand::CreateVolume {
            replicas: 0,
            id: VolumeId::from_bytes([number; 16]),
            name: format!("v{number}"),
            pool: POOL,
            node: Some(home),
            size_bytes: SIZE,
            content: is_blank.map(|is_blank| VolumeContent { is_blank }),
            image: None,
        });
        world.workload.apply(command).unwrap();
    }
    let state = restored(&world.workload.state);
    let creates = |id: VolumeId, epoch| {
        let volume = state.volume(id).unwrap();
        before_boot(volume, home, Epoch::new(epoch), &VolumeFiles::none(id)).is_ok()
    };
    let [blank, imported, released] = [1, 2, 3].map(|number| VolumeId::from_bytes([number; 16]));
    assert!(creates(blank, 1) && creates(blank, 5));
    assert!(!creates(imported, 1));
    assert!(creates(released, 1) && !creates(released, 2));
    assert!(!creates(VOLUME, 1), "a VM has run on it");
}

#[test]
fn the_kept_file_of_a_removed_replica_is_reported() {
    use crate::state::tests::replicated::{Cluster, node, pool, volume};
    use godwit_proto::cluster::ReplicaChange;

    let files = VolumeFiles {
        main: Some(FileFacts {
            size_bytes: SIZE,
            inode: 1,
        }),
        ..VolumeFiles::none(volume(1))
    };
    let reason = |cluster: &Cluster| {
        let mut found = reconcile(cluster.state(), node(2), pool(1), &files);
        assert_eq!(found.ops, []);
        found.unexplained.pop().map(|file| file.reason)
    };
    let mut cluster = Cluster::running(3);
    assert_eq!(reason(&cluster), None);
    let replica = cluster.id(1, 2);
    cluster.change(1, ReplicaChange::Discard(replica)).unwrap();
    cluster.confirm();
    assert_eq!(reason(&cluster), None);
    cluster.lapse(1).unwrap();
    assert!(reason(&cluster).unwrap().contains("a removed replica"));
    cluster.change(1, ReplicaChange::Erased(replica)).unwrap();
    assert!(reason(&cluster).unwrap().contains("not a current replica"));
}
