//! Tests on real directories, with stock restic as the independent reader.

mod catalog;
mod damage;
mod locks;
mod orphans;
mod prune;
mod s3;

use std::fs;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tempfile::TempDir;

use crate::store::{Folder, Store};
use crate::*;

const MIB: usize = 1 << 20;
const PASSWORD: &str = "correct horse";
const NO_LOSS: PruneOptions = PruneOptions {
    has_lost: false,
    is_forced: false,
};
const FORCED: PruneOptions = PruneOptions {
    has_lost: true,
    is_forced: true,
};

struct Bytes<'a>(&'a [u8]);

impl Source for Bytes<'_> {
    fn read(&mut self, offset: u64, buffer: &mut [u8]) -> std::io::Result<Chunk> {
        let rest = &self.0[offset as usize..];
        match rest
            .iter()
            .position(|byte| *byte != 0)
            .unwrap_or(rest.len())
        {
            zeros if zeros >= buffer.len() => Ok(Chunk::ZerosUntil(offset + zeros as u64)),
            _ => {
                buffer.copy_from_slice(&rest[..buffer.len()]);
                Ok(Chunk::Data)
            }
        }
    }
}

fn fill(bytes: &mut [u8], seed: u64) {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    for word in bytes.chunks_mut(8) {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        word.copy_from_slice(&state.to_le_bytes()[..word.len()]);
    }
}

/// Random data, a hole, text, and a short last chunk.
fn disk(random_mib: usize) -> Vec<u8> {
    let mut disk = vec![0; (random_mib + 5) * MIB + 512];
    fill(&mut disk[..random_mib * MIB], 1);
    disk[(random_mib + 3) * MIB..].fill(b'x');
    disk
}

fn repository() -> (TempDir, Repository) {
    let dir = tempfile::tempdir().unwrap();
    let location = Location::directory(dir.path().to_str().unwrap());
    let (repository, is_new) = Repository::open_or_create(&location, PASSWORD).unwrap();
    assert!(is_new);
    (dir, repository)
}

fn try_back_up(
    repository: &Repository,
    disk: &[u8],
    changed: Range<usize>,
    reads_all: bool,
) -> Result<(Id, WrittenDisk), Error> {
    let writer = Writer::begin(repository)?;
    let parent = writer
        .parent(|snapshot| snapshot.hostname == "web")?
        .map(|mut parent| parent.files.remove(0));
    let has_changed =
        |range: Range<u64>| range.start < changed.end as u64 && range.end > changed.start as u64;
    let plan = writer.plan(disk.len() as u64, parent, has_changed, reads_all);
    let written = writer.write_disk(plan, &mut Bytes(disk), &|_| {})?;
    let file = StoredFile {
        name: "disk0.raw".into(),
        size_bytes: disk.len() as u64,
        chunks: written.chunks.clone(),
    };
    let files = [
        writer.write_file("vm.json", br#"{"id":"1","guest":{"name":"web"}}"#)?,
        file,
    ];
    let tags = vec!["godwit-vm=1".into()];
    let committed = writer.commit("web", jiff::Timestamp::now(), tags, &files)?;
    Ok((committed.snapshot.id, written))
}

fn back_up(repository: &Repository, disk: &[u8], changed: Range<usize>) -> (Id, WrittenDisk) {
    try_back_up(repository, disk, changed, false).unwrap()
}

fn restore(repository: &Repository, backup: Id) -> Result<Vec<u8>, Error> {
    let reader = Reader::open(repository, backup)?;
    let file = reader.file("disk0.raw")?;
    let disk = Mutex::new(vec![0; file.size_bytes as usize]);
    let write = |offset: u64, bytes: &[u8]| {
        disk.lock().unwrap()[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    };
    reader.restore(file, &write, &|_| {})?;
    Ok(disk.into_inner().unwrap())
}

fn try_prune(repository: &Repository) -> Result<Pruned, Error> {
    repository.prune(NO_LOSS, &|_, _| {})
}

#[track_caller]
fn prune(repository: &Repository) -> Pruned {
    try_prune(repository).unwrap()
}

/// Whether a prune refuses to work until the repository is repaired.
fn needs_repair(repository: &Repository) -> bool {
    matches!(try_prune(repository), Err(Error::NeedsRepair(_)))
}

#[track_caller]
fn verify(repository: &Repository) -> Verified {
    repository.verify(|_| true, &|_, _| {}).unwrap()
}

fn try_repair(repository: &Repository) -> Result<Verified, Error> {
    repository.clone().repair(Id::default(), &|_, _| {})
}

fn io_error(operation: &'static str, path: &str, source: impl Into<std::io::Error>) -> Error {
    Error::Io {
        operation,
        path: path.into(),
        source: source.into(),
    }
}

/// Takes `amount` from `budget`, if that has enough left.
fn spend(budget: &AtomicUsize, amount: usize) -> bool {
    let rest = |left: usize| left.checked_sub(amount);
    budget
        .try_update(Ordering::SeqCst, Ordering::SeqCst, rest)
        .is_ok()
}

fn ids(snapshots: &[Snapshot]) -> Vec<Id> {
    snapshots.iter().map(|snapshot| snapshot.id).collect()
}

/// As if a prune had first missed the backup `id` that long ago.
fn miss_for_days(repository: &Repository, id: Id, days: i64) {
    let since = jiff::Timestamp::now() - jiff::SignedDuration::from_hours(24 * days);
    let sealed = repository
        .key
        .seal(&crate::repository::json(&[(id, since)]));
    repository
        .store
        .put(crate::absent::ABSENT, &sealed)
        .unwrap();
}

fn largest_pack(dir: &Path, repository: &Repository) -> PathBuf {
    let (id, _) = repository
        .store
        .list(Folder::Data)
        .unwrap()
        .into_iter()
        .max_by_key(|(_, size)| *size)
        .unwrap();
    dir.join(Folder::Data.path(id))
}

fn has_restic() -> bool {
    let found = Command::new("restic").arg("version").output().is_ok();
    if !found {
        godwit_testkit::say_skipped("restic is not installed");
    }
    found
}

fn restic(dir: &Path, args: &[&str]) -> Vec<u8> {
    let mut command = Command::new("restic");
    let output = command
        .env("RESTIC_PASSWORD", PASSWORD)
        .arg("--no-cache")
        .arg("-r")
        .arg(dir)
        .args(args)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "restic {args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    output.stdout
}

#[test]
fn restic_checks_restores_and_prunes_what_was_written_and_its_own_snapshots_survive() {
    if !has_restic() {
        return;
    }
    let (dir, repository) = repository();
    let (dir, mut disk) = (dir.path(), disk(20));
    back_up(&repository, &disk, 0..0);
    fill(&mut disk[MIB..12 * MIB], 2);
    let (second, _) = back_up(&repository, &disk, MIB..12 * MIB);
    restic(dir, &["check", "--read-data"]);
    assert!(restic(dir, &["dump", &second.to_string(), "/disk0.raw"]) == disk);

    restic(
        dir,
        &["forget", "--keep-last", "1", "--prune", "--max-unused", "0"],
    );
    fill(&mut disk[..9 * MIB], 3);
    let (third, written) = back_up(&repository, &disk, 0..9 * MIB);
    assert_eq!(written.read_bytes, 9 << 20);
    assert!(restore(&repository, third).unwrap() == disk);

    let files = tempfile::tempdir().unwrap();
    let notes = files.path().join("notes");
    fs::write(&notes, "not a VM").unwrap();
    restic(dir, &["backup", files.path().to_str().unwrap()]);
    repository.forget(second).unwrap();
    // What restic has pruned looks like a loss, until the cluster has recorded it and a user has acknowledged it.
    let limited = prune(&repository);
    assert_eq!((limited.freed_bytes, limited.erased.len()), (0, 1));
    repository.remove_copies(&ids(&limited.erased)).unwrap();
    assert!(prune(&repository).freed_bytes > 4 << 20);
    restic(dir, &["check", "--read-data"]);
    let dumped = restic(dir, &["dump", "latest", notes.to_str().unwrap()]);
    assert_eq!(dumped, b"not a VM");
    assert!(restore(&repository, third).unwrap() == disk);
}

#[test]
fn a_repository_that_restic_created_opens_only_with_its_password() {
    if !has_restic() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    restic(dir.path(), &["init", "--repository-version", "2"]);
    let location = Location::directory(dir.path().to_str().unwrap());
    assert!(matches!(
        Repository::open_or_create(&location, "wrong"),
        Err(Error::WrongPassword(_))
    ));
    assert!(!Repository::open_or_create(&location, PASSWORD).unwrap().1);
    assert!(matches!(
        Repository::open(&location, MasterKey::generate()),
        Err(Error::OtherRepository(_))
    ));
}

#[test]
fn a_repository_without_its_config_is_not_replaced() {
    let (dir, repository) = repository();
    back_up(&repository, &disk(1), 0..0);
    fs::remove_file(dir.path().join("config")).unwrap();
    let location = Location::directory(dir.path().to_str().unwrap());
    assert!(matches!(
        Repository::open_or_create(&location, "another"),
        Err(Error::Incomplete(_))
    ));
}

#[test]
fn a_full_read_reports_the_changes_that_tracking_has_missed() {
    let (_dir, repository) = repository();
    let mut disk = disk(3);
    back_up(&repository, &disk, 0..0);
    disk[MIB] ^= 1;
    let (id, written) = try_back_up(&repository, &disk, 0..0, true).unwrap();
    assert_eq!(written.untracked_bytes, 1 << 20);
    assert!(restore(&repository, id).unwrap() == disk);
}

#[test]
fn a_missing_or_damaged_pack_names_its_backups_and_the_next_backup_heals_them() {
    for is_deleted in [true, false] {
        let (dir, repository) = repository();
        let disk = disk(20);
        let backups = [
            back_up(&repository, &disk, 0..0).0,
            back_up(&repository, &disk, 0..0).0,
        ];
        let pack = largest_pack(dir.path(), &repository);
        let mut bytes = fs::read(&pack).unwrap();
        bytes[100] ^= 1;
        if is_deleted {
            fs::remove_file(&pack)
        } else {
            fs::write(&pack, bytes)
        }
        .unwrap();

        let verified = repository
            .verify(|snapshot| snapshot.id == backups[1], &|_, _| {})
            .unwrap();
        assert!(
            verified.affected.len() == 2 && verified.affected[0].starts_with(&backups[0].short()),
            "{verified:?}"
        );
        assert!(pack.ends_with(&verified.bad_packs[0]));
        assert!(matches!(
            restore(&repository, backups[0]),
            Err(Error::Lost(_))
        ));
        assert!(matches!(
            try_prune(&repository),
            Err(Error::Lost(_) | Error::NeedsRepair(_))
        ));

        let (_, written) = back_up(&repository, &disk, 0..0);
        assert!(is_deleted || written.read_bytes == 1 << 20, "{written:?}");
        assert!(restore(&repository, backups[0]).unwrap() == disk);
        let verified = verify(&repository);
        assert!(
            verified.affected.is_empty()
                && verified.bad_files.is_empty()
                && verified.bad_packs.is_empty(),
            "{verified:?}"
        );
        if has_restic() {
            restic(dir.path(), &["check", "--read-data"]);
        }
    }
}

#[test]
fn backups_share_a_repository_but_exclude_a_prune() {
    let (dir, repository) = repository();
    let (disk, writer) = (disk(2), Writer::begin(&repository).unwrap());
    back_up(&repository, &disk, 0..0);
    assert!(matches!(try_prune(&repository), Err(Error::Locked(_))));

    // As `restic unlock --remove-all` does. A prune may have run since.
    fs::remove_dir_all(dir.path().join("locks")).unwrap();
    let files = [writer.write_file("vm.json", b"{}").unwrap()];
    assert!(matches!(
        writer.commit("web", jiff::Timestamp::now(), Vec::new(), &files),
        Err(Error::LockLost)
    ));
    assert_eq!(repository.snapshots().unwrap().0.len(), 1);

    let _prune = repository.lock(true).unwrap();
    assert!(matches!(Writer::begin(&repository), Err(Error::Locked(_))));
}

/// Performs a write of this content on a store, or else a removal.
type Change = dyn Fn(&dyn Store, &str, Option<&[u8]>) -> Result<(), Error> + Send + Sync;

fn apply(store: &dyn Store, path: &str, content: Option<&[u8]>) -> Result<(), Error> {
    content.map_or_else(|| store.remove(path), |bytes| store.put(path, bytes))
}

struct Intercepted(Arc<dyn Store>, Box<Change>);

impl Store for Intercepted {
    fn create(&self) -> Result<(), Error> {
        self.0.create()
    }
    fn put(&self, path: &str, bytes: &[u8]) -> Result<(), Error> {
        self.1(&*self.0, path, Some(bytes))
    }
    fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Vec<u8>, Error> {
        self.0.get(path, range)
    }
    fn list(&self, folder: Folder) -> Result<Vec<(Id, u64)>, Error> {
        self.0.list(folder)
    }
    fn remove(&self, path: &str) -> Result<(), Error> {
        self.1(&*self.0, path, None)
    }
}

/// The same repository, with `change` in place of its writes and removals.
fn intercepted(repository: &Repository, change: Box<Change>) -> Repository {
    let mut copy = repository.clone();
    copy.store = Arc::new(Intercepted(repository.store.clone(), change));
    copy
}

/// Its writes and deletions fail once `left` is used up. Locks are exempt, so that none stays behind.
fn failing_after(repository: &Repository, left: usize, kind: ErrorKind) -> Repository {
    let left = AtomicUsize::new(left);
    let change: Box<Change> =
        Box::new(
            move |store, path, content| match path.starts_with("locks") || spend(&left, 1) {
                true => apply(store, path, content),
                false => Err(io_error("write", path, kind)),
            },
        );
    intercepted(repository, change)
}

#[test]
fn a_target_that_fails_at_any_step_of_a_backup_or_a_prune_loses_nothing() {
    let (_dir, repository) = repository();
    let mut disk = disk(4);
    let mut backups = vec![(back_up(&repository, &disk, 0..0).0, disk.clone())];
    let mut outcomes = Vec::new();
    for left in (0..15).chain([1000]) {
        let kind = [ErrorKind::StorageFull, ErrorKind::BrokenPipe][left % 2];
        fill(&mut disk[..2 * MIB], left as u64 + 2);
        let failing = || failing_after(&repository, left, kind);
        let made = try_back_up(&failing(), &disk, 0..2 * MIB, false);
        if matches!(made, Err(Error::NotCataloged(_))) {
            let ids = repository.ids(Folder::Snapshots).unwrap();
            let kept = ids.into_iter().find(|id| *id != backups[0].0).unwrap();
            assert!(restore(&repository, kept).unwrap() == disk);
            backups.push((kept, disk.clone()));
        }
        backups.push((back_up(&repository, &disk, 0..2 * MIB).0, disk.clone()));
        backups.extend(made.iter().map(|(id, _)| (*id, disk.clone())));
        assert_eq!(repository.snapshots().unwrap().0.len(), backups.len());
        backups
            .drain(..backups.len() - 1)
            .for_each(|(id, _)| repository.forget(id).unwrap());

        outcomes.push((made.is_ok(), try_prune(&failing()).is_ok()));
        assert!(
            restore(&repository, backups[0].0).unwrap() == disk,
            "after {left} steps"
        );
    }
    assert_eq!((outcomes[0], outcomes[15]), ((false, false), (true, true)));
    // A backup that lacked only its snapshot when the target failed looks lost, and is complete.
    let repaired = try_repair(&repository).unwrap();
    assert!(repaired.selected > 1 && repaired.affected.is_empty());
    for id in repository.ids(Folder::Snapshots).unwrap() {
        if id != backups[0].0 {
            repository.forget(id).unwrap();
        }
    }
    assert!(prune(&repository).stored_bytes < 6 << 20);
}
