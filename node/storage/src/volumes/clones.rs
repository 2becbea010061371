//! The clones that this node makes of its replicas, for the jobs of other nodes (BAK-21, BAK-22).
//!
//! A clone has no name until the log has its replica, so a crash or a failed job leaves nothing of it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use godwit_control_plane::volumes::ReplicaAction;
use godwit_digests::{REGION_BYTES, Reading, Scanner};
use godwit_proto::cluster::{ObjectRef, Pool, Volume, VolumeReplica};
use godwit_proto::id::VolumeId;
use godwit_proto::replica_file::{JOB_SEAL, ReplicaHeader};

use super::replicas::{metadata_name, read_header};
use crate::directory::Directory;
use crate::live_clone::{CANNOT_SHARE, can_clone_into, replace_range, share_data};
use crate::{EmergencySpace, Storage};

/// The clones, by the job's volume. `None` during a step, and for good after one has failed.
#[derive(Debug, Default)]
pub(crate) struct Clones(Mutex<BTreeMap<VolumeId, Option<PendingClone>>>);

#[derive(Debug)]
struct PendingClone {
    file: File,
    size_bytes: u64,
    /// The offset up to which it shares the replica's blocks.
    shared_bytes: u64,
    is_finished: bool,
}

fn require(is_in_order: bool) -> io::Result<()> {
    is_in_order.then_some(()).ok_or_else(interrupted)
}

fn interrupted() -> io::Error {
    io::Error::other("the clone was interrupted")
}

const fn is_held_by_job(volume: &Volume) -> bool {
    matches!(volume.holder, Some(ObjectRef::Job(_)))
}

impl Clones {
    fn all(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Option<PendingClone>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin(&self, copy: VolumeId, file: File, size_bytes: u64) -> io::Result<()> {
        file.set_len(size_bytes)?;
        let mut all = self.all();
        // A second clone could have writes that the job's node does not restore.
        require(!all.contains_key(&copy))?;
        let clone = PendingClone {
            file,
            size_bytes,
            shared_bytes: 0,
            is_finished: false,
        };
        all.insert(copy, Some(clone));
        Ok(())
    }

    /// Changes an unfinished clone, without delaying the others.
    fn step<T>(
        &self,
        copy: VolumeId,
        act: impl FnOnce(&mut PendingClone) -> io::Result<T>,
    ) -> io::Result<T> {
        let taken = self.all().get_mut(&copy).and_then(Option::take);
        let mut clone = taken
            .filter(|found| !found.is_finished)
            .ok_or_else(interrupted)?;
        let result = act(&mut clone)?;
        *self.all().get_mut(&copy).ok_or_else(interrupted)? = Some(clone);
        Ok(result)
    }

    /// Whether [`Clones::take`] has a result.
    pub(super) fn has(&self, volume: &Volume) -> bool {
        let all = self.all();
        let found = all.get(&volume.id).and_then(Option::as_ref);
        found.is_some_and(|clone| clone.is_replica_of(volume))
    }

    /// The data of a new replica, if it equals what the volume's job has written.
    pub(super) fn take(&self, volume: &Volume) -> Option<File> {
        let clone = self.all().get_mut(&volume.id)?.take()?;
        clone.is_replica_of(volume).then_some(clone.file)
    }
}

impl PendingClone {
    fn share(&mut self, from: &File, offset: u64) -> io::Result<Option<u64>> {
        require(offset == self.shared_bytes)?;
        self.shared_bytes = share_data(from, &self.file, offset..self.size_bytes)?;
        Ok(Some(self.shared_bytes).filter(|next| *next < self.size_bytes))
    }

    const fn is_replica_of(&self, volume: &Volume) -> bool {
        self.is_finished && self.size_bytes == volume.size_bytes && is_held_by_job(volume)
    }
}

impl Storage {
    /// Begins a clone of this node's replica of `source`. The caller must [drop](Self::drop_clone) it when the job has ended.
    ///
    /// # Errors
    /// The replica is not valid, its pool cannot share blocks, or there has been a clone for `copy` before.
    pub fn begin_clone(&self, pool: &Pool, source: &Volume, copy: VolumeId) -> io::Result<()> {
        let (directory, from) = self.open_source(pool, source)?;
        let _released = EmergencySpace::release_if_full(directory.path());
        if !can_clone_into(&from, directory.path()) {
            return Err(io::Error::other(CANNOT_SHARE));
        }
        self.clones
            .begin(copy, directory.create_unnamed()?, source.size_bytes)
    }

    /// Shares blocks from `offset` on. Returns the offset for the next call, unless it has reached the end.
    ///
    /// # Errors
    /// The clone is lost, because the replica is not valid, the disk has failed, or the step is out of order.
    pub fn share_into_clone(
        &self,
        pool: &Pool,
        source: &Volume,
        copy: VolumeId,
        offset: u64,
    ) -> io::Result<Option<u64>> {
        self.clones.step(copy, |clone| {
            let (directory, from) = self.open_source(pool, source)?;
            let _released = EmergencySpace::release_if_full(directory.path());
            let next = clone.share(&from, offset)?;
            // The end of a file that was truncated meanwhile would look like a hole.
            self.open_source(pool, source).map(|_| next)
        })
    }

    /// Writes each part at its offset.
    ///
    /// # Errors
    /// The clone is lost, because the disk has failed, or the step is out of order or out of range.
    pub fn restore_in_clone(&self, copy: VolumeId, parts: &[(u64, Vec<u8>)]) -> io::Result<()> {
        self.clones.step(copy, |clone| {
            parts.iter().try_for_each(|(offset, bytes)| {
                require(offset.saturating_add(bytes.len() as u64) <= clone.shared_bytes)?;
                replace_range(&clone.file, *offset, bytes)
            })
        })
    }

    /// Checks regions of the clone against their digests. Returns the offset of one that fails; the clone is then lost.
    ///
    /// # Errors
    /// The clone was lost before.
    pub fn verify_clone(&self, copy: VolumeId, digests: &[(u64, u64)]) -> io::Result<Option<u64>> {
        self.clones.step(copy, |clone| {
            let (mut scanner, regions) = (
                Scanner::new(Reading::Disk),
                clone.size_bytes.div_ceil(REGION_BYTES),
            );
            require(digests.iter().all(|(region, _)| *region < regions))?;
            let failed = digests.iter().find(|(region, digest)| {
                scanner.digest(&clone.file, *region).ok() != Some(*digest)
            });
            if failed.is_some() {
                clone.shared_bytes = 0;
            }
            Ok(failed.map(|(region, _)| region * REGION_BYTES))
        })
    }

    /// Records that the clone equals the job's volume.
    ///
    /// # Errors
    /// It is incomplete or lost.
    pub fn finish_clone(&self, copy: VolumeId) -> io::Result<()> {
        self.clones.step(copy, |clone| {
            clone.is_finished = true;
            require(clone.shared_bytes == clone.size_bytes)
        })
    }

    /// Frees a clone, unless it has become a replica.
    pub fn drop_clone(&self, copy: VolumeId) {
        let clone = self.clones.all().remove(&copy);
        // Closing a large file takes long, so the lock is released first.
        drop(clone);
    }

    fn open_source(&self, pool: &Pool, source: &Volume) -> io::Result<(Directory, File)> {
        let directory = self.require_pool(pool).map_err(io::Error::other)?;
        let file = directory.open_existing(&source.id.to_string())?;
        let mut replicas = source
            .mirrored()
            .into_iter()
            .flat_map(|found| &found.replicas);
        let own = replicas.find(|one| (one.node, one.pool) == (self.node, pool.id));
        match own.map(|own| self.inspect(&directory, source, own)) {
            Some(Ok(ReplicaAction::Use)) => Ok((directory, file)),
            Some(Err(problem)) => Err(io::Error::other(problem.reason)),
            _ => Err(io::Error::other("the replica's files have changed")),
        }
    }
}

/// Records in the first metadata of a job's own file, or of its clone, that it has what the job wrote. The data must be durable
/// under its name: a later file could get the inode that the metadata names.
pub(super) fn seal_for_job(
    pool: &Directory,
    volume: &Volume,
    replica: &VolumeReplica,
) -> io::Result<()> {
    if !is_held_by_job(volume) || replica.is_created {
        return Ok(());
    }
    let header = ReplicaHeader {
        seal: JOB_SEAL,
        ..read_header(pool, volume.id)?.ok_or(io::ErrorKind::NotFound)?
    };
    // Opening the replica syncs this. Losing any part of it before then only costs a comparison.
    pool.open_existing(&metadata_name(volume.id))?
        .write_all_at(&header.encode_file(&vec![0; header.marks_bytes()]), 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_node;

    const SIZE: u64 = (1 << 20) + 512;

    /// Without shared blocks the kernel copies, so this runs on any file system.
    #[test]
    fn a_clone_is_finished_only_after_all_of_its_steps_have_succeeded() {
        let (_dir, _, layout) = test_node::layout();
        let (storage, from) = (
            test_node::open(&layout, b"ca"),
            tempfile::tempfile().unwrap(),
        );
        from.write_all_at(&[1; 8192], 0).unwrap();
        from.write_all_at(&[2; 512], SIZE - 512).unwrap();
        let begin = |id| {
            storage
                .clones
                .begin(id, tempfile::tempfile().unwrap(), SIZE)
        };
        let share = |id, offset| storage.clones.step(id, |clone| clone.share(&from, offset));
        let ids @ [good, too_long, skipping, unshared] =
            [1, 2, 3, 4].map(|byte| VolumeId::from_bytes([byte; 16]));
        ids.into_iter().try_for_each(begin).unwrap();
        for id in [good, too_long] {
            let mut next = Some(0);
            while let Some(offset) = next {
                next = share(id, offset).unwrap();
            }
        }
        assert!(share(skipping, 4096).is_err());
        assert!(
            storage
                .restore_in_clone(too_long, &[(SIZE, vec![1])])
                .is_err()
        );
        for id in [too_long, skipping, unshared] {
            assert!(storage.finish_clone(id).is_err() && begin(id).is_err());
        }

        let parts = [(0, vec![0; 4096]), (8192, vec![3; 4096])];
        storage.restore_in_clone(good, &parts).unwrap();
        storage.finish_clone(good).unwrap();
        let clone = storage.clones.all().remove(&good).flatten().unwrap();
        let mut content = vec![9; SIZE as usize];
        clone.file.read_exact_at(&mut content, 0).unwrap();
        let runs = content
            .chunk_by(PartialEq::eq)
            .map(|run| (run[0], run.len()));
        assert_eq!(
            Vec::from_iter(runs),
            [(0, 4096), (1, 4096), (3, 4096), (0, 253 * 4096), (2, 512)]
        );
    }
}
