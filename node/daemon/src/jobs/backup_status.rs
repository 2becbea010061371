//! Tells the daemon why a VM cannot read an attached backup (BAK-43).
//!
//! The worker outlives daemons, so it keeps the reason in a file in the directory of the VM's process. It locks the file, and
//! deletes it when the disk is removed. A file without a lock is therefore that of a worker that has died.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const EXTENSION: &str = "backup-status";
/// Every write has this size and replaces the whole text, so that it usually needs no new space.
const BYTES: usize = 256;

/// The worker's end.
pub(super) struct StatusFile {
    file: File,
    path: PathBuf,
}

impl StatusFile {
    /// The path for a disk. Its ID may be used again before the earlier worker has exited.
    pub(super) fn path(dir: &Path, disk: &str, unique: u64) -> PathBuf {
        dir.join(format!("{disk}.{unique:x}.{EXTENSION}"))
    }

    pub(super) fn create(path: PathBuf) -> io::Result<Self> {
        let new = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(Path::new(".")))?;
        new.as_file().lock()?;
        new.as_file().write_all_at(&[b' '; BYTES], 0)?;
        let file = new.persist(&path)?;
        Ok(Self { file, path })
    }

    /// An empty `reason` means that reads succeed.
    pub(super) fn set(&self, reason: &str) {
        let mut bytes = reason.as_bytes().to_vec();
        bytes.resize(BYTES, b' ');
        if let Err(error) = self.file.write_all_at(&bytes, 0) {
            tracing::warn!(%error, reason, "cannot report the state of an attached backup");
        }
    }

    pub(super) fn remove(&self) {
        // The VM's directory may be gone already.
        let _ = fs::remove_file(&self.path);
    }
}

/// The ID of each disk of a backup that was attached in `dir`, and why it cannot be read, if that is so. The file of a dead worker
/// is deleted once its disk no longer `exists`.
pub(crate) fn read(dir: &Path, exists: impl Fn(&str) -> bool) -> Vec<(String, Option<String>)> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten();
    let status = |path: PathBuf| {
        let name = path.file_name()?.to_str()?.strip_suffix(EXTENSION)?;
        let (disk, _) = name.strip_suffix('.')?.rsplit_once('.')?;
        let (file, mut bytes) = (File::open(&path).ok()?, Vec::new());
        let reason = match file.try_lock_shared().is_ok() {
            true if !exists(disk) || !path.exists() => {
                return fs::remove_file(&path).ok().and(None);
            }
            true => "the process that presents it has died".into(),
            false => {
                file.take(BYTES as u64).read_to_end(&mut bytes).ok()?;
                String::from_utf8_lossy(&bytes).trim().to_owned()
            }
        };
        Some((disk.into(), Some(reason).filter(|text| !text.is_empty())))
    };
    paths.filter_map(|entry| status(entry.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_lasts_until_reads_succeed_and_a_dead_worker_until_its_disk_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let create = || StatusFile::create(StatusFile::path(dir.path(), "a.b", 7)).unwrap();
        let reasons = |exists| {
            Vec::from_iter(
                read(dir.path(), |disk| disk == "a.b" && exists)
                    .into_iter()
                    .map(|(_, reason)| reason),
            )
        };
        let status = create();
        assert_eq!(reasons(false), [None], "the disk is being added");
        status.set("the target fails");
        assert_eq!(reasons(true), [Some("the target fails".into())]);
        status.set("");
        assert_eq!(reasons(true), [None]);
        status.remove();
        assert_eq!(reasons(true), []);

        create().file.unlock().unwrap();
        assert!(reasons(true)[0].as_ref().unwrap().contains("died"));
        assert_eq!((reasons(false), reasons(true)), (vec![], vec![]));
    }
}
