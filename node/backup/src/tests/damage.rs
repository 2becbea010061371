//! Every kind of file with every kind of damage.

use std::os::unix::fs::MetadataExt;

use super::*;
use crate::index::Index;
use crate::pack::Kind;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Part {
    Config,
    Key,
    Index,
    Snapshot,
    CatalogCopy,
    Lock,
    DataPack,
    TreePack,
    PackHeader,
    UnusedPack,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Missing,
    Truncated,
    Altered,
    Unreadable,
}

const FAULTS: [Fault; 4] = [
    Fault::Missing,
    Fault::Truncated,
    Fault::Altered,
    Fault::Unreadable,
];

/// A directory with bad sectors, and with a policy.
pub(super) struct Faulty {
    inner: Arc<dyn Store>,
    dir: PathBuf,
    /// A file, which stays open so that its inode is not reused, and an offset.
    bad_sectors: Mutex<Vec<(fs::File, u64)>>,
    /// The beginnings of requests, such as `remove locks/`.
    pub(super) denied: Mutex<Vec<&'static str>>,
}

impl Faulty {
    pub(super) fn repository() -> (TempDir, Arc<Self>, Repository) {
        let (dir, mut repository) = repository();
        let store = Arc::new(Self {
            inner: repository.store,
            dir: dir.path().into(),
            bad_sectors: Mutex::default(),
            denied: Mutex::default(),
        });
        repository.store = store.clone();
        (dir, store, repository)
    }

    fn check(&self, operation: &'static str, path: &str) -> Result<(), Error> {
        let request = format!("{operation} {path}");
        let denied = self.denied.lock().unwrap();
        match denied.iter().any(|start| request.starts_with(start)) {
            true => Err(io_error(operation, path, ErrorKind::PermissionDenied)),
            false => Ok(()),
        }
    }

    /// Damages the byte that `place` selects from the file's length.
    fn inject(&self, path: &str, fault: Fault, place: impl Fn(usize) -> usize) {
        let path = self.dir.join(path);
        let mut bytes = fs::read(&path).unwrap();
        let at = place(bytes.len());
        bytes[at] ^= 1;
        match fault {
            Fault::Missing => fs::remove_file(path).unwrap(),
            Fault::Truncated => fs::write(path, &bytes[..at]).unwrap(),
            Fault::Altered => fs::write(path, bytes).unwrap(),
            Fault::Unreadable => self
                .bad_sectors
                .lock()
                .unwrap()
                .push((fs::File::open(path).unwrap(), at as u64)),
        }
    }
}

impl Store for Faulty {
    fn create(&self) -> Result<(), Error> {
        self.inner.create()
    }
    fn put(&self, path: &str, bytes: &[u8]) -> Result<(), Error> {
        self.check("write", path)
            .and_then(|()| self.inner.put(path, bytes))
    }
    fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Vec<u8>, Error> {
        self.check("read", path)?;
        let inode = fs::metadata(self.dir.join(path)).map_or(0, |found| found.ino());
        let is_hit = |(file, at): &(fs::File, u64)| {
            file.metadata().unwrap().ino() == inode
                && range.as_ref().is_none_or(|range| range.contains(at))
        };
        if self.bad_sectors.lock().unwrap().iter().any(is_hit) {
            return Err(io_error("read", path, rustix::io::Errno::IO));
        }
        self.inner.get(path, range)
    }
    fn list(&self, folder: Folder) -> Result<Vec<(Id, u64)>, Error> {
        self.inner.list(folder)
    }
    fn remove(&self, path: &str) -> Result<(), Error> {
        self.check("remove", path)
            .and_then(|()| self.inner.remove(path))
    }
}

pub(super) fn small_disk(seed: u64) -> Vec<u8> {
    let mut disk = vec![0; 4096];
    fill(&mut disk, seed);
    disk
}

pub(super) fn back_up_small(repository: &Repository, seed: u64) -> Id {
    back_up(repository, &small_disk(seed), 0..1).0
}

pub(super) fn pack_of(repository: &Repository, kind: Kind, blob: Id) -> String {
    let index = Index::load(repository, true).unwrap();
    Folder::Data.path(index.packs[index.find(kind, blob)[0].1 as usize])
}

fn is_clean(found: &Verified) -> bool {
    found.affected.is_empty()
        && found.bad_files.is_empty()
        && found.bad_packs.is_empty()
        && found.absent.is_empty()
}

/// Damages a file of the second of three backups, of which the third is deleted. `seed` selects the byte.
fn check_damage(part: Part, fault: Fault, seed: usize, asks_restic: bool) {
    println!("{part:?} {fault:?} {seed}");
    let (dir, store, old) = Faulty::repository();
    let other = back_up_small(&old, 1);
    let first_index = store.list(Folder::Index).unwrap()[0].0;
    let backup = back_up_small(&old, 2);
    let newest = |folder: Folder| {
        let files = store.list(folder).unwrap();
        folder.path(files.iter().find(|(id, _)| *id != first_index).unwrap().0)
    };
    let index = newest(Folder::Index);
    old.forget(back_up_small(&old, 3)).unwrap();
    let path = match part {
        Part::Config => "config".into(),
        Part::Key => newest(Folder::Keys),
        Part::Index => index,
        Part::Snapshot => Folder::Snapshots.path(backup),
        Part::CatalogCopy => Folder::Catalog.path(backup),
        Part::Lock => {
            let lock = serde_json::json!({"time": jiff::Timestamp::now(), "exclusive": true});
            Folder::Locks.path(old.save(Folder::Locks, &lock).unwrap())
        }
        Part::DataPack | Part::PackHeader => pack_of(&old, Kind::Data, Id::of(&small_disk(2))),
        Part::TreePack => pack_of(&old, Kind::Tree, old.snapshot(backup).unwrap().tree),
        Part::UnusedPack => pack_of(&old, Kind::Data, Id::of(&small_disk(3))),
    };
    store.inject(&path, fault, |length| match part {
        Part::PackHeader => length - 1 - seed % 73,
        Part::DataPack | Part::TreePack | Part::UnusedPack => seed % (length - 77),
        _ => 1 + seed % (length - 1),
    });
    let is_missing = fault == Fault::Missing;
    let is_lost =
        matches!(part, Part::DataPack | Part::TreePack) || part == Part::PackHeader && is_missing;
    let unlock = || Repository::unlock_store(&old.store, "", PASSWORD);

    // A new cluster with read access restores all that does not depend on the file.
    *store.denied.lock().unwrap() = vec!["write", "remove"];
    match unlock() {
        Ok(new) => {
            assert!(restore(&new, other).unwrap() == small_disk(1));
            let works = !(is_lost || part == Part::Snapshot && is_missing);
            assert!(restore(&new, backup).ok() == works.then(|| small_disk(2)));
        }
        Err(error) => assert!(
            part == Part::Key && matches!(error, Error::KeyLost(_)),
            "{error}"
        ),
    }

    // The damage is found with and without write access, and a prune does not add to it.
    let mut own = Repository::open_store(store.clone(), "", old.key.clone()).unwrap();
    let lost = Vec::from_iter(is_lost.then(|| old.snapshot(backup).unwrap().label()));
    for _ in 0..2 {
        let found = verify(&own);
        assert_eq!(found.affected, lost);
        assert_eq!(
            is_clean(&found),
            part == Part::CatalogCopy || part == Part::Lock && is_missing,
            "{found:?}"
        );
        store.denied.lock().unwrap().clear();
    }
    if part != Part::UnusedPack {
        let _ = try_prune(&own);
    }

    own.repair_keys("", PASSWORD).unwrap();
    let repaired = own.repair(old.id(), &|_, _| {}).unwrap();
    assert_eq!((repaired.affected, repaired.bad_files), (lost, Vec::new()));

    // New backups do not rely on the damage, and bring back all but a list of chunks.
    let mut backups = vec![
        (other, 1),
        (back_up_small(&own, 2), 2),
        (back_up_small(&own, 3), 3),
    ];
    match part {
        Part::TreePack => own.forget(backup).unwrap(),
        _ => backups.push((backup, 2)),
    }
    let new = unlock().unwrap();
    prune(&new);
    assert!(new.id() == old.id() && is_clean(&verify(&new)));
    for (id, seed) in backups {
        assert!(restore(&new, id).unwrap() == small_disk(seed));
        new.snapshot_in(Folder::Catalog, id).unwrap();
    }
    if asks_restic {
        restic(dir.path(), &["check", "--read-data", "--no-lock"]);
    }
}

fn check_table(seed: usize, asks_restic: impl Fn(Fault) -> bool) {
    use Part::*;
    const PARTS: [Part; 10] = [
        Config,
        Key,
        Index,
        Snapshot,
        CatalogCopy,
        Lock,
        DataPack,
        TreePack,
        PackHeader,
        UnusedPack,
    ];
    // In one thread, this would outlast all other tests of the crate.
    std::thread::scope(|scope| {
        for fault in FAULTS {
            let asks_restic = asks_restic(fault);
            let check = move || {
                for part in PARTS {
                    check_damage(part, fault, seed, asks_restic);
                }
            };
            let thread = std::thread::Builder::new().name(format!("{fault:?}"));
            thread.spawn_scoped(scope, check).unwrap();
        }
    });
}

#[test]
fn damage_to_any_file_is_found_contained_and_repaired() {
    let has_restic = has_restic();
    check_table(300, |fault| has_restic && fault == Fault::Altered);
}

#[test]
#[ignore = "takes minutes"]
fn damage_to_any_file_is_found_contained_and_repaired_long_form() {
    let has_restic = has_restic();
    for seed in 0..20 {
        check_table(seed * 72, |_| has_restic && seed < 2);
    }
}

#[test]
fn a_prune_deletes_nothing_while_folders_are_missing_and_a_repair_rebuilds_them() {
    for missing in 1..8 {
        let (dir, mut repository) = repository();
        let seeds = [1, 2];
        for seed in seeds {
            back_up_small(&repository, seed);
        }
        for (bit, folder) in ["catalog", "snapshots", "index"].iter().enumerate() {
            if missing >> bit & 1 == 1 {
                fs::remove_dir_all(dir.path().join(folder)).unwrap();
            }
        }
        assert_eq!(is_clean(&verify(&repository)), missing == 1);
        assert_eq!(needs_repair(&repository), missing != 1);
        assert!(is_clean(
            &repository.repair(repository.id(), &|_, _| {}).unwrap()
        ));
        let snapshots = repository.snapshots().unwrap().0;
        assert_eq!(snapshots.len(), 2);
        for (snapshot, seed) in snapshots.iter().zip(seeds) {
            assert!(restore(&repository, snapshot.id).unwrap() == small_disk(seed));
            repository.forget(snapshot.id).unwrap();
        }
        assert_eq!(prune(&repository).stored_bytes, 0);
    }
}

#[test]
fn no_backup_relies_on_a_pack_that_a_restore_or_a_verification_could_not_read() {
    for (verifies, denied) in [
        (true, vec!["remove"]),
        (false, vec!["remove"]),
        (false, vec![]),
    ] {
        let (_dir, store, repository) = Faulty::repository();
        let may_delete = denied.is_empty();
        *store.denied.lock().unwrap() = denied;
        let backup = back_up_small(&repository, 1);
        let pack = pack_of(&repository, Kind::Data, Id::of(&small_disk(1)));
        store.inject(&pack, Fault::Unreadable, |_| 100);
        match verifies {
            true => assert_eq!(verify(&repository).affected.len(), 1),
            false => assert!(restore(&repository, backup).is_err()),
        }
        let next = back_up(&repository, &small_disk(1), 0..0).0;
        assert!(restore(&repository, next).unwrap() == small_disk(1));
        assert!(is_clean(&verify(&repository)));
        // restic knows no quarantine.
        let index = Index::load(&repository, true).unwrap();
        for id in index.files.iter().filter(|_| may_delete) {
            let file: crate::index::IndexFile = repository.load(Folder::Index, *id).unwrap();
            assert!(
                file.packs
                    .iter()
                    .all(|pack| !index.quarantined.contains(&pack.id))
            );
        }
    }
}

#[test]
fn files_that_were_unreadable_for_a_while_cost_no_backup() {
    for denied in [
        "read",
        "read config",
        "read keys",
        "read data",
        "read index",
        "read snapshots",
    ] {
        let (_dir, store, mut repository) = Faulty::repository();
        let backup = back_up_small(&repository, 1);
        for denied in [vec![denied], vec![]] {
            *store.denied.lock().unwrap() = denied;
            let _ = repository.verify(|_| true, &|_, _| {});
            let _ = try_prune(&repository);
            let _ = repository.repair(repository.id(), &|_, _| {});
        }
        assert!(is_clean(&verify(&repository)), "{denied}");
        assert!(restore(&repository, backup).unwrap() == small_disk(1));
    }
}

#[test]
fn a_snapshot_that_another_program_deletes_fails_no_job_and_is_kept_for_a_while() {
    for (days, is_kept) in [(-400, true), (13, true), (15, false)] {
        let (_dir, mut repository) = repository();
        let [_, gone] = [1, 2].map(|seed| back_up_small(&repository, seed));
        let store = repository.store.clone();
        store.remove(&Folder::Snapshots.path(gone)).unwrap();
        let found = verify(&repository);
        assert!(ids(&found.absent) == [gone] && found.bad_files.is_empty());
        assert_eq!(ids(&prune(&repository).absent), [gone]);

        store.get(crate::absent::ABSENT, None).unwrap();
        miss_for_days(&repository, gone, days);
        // If the job fails before it has reported the loss, the next one does.
        for frees in [!is_kept, false] {
            let pruned = prune(&repository);
            assert_eq!(pruned.freed_bytes > 0, frees);
            let reported = if is_kept {
                pruned.absent
            } else {
                pruned.erased
            };
            assert_eq!(ids(&reported), [gone]);
        }
        assert!(is_clean(
            &repository.repair(repository.id(), &|_, _| {}).unwrap()
        ));
        assert_eq!(restore(&repository, gone).is_ok(), is_kept);
    }
}

#[test]
fn a_lost_snapshot_stays_reported_if_one_of_its_packs_is_damaged_too() {
    for fault in FAULTS {
        for kind in [Kind::Tree, Kind::Data] {
            let (_dir, store, repository) = Faulty::repository();
            back_up_small(&repository, 1);
            let lost = repository.snapshot(back_up_small(&repository, 2)).unwrap();
            let blob = match kind {
                Kind::Tree => lost.tree,
                Kind::Data => Id::of(&small_disk(2)),
            };
            store.inject(&pack_of(&repository, kind, blob), fault, |_| 20);
            store.inject(&Folder::Snapshots.path(lost.id), Fault::Missing, |_| 0);
            for _ in 0..2 {
                assert_eq!(
                    ids(&verify(&repository).absent),
                    [lost.id],
                    "{fault:?} {kind:?}"
                );
            }
            assert!(try_prune(&repository).is_err(), "{fault:?} {kind:?}");
        }
    }
}

#[test]
fn an_earlier_deletion_of_all_backups_does_not_explain_a_later_loss() {
    let (dir, repository) = repository();
    let repository = repository.with_catalog(false);
    repository.forget(back_up_small(&repository, 1)).unwrap();
    back_up_small(&repository, 2);
    fs::remove_dir_all(dir.path().join("snapshots")).unwrap();
    assert!(needs_repair(&repository));
}

#[test]
fn a_repair_adds_no_password_while_the_key_files_are_intact() {
    let (_dir, repository) = repository();
    assert!(matches!(
        repository.repair_keys("", "typo"),
        Err(Error::WrongPassword(_))
    ));
}

#[test]
fn a_backup_that_restic_has_tagged_is_not_missed_before_or_after_its_deletion() {
    let (_dir, repository) = repository();
    let old = repository.snapshot(back_up_small(&repository, 1)).unwrap();
    let new = repository.save(Folder::Snapshots, &old).unwrap();
    repository
        .store
        .remove(&Folder::Snapshots.path(old.id))
        .unwrap();
    assert!(is_clean(&verify(&repository)));
    repository.forget(new).unwrap();
    assert!(is_clean(&verify(&repository)));
}

#[test]
fn a_key_file_is_missed_until_a_password_is_confirmed_or_added_again() {
    for (password, files) in [("other", 1), (PASSWORD, 2)] {
        let (_dir, repository) = repository();
        let store = &repository.store;
        let first = store.list(Folder::Keys).unwrap()[0].0;
        assert!(repository.track_keys().unwrap().is_empty());
        crate::keys::add(&**store, &repository.key, "other").unwrap();
        store.remove(&Folder::Keys.path(first)).unwrap();
        for _ in 0..2 {
            assert_eq!(repository.track_keys().unwrap(), [first]);
        }
        repository.repair_keys("", password).unwrap();
        assert!(repository.track_keys().unwrap().is_empty());
        assert_eq!(store.list(Folder::Keys).unwrap().len(), files);
        Repository::unlock_store(store, "", password).unwrap();
    }
}
