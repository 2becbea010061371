//! A repository in a directory.

use std::fs::{self, DirBuilder, DirEntry, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, AtFlags, Mode, OFlags, fadvise};

use super::{Folder, MAX_FILE_BYTES, Store};
use crate::{Error, Id};

const PARTIAL: &str = ".partial-";

pub(super) struct Directory(pub(super) PathBuf);

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.display().to_string();
    move |source| Error::Io {
        operation,
        path,
        source,
    }
}

/// Creates one level only: a repository whose file system was unmounted must not reappear below the mount point.
fn create_directory(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| sync_parent(path)),
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent()
        .map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

impl Directory {
    /// `None` if `access` finds that its file is not in the repository. An empty mount point says nothing about that.
    fn if_exists<T>(&self, access: impl Fn() -> io::Result<T>) -> io::Result<Option<T>> {
        let is_absent = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        let mut names = Folder::ALL.map(Folder::name).into_iter().chain(["config"]);
        match access() {
            Err(error) if is_absent(&error) && names.any(|name| self.0.join(name).exists()) => {}
            found => return found.map(Some),
        }
        // The file system may have returned only after the first attempt.
        match access() {
            Err(error) if is_absent(&error) => Ok(None),
            found => found.map(Some),
        }
    }

    fn entries(&self, folder: Folder) -> io::Result<Vec<DirEntry>> {
        // Copying a repository may drop its empty folders.
        let found = self.if_exists(|| fs::read_dir(self.0.join(folder.name())))?;
        let entries = found
            .into_iter()
            .flatten()
            .collect::<io::Result<Vec<_>>>()?;
        if folder != Folder::Data {
            return Ok(entries);
        }
        let mut files = Vec::new();
        for entry in entries.iter().filter(|entry| entry.file_name().len() == 2) {
            for file in fs::read_dir(entry.path())? {
                files.push(file?);
            }
        }
        Ok(files)
    }

    /// Follows no link below the repository, which could lead to the files of another one.
    fn unlink(&self, path: &Path) -> io::Result<()> {
        let mut folder = File::open(&self.0)?;
        for name in path.parent().into_iter().flatten() {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            folder = rustix::fs::openat(&folder, name, flags, Mode::empty())?.into();
        }
        rustix::fs::unlinkat(
            &folder,
            path.file_name().unwrap_or_default(),
            AtFlags::empty(),
        )?;
        folder.sync_all()
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let folder = path.parent().unwrap_or(&self.0);
        if !folder.is_dir() {
            fs::metadata(self.0.join("config"))?;
            create_directory(folder.parent().unwrap_or(&self.0))?;
            create_directory(folder)?;
        }
        let mut file = tempfile::Builder::new()
            .prefix(PARTIAL)
            .tempfile_in(folder)?;
        file.as_file_mut().write_all(bytes)?;
        file.as_file().sync_all()?;
        // The page cache is for the VMs, and a verification should read what the disk has.
        let _ = fadvise(file.as_file(), 0, None, Advice::DontNeed);
        match path.ends_with("config") {
            true => file.persist_noclobber(path)?,
            false => file.persist(path)?,
        };
        sync_parent(path)
    }
}

fn read(path: &Path, range: Range<u64>) -> io::Result<Vec<u8>> {
    // Whoever can write to the target could leave a link or a pipe there.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let length = range
        .end
        .min(file.metadata()?.len())
        .saturating_sub(range.start);
    let mut bytes = Vec::with_capacity(length as usize);
    file.seek(SeekFrom::Start(range.start))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}

impl Store for Directory {
    fn create(&self) -> Result<(), Error> {
        let folders = Folder::ALL.map(|folder| self.0.join(folder.name()));
        let mut all = [&self.0].into_iter().chain(&folders);
        all.try_for_each(|path| create_directory(path).map_err(failed("create", path)))
    }

    fn put(&self, path: &str, bytes: &[u8]) -> Result<(), Error> {
        let path = self.0.join(path);
        self.write(&path, bytes).map_err(failed("write", &path))
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Vec<u8>, Error> {
        let path = self.0.join(name);
        let range = range.unwrap_or(0..MAX_FILE_BYTES);
        let found = match self.if_exists(|| read(&path, range.clone())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && name == "config" => None,
            found => found.map_err(failed("read", &path))?,
        };
        found.ok_or_else(|| Error::Missing(name.into()))
    }

    fn list(&self, folder: Folder) -> Result<Vec<(Id, u64)>, Error> {
        let mut files = Vec::new();
        for entry in self
            .entries(folder)
            .map_err(failed("list", &self.0.join(folder.name())))?
        {
            let Some(Ok(id)) = entry.file_name().to_str().map(str::parse) else {
                continue;
            };
            match entry.metadata() {
                Ok(found) => files.push((id, found.len())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                // One bad inode must not hide the other files. An empty lock would be ignored.
                Err(_) if folder != Folder::Locks => files.push((id, 0)),
                Err(error) => return Err(failed("inspect", &entry.path())(error)),
            }
        }
        Ok(files)
    }

    fn remove(&self, path: &str) -> Result<(), Error> {
        self.if_exists(|| self.unlink(Path::new(path)))
            .map(drop)
            .map_err(failed("remove", &self.0.join(path)))
    }

    fn clean(&self) {
        for entry in [Folder::Data, Folder::Index]
            .into_iter()
            .flat_map(|folder| self.entries(folder))
            .flatten()
        {
            if entry.file_name().to_string_lossy().starts_with(PARTIAL) {
                // The next prune tries again.
                let _ = entry
                    .path()
                    .strip_prefix(&self.0)
                    .map(|path| self.unlink(path));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_mount_point_is_not_an_empty_repository() {
        let dir = tempfile::tempdir().unwrap();
        let store = Directory(dir.path().into());
        for is_mounted in [false, true] {
            for folder in Folder::ALL {
                let path = folder.path(Id::default());
                let is_missing = matches!(store.get(&path, None), Err(Error::Missing(_)));
                assert_eq!(
                    [
                        is_missing,
                        store.list(folder).is_ok(),
                        store.remove(&path).is_ok()
                    ],
                    [is_mounted; 3],
                    "{path}"
                );
            }
            fs::write(dir.path().join("config"), "").unwrap();
        }
    }
}
