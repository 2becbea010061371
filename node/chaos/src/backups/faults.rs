//! Damages the files of the backup target, and takes it away.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{CWD, RenameFlags, renameat_with};

/// A kind of file in a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileKind {
    Config,
    Key,
    Index,
    Snapshot,
    Catalog,
    Lock,
    Pack,
}

impl FileKind {
    pub(crate) const NAMES: [(&str, Self); 7] = [
        ("config", Self::Config),
        ("key", Self::Key),
        ("index", Self::Index),
        ("snapshot", Self::Snapshot),
        ("catalog", Self::Catalog),
        ("lock", Self::Lock),
        ("pack", Self::Pack),
    ];

    const fn path(self) -> &'static str {
        match self {
            Self::Config => "config",
            Self::Key => "keys/",
            Self::Index => "index/",
            Self::Snapshot => "snapshots/",
            Self::Catalog => "catalog/",
            Self::Lock => "locks/",
            Self::Pack => "data/",
        }
    }
}

/// What happens to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harm {
    Missing,
    Truncated,
    Altered,
    Unreadable,
}

impl Harm {
    pub(crate) const NAMES: [(&str, Self); 4] = [
        ("missing", Self::Missing),
        ("truncated", Self::Truncated),
        ("altered", Self::Altered),
        ("unreadable", Self::Unreadable),
    ];
}

/// A file that was damaged.
pub(super) struct DamagedFile {
    pub(super) kind: FileKind,
    harm: Harm,
    /// The path in the repository.
    pub(super) name: String,
    /// What reading it has returned since.
    content: Result<Vec<u8>, io::ErrorKind>,
}

/// The intact or altered files at or below `path`, without partial writes and records of deletions, which are empty.
fn files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .filter(|entry| [2, 64].contains(&entry.file_name().len()))
            .flat_map(|entry| files(&entry.path()))
            .collect(),
        Err(_) => {
            let has_content = path.metadata().is_ok_and(|found| found.len() > 0);
            Vec::from_iter(has_content.then(|| path.into()))
        }
    }
}

impl DamagedFile {
    /// `index` selects the file, newest first, and the place in it.
    pub(super) fn inject(
        repository: &Path,
        kind: FileKind,
        harm: Harm,
        index: usize,
    ) -> io::Result<Self> {
        let folder = repository.join(kind.path());
        let mut all = files(&folder);
        if all.is_empty() && kind == FileKind::Lock {
            // Locks exist only during jobs. This stands for one that a crash has left.
            all.push(folder.join("0".repeat(64)));
            fs::write(&all[0], [0; 128])?;
        }
        all.sort_by_cached_key(|path| path.metadata().and_then(|found| found.modified()).ok());
        let mut newest_first = all.iter().rev().cycle();
        let path = newest_first.nth(index).ok_or(io::ErrorKind::NotFound)?;
        let (mut bytes, new) = (fs::read(path)?, repository.with_extension("damaged"));
        let place = bytes.len() * ((index + 500) % 1000) / 1000;
        match harm {
            Harm::Missing => fs::remove_file(path)?,
            Harm::Truncated => fs::write(&new, &bytes[..place])?,
            Harm::Altered => {
                *bytes.get_mut(place).ok_or(io::ErrorKind::UnexpectedEof)? ^= 1;
                fs::write(&new, bytes)?;
            }
            // Permissions do not stop root, but a link to itself does.
            Harm::Unreadable => symlink(path, &new)?,
        }
        let content = match harm {
            Harm::Missing => Err(io::ErrorKind::NotFound),
            Harm::Unreadable => exchange(&new, path)
                .map(|()| Err(io::Error::from(rustix::io::Errno::LOOP).kind()))?,
            _ => fs::read(&new).and_then(|bytes| exchange(&new, path).map(|()| Ok(bytes)))?,
        };
        let relative = path.strip_prefix(repository).unwrap_or(path);
        Ok(Self {
            kind,
            harm,
            name: relative.display().to_string(),
            content,
        })
    }

    /// Whether a verification must fail now. Other damage may affect nothing, so it is judged by the restores.
    pub(super) fn must_be_reported(&self, repository: &Path) -> bool {
        let matters = match self.kind {
            FileKind::Config | FileKind::Key => true,
            FileKind::Index | FileKind::Snapshot => self.harm != Harm::Missing,
            FileKind::Lock => matches!(self.harm, Harm::Altered | Harm::Unreadable),
            FileKind::Catalog | FileKind::Pack => false,
        };
        matters
            && fs::read(repository.join(&self.name)).map_err(|error| error.kind()) == self.content
    }

    pub(super) fn is_named_in(&self, report: &str) -> bool {
        report.contains(match (self.kind, self.harm) {
            // Nothing has the names of these files.
            (FileKind::Key | FileKind::Index, Harm::Missing) => self.kind.path(),
            // It may be named as a backup, by the short form of its ID.
            (FileKind::Snapshot, _) => &self.name[self.kind.path().len()..][..8],
            _ => &self.name,
        })
    }
}

/// Replaces a file, but does not bring back one that a job has just deleted.
fn exchange(new: &Path, path: &Path) -> io::Result<()> {
    let exchanged = renameat_with(CWD, new, CWD, path, RenameFlags::EXCHANGE);
    fs::remove_file(new)?;
    Ok(exchanged?)
}

/// Leaves an empty directory in place of the repository, as an unmount does, or undoes that.
pub(super) fn set_away(repository: &Path, is_away: bool) -> io::Result<()> {
    let other = repository.with_extension("away");
    if is_away {
        // What jobs wrote to the mount point during an earlier absence is lost.
        let _ = fs::remove_dir_all(&other);
        fs::create_dir(&other)?;
    }
    renameat_with(CWD, repository, CWD, &other, RenameFlags::EXCHANGE).map_err(Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_harm_changes_the_file_and_must_be_reported_until_it_is_repaired() {
        for (_, harm) in Harm::NAMES {
            let dir = tempfile::tempdir().unwrap();
            let (repository, config) = (dir.path().join("r"), dir.path().join("r/config"));
            fs::create_dir(&repository).unwrap();
            fs::write(&config, "content").unwrap();
            let file = DamagedFile::inject(&repository, FileKind::Config, harm, 499).unwrap();
            assert_ne!(fs::read(&config).unwrap_or_default(), b"content");
            assert!(file.must_be_reported(&repository), "{harm:?}");
            let _ = fs::remove_file(&config);
            fs::write(&config, "content").unwrap();
            assert!(!file.must_be_reported(&repository), "{harm:?}");
        }
    }
}
