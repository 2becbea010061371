//! The growth of volumes, in the log and in their files (REP-13, REP-14).

use godwit_proto::cluster::{Command, ObservedState, ReplicaChange, ResourceCommand, Volume};
use godwit_proto::codes::ErrorCode;
use godwit_proto::replica_file::ReplicaHeader;

use super::replicated::{Cluster, VM, node, pool, volume};
use super::tasks;
use crate::controller::desired;
use crate::state::Refusal;
use crate::volumes::{FileFacts, ReplicaAction, VolumeError, before_growth, check_replica};

const OLD: u64 = 1 << 30;
const NEW: u64 = 2 << 30;

impl Cluster {
    pub(super) fn grow(&mut self, number: u8, size_bytes: u64) -> Result<(), Refusal> {
        self.apply(Command::Resource(ResourceCommand::GrowVolume {
            id: volume(number),
            size_bytes,
        }))
    }

    fn refuses_growth(mut self, number: u8, cause: &str) {
        let refusal = self.grow(number, NEW).unwrap_err();
        assert_eq!(refusal.code(), ErrorCode::WrongState);
        assert!(refusal.to_string().contains(cause), "{refusal}");
    }

    fn first_volume(&self) -> &Volume {
        self.state().volume(volume(1)).unwrap()
    }

    /// The metadata of the primary.
    fn header(&self, size_bytes: u64) -> ReplicaHeader {
        ReplicaHeader {
            node: node(1),
            replica: 1,
            size_bytes,
            inode: 7,
            term: self.of(1).writer.term,
            seal: 0,
            generation: Default::default(),
            file_id: 0,
        }
    }
}

pub(super) const fn file(size_bytes: u64) -> FileFacts {
    FileFacts {
        size_bytes,
        inode: 7,
    }
}

#[test]
fn a_volume_grows_without_a_new_term_and_never_shrinks() {
    let mut cluster = Cluster::running(3);
    let before = cluster.of(1).clone();
    cluster.grow(1, NEW).unwrap();
    assert_eq!(*cluster.of(1), before);
    let told = desired(cluster.state(), node(2));
    assert_eq!(told.volumes[0].volume.size_bytes, NEW);
    for size in [0, OLD, NEW + 1, 129 << 40] {
        let refusal = cluster.grow(1, size).unwrap_err();
        assert_eq!(refusal.code(), ErrorCode::RequestInvalid, "{size}");
    }
    cluster.observe(ObservedState::Stopped).unwrap();
    cluster.grow(1, 2 * NEW).unwrap();
    let grown = cluster.first_volume().clone();
    cluster.grow(1, 2 * NEW).unwrap();
    assert_eq!(*cluster.first_volume(), grown);
    assert_eq!(grown.size_bytes, 2 * NEW);
}

#[test]
fn a_volume_does_not_grow_while_it_is_copied_or_deleted() {
    let mut cluster = Cluster::running(3);
    cluster.migrate(3).unwrap();
    cluster.refuses_growth(1, "migrated");

    let mut cluster = Cluster::running(3);
    cluster.change(1, ReplicaChange::MovePool(pool(2))).unwrap();
    cluster.refuses_growth(1, "another pool");

    let mut cluster = Cluster::running(3);
    cluster.queue(tasks::snapshot(VM, "before", false)).unwrap();
    cluster.refuses_growth(1, "unfinished snapshot");

    let mut cluster = Cluster::new(1);
    cluster.create_plain(1, 1, 0).unwrap();
    cluster.create_plain(2, 1, 1).unwrap();
    cluster.erase(2).unwrap();
    cluster.clone().refuses_growth(1, "not been converted");
    cluster.refuses_growth(2, "deleted");
}

#[test]
fn only_a_complete_file_without_metadata_is_extended_before_the_commit() {
    let cluster = Cluster::running(3);
    let (volume, header) = (cluster.first_volume(), Some(cluster.header(OLD)));
    for (is_blank, length, header, expected) in [
        (false, Some(OLD), None, Ok(true)),
        (false, Some(NEW), None, Ok(true)),
        (true, None, None, Ok(true)),
        (false, Some(OLD), header, Ok(false)),
        (false, None, None, Err(VolumeError::Missing)),
        (false, Some(OLD - 512), None, Err(VolumeError::Missing)),
        (true, Some(OLD - 512), header, Err(VolumeError::Missing)),
        (
            false,
            Some(NEW + 1),
            None,
            Err(VolumeError::Larger(NEW + 1)),
        ),
    ] {
        let found = before_growth(volume, is_blank, NEW, length.map(file), header);
        assert_eq!(found, expected, "{length:?} {header:?}");
    }
    let outdated = Volume {
        replication: None,
        ..volume.clone()
    };
    let found = before_growth(&outdated, false, NEW, Some(file(OLD)), header);
    assert_eq!(found, Err(VolumeError::UnexpectedMetadata));
}

#[test]
fn a_replica_is_extended_only_if_it_has_all_of_its_recorded_size() {
    let mut cluster = Cluster::running(3);
    let available = ReplicaChange::Available(1, None);
    cluster.change(1, available).unwrap();
    cluster.grow(1, NEW).unwrap();
    let (old, new) = (cluster.header(OLD), cluster.header(NEW));
    let is_lost = Err(true);
    for (length, header, expected) in [
        (OLD, Some(old), Ok(ReplicaAction::Extend)),
        (OLD + 512, Some(old), Ok(ReplicaAction::Extend)),
        (NEW, Some(old), Ok(ReplicaAction::Use)),
        (NEW, Some(new), Ok(ReplicaAction::Use)),
        (
            2 * NEW,
            Some(cluster.header(2 * NEW)),
            Ok(ReplicaAction::Use),
        ),
        (OLD - 512, Some(old), is_lost),
        (OLD, Some(new), is_lost),
        (OLD, None, is_lost),
        (OLD, Some(ReplicaHeader { inode: 8, ..old }), is_lost),
        (NEW + 512, Some(new), is_lost),
    ] {
        let replication = cluster.of(1);
        let volume = cluster.first_volume();
        let replica = (volume, replication, &replication.replicas[0]);
        let found = check_replica(replica, "file", Some(file(length)), header);
        let found = found.map_err(|problem| problem.is_lost);
        assert_eq!(found, expected, "{length} {header:?}");
    }
}
