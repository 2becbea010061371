//! Targets that deny writes or deletions, and restores during a prune.

use super::damage::{Faulty, back_up_small, small_disk};
use super::*;

#[test]
fn a_target_that_denies_deletions_rejects_only_prunes() {
    for denied in [
        vec!["remove"],
        vec!["remove locks"],
        vec!["remove data", "remove index", "remove snapshots"],
    ] {
        let (_dir, store, repository) = Faulty::repository();
        *store.denied.lock().unwrap() = denied;
        let expired = serde_json::json!({"time": jiff::Timestamp::UNIX_EPOCH, "exclusive": true});
        repository.save(Folder::Locks, &expired).unwrap();
        assert!(matches!(
            try_prune(&repository),
            Err(Error::CannotDelete(_))
        ));
        let backup = back_up_small(&repository, 1);
        assert!(restore(&repository, backup).unwrap() == small_disk(1));
    }
}

#[test]
fn a_repair_removes_a_lock_from_the_future() {
    let (_dir, mut repository) = repository();
    let lock = serde_json::json!({"time": "2999-01-01T00:00:00Z", "exclusive": true});
    repository.save(Folder::Locks, &lock).unwrap();
    repository.repair(repository.id(), &|_, _| {}).unwrap();
    back_up_small(&repository, 1);
}

#[test]
fn a_restore_follows_the_chunks_that_a_prune_moves() {
    let (_dir, repository) = repository();
    // The first pack also has the definition, which both backups share.
    let [old, backup] = [1, 2].map(|seed| back_up_small(&repository, seed));
    repository.forget(old).unwrap();
    let lock = repository.lock(true).unwrap();
    let reader = Reader::open(&repository, backup).unwrap();
    drop(lock);
    assert!(prune(&repository).freed_bytes > 4096);
    reader.read_file("vm.json").unwrap();
    assert!(reader.bad_files().is_empty());
}

#[test]
fn a_small_file_is_found_without_the_whole_index_but_not_without_any() {
    let (_dir, repository) = repository();
    // The second backup has its tree in one index file, and its definition in another.
    let [_, backup] = [1, 2].map(|seed| back_up_small(&repository, seed));
    let read = || {
        Reader::open(&repository, backup)
            .unwrap()
            .read_file("vm.json")
            .unwrap()
    };
    assert_eq!(Reader::peek(&repository, backup, "vm.json"), Some(read()));
    for (id, _) in repository.store.list(Folder::Index).unwrap() {
        repository.store.remove(&Folder::Index.path(id)).unwrap();
    }
    assert_eq!(Reader::peek(&repository, backup, "vm.json"), None);
    assert!(!read().is_empty());
}
