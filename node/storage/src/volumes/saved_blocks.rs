//! Keeps the saved blocks of a replica after the replica is gone (REP-32).
//!
//! They are part of its metadata file, so [`retire_metadata`] is the only way to remove that file.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

use godwit_control_plane::state::State;
use godwit_proto::api::RetentionReason;
use godwit_proto::cluster::Object;
use godwit_proto::id::VolumeId;
use godwit_proto::replica_file::{
    MARKS_OFFSET, ReplicaHeader, SAVED_BLOCKS_INFIX, SAVED_BLOCKS_OFFSET, SAVED_BLOCKS_RETENTION,
};
use godwit_system::size::bytes;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use super::replicas::metadata_name;
use crate::Storage;
use crate::directory::Directory;

/// Removes the metadata of the data file `file`. If it has saved blocks, it is renamed after `volume`, the public ID, instead.
/// The caller syncs the pool.
pub(crate) fn retire_metadata(
    pool: &Directory,
    file: VolumeId,
    volume: VolumeId,
) -> io::Result<()> {
    match set_aside_saved_blocks(pool, file, volume)? {
        true => Ok(()),
        false => pool.remove(&metadata_name(file)),
    }
}

/// The first half of [`retire_metadata`], for a file that is about to be replaced. Returns whether it was renamed.
pub(super) fn set_aside_saved_blocks(
    pool: &Directory,
    file: VolumeId,
    volume: VolumeId,
) -> io::Result<bool> {
    let name = metadata_name(file);
    if pool
        .stat(&name)?
        .is_none_or(|found| found.st_size.unsigned_abs() <= SAVED_BLOCKS_OFFSET)
    {
        return Ok(false);
    }
    let metadata = pool.open_existing(&name)?;
    if !has_records(&metadata)? {
        return Ok(false);
    }
    let (kept, mut number) = (
        |number| format!("{volume}{SAVED_BLOCKS_INFIX}{number}"),
        1_u32,
    );
    while pool.stat(&kept(number))?.is_some() {
        number += 1;
    }
    pool.rename_no_replace(&name, &kept(number))?;
    // Without its marks, the file must never get its old name back.
    pool.sync()?;
    tracing::info!(file = %pool.path().join(kept(number)).display(), "keeping the saved blocks of a removed replica");
    // This only frees the digests and the undo log early.
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let _ = fallocate(
        &metadata,
        flags,
        MARKS_OFFSET,
        SAVED_BLOCKS_OFFSET - MARKS_OFFSET,
    );
    Ok(true)
}

/// Deletes the saved blocks of the removed replicas of a volume that is being deleted. The caller syncs the pool.
pub(super) fn erase(pool: &Directory, volume: VolumeId) -> io::Result<()> {
    let names = pool.names()?.into_iter();
    let mut own = names.filter(|name| volume_of_saved_blocks(name) == Some(volume));
    own.try_for_each(|name| match pool.remove(&name) {
        // The check of the pool has been faster.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    })
}

/// The volume whose saved blocks a file of this name has.
pub(crate) fn volume_of_saved_blocks(name: &str) -> Option<VolumeId> {
    let (volume, number) = name.split_once(SAVED_BLOCKS_INFIX)?;
    number.parse::<u32>().ok().and(volume.parse().ok())
}

fn has_records(metadata: &File) -> io::Result<bool> {
    match seek(metadata, SeekFrom::Data(SAVED_BLOCKS_OFFSET)) {
        Ok(_) => Ok(true),
        Err(Errno::NXIO) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// What the cluster state has about the volume of some saved blocks.
pub(super) struct Origin {
    /// `None` if there is no such volume.
    name: Option<String>,
    /// Whether the volume is known to have bad blocks, of which these may be the only good version.
    is_in_doubt: bool,
}

impl Origin {
    pub(super) fn of(state: &State, volume: VolumeId) -> Self {
        let found = state
            .volume(volume)
            .or_else(|| state.volumes().find(|one| one.public_id() == volume));
        Self {
            name: found.map(|one| one.meta.name.clone()),
            is_in_doubt: found.is_some_and(|one| one.damage().is_some())
                || state
                    .retained_copies()
                    .any(|copy| copy.volume == volume && copy.reason == RetentionReason::Disputed),
        }
    }
}

impl Storage {
    /// Whether the saved blocks of the removed replicas of a volume are deleted when their pool runs short of space.
    #[must_use]
    pub fn saved_blocks_yield(state: &State, volume: VolumeId) -> bool {
        let origin = Origin::of(state, volume);
        origin.name.is_some() && !origin.is_in_doubt
    }

    /// Deletes the file `name` once its blocks are discarded or expired, their volume is deleted, or the pool is short of space.
    /// Returns what the operator should know about a file that stays.
    pub(super) fn reconcile_saved_blocks(
        &self,
        directory: &Directory,
        name: &str,
        origin: Origin,
        is_short: bool,
    ) -> io::Result<Option<String>> {
        let file = directory.open_existing(name)?;
        let found = file.metadata()?;
        let has_expired = found
            .modified()?
            .elapsed()
            .is_ok_and(|age| age > SAVED_BLOCKS_RETENTION);
        // The state says nothing about the files of another cluster.
        let is_foreign = origin.name.is_none() && !self.has_written(directory, name)?;
        // A user may keep the file of a deleted volume, and a cluster that was recovered from a backup may not know the volume.
        let has_data =
            || volume_of_saved_blocks(name).map_or(Ok(None), |id| directory.stat(&id.to_string()));
        let is_due = has_expired || is_short || origin.name.is_none() && has_data()?.is_none();
        if is_due && !is_foreign && !origin.is_in_doubt || !has_records(&file)? {
            tracing::info!(file = name, "deleting saved blocks");
            return directory.remove(name).map(|()| None);
        }
        Ok(match origin.name {
            None => is_foreign.then(|| "the saved blocks of an unknown volume".into()),
            Some(volume) => is_short.then(|| {
                let size = bytes(found.blocks() * 512);
                format!("{size} of saved blocks of volume {volume}, in a nearly full pool; delete the file if that volume's data is intact")
            }),
        })
    }

    fn has_written(&self, directory: &Directory, name: &str) -> io::Result<bool> {
        let start = directory.read_start(name, ReplicaHeader::BYTES as u64)?;
        let header = start.and_then(|(start, _)| ReplicaHeader::decode(&start));
        Ok(header.is_some_and(|header| header.node == self.node))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::FileExt;
    use std::time::{Duration, SystemTime};

    use godwit_proto::cluster::{
        Pool, Replication, RetainedCopy, RetentionPhase, Volume, VolumeReplica,
    };
    use godwit_proto::id::{NodeId, Timestamp};

    use super::*;
    use crate::test_node;

    const FILE: VolumeId = VolumeId::from_bytes([1; 16]);
    const PUBLIC: VolumeId = VolumeId::from_bytes([2; 16]);
    const EPOCH: Timestamp = Timestamp::from_millis(0);

    /// Calls `test` with a volume whose second replica is on this node, and has saved a block.
    fn with_saved_block(test: impl FnOnce(&Storage, &Pool, &Directory, Volume)) {
        let (_dir, storage, pool, path) = test_node::with_pool();
        let (other, own) = (
            NodeId::from_bytes([9; 16]),
            VolumeReplica::new(2, storage.node, pool.id, EPOCH),
        );
        let mut replication = Replication::new(other, pool.id, 2, EPOCH);
        replication.last_replica = 2;
        replication.replicas[0].is_created = true;
        replication.replicas.push(own.clone());
        let volume = Volume {
            node: Some(other),
            replication: Some(Box::new(replication)),
            inherited_id: Some(PUBLIC),
            ..test_node::replicated_volume(FILE, 4096)
        };
        storage.check_replica(&pool, &volume, &own).unwrap();
        let directory = Directory::open(&path).unwrap();
        let metadata = directory.open_existing(&metadata_name(FILE)).unwrap();
        metadata.write_all_at(b"good", SAVED_BLOCKS_OFFSET).unwrap();
        test(&storage, &pool, &directory, volume);
    }

    #[test]
    fn saved_blocks_outlast_their_replica() {
        for end in ["removed", "replaced", "rolled back"] {
            with_saved_block(|storage, pool, directory, mut volume| {
                let earlier = directory.path().join(format!("{PUBLIC}.saved.1"));
                fs::write(&earlier, "earlier").unwrap();
                let replication = volume.replication.as_mut().unwrap();
                let mut own = replication.replicas.pop().unwrap();
                match end {
                    "removed" => {
                        replication.removed.push(own.clone());
                        storage.erase_replica(pool, &volume, &own).unwrap();
                    }
                    "replaced" => {
                        own.id += 1;
                        replication.replicas.push(own.clone());
                        storage.check_replica(pool, &volume, &own).unwrap();
                    }
                    _ => {
                        let copy = RetainedCopy {
                            volume: PUBLIC,
                            replica: Some(own.id),
                            ..test_node::retained_copy(FILE, 4096, RetentionPhase::Deleting)
                        };
                        storage.settle_retained(pool, &[copy]).unwrap();
                    }
                }
                let kept = directory
                    .open_existing(&format!("{PUBLIC}.saved.2"))
                    .expect(end);
                let mut block = [0; 4];
                kept.read_exact_at(&mut block, SAVED_BLOCKS_OFFSET).unwrap();
                assert_eq!(&block, b"good", "{end}");
                assert_eq!(fs::read(earlier).unwrap(), b"earlier");
            });
        }
    }

    #[test]
    fn the_saved_blocks_of_a_removed_replica_stay_until_they_expire_or_are_in_the_way() {
        for (case, days, stays) in [
            ("in use", 29, true),
            ("in use", 31, false),
            ("disputed", 31, true),
            ("discarded", 0, false),
            ("deleted", 0, false),
            ("deleted, with a kept file", 29, true),
            ("deleted, with a kept file", 31, false),
            ("deleted, of unknown origin", 31, true),
            ("in use, in a full pool", 0, false),
            ("disputed, in a full pool", 0, true),
            ("deleted, in a full pool", 0, false),
        ] {
            with_saved_block(|storage, _, directory, _| {
                retire_metadata(directory, FILE, PUBLIC).unwrap();
                let name = format!("{PUBLIC}.saved.1");
                let file = directory.open_existing(&name).unwrap();
                match case {
                    "discarded" => file.set_len(MARKS_OFFSET),
                    "deleted, of unknown origin" => file.write_all_at(&[0; 8], 0),
                    "deleted, with a kept file" => {
                        fs::write(directory.path().join(PUBLIC.to_string()), "data")
                    }
                    _ => Ok(()),
                }
                .unwrap();
                file.set_modified(SystemTime::now() - Duration::from_hours(24 * days))
                    .unwrap();
                let origin = Origin {
                    name: (!case.starts_with("deleted")).then(|| "db".into()),
                    is_in_doubt: case.starts_with("disputed"),
                };
                storage
                    .reconcile_saved_blocks(directory, &name, origin, case.ends_with("full pool"))
                    .unwrap();
                assert_eq!(
                    directory.stat(&name).unwrap().is_some(),
                    stays,
                    "{case} after {days} days"
                );
            });
        }
    }
}
