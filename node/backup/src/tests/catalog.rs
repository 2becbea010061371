//! A backup that is reported as complete cannot vanish unnoticed (BAK-33).

use std::collections::BTreeSet;

use super::damage::{Faulty, back_up_small};
use super::*;
use crate::deletion::EMPTIED;

type Fault = fn(&dyn Store, &str) -> Result<(), Error>;

/// Has a `fault` right after each write to `folder`. The fault gets the file's name.
fn lossy(repository: &Repository, folder: &'static str, fault: Fault) -> Repository {
    let change: Box<Change> = Box::new(move |store, path, content| {
        apply(store, path, content)?;
        let name = content.and(path.strip_prefix(folder));
        name.map_or(Ok(()), |name| fault(store, name))
    });
    intercepted(repository, change)
}

fn lose_snapshot(store: &dyn Store, name: &str) -> Result<(), Error> {
    store.remove(&format!("snapshots/{name}"))
}

fn damage_snapshot(store: &dyn Store, name: &str) -> Result<(), Error> {
    store.put(&format!("snapshots/{name}"), b"damaged")
}

fn lose_both(store: &dyn Store, name: &str) -> Result<(), Error> {
    let path = format!("catalog/{name}");
    lose_snapshot(store, name).and(store.remove(&path))?;
    Err(io_error("write", &path, ErrorKind::NotFound))
}

fn lose_locks(store: &dyn Store, _: &str) -> Result<(), Error> {
    let mut locks = store.list(Folder::Locks)?.into_iter();
    locks.try_for_each(|(id, _)| store.remove(&Folder::Locks.path(id)))
}

fn failed_backup(repository: &Repository, folder: &'static str, fault: Fault) -> Error {
    let result = try_back_up(&lossy(repository, folder, fault), &disk(1), 0..0, true);
    result.map(|(id, _)| id).unwrap_err()
}

#[test]
fn a_backup_fails_if_its_snapshot_file_is_lost_before_the_catalog_has_it() {
    let (_dir, repository) = repository();
    for (folder, fault) in [
        ("snapshots/", lose_snapshot as Fault),
        ("snapshots/", damage_snapshot),
        ("catalog/", lose_snapshot),
        ("catalog/", lose_both),
    ] {
        let error = failed_backup(&repository, folder, fault);
        assert!(matches!(error, Error::NotReadBack(_)), "{error:?}");
        assert!(repository.ids(Folder::Snapshots).unwrap().is_empty());
    }
}

#[test]
fn a_failed_backup_does_not_explain_the_loss_of_all_others() {
    let (_dir, repository) = repository();
    let lost = back_up_small(&repository, 1);
    for folder in [Folder::Snapshots, Folder::Catalog] {
        repository.store.remove(&folder.path(lost)).unwrap();
    }
    for fault in [damage_snapshot, lose_locks] {
        failed_backup(&repository, "snapshots/", fault);
        assert!(needs_repair(&repository));
    }
}

#[test]
fn a_snapshot_that_is_lost_while_a_verification_copies_it_is_reported() {
    let (_dir, repository) = repository();
    back_up_small(&repository, 1);
    let lost = back_up_small(&repository, 2);
    let copy = Folder::Catalog.path(lost);
    repository.store.remove(&copy).unwrap();
    let repository = lossy(&repository, "catalog/", lose_snapshot);
    verify(&repository);
    assert_eq!(ids(&verify(&repository).absent), [lost]);
}

#[test]
fn jobs_warn_while_a_target_allows_no_catalog() {
    let (_dir, store, repository) = Faulty::repository();
    let back_up = || {
        let writer = Writer::begin(&repository).unwrap();
        let files = [writer.write_file("vm.json", b"{}").unwrap()];
        let tags = vec!["godwit-vm=1".into()];
        let time = jiff::Timestamp::now();
        writer.commit("web", time, tags, &files).unwrap()
    };
    store.denied.lock().unwrap().push("write catalog/");
    let committed = back_up();
    assert!(committed.warning.unwrap().contains("permission denied"));
    assert!(verify(&repository).catalog_warning.is_some());
    let pruned = prune(&repository);
    assert!(pruned.catalog_warning.is_some());
    store.denied.lock().unwrap().push("write ");
    assert!(
        verify(&repository).catalog_warning.is_some(),
        "without a lock"
    );

    store.denied.lock().unwrap().clear();
    assert_eq!(verify(&repository).catalog_warning, None);
    let copies = repository.ids(Folder::Catalog).unwrap();
    assert!(copies.contains(&committed.snapshot.id));
    assert_eq!(back_up().warning, None);
    store.denied.lock().unwrap().push("write ");
    assert_eq!(
        verify(&repository).catalog_warning,
        None,
        "no copy is missing"
    );
}

#[test]
fn the_copy_of_a_failed_backup_is_deleted_first_and_never_keeps_its_snapshot() {
    for (denied, emptied) in [
        ("remove snapshots/", Folder::Catalog),
        ("remove catalog/", Folder::Snapshots),
    ] {
        let (_dir, store, repository) = Faulty::repository();
        let id = back_up_small(&repository, 1);
        store.denied.lock().unwrap().push(denied);
        repository.withdraw(id).unwrap_err();
        assert!(repository.ids(emptied).unwrap().is_empty(), "{denied}");
    }
}

#[test]
fn a_backup_fails_but_is_kept_if_an_existing_catalog_rejects_its_copy() {
    let (_dir, store, repository) = Faulty::repository();
    back_up_small(&repository, 1);
    store.denied.lock().unwrap().push("write catalog/");
    let error = try_back_up(&repository, &disk(1), 0..0, true)
        .err()
        .unwrap();
    assert!(error.to_string().contains("catalog"), "{error}");
    assert_eq!(repository.ids(Folder::Snapshots).unwrap().len(), 2);
}

/// Deletes a backup without a record, and then the last one.
fn empty_after_an_older_version(repository: &Repository, seed: u64) {
    let [old, last] = [seed, seed + 100].map(|seed| back_up_small(repository, seed));
    lose_both(&*repository.store, &old.to_string()).unwrap_err();
    repository.forget(last).unwrap();
}

#[test]
fn the_deletion_of_the_last_backup_does_not_explain_the_loss_of_a_later_one() {
    let (_dir, mut repository) = repository();
    empty_after_an_older_version(&repository, 10);
    // An older version leaves the catalog as it is.
    let record = repository.read(EMPTIED, None).unwrap();
    let lost = back_up_small(&repository.clone().with_catalog(false), 2);
    repository.store.put(EMPTIED, &record).unwrap();
    let tree = repository.snapshot(lost).unwrap().tree;
    lose_snapshot(&*repository.store, &lost.to_string()).unwrap();

    let pruned = try_prune(&repository);
    assert!(matches!(pruned, Err(Error::NeedsRepair(_))), "{pruned:?}");
    repository.repair(Id::default(), &|_, _| {}).unwrap();
    let (recovered, _) = repository.snapshots().unwrap();
    assert!(recovered.iter().any(|snapshot| snapshot.tree == tree));
}

#[test]
fn a_prune_with_a_read_only_catalog_reports_an_absent_backup() {
    let (_dir, store, repository) = Faulty::repository();
    let [_, lost] = [1, 2].map(|seed| back_up_small(&repository, seed));
    lose_snapshot(&*store, &lost.to_string()).unwrap();
    store.put(EMPTIED, &[]).unwrap();
    *store.denied.lock().unwrap() = vec!["write catalog/", "remove catalog/"];
    assert_eq!(ids(&prune(&repository).absent), [lost]);
}

#[test]
fn a_backup_that_vanishes_with_its_data_is_reported_until_its_copy_is_removed() {
    let (_dir, repository) = repository();
    back_up_small(&repository, 1);
    let folders = [Folder::Snapshots, Folder::Index, Folder::Data];
    let before = folders.map(|folder| (folder, repository.ids(folder).unwrap()));
    let lost = repository.snapshot(back_up_small(&repository, 2)).unwrap();
    for (folder, old) in before {
        for id in repository.ids(folder).unwrap().difference(&old) {
            repository.store.remove(&folder.path(*id)).unwrap();
        }
    }
    let lost = [lost];
    assert_eq!(prune(&repository).erased, lost);
    assert_eq!(verify(&repository).erased, lost);
    repository.remove_copies(&[lost[0].id]).unwrap();
    assert!(verify(&repository).erased.is_empty());
}

#[test]
fn a_prune_spares_a_lost_backup_whose_files_return_in_any_order() {
    const FOLDERS: [Folder; 4] = [
        Folder::Snapshots,
        Folder::Catalog,
        Folder::Index,
        Folder::Data,
    ];
    let files = |repository: &Repository| {
        let paths = |folder: Folder| {
            let ids = repository.ids(folder).unwrap();
            ids.into_iter().map(move |id| folder.path(id))
        };
        BTreeSet::from_iter(FOLDERS.into_iter().flat_map(paths))
    };
    let mut disk = vec![0; 2 * MIB];
    fill(&mut disk[..4096], 2);
    fill(&mut disk[MIB..][..4096], 3);
    // The bits select the files that are back before the prune.
    for (early, is_forced) in (0..1 << 5).flat_map(|early| [(early, false), (early, true)]) {
        let (_dir, repository) = repository();
        back_up_small(&repository, 1);
        let (sharing, _) = back_up(&repository, &disk[..MIB], 0..MIB);
        let (store, old) = (&repository.store, files(&repository));
        let (id, _) = back_up(&repository, &disk, 0..disk.len());
        let expected = expected(&repository, id);
        let new = &files(&repository) - &old;
        assert_eq!(new.len(), 5);
        let mut late = Vec::new();
        for (_, path) in new.iter().enumerate().filter(|(n, _)| early >> n & 1 == 0) {
            late.push((path, store.get(path, None).unwrap()));
            store.remove(path).unwrap();
        }
        if !is_forced {
            repository.forget(sharing).unwrap();
        }
        let has_lost = !repository.missing(expected).unwrap().lost.is_empty();
        let options = PruneOptions {
            has_lost,
            is_forced,
        };
        let _ = repository.prune(options, &|_, _| {});
        for (path, content) in late {
            store.put(path, &content).unwrap();
        }
        let is_whole = restore(&repository, id).map(|restored| restored == disk);
        assert!(
            matches!(is_whole, Ok(true)),
            "{early:05b}, forced: {is_forced}: {is_whole:?}"
        );
    }
}

#[test]
fn a_prune_keeps_incomplete_copies_while_a_backup_is_lost() {
    let (_dir, repository) = repository();
    back_up_small(&repository, 1);
    let paths = [Folder::Catalog, Folder::Index, Folder::Data]
        .map(|folder| folder.path(Id::of(b"partial")));
    for path in &paths {
        repository.store.put(path, &[1; 100]).unwrap();
    }
    let options = PruneOptions {
        has_lost: true,
        is_forced: false,
    };
    assert_eq!(
        repository.prune(options, &|_, _| {}).unwrap().scope,
        PruneScope::Nothing
    );
    for path in &paths {
        repository.store.get(path, None).unwrap();
    }
}

#[test]
fn a_prune_that_fails_removes_its_own_packs_but_none_that_arrived_meanwhile() {
    let (_dir, repository) = repository();
    let mut disk = disk(2);
    let (old, _) = back_up(&repository, &disk, 0..0);
    disk[..MIB].fill(0);
    back_up(&repository, &disk, 0..MIB);
    repository.forget(old).unwrap();
    let mut packs = repository.ids(Folder::Data).unwrap();
    packs.insert(Id::of(b"returned"));
    let repository = lossy(&repository, "data/", |store, name| {
        store.put(&Folder::Data.path(Id::of(b"returned")), b"returned")?;
        Err(Error::Missing(name.into()))
    });
    repository.prune(FORCED, &|_, _| {}).unwrap_err();
    assert_eq!(repository.ids(Folder::Data).unwrap(), packs);
}

#[test]
fn a_lost_backup_limits_a_forced_prune_to_the_data_of_deleted_backups() {
    let (_dir, repository) = repository();
    let [_, deleted] = [1, 2].map(|seed| back_up_small(&repository, seed));
    repository.forget(deleted).unwrap();
    // A file that is still being copied.
    let partial = Folder::Data.path(Id::of(b"partial"));
    repository.store.put(&partial, &[1; 100]).unwrap();
    let freed = |options| repository.prune(options, &|_, _| {}).unwrap().freed_bytes;
    assert!(freed(FORCED) > 100);
    repository.store.get(&partial, None).unwrap();
    assert!(freed(NO_LOSS) > 100);
    repository.store.get(&partial, None).unwrap_err();
}

fn expected(repository: &Repository, id: Id) -> Vec<crate::Expected> {
    vec![crate::Expected {
        id,
        time: repository.snapshot(id).unwrap().time,
        vm_id: "1".into(),
        vm: "web".into(),
        is_missing: true,
    }]
}

#[test]
fn an_expected_backup_is_lost_unless_it_or_its_copy_remains() {
    let (_dir, repository) = repository();
    let [first, old, new] = [1, 2, 3].map(|seed| back_up_small(&repository, seed));
    let [older, last] = [old, new].map(|id| expected(&repository, id));
    repository.forget(old).unwrap();
    assert_eq!(repository.missing(older.clone()).unwrap().lost, older);
    assert_eq!(
        repository.missing(last.clone()).unwrap(),
        Missing::default()
    );
    // The loss of all snapshot files is a special case.
    for id in [new, first] {
        lose_snapshot(&*repository.store, &id.to_string()).unwrap();
        let missing = repository.missing(last.clone()).unwrap();
        assert_eq!((missing.lost, ids(&missing.absent)), (vec![], vec![new]));
    }
    repository.remove_copies(&[new]).unwrap();
    assert_eq!(repository.missing(last.clone()).unwrap().lost, last);
}

#[test]
fn the_data_of_backups_without_snapshot_and_copy_outlasts_a_backup_and_a_prune() {
    for remaining in [0, 1] {
        let (_dir, mut repository) = repository();
        let ids = [1, 2].map(|seed| back_up_small(&repository, seed));
        let last = expected(&repository, ids[1]);
        for id in &ids[remaining..] {
            lose_both(&*repository.store, &id.to_string()).unwrap_err();
        }
        assert_eq!(repository.missing(last.clone()).unwrap().lost, last);
        back_up_small(&repository, 3);
        prune(&repository);
        let repaired = repository.repair(Id::default(), &|_, _| {}).unwrap();
        assert_eq!((repaired.selected, repaired.affected.len()), (3, 0));
        assert_eq!(repository.missing(last).unwrap(), Missing::default());
    }
}

#[test]
fn the_deletion_of_the_last_backup_is_recorded_before_it_happens() {
    let (_dir, store, repository) = Faulty::repository();
    let id = back_up_small(&repository, 1);
    store.denied.lock().unwrap().push("remove ");
    repository.forget(id).unwrap_err();
    // As if the power had failed right after the removal.
    store.denied.lock().unwrap().clear();
    lose_both(&*store, &id.to_string()).unwrap_err();
    assert_eq!(prune(&repository).stored_bytes, 0);
}

#[test]
fn the_record_of_a_thousand_deleted_backups_fits_in_one_block() {
    let (_dir, repository) = repository();
    let [one, two] = [1, 2].map(|seed| {
        empty_after_an_older_version(&repository, seed);
        repository.read(EMPTIED, None).unwrap().len()
    });
    assert!(one + 999 * (two - one) <= 4096, "{one}, then {two} bytes");
    for _ in 0..2 {
        assert_eq!(prune(&repository).absent.len(), 2);
    }
    let repository = repository.with_catalog(false);
    assert_eq!(prune(&repository).stored_bytes, 0);
}
