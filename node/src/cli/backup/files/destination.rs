//! Writes extracted files (BAK-38). Each is created exclusively, under a plain name, in a directory that was created here.
//! So no link is ever followed. The result gets its name only when it is complete.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use godwit_proto::api::{FileEntry, FileKind};
use rustix::fs::{CWD, RenameFlags, renameat_with, syncfs};
use rustix::io::Errno;
use tempfile::TempDir;

const INCOMPLETE: &str = "incomplete";

pub(super) struct Destination {
    /// The file that receives data. It is closed before its directory is removed, which NFS needs.
    file: Option<(File, FileEntry)>,
    /// The unfinished directory of each depth, with its time.
    directories: Vec<(PathBuf, Option<i64>)>,
    staging: TempDir,
    /// `syncfs` reports the write errors since this was opened.
    file_system: File,
    path: PathBuf,
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn set_time(file: &File, seconds: Option<i64>) -> io::Result<()> {
    let time = seconds.and_then(|seconds| {
        UNIX_EPOCH.checked_add(Duration::from_secs(seconds.max(0).cast_unsigned()))
    });
    time.map_or(Ok(()), |time| file.set_modified(time))
}

impl Destination {
    pub(super) fn new(path: &Path) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let staging = tempfile::Builder::new()
            .prefix(".extract-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(path.parent().unwrap_or(&path))?;
        Ok(Self {
            file: None,
            directories: Vec::new(),
            file_system: File::open(staging.path())?,
            staging,
            path,
        })
    }

    pub(super) fn staging(&self) -> &Path {
        self.staging.path()
    }

    /// Creates an entry, unless it is a special file.
    pub(super) fn add(&mut self, entry: FileEntry) -> io::Result<()> {
        self.close(entry.depth)?;
        let name = entry.name.as_bytes();
        let wants_directory = self.path.as_os_str().as_bytes().ends_with(b"/");
        let path = match entry
            .depth
            .checked_sub(1)
            .map(|depth| self.directories.get(depth))
        {
            // The final rename would fail, but only after the download.
            None if wants_directory && entry.kind == FileKind::File => {
                return Err(io::Error::new(
                    io::ErrorKind::NotFound,
                    "no such directory; create it first, or omit the final slash",
                ));
            }
            None if matches!(entry.kind, FileKind::File | FileKind::Directory) => {
                self.staging().join(INCOMPLETE)
            }
            None => return Err(invalid("it is not a regular file or a directory")),
            Some(None) => return Err(invalid("an entry is not in a directory")),
            _ if matches!(name, b"" | b"." | b"..")
                || name.contains(&b'/')
                || name.contains(&0) =>
            {
                return Err(invalid(&format!(
                    "the backup has the invalid file name {}",
                    super::escape(name)
                )));
            }
            Some(Some((parent, _))) => parent.join(OsStr::from_bytes(name)),
        };
        // Set explicitly, because this program's umask is 077.
        let mode = u32::from(entry.mode) & 0o755;
        match entry.kind {
            FileKind::File => {
                let file = File::create_new(path)?;
                file.set_permissions(Permissions::from_mode(mode))?;
                self.file = Some((file, entry));
            }
            FileKind::Directory => {
                fs::create_dir(&path)?;
                fs::set_permissions(&path, Permissions::from_mode(mode | 0o700))?;
                self.directories.push((path, entry.modified));
            }
            FileKind::Link => {
                let target = entry
                    .target
                    .ok_or_else(|| invalid("a link has no target"))?;
                symlink(OsStr::from_bytes(target.as_bytes()), path)?;
            }
            FileKind::Special => {}
        }
        Ok(())
    }

    pub(super) fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        match &self.file {
            Some((file, entry)) if offset.saturating_add(data.len() as u64) <= entry.size_bytes => {
                file.write_all_at(data, offset)
            }
            _ => Err(invalid("data is outside its file")),
        }
    }

    /// Completes the current file, and the directories of this depth and below.
    fn close(&mut self, depth: usize) -> io::Result<()> {
        if let Some((file, entry)) = self.file.take() {
            file.set_len(entry.size_bytes)?;
            set_time(&file, entry.modified)?;
        }
        let first = depth.min(self.directories.len());
        self.directories
            .drain(first..)
            .try_for_each(|(path, time)| set_time(&File::open(path)?, time))
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.close(0)?;
        syncfs(&self.file_system)?;
        let (from, to) = (self.staging().join(INCOMPLETE), &self.path);
        match renameat_with(CWD, &from, CWD, to, RenameFlags::NOREPLACE) {
            // NFS lacks the flag. These also fail if the name exists.
            Err(Errno::INVAL) if from.is_dir() => {
                fs::create_dir(to).and_then(|()| fs::rename(&from, to))?;
            }
            Err(Errno::INVAL) => fs::hard_link(&from, to)?,
            result => result?,
        }
        File::open(to.parent().unwrap_or(to))?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(depth: usize, name: &str, kind: FileKind) -> FileEntry {
        FileEntry {
            depth,
            name: name.as_bytes().into(),
            kind,
            size_bytes: 3,
            mode: 0o6777,
            owner: (0, 0),
            modified: Some(7),
            target: Some("../..".as_bytes().into()),
        }
    }

    #[test]
    fn nothing_is_written_outside_the_destination_or_left_incomplete() {
        let dir = tempfile::tempdir().unwrap();
        let absolute = dir.path().join("x");
        for (depth, name) in [
            (1, "../../x"),
            (1, absolute.to_str().unwrap()),
            (1, ".."),
            (1, ""),
            (1, "link/x"),
            (1, "link"),
            (2, "x"),
            (0, "x"),
        ] {
            for kind in [FileKind::File, FileKind::Directory, FileKind::Link] {
                let mut to = Destination::new(&dir.path().join("out")).unwrap();
                to.add(entry(0, "../x", FileKind::Directory)).unwrap();
                to.add(entry(1, "link", FileKind::Link)).unwrap();
                assert!(to.add(entry(depth, name, kind)).is_err(), "{name}");
                drop(to);
                assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
            }
        }
    }

    #[test]
    fn a_new_name_with_a_final_slash_is_only_for_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/");
        let mut to = Destination::new(&path).unwrap();
        let error = to.add(entry(0, "x", FileKind::File)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        to.add(entry(0, "x", FileKind::Directory)).unwrap();
        to.finish().unwrap();
        assert!(path.is_dir());
    }

    #[test]
    fn an_extracted_file_replaces_nothing_and_is_not_setuid() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        for (data, is_first) in [(b"a", true), (b"b", false)] {
            let mut to = Destination::new(&path).unwrap();
            to.add(entry(0, "x", FileKind::File)).unwrap();
            to.write(1, data).unwrap();
            assert!(to.write(3, data).is_err());
            assert_eq!(to.finish().is_ok(), is_first);
            assert_eq!(fs::read(&path).unwrap(), b"\0a\0");
        }
        assert_eq!(
            path.metadata().unwrap().permissions().mode() & 0o7777,
            0o755
        );
    }
}
