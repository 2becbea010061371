//! A backup that is reported as complete cannot vanish unnoticed (BAK-33).

use std::sync::Arc;

use super::damage::Faulty;
use super::*;

/// A store that loses its snapshot files right after a write to the folder `trigger`.
struct Lossy {
    inner: Arc<dyn Store>,
    trigger: &'static str,
}

impl Store for Lossy {
    fn create(&self) -> Result<(), Error> {
        self.inner.create()
    }
    fn put(&self, path: &str, bytes: &[u8]) -> Result<(), Error> {
        self.inner.put(path, bytes)?;
        if path.starts_with(self.trigger) {
            for (id, _) in self.list(Folder::Snapshots)? {
                self.remove(&Folder::Snapshots.path(id))?;
            }
        }
        Ok(())
    }
    fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Vec<u8>, Error> {
        self.inner.get(path, range)
    }
    fn list(&self, folder: Folder) -> Result<Vec<(Id, u64)>, Error> {
        self.inner.list(folder)
    }
    fn remove(&self, path: &str) -> Result<(), Error> {
        self.inner.remove(path)
    }
}

#[test]
fn a_backup_fails_if_its_snapshot_file_is_lost_before_the_catalog_has_it() {
    for trigger in ["snapshots/", "catalog/"] {
        let (_dir, mut repository) = repository();
        let inner = repository.store;
        repository.store = Arc::new(Lossy { inner, trigger });
        let result = try_back_up(&repository, &disk(1), 0..0, true).map(|(id, _)| id);
        assert!(
            matches!(result, Err(Error::Missing(_))),
            "{trigger}: {result:?}"
        );
    }
}

#[test]
fn a_backup_warns_if_the_catalog_rejects_its_copy() {
    let (_dir, store, repository) = Faulty::repository();
    let back_up = || {
        let writer = Writer::begin(&repository).unwrap();
        let files = [writer.write_file("vm.json", b"{}").unwrap()];
        let tags = vec!["godwit-vm=1".into()];
        let time = jiff::Timestamp::now();
        writer.commit("web", time, tags, &files).unwrap()
    };
    assert_eq!(back_up().warning, None);

    store.denied.lock().unwrap().push("write catalog/");
    let committed = back_up();
    assert!(committed.warning.unwrap().contains("permission denied"));

    store.denied.lock().unwrap().clear();
    repository.verify(|_| true, &|_, _| {}).unwrap();
    let copies = repository.ids(Folder::Catalog).unwrap();
    assert!(copies.contains(&committed.snapshot.id));
}
