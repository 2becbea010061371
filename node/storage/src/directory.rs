//! An open directory whose files other users may have created.
//!
//! Any user who can write to a pool can place a symlink, a pipe or an endless file under a name that this node reads.
//! So the functions here follow no symlinks, never block on a file, and limit what they read.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use godwit_system::atomic_file::replace_in;
use rustix::fs::{
    AtFlags, CWD, Dir, Mode, OFlags, RenameFlags, Stat, fstatfs, fstatvfs, linkat, openat,
    renameat_with, statat, unlinkat,
};
use rustix::io::Errno;

/// The bit that stops users from removing the files of others from a directory (`S_ISVTX` of inode(7)).
const STICKY: u32 = 0o1000;
/// The bit that lets all other users write.
const OTHERS_WRITE: u32 = 0o002;

/// File system magic numbers (linux/magic.h) and file size limits: FAT has 32-bit sizes (Microsoft's FAT specification),
/// and ext4 has 32-bit block numbers.
const FAT: u64 = 0x4d44;
const LARGEST_ON_FAT: u64 = u32::MAX as u64;
const EXT: u64 = 0xef53;
const BLOCKS_ON_EXT: u64 = u32::MAX as u64;
const TMPFS: u64 = 0x0102_1994;
const MIN_FREE_INODES: u64 = 8;

/// The size of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Capacity {
    /// Used and free bytes.
    pub(crate) total: u64,
    /// Free bytes. None count as free without free inodes.
    pub(crate) free: u64,
    /// The maximum file size, if it is known.
    pub(crate) largest_file: Option<u64>,
}

/// An open directory.
#[derive(Debug)]
pub(crate) struct Directory {
    file: File,
    path: PathBuf,
}

impl Directory {
    /// Opens the directory at `path`, an absolute path without symlinks.
    ///
    /// # Errors
    /// There is no such directory, or a part of the path is a symlink.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = open_without_symlinks(path, OFlags::RDONLY | OFlags::DIRECTORY)?;
        let path = path.to_owned();
        Ok(Self { file, path })
    }

    /// The path of the directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads a file. Returns `None` if there is none.
    ///
    /// # Errors
    /// The file is not a regular one, has more than `max_bytes` bytes, or cannot be read.
    pub(crate) fn read(&self, name: &str, max_bytes: u64) -> io::Result<Option<Vec<u8>>> {
        let Some((bytes, _)) = self.read_start(name, max_bytes + 1)? else {
            return Ok(None);
        };
        if bytes.len() as u64 > max_bytes {
            let text = format!("{name} is larger than {max_bytes} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(Some(bytes))
    }

    /// As [`Self::read`], but returns the start of a file of any size, and then its length.
    pub(crate) fn read_start(
        &self,
        name: &str,
        max_bytes: u64,
    ) -> io::Result<Option<(Vec<u8>, u64)>> {
        let file = match self.regular(name, OFlags::RDONLY) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let mut bytes = Vec::with_capacity(4096);
        (&file).take(max_bytes).read_to_end(&mut bytes)?;
        Ok(Some((bytes, file.metadata()?.len())))
    }

    /// Opens a file for reading and writing, and creates it if it is missing.
    ///
    /// # Errors
    /// The file is not a regular one, or cannot be opened.
    pub(crate) fn open_or_create(&self, name: &str) -> io::Result<File> {
        self.regular(name, OFlags::RDWR | OFlags::CREATE)
    }

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// The file is missing, is not a regular one, or cannot be opened.
    pub(crate) fn open_existing(&self, name: &str) -> io::Result<File> {
        self.regular(name, OFlags::RDWR)
    }

    /// Creates a file that disappears when it is closed, unless it [gets a name](Self::link_unnamed).
    pub(crate) fn create_unnamed(&self) -> io::Result<File> {
        let flags = OFlags::RDWR | OFlags::TMPFILE | OFlags::CLOEXEC;
        Ok(openat(&self.file, ".", flags, Mode::from_raw_mode(0o600))?.into())
    }

    /// Durably names a file from [`Self::create_unnamed`], unless the name is taken.
    pub(crate) fn link_unnamed(&self, file: &File, name: &str) -> io::Result<()> {
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        linkat(CWD, path, &self.file, name, AtFlags::SYMLINK_FOLLOW)?;
        file.sync_all().and_then(|()| self.sync())
    }

    fn regular(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        // The file may be a volume, with a guest's data: only this user may read it.
        let mode = Mode::from_raw_mode(0o600);
        let no_file =
            |what: &str| io::Error::other(format!("{name} is {what}, not a regular file"));
        let file = match openat(&self.file, name, flags, mode) {
            Ok(file) => File::from(file),
            Err(Errno::LOOP) => return Err(no_file("a symlink")),
            // A socket, or a pipe without a reader.
            Err(Errno::NXIO) => return Err(no_file("a socket or a pipe")),
            Err(error) => return Err(error.into()),
        };
        match file.metadata()?.is_file() {
            true => Ok(file),
            false => Err(no_file("a directory, a pipe or a device")),
        }
    }

    /// Replaces a file atomically, and returns when the new one is on disk.
    ///
    /// # Errors
    /// The file cannot be written. The old one stays.
    pub(crate) fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        replace_in(&self.file, OsStr::new(name), bytes)
    }

    /// Removes a file.
    ///
    /// # Errors
    /// There is no such file, or it cannot be removed.
    pub(crate) fn remove(&self, name: &str) -> io::Result<()> {
        Ok(unlinkat(&self.file, name, AtFlags::empty())?)
    }

    /// The names of the files.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub(crate) fn names(&self) -> io::Result<Vec<String>> {
        let entries = Dir::read_from(&self.file)?;
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let names: io::Result<Vec<String>> = names.collect();
        let mut names = names?;
        names.retain(|name| name != "." && name != "..");
        Ok(names)
    }

    /// The status of a file of whatever kind, or of a symlink itself. `None` if there is no such name.
    ///
    /// # Errors
    /// The directory cannot be searched.
    pub(crate) fn stat(&self, name: &str) -> io::Result<Option<Stat>> {
        match statat(&self.file, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(found) => Ok(Some(found)),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Renames a file, unless the new name is taken.
    ///
    /// # Errors
    /// There is no such file, or the name is taken.
    pub(crate) fn rename_no_replace(&self, name: &str, to: &str) -> io::Result<()> {
        let rename = |flags| renameat_with(&self.file, name, &self.file, to, flags);
        match rename(RenameFlags::NOREPLACE) {
            // NFS does not support the flag.
            Err(rustix::io::Errno::INVAL) if self.stat(to)?.is_none() => {
                Ok(rename(RenameFlags::empty())?)
            }
            renamed => Ok(renamed?),
        }
    }

    /// Returns when the directory's entries are on disk.
    ///
    /// # Errors
    /// The directory cannot be synced.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// The capacity of the directory's file system.
    ///
    /// # Errors
    /// The file system does not report that.
    pub(crate) fn capacity(&self) -> io::Result<Capacity> {
        let sizes = fstatvfs(&self.file)?;
        let kind = fstatfs(&self.file)?.f_type;
        Ok(Capacity {
            total: sizes.f_blocks.saturating_mul(sizes.f_frsize),
            free: match self.lacks_inodes() {
                true => 0,
                false => sizes.f_bavail.saturating_mul(sizes.f_frsize),
            },
            largest_file: largest_file(kind as u64, sizes.f_bsize),
        })
    }

    /// Whether too few inodes are left for the files of another volume. Some file systems have no limit, or one that follows the
    /// free space.
    pub(crate) fn lacks_inodes(&self) -> bool {
        fstatfs(&self.file).is_ok_and(|found| {
            [EXT, TMPFS].contains(&(found.f_type as u64))
                && found.f_files > 0
                && found.f_ffree < MIN_FREE_INODES
        })
    }

    /// See [`godwit_system::extents::unshare_single_blocks`].
    pub(crate) fn unshare_single_blocks(&self) -> io::Result<()> {
        godwit_system::extents::unshare_single_blocks(&self.file)
    }

    /// The other users who can replace files of this directory, if there are any.
    pub(crate) fn other_writers(&self) -> io::Result<Option<String>> {
        Ok(other_writers(&self.file.metadata()?))
    }
}

/// The maximum file size for a file system type and block size.
fn largest_file(kind: u64, block: u64) -> Option<u64> {
    match kind {
        FAT => Some(LARGEST_ON_FAT),
        EXT => Some(BLOCKS_ON_EXT.saturating_mul(block)),
        _ => None,
    }
}

fn other_writers(found: &Metadata) -> Option<String> {
    let (mode, owner) = (found.permissions().mode(), found.uid());
    if mode & OTHERS_WRITE != 0 && mode & STICKY == 0 {
        return Some("any user on this host".into());
    }
    let me = rustix::process::geteuid().as_raw();
    (owner != me).then(|| format!("the user with UID {owner}"))
}

/// Opens an absolute path if no part of it is a symlink.
fn open_without_symlinks(path: &Path, flags: OFlags) -> io::Result<File> {
    let intermediate = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let last = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut names = Vec::new();
    for part in path.components() {
        match part {
            Component::RootDir => {}
            Component::Normal(name) => names.push(name),
            _ => return Err(io::ErrorKind::InvalidInput.into()),
        }
    }
    let Some(name) = names.pop() else {
        return Ok(openat(CWD, "/", last, Mode::empty())?.into());
    };
    let mut at = openat(CWD, "/", intermediate, Mode::empty())?;
    for name in names {
        at = openat(&at, name, intermediate, Mode::empty())?;
    }
    Ok(openat(&at, name, last, Mode::empty())?.into())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::time::{Duration, Instant};

    use rustix::fs::{FileType, mknodat};

    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap().flatten();
        let names = entries.map(|entry| entry.file_name().into_string().unwrap());
        names.collect()
    }

    #[test]
    fn symlinks_pipes_and_oversized_files_are_rejected_without_blocking() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        fs::write(path.join("file"), "0123456789").unwrap();
        symlink(path.join("file"), path.join("link")).unwrap();
        fs::create_dir(path.join("folder")).unwrap();
        mknodat(CWD, path.join("pipe"), FileType::Fifo, Mode::RWXU, 0).unwrap();
        let directory = Directory::open(&path).unwrap();
        assert_eq!(directory.read("absent", 10).unwrap(), None);
        assert_eq!(directory.read("file", 10).unwrap().unwrap(), b"0123456789");
        let began = Instant::now();
        for (name, max_bytes, part) in [
            ("file", 9, "larger than 9 bytes"),
            ("link", 10, "a symlink"),
            ("pipe", 10, "a pipe"),
            ("folder", 10, "a directory"),
        ] {
            let error = directory.read(name, max_bytes).unwrap_err().to_string();
            assert!(error.contains(part), "{name}: {error}");
        }
        for name in ["link", "pipe", "folder"] {
            assert!(directory.open_or_create(name).is_err(), "{name}");
        }
        assert!(began.elapsed() < Duration::from_secs(5), "it waited");
    }

    #[test]
    fn a_file_is_replaced_atomically_without_following_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        let other = tempfile::NamedTempFile::new().unwrap();
        // A partial file with a predictable name would be written through such a link.
        for name in ["mark", "mark.partial"] {
            symlink(other.path(), path.join(name)).unwrap();
        }
        let directory = Directory::open(&path).unwrap();
        directory.replace("mark", b"ours").unwrap();
        assert_eq!(directory.read("mark", 9).unwrap().unwrap(), b"ours");
        assert_eq!(fs::read(other.path()).unwrap(), b"");
        fs::create_dir(path.join("taken")).unwrap();
        assert!(directory.replace("taken", b"ours").is_err());
        assert_eq!(names(&path).len(), 3, "something is left over");
    }

    #[test]
    fn a_directory_reports_its_capacity() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        let capacity = Directory::open(&path).unwrap().capacity().unwrap();
        assert!(
            0 < capacity.free && capacity.free <= capacity.total,
            "{capacity:?}"
        );
        assert_eq!(largest_file(FAT, 512), Some((4 << 30) - 1));
        assert_eq!(largest_file(EXT, 4096), Some((16 << 40) - 4096));
        assert_eq!(largest_file(0, 4096), None);
    }

    #[test]
    fn no_path_component_may_be_a_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        fs::create_dir_all(path.join("a/b")).unwrap();
        symlink("a", path.join("c")).unwrap();
        symlink("b", path.join("a/d")).unwrap();
        assert!(Directory::open(&path.join("a/b")).is_ok());
        for way in ["c/b", "a/d", "a/../a/b", "absent"] {
            assert!(Directory::open(&path.join(way)).is_err(), "{way}");
        }
        assert!(Directory::open(Path::new("/")).is_ok());
    }

    #[test]
    fn a_directory_reports_other_users_with_write_access() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        for (mode, open) in [
            (0o700, false),
            (0o755, false),
            (0o1777, false),
            (0o777, true),
        ] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let directory = Directory::open(&path).unwrap();
            assert_eq!(
                directory.other_writers().unwrap().is_some(),
                open,
                "{mode:o}"
            );
        }
    }
}
