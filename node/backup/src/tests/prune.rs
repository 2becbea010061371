//! Prunes of full, damaged and duplicated repositories.

use super::*;

#[test]
fn a_prune_does_not_follow_a_link_into_another_repository() {
    let [(own, pruned), (other, kept)] = [repository(), repository()];
    let backup = back_up(&kept, &disk(1), 0..0).0;
    for entry in fs::read_dir(other.path().join("data")).unwrap().flatten() {
        std::os::unix::fs::symlink(
            entry.path(),
            own.path().join("data").join(entry.file_name()),
        )
        .unwrap();
    }
    assert!(try_prune(&pruned).is_err());
    assert!(restore(&kept, backup).unwrap() == disk(1));
}

/// Has no space but what is deleted, and `free_bytes`.
fn full(repository: &Repository, free_bytes: usize) -> Repository {
    let free = AtomicUsize::new(free_bytes);
    let change: Box<Change> = Box::new(move |store, path, content| {
        match content {
            _ if path.starts_with("locks") => {}
            Some(bytes) if spend(&free, bytes.len()) => {}
            Some(_) => return Err(io_error("write", path, ErrorKind::StorageFull)),
            None => {
                let freed = store.get(path, None).map_or(0, |bytes| bytes.len());
                free.fetch_add(freed, Ordering::SeqCst);
            }
        }
        apply(store, path, content)
    });
    intercepted(repository, change)
}

#[test]
fn a_prune_frees_a_target_that_has_no_space_for_its_index() {
    let (_dir, repository) = repository();
    let mut disk = disk(20);
    let old = back_up(&repository, &disk, 0..0).0;
    fill(&mut disk, 2);
    let new = back_up(&repository, &disk, 0..disk.len()).0;
    repository.forget(old).unwrap();
    assert!(prune(&full(&repository, 0)).freed_bytes > 10 << 20);
    assert!(restore(&repository, new).unwrap() == disk);
}

/// Two concurrent backups of the same disk, which both store all of it. Returns one of them.
fn back_up_twice(repository: &Repository, disk: &[u8]) -> Id {
    let size_bytes = disk.len() as u64;
    let writers = [(); 2].map(|()| Writer::begin(repository).unwrap());
    let ids = writers.map(|writer| {
        let plan = writer.plan(size_bytes, None, |_| true, true);
        let written = writer.write_disk(plan, &mut Bytes(disk), &|_| {});
        let file = StoredFile {
            name: "disk0.raw".into(),
            size_bytes,
            chunks: written.unwrap().chunks,
        };
        let committed = writer.commit("web", jiff::Timestamp::now(), Vec::new(), &[file]);
        committed.unwrap().snapshot.id
    });
    ids[0]
}

fn packs(repository: &Repository) -> Vec<(Id, u64)> {
    let mut packs = repository.store.list(Folder::Data).unwrap();
    packs.sort_unstable();
    packs
}

/// Changes a byte in each MiB of a pack.
fn damage(pack: &Path) {
    let mut bytes = fs::read(pack).unwrap();
    bytes
        .iter_mut()
        .skip(100)
        .step_by(MIB)
        .for_each(|byte| *byte ^= 1);
    fs::write(pack, bytes).unwrap();
}

#[test]
fn a_prune_deletes_duplicates_without_free_space() {
    let (_dir, repository) = repository();
    let backup = back_up_twice(&repository, &disk(8));
    assert!(prune(&full(&repository, 0)).freed_bytes > 7 << 20);
    assert!(restore(&repository, backup).unwrap() == disk(8));
}

#[test]
fn of_two_copies_a_prune_keeps_the_intact_one() {
    for damaged in 0..2 {
        let (dir, repository) = repository();
        let backup = back_up_twice(&repository, &disk(8));
        let mut large = packs(&repository)
            .into_iter()
            .filter(|(_, size)| *size > 1 << 20);
        damage(
            &dir.path()
                .join(Folder::Data.path(large.nth(damaged).unwrap().0)),
        );
        assert!(prune(&repository).stored_bytes < 9 << 20);
        assert!(restore(&repository, backup).unwrap() == disk(8));
        let before = packs(&repository);
        prune(&repository);
        assert_eq!(packs(&repository), before);
    }
}

#[test]
fn a_prune_that_finds_the_only_copy_damaged_reports_it_and_leaves_the_packs_as_they_were() {
    let (dir, repository) = repository();
    let mut disk = disk(12);
    let old = back_up(&repository, &disk, 0..0).0;
    let pack = largest_pack(dir.path(), &repository);
    fill(&mut disk[..6 * MIB], 2);
    back_up(&repository, &disk, 0..6 * MIB);
    repository.forget(old).unwrap();
    damage(&pack);
    let before = packs(&repository);
    let pruned = try_prune(&repository);
    assert!(matches!(pruned, Err(Error::NeedsRepair(names)) if pack.ends_with(&names[0])));
    assert_eq!(packs(&repository), before);
}

#[test]
fn a_prune_works_in_batches_on_a_nearly_full_target_or_says_that_it_is_unfinished() {
    prune_in_batches(NO_LOSS);
}

#[test]
fn a_forced_prune_completes_an_unfinished_one_while_a_backup_is_lost() {
    prune_in_batches(FORCED);
}

fn prune_in_batches(options: PruneOptions) {
    let (_dir, repository) = repository();
    let mut disk = vec![0; 24 * MIB];
    // Each backup adds a pack of 6 MiB, of which the last one needs 2.
    for start in (0..4).map(|pack| pack * 6 * MIB) {
        fill(&mut disk[start..start + 6 * MIB], start as u64 + 1);
        repository
            .forget(back_up(&repository, &disk, 0..disk.len()).0)
            .unwrap();
    }
    disk.chunks_mut(6 * MIB)
        .for_each(|pack| pack[2 * MIB..].fill(0));
    let backup = back_up(&repository, &disk, 0..disk.len()).0;
    for (free_mib, is_unfinished, stored_mib) in [(1, true, 24), (5, false, 8)] {
        let full = full(&repository, free_mib * MIB);
        let pruned = full.prune(options, &|_, _| {}).unwrap();
        assert_eq!(
            (pruned.unfinished.is_some(), pruned.stored_bytes >> 20),
            (is_unfinished, stored_mib),
            "{pruned:?}"
        );
        assert!(restore(&repository, backup).unwrap() == disk);
    }
}

#[test]
fn a_prune_keeps_the_packs_of_a_damaged_index_while_the_other_copy_is_damaged_too() {
    let (dir, repository) = repository();
    back_up_twice(&repository, &disk(4));
    let (index, _) = repository.store.list(Folder::Index).unwrap()[0];
    damage(&dir.path().join(Folder::Index.path(index)));
    let snapshots = repository.snapshots().unwrap().0;
    let index = crate::index::Index::load(&repository, true).unwrap();
    let unlisted = snapshots
        .iter()
        .find(|snapshot| index.files(&repository, snapshot.tree).is_err());
    repository.forget(unlisted.unwrap().id).unwrap();
    let listed = index.by_pack();
    let data = listed.iter().max_by_key(|pack| pack.blobs.len()).unwrap();
    damage(&dir.path().join(Folder::Data.path(data.id)));
    let before = packs(&repository);
    assert!(needs_repair(&repository));
    assert_eq!(packs(&repository), before);
}
