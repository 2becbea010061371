//! Sets aside, restores and deletes the files of retained copies (`docs/spec/retention.md`).
//!
//! Each step is one rename or removal, and can be repeated after a power cut.

use std::io;
use std::time::Instant;

use godwit_control_plane::volumes::{
    Evidence, FileOp, Permit, Verdict, is_expendable, judge, retained_file,
};
use godwit_proto::cluster::{Pool, PoolKind, RetainedCopy, RetentionChange, RetentionPhase};
use godwit_proto::id::VolumeId;
use godwit_system::extents::exclusive_bytes;

use super::growth::locked;
use super::pool_files;
use super::replicas::{is_copy, read_header};
use super::saved_blocks::retire_metadata;
use crate::directory::Directory;
use crate::{StateReader, Storage, digests};

/// An open pool.
enum Place<'a> {
    Directory(Directory),
    /// With the names of its images.
    Rbd(&'a Pool, Vec<String>),
}

impl Storage {
    /// Does what the log asks for with the `copies` in `pool`. Returns the report for each, if there is one.
    /// Unless the pool is local, the caller has just reached a quorum.
    ///
    /// # Errors
    /// The pool is unavailable.
    pub fn settle_retained(
        &self,
        pool: &Pool,
        copies: &[RetainedCopy],
    ) -> io::Result<Vec<io::Result<Option<RetentionChange>>>> {
        let lock = self.reclaims.lock_of(pool.id);
        let _changing = locked(&lock);
        let place = self.open_place(pool)?;
        Ok(copies
            .iter()
            .map(|copy| self.settle(&place, copy))
            .collect())
    }

    /// Deletes retained copies, the oldest first, until `pool` can take `needed_bytes` without running short. A local pool
    /// needs no quorum, which a full disk may prevent. For any other, `refresh` first brings `cluster` up to date. Returns how
    /// many bytes are to spare, if that is known.
    ///
    /// # Errors
    /// The pool is unavailable, `refresh` has failed, or a file cannot be deleted.
    pub fn reclaim_space(
        &self,
        cluster: &impl StateReader,
        pool: &Pool,
        needed_bytes: u64,
        refresh: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<Option<u64>> {
        let lock = self.reclaims.lock_of(pool.id);
        let mut reclaim = locked(&lock);
        let Some((measured, minimum)) = self.free_and_minimum(pool) else {
            return Ok(None);
        };
        let wanted = minimum.saturating_add(needed_bytes);
        let free = reclaim.observe(measured, Instant::now());
        if free >= wanted {
            return Ok(Some(measured.saturating_sub(wanted)));
        }
        // A cluster that was recovered without this node may be using the files again.
        if pool.kind != PoolKind::Local {
            refresh()?;
        }
        let mut copies: Vec<RetainedCopy> = cluster.read_state(|state| {
            let here = state.retained_copies().filter(|copy| {
                copy.node.is_none_or(|node| node == self.node) && is_expendable(state, copy)
            });
            here.cloned().collect()
        });
        copies.sort_by_key(|copy| copy.meta.revision);
        let (place, mut missing) = (self.open_place(pool)?, wanted - free);
        // A job that cannot fit anyway must not cost the copies. Those of other pools may be on the same file system.
        let sizes = copies.iter().map(|copy| match &place {
            Place::Directory(directory) if copy.pool == pool.id => {
                self.retained_bytes(directory, copy).unwrap_or(0)
            }
            _ => copy.size_bytes,
        });
        if needed_bytes > free && needed_bytes > sizes.fold(free, u64::saturating_add) {
            return Ok(None);
        }
        copies.retain(|copy| copy.pool == pool.id);
        for (index, copy) in copies.iter().enumerate() {
            // Copies of one volume may share blocks only with each other, and free them together.
            if let Place::Directory(directory) = &place
                && copies[index + 1..]
                    .iter()
                    .all(|later| later.volume != copy.volume)
                && self.retained_bytes(directory, copy) == Some(0)
            {
                continue;
            }
            // A restore may have begun while the previous copy was deleted.
            let verdict = cluster.read_state(|state| {
                Some(judge(Evidence::Shortage(
                    state,
                    state.object(copy.id)?,
                    missing,
                )))
            });
            if let Some(Verdict::Erase(permit)) = verdict
                && let Some(freed) = self.erase_retained(&place, copy, permit)?
            {
                tracing::info!(
                    copy = copy.meta.name,
                    "deleted a retained copy to free space"
                );
                reclaim.note_deletion(freed, wanted, Instant::now());
                missing = missing.saturating_sub(freed);
            }
        }
        // Space that has appeared at once may be used up again before the next call.
        if let Some((measured, _)) = self.free_and_minimum(pool) {
            reclaim.observe(measured, Instant::now());
        }
        Ok((missing == 0).then_some(0))
    }

    /// The bytes that deleting a copy would free.
    pub(crate) fn retained_bytes(&self, pool: &Directory, copy: &RetainedCopy) -> Option<u64> {
        let file = pool.open_existing(&self.find_retained(pool, copy).ok()??);
        exclusive_bytes(&file.ok()?).ok()
    }

    fn open_place<'a>(&self, pool: &'a Pool) -> io::Result<Place<'a>> {
        let place = match pool.rbd {
            Some(_) => self.rbd_volumes(pool).map(|found| Place::Rbd(pool, found)),
            None => self.require_pool(pool).map(Place::Directory),
        };
        place.map_err(io::Error::other)
    }

    fn settle(
        &self,
        place: &Place<'_>,
        copy: &RetainedCopy,
    ) -> io::Result<Option<RetentionChange>> {
        if let RetentionPhase::Restoring(volume) = copy.phase {
            return Ok(Some(match self.restore_retained(place, copy, volume)? {
                true => RetentionChange::Restored,
                false => self.finish_deletion(place, copy)?,
            }));
        }
        if let Verdict::Erase(permit) = judge(Evidence::Released(copy)) {
            self.erase_retained(place, copy, permit)?;
            return Ok(Some(RetentionChange::Gone));
        }
        let Some(found) = self.find_in(place, copy)? else {
            return self.finish_deletion(place, copy).map(Some);
        };
        // Under its old name, a script or a recovered cluster would take it for the volume. A failure must not prevent its expiry.
        let name = retained_file(copy);
        if found != name
            && let Err(error) = self.rename_in(place, &found, &name)
        {
            self.allowed.warn_once(format!(
                "cannot rename the old disk {found} to {name}: {error}; retrying"
            ));
        }
        Ok(None)
    }

    /// A deletion to free space is not in the log, and may have been interrupted between the data and the metadata.
    fn finish_deletion(
        &self,
        place: &Place<'_>,
        copy: &RetainedCopy,
    ) -> io::Result<RetentionChange> {
        if let Place::Directory(pool) = place
            && pool.stat(&copy.file.to_string())?.is_none()
        {
            self.remove_metadata(pool, copy)?;
        }
        if let Place::Rbd(pool, _) = place {
            for name in [retained_file(copy), copy.file.to_string()] {
                self.finish_rbd_removal(pool, &name)
                    .map_err(io::Error::other)?;
            }
        }
        Ok(RetentionChange::Gone)
    }

    fn rename_in(&self, place: &Place<'_>, name: &str, to: &str) -> io::Result<()> {
        match place {
            Place::Rbd(pool, _) => self
                .rename_rbd_volume(pool, name, to)
                .map_err(io::Error::other),
            Place::Directory(pool) => {
                let data = pool.open_existing(name)?;
                let table = digests::read_file(pool, name, &data);
                pool.rename_no_replace(name, to)?;
                digests::write(pool, to, &data, &table);
                digests::remove(pool, name).and_then(|()| pool.sync())
            }
        }
    }

    fn find_in(&self, place: &Place<'_>, copy: &RetainedCopy) -> io::Result<Option<String>> {
        match place {
            Place::Rbd(_, images) => {
                let names = [retained_file(copy), copy.file.to_string()];
                Ok(names.into_iter().find(|name| images.contains(name)))
            }
            Place::Directory(pool) => self.find_retained(pool, copy),
        }
    }

    /// Returns whether `volume` has its file, which an interrupted attempt may have renamed.
    fn restore_retained(
        &self,
        place: &Place<'_>,
        copy: &RetainedCopy,
        volume: VolumeId,
    ) -> io::Result<bool> {
        let name = volume.to_string();
        let is_renamed = match place {
            Place::Rbd(_, images) => images.contains(&name),
            Place::Directory(pool) => pool.stat(&name)?.is_some(),
        };
        if !is_renamed {
            let Some(found) = self.find_in(place, copy)? else {
                return Ok(false);
            };
            self.rename_in(place, &found, &name)?;
        }
        let Place::Directory(pool) = place else {
            return Ok(true);
        };
        let data = pool.open_existing(&name)?;
        let mut table = digests::read(pool, &name, copy.file, &data, false);
        table.extend(data.metadata()?.len(), copy.size_bytes);
        // A stale replica may have missed a growth. This also syncs the file and its new name.
        pool_files::apply(
            pool,
            &[FileOp::Create {
                name: name.clone(),
                size_bytes: copy.size_bytes,
            }],
        )?;
        digests::write(pool, &name, &data, &table);
        self.remove_metadata(pool, copy).map(|()| true)
    }

    /// Returns about how many bytes it has freed, or `None` if the copy has no file.
    fn erase_retained(
        &self,
        place: &Place<'_>,
        copy: &RetainedCopy,
        permit: Permit,
    ) -> io::Result<Option<u64>> {
        match place {
            Place::Rbd(pool, _) => {
                let Some(name) = self.find_in(place, copy)? else {
                    return self.finish_deletion(place, copy).map(|_| None);
                };
                self.remove_rbd_volume(pool, name, permit)
                    .map(|()| Some(copy.size_bytes))
                    .map_err(io::Error::other)
            }
            Place::Directory(pool) => {
                let freed = self.retained_bytes(pool, copy);
                let op = self
                    .find_retained(pool, copy)?
                    .map(|name| permit.remove(&name));
                pool_files::apply(pool, op.as_slice())?;
                digests::remove(pool, &retained_file(copy))?;
                self.remove_metadata(pool, copy).map(|()| freed)
            }
        }
    }

    /// The name of a copy's file, which may not be set aside yet.
    pub(crate) fn find_retained(
        &self,
        pool: &Directory,
        copy: &RetainedCopy,
    ) -> io::Result<Option<String>> {
        let (name, retained) = (copy.file.to_string(), retained_file(copy));
        // In this order, a concurrent rename cannot hide the file.
        let data = pool_files::facts(pool, &name)?;
        if pool.stat(&retained)?.is_some() {
            return Ok(Some(retained));
        }
        let Some(data) = data else {
            return Ok(None);
        };
        let is_it = match copy.replica {
            None => true,
            // A later replica has the same file name, and so has that of another node that uses this directory.
            Some(replica) => match read_header(pool, copy.file)? {
                Some(header) if header.node == self.node && header.replica <= replica => {
                    data.inode == header.inode || is_copy(pool, copy.file, &header)?
                }
                _ => false,
            },
        };
        Ok(is_it.then_some(name))
    }

    fn remove_metadata(&self, pool: &Directory, copy: &RetainedCopy) -> io::Result<()> {
        let is_own = read_header(pool, copy.file)?.is_some_and(|header| {
            header.node == self.node && copy.replica.is_none_or(|replica| header.replica <= replica)
        });
        if is_own {
            retire_metadata(pool, copy.file, copy.volume)?;
        }
        // An interrupted attempt may not have synced its removals, and the log is about to forget the copy.
        pool.sync()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use godwit_control_plane::state::State;
    use godwit_control_plane::volumes::retained_name;
    use godwit_proto::api::RetentionReason;
    use godwit_proto::replica_file::{DataGeneration, ReplicaHeader};

    use super::super::replicas::metadata_name;
    use super::*;
    use crate::test_node;

    struct Empty;

    impl StateReader for Empty {
        fn read_state<R>(&self, read: impl FnOnce(&State) -> R) -> R {
            read(&State::new("test"))
        }
    }

    const NEW: VolumeId = VolumeId::from_bytes([2; 16]);

    /// A durable change to the files of a copy.
    enum Step {
        SetAside,
        Rename,
        Extend,
        RemoveData,
        RemoveMetadata,
    }

    /// Settles a copy whose node lost power after the steps in `done`. Only the file of a restored volume may remain.
    fn assert_recovers(phase: RetentionPhase, done: &[Step], report: &RetentionChange) {
        for replica in [None, Some(2)] {
            let (_dir, storage, pool, directory) = test_node::with_pool();
            let file = VolumeId::from_bytes([1; 16]);
            let copies = [RetainedCopy {
                replica,
                ..test_node::retained_copy(file, 8192, phase)
            }];
            let [old, retained, metadata, new] = [
                file.to_string(),
                retained_file(&copies[0]),
                metadata_name(file),
                NEW.to_string(),
            ]
            .map(|name| directory.join(name));
            let extended = [[7_u8; 4096], [0; 4096]].concat();
            fs::write(&old, &extended[..4096]).unwrap();
            let header = ReplicaHeader {
                node: storage.node,
                replica: 2,
                size_bytes: 4096,
                inode: fs::metadata(&old).unwrap().ino(),
                term: 1,
                seal: 0,
                generation: DataGeneration::default(),
                file_id: 0,
            };
            fs::write(
                &metadata,
                header.encode_file(&vec![0; header.marks_bytes()]),
            )
            .unwrap();
            for step in done {
                match step {
                    Step::SetAside => fs::rename(&old, &retained),
                    Step::Rename => fs::rename(&retained, &new),
                    Step::Extend => fs::write(&new, &extended),
                    Step::RemoveData => fs::remove_file(&retained),
                    Step::RemoveMetadata => fs::remove_file(&metadata),
                }
                .unwrap();
            }
            let case = format!("{phase:?} of {replica:?} after {} steps", done.len());
            let mut reports = storage.settle_retained(&pool, &copies).unwrap();
            assert_eq!(reports.remove(0).unwrap().as_ref(), Some(report), "{case}");
            assert_eq!(
                [old, retained, metadata].map(|path| path.exists()),
                [false; 3],
                "{case}"
            );
            let expected = (*report == RetentionChange::Restored).then_some(extended);
            assert_eq!(fs::read(new).ok(), expected, "{case}");
        }
    }

    #[test]
    fn a_restore_completes_after_a_power_cut_at_each_step() {
        let steps = [
            Step::SetAside,
            Step::Rename,
            Step::Extend,
            Step::RemoveMetadata,
        ];
        for count in 0..=steps.len() {
            assert_recovers(
                RetentionPhase::Restoring(NEW),
                &steps[..count],
                &RetentionChange::Restored,
            );
        }
    }

    #[test]
    fn a_deletion_leaves_no_file_after_a_power_cut_at_each_step() {
        let steps = [Step::SetAside, Step::RemoveData, Step::RemoveMetadata];
        for count in 0..=steps.len() {
            assert_recovers(
                RetentionPhase::Deleting,
                &steps[..count],
                &RetentionChange::Gone,
            );
        }
        // Unlike an expiry, a deletion to free space is not in the log.
        for phase in [RetentionPhase::Kept, RetentionPhase::Restoring(NEW)] {
            assert_recovers(phase, &steps[..2], &RetentionChange::Gone);
        }
    }

    #[test]
    fn only_a_local_pool_is_reclaimed_without_a_quorum() {
        for kind in [PoolKind::Local, PoolKind::Shared] {
            let (_dir, path, layout) = test_node::layout();
            let (storage, directory) = (test_node::open(&layout, b"ca"), path.join("pool"));
            fs::create_dir(&directory).unwrap();
            let pool = test_node::pool(&directory, kind);
            storage
                .mark_pool(&pool.path, Some(pool.id), |_| true)
                .unwrap();
            let outcome = storage.reclaim_space(&Empty, &pool, u64::MAX, &|| {
                Err(io::Error::other("no quorum"))
            });
            assert_eq!(outcome.is_ok(), pool.kind == PoolKind::Local);
        }
    }

    #[test]
    fn the_old_disk_of_a_rollback_gives_up_its_file_name() {
        let (_dir, storage, pool, directory) = test_node::with_pool();
        let [file, new] = [1, 2].map(|byte| VolumeId::from_bytes([byte; 16]));
        let mut copy = test_node::retained_copy(file, 3, RetentionPhase::Kept);
        let settle = |copy: RetainedCopy| {
            let mut reports = storage.settle_retained(&pool, &[copy]).unwrap();
            reports.remove(0).unwrap()
        };
        let [old, retained] =
            [file.to_string(), retained_file(&copy)].map(|name| directory.join(name));
        fs::write(&old, "old").unwrap();
        // A power cut may undo the rename.
        for is_undone in [true, false, false] {
            assert_eq!(settle(copy.clone()), None);
            assert!(retained.exists() && !old.exists());
            if is_undone {
                fs::rename(&retained, &old).unwrap();
            }
        }
        copy.phase = RetentionPhase::Restoring(new);
        assert_eq!(settle(copy), Some(RetentionChange::Restored));
        assert_eq!(fs::read(directory.join(new.to_string())).unwrap(), b"old");
    }

    #[test]
    fn a_restore_can_be_repeated_and_no_step_touches_a_later_replica() {
        let (_dir, storage, pool, directory) = test_node::with_pool();
        let [file, new, other] = [1, 2, 3].map(|byte| VolumeId::from_bytes([byte; 16]));
        fs::write(directory.join(file.to_string()), "live").unwrap();
        fs::write(directory.join(retained_name(file, 2)), "old").unwrap();
        for (phase, report) in [
            (RetentionPhase::Kept, None),
            (
                RetentionPhase::Restoring(new),
                Some(RetentionChange::Restored),
            ),
            (
                RetentionPhase::Restoring(new),
                Some(RetentionChange::Restored),
            ),
            (
                RetentionPhase::Restoring(other),
                Some(RetentionChange::Gone),
            ),
            (RetentionPhase::Deleting, Some(RetentionChange::Gone)),
        ] {
            let copy = RetainedCopy {
                replica: Some(2),
                reason: RetentionReason::Stale,
                ..test_node::retained_copy(file, 4, phase)
            };
            let mut reports = storage.settle_retained(&pool, &[copy]).unwrap();
            assert_eq!(reports.remove(0).unwrap(), report);
        }
        let read = |id: VolumeId| fs::read(directory.join(id.to_string())).unwrap();
        assert_eq!([read(file), read(new)], [b"live", b"old\0"]);
    }
}
