//! A prune frees a backup's data at once only if its deletion is recorded (BAK-40).

use super::damage::{Faulty, back_up_small, pack_of, small_disk};
use super::*;
use crate::pack::{Encoder, Kind, Packer};

fn lose(repository: &Repository, id: Id) -> Id {
    let tree = repository.snapshot(id).unwrap().tree;
    for folder in [Folder::Snapshots, Folder::Catalog] {
        repository.store.remove(&folder.path(id)).unwrap();
    }
    tree
}

/// Checks that a repair leaves exactly the backups with these `seeds`.
fn assert_recovers(repository: &Repository, seeds: &[u64]) {
    try_repair(repository).unwrap();
    assert!(prune(repository).absent.is_empty());
    let snapshots = repository.snapshots().unwrap().0;
    assert_eq!(snapshots.len(), seeds.len());
    for (snapshot, seed) in snapshots.iter().zip(seeds) {
        assert_eq!(snapshot.hostname, "web");
        assert!(restore(repository, snapshot.id).unwrap() == small_disk(*seed));
    }
}

#[test]
fn a_backup_without_snapshot_and_copy_is_reported_and_recovered_but_a_deleted_one_is_freed() {
    for denied in [vec![], vec!["write catalog/"]] {
        let (dir, store, repository) = Faulty::repository();
        *store.denied.lock().unwrap() = denied;
        let [lost, deleted, _] = [1, 2, 3].map(|seed| back_up_small(&repository, seed));
        lose(&repository, lost);
        repository.forget(deleted).unwrap();
        if has_restic() {
            restic(dir.path(), &["check"]);
        }
        assert_eq!(verify(&repository).absent.len(), 1);
        let pruned = prune(&repository);
        assert!(pruned.absent.len() == 1 && pruned.freed_bytes > 4096);
        assert_recovers(&repository, &[1, 3]);
        for folder in [Folder::Catalog, Folder::Locks] {
            let files = store.list(folder).unwrap();
            assert!(files.iter().all(|(_, size)| *size > 0));
        }
    }
}

#[test]
fn a_backup_that_has_also_lost_its_index_file_outlasts_a_prune() {
    let (_dir, repository) = repository();
    back_up_small(&repository, 1);
    let before = repository.ids(Folder::Index).unwrap();
    lose(&repository, back_up_small(&repository, 2));
    for id in repository.ids(Folder::Index).unwrap().difference(&before) {
        repository.store.remove(&Folder::Index.path(*id)).unwrap();
    }
    assert_eq!(prune(&repository).absent.len(), 1);
    assert_recovers(&repository, &[1, 2]);
}

#[test]
fn a_lost_backup_outlasts_prunes_that_cannot_read_its_tree() {
    let (_dir, store, repository) = Faulty::repository();
    back_up_small(&repository, 1);
    let tree = lose(&repository, back_up_small(&repository, 2));
    let request = format!("read {}", pack_of(&repository, Kind::Tree, tree));
    store.denied.lock().unwrap().push(request.leak());
    for _ in 0..2 {
        try_prune(&repository).unwrap_err();
        try_repair(&repository).unwrap_err();
    }
    store.denied.lock().unwrap().clear();
    assert_recovers(&repository, &[1, 2]);
}

#[test]
fn a_backup_that_has_also_lost_its_tree_stops_prunes_until_a_repair() {
    let (_dir, repository) = repository();
    back_up_small(&repository, 1);
    let tree = lose(&repository, back_up_small(&repository, 2));
    let pack = pack_of(&repository, Kind::Tree, tree);
    repository.store.remove(&pack).unwrap();
    let pruned = try_prune(&repository);
    assert!(matches!(pruned, Err(Error::NeedsRepair(files)) if files == [pack.as_str()]));
    let verified = verify(&repository);
    assert_eq!(verified.bad_files, [pack.as_str()]);
    let repaired = try_repair(&repository);
    assert_eq!(repaired.unwrap().abandoned, [pack]);
    assert_recovers(&repository, &[1]);
}

#[test]
fn the_data_of_a_lost_backup_is_freed_after_its_period() {
    let (_dir, repository) = repository();
    back_up_small(&repository, 1);
    let lost = back_up_small(&repository, 2);
    lose(&repository, lost);
    for (days, absent) in [(13, 1), (15, 0)] {
        miss_for_days(&repository, lost, days);
        assert_eq!(prune(&repository).freed_bytes == 0, absent == 1);
        assert_eq!(verify(&repository).absent.len(), absent);
    }
}

#[test]
fn a_crash_at_any_step_of_a_deletion_a_prune_or_a_repair_neither_loses_nor_revives_a_backup() {
    let mut completed = Vec::new();
    for left in 0..14 {
        let (_dir, repository) = repository();
        let [first, deleted, third, _] = [1, 2, 3, 4].map(|seed| back_up_small(&repository, seed));
        lose(&repository, first);
        lose(&repository, third);
        let crashing = || failing_after(&repository, left, ErrorKind::BrokenPipe);
        let is_deleted = crashing().forget(deleted).is_ok();
        if repository.snapshot(deleted).is_ok() {
            repository.forget(deleted).unwrap();
        }
        let is_pruned = try_prune(&crashing()).is_ok();
        assert_eq!(verify(&repository).absent.len(), 2, "after {left} steps");
        let is_repaired = try_repair(&crashing()).is_ok();
        completed.push([is_deleted, is_pruned, is_repaired]);
        prune(&repository);
        assert_recovers(&repository, &[1, 3, 4]);
    }
    assert_eq!((completed[0], completed[13]), ([false; 3], [true; 3]));
}

#[test]
fn a_failed_deletion_does_not_explain_a_later_loss() {
    for (denied, verifies) in [("remove snapshots/", false), ("remove ", true)] {
        let (_dir, store, repository) = Faulty::repository();
        let [kept, _] = [1, 2].map(|seed| back_up_small(&repository, seed));
        store.denied.lock().unwrap().push(denied);
        repository.forget(kept).unwrap_err();
        store.denied.lock().unwrap().clear();
        if verifies {
            verify(&repository);
        }
        lose(&repository, kept);
        assert_recovers(&repository, &[1, 2]);
    }
}

#[test]
fn a_failed_backup_is_not_missed() {
    for denied in ["write index/", "write snapshots/"] {
        let (_dir, store, repository) = Faulty::repository();
        store.denied.lock().unwrap().push(denied);
        try_back_up(&repository, &small_disk(1), 0..1, true).unwrap_err();
        store.denied.lock().unwrap().clear();
        assert_eq!(prune(&repository).stored_bytes, 0);
    }
}

#[test]
fn a_lost_cluster_backup_is_recovered_but_a_restored_vm_in_a_snapshot_of_restic_is_no_backup() {
    let (dir, mut repository) = repository();
    let backup = back_up_small(&repository, 1).to_string();
    if has_restic() {
        let files = tempfile::tempdir().unwrap();
        let path = files.path().to_str().unwrap();
        restic(dir.path(), &["restore", &backup, "--target", path]);
        restic(dir.path(), &["backup", path]);
    }
    let writer = Writer::begin(&repository).unwrap();
    let files = [writer.write_file("cluster.json", b"{}").unwrap()];
    let tags = vec!["godwit-cluster=c".into()];
    let committed = writer.commit("c.cluster", jiff::Timestamp::now(), tags, &files);
    let tree = lose(&repository, committed.unwrap().snapshot.id);
    assert_eq!(verify(&repository).absent.len(), 1);
    assert_eq!(repository.missing_snapshots().unwrap()[0].tree, tree);
    repository.repair(Id::default(), &|_, _| {}).unwrap();
    let last = repository.snapshots().unwrap().0.pop().unwrap();
    assert!(last.tree == tree && last.tag("godwit-cluster") == Some("c"));
}

#[test]
fn a_lost_backup_returns_with_its_id_and_tags_although_a_pack_was_missing_for_a_while() {
    for kind in [Kind::Data, Kind::Tree] {
        let (_dir, mut repository) = repository();
        back_up_small(&repository, 1);
        let lost = repository.snapshot(back_up_small(&repository, 2)).unwrap();
        let blobs = [Id::of(&small_disk(2)), lose(&repository, lost.id)];
        let pack = pack_of(&repository, kind, blobs[kind as usize]);
        let content = repository.read(&pack, None).unwrap();
        repository.store.remove(&pack).unwrap();
        for _ in 0..2 {
            let pruned = try_prune(&repository);
            assert_eq!(
                pruned.ok().map(|one| one.absent.len()),
                (kind == Kind::Data).then_some(1)
            );
        }
        repository.repair(Id::default(), &|_, _| {}).unwrap();
        repository.store.put(&pack, &content).unwrap();
        assert_recovers(&repository, &[1, 2]);
        assert_eq!(repository.snapshot(lost.id).unwrap(), lost);
    }
}

#[test]
fn a_backup_whose_snapshot_and_copy_are_damaged_can_be_repaired_or_deleted() {
    for seeds in [&[1][..], &[1, 2]] {
        let (_dir, repository) = repository();
        let [_, id] = [1, 2].map(|seed| back_up_small(&repository, seed));
        for folder in [Folder::Snapshots, Folder::Catalog] {
            repository.store.put(&folder.path(id), b"damaged").unwrap();
        }
        if seeds == [1] {
            repository.forget(id).unwrap();
        }
        assert_recovers(&repository, seeds);
    }
}

#[test]
fn a_tree_of_format_version_3_is_recovered() {
    let (_dir, repository) = repository();
    let (definition, disk) = (br#"{"guest":{"name":"web"}}"#, small_disk(1));
    let packer = Packer::new(&repository);
    let add = |kind, blob: &[u8]| {
        packer
            .add(kind, Id::of(blob), blob, &mut Encoder::default())
            .unwrap();
        Id::of(blob)
    };
    let nodes = [("disk0.raw", &disk[..]), ("vm.json", definition)].map(|(name, content)| {
        let (time, size, id) = ("2026-11-01T10:00:00.25Z", content.len(), add(Kind::Data, content));
        let times = format!(r#""mtime":"{time}","atime":"{time}","ctime":"{time}""#);
        format!(r#"{{"name":"{name}","type":"file","mode":384,{times},"uid":0,"gid":0,"size":{size},"content":["{id}"]}}"#)
    });
    add(
        Kind::Tree,
        format!("{{\"nodes\":[{}]}}\n", nodes.join(",")).as_bytes(),
    );
    packer.flush().unwrap();
    // Only this pack has the VM's name.
    let pack = pack_of(&repository, Kind::Data, Id::of(definition));
    let content = repository.read(&pack, None).unwrap();
    repository.store.remove(&pack).unwrap();
    let repaired = try_repair(&repository);
    assert_eq!(repaired.unwrap().absent.len(), 1);
    repository.store.put(&pack, &content).unwrap();
    assert_recovers(&repository, &[1]);
}
