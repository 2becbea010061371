//! Replaces the directory of the node's store. NFS and ZFS before 2.2 reject `RENAME_EXCHANGE`, so this takes several renames.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// Moves `new` to `store`, and any previous store to `new`.
pub(crate) fn swap(store: &Path, new: &Path) -> io::Result<()> {
    steps(store, new)?
        .iter()
        .try_for_each(|(from, to)| rename(from, to))
}

/// Must precede any use of the store: a node that finds none would start with an empty one.
pub(crate) fn undo_interrupted(store: &Path, previous_stores: &Path) -> io::Result<()> {
    let (outgoing, mut kept) = (outgoing(store), previous_stores.join("interrupted"));
    if !fs::exists(&outgoing)? {
        return Ok(());
    }
    if !fs::exists(store)? {
        return rename(&outgoing, store);
    }
    // The new store is in place, and the old one must never return.
    while fs::exists(&kept)? {
        kept.as_mut_os_string().push("~");
    }
    tracing::warn!(path = %kept.display(), "keeping the store from before an interrupted recovery");
    fs::create_dir_all(previous_stores)?;
    rename(&outgoing, &kept)
}

fn steps(store: &Path, new: &Path) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let install = (new.into(), store.into());
    Ok(match fs::exists(store)? {
        true => vec![
            (store.into(), outgoing(store)),
            install,
            (outgoing(store), new.into()),
        ],
        false => vec![install],
    })
}

fn outgoing(store: &Path) -> PathBuf {
    store.with_extension("outgoing")
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(to.join(".."))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_after_any_step_leaves_a_complete_store_and_keeps_the_other() {
        for (done, expected) in [
            (0, ["store/old", "next/new"]),
            (1, ["store/old", "next/new"]),
            (2, ["store/new", "interrupted/old"]),
            (3, ["store/new", "next/old"]),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let (store, new) = (dir.path().join("store"), dir.path().join("next"));
            fs::create_dir_all(store.join("old")).unwrap();
            fs::create_dir_all(new.join("new")).unwrap();
            for (from, to) in &steps(&store, &new).unwrap()[..done] {
                rename(from, to).unwrap();
            }
            undo_interrupted(&store, dir.path()).unwrap();
            assert!(
                expected.iter().all(|path| dir.path().join(path).exists()),
                "{done}"
            );
        }
    }
}
