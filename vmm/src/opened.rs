//! Files that are opened for a guest before its process enters the jail.
//!
//! A guest process in a [jail](crate::jail) sees no file system. So every file that its guest needs is opened first and
//! is found here by its path, any number of times: a reset of the guest asks again.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Open files by path. Clones share the same files.
#[derive(Clone, Debug, Default)]
pub struct OpenedFiles(Arc<Mutex<BTreeMap<PathBuf, Result<File, i32>>>>);

impl OpenedFiles {
    /// Keeps the result of opening `path`, an error too. The caller opens the file with the access that its user needs.
    /// A directory is not kept open, as it would give access to everything below and above it.
    pub fn add(&self, path: &Path, opened: io::Result<File>) {
        let no_directory = |file: File| match file.metadata()?.is_dir() {
            true => Err(io::Error::from_raw_os_error(libc::EISDIR)),
            false => Ok(file),
        };
        let opened = opened.and_then(no_directory);
        let opened = opened.map_err(|error| error.raw_os_error().unwrap_or(libc::EIO));
        self.files().insert(path.into(), opened);
    }

    /// The result of opening `path`: a duplicate of the descriptor, which shares the file's position and locks, or the
    /// error that the kernel returned then. `None` if `path` was not opened in advance: the caller opens it itself.
    #[must_use]
    pub fn find(&self, path: &Path) -> Option<io::Result<File>> {
        self.files().get(path).map(|opened| match opened {
            Ok(file) => file.try_clone(),
            Err(code) => Err(io::Error::from_raw_os_error(*code)),
        })
    }

    /// Closes the descriptor of `path`.
    pub fn remove(&self, path: &Path) {
        self.files().remove(path);
    }

    /// Closes these descriptors. A lock on a file goes with its last descriptor.
    pub fn clear(&self) {
        self.files().clear();
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Result<File, i32>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek};

    use super::*;

    #[test]
    fn what_was_opened_is_found_when_its_name_is_gone_and_a_failure_is_told_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        std::fs::write(&path, "text").unwrap();
        let files = OpenedFiles::default();
        files.add(&path, File::open(&path));
        let absent = dir.path().join("absent");
        files.add(&absent, File::open(&absent));
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&absent, "late").unwrap();
        for _ in 0..2 {
            let mut file = files.find(&path).unwrap().unwrap();
            file.rewind().unwrap();
            let mut text = String::new();
            file.read_to_string(&mut text).unwrap();
            assert_eq!(text, "text");
        }
        let error = files.find(&absent).unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        files.clear();
        assert!(files.find(&absent).is_none() && files.find(&path).is_none());
    }

    #[test]
    fn a_directory_is_not_kept_open() {
        let dir = tempfile::tempdir().unwrap();
        let files = OpenedFiles::default();
        files.add(dir.path(), File::open(dir.path()));
        let error = files.find(dir.path()).unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::IsADirectory);
    }
}
