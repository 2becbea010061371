//! The files that hold the log.

use std::fmt;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::{Errno, retry_on_intr};

/// A file of the log, written from start to end.
pub(super) trait LogFile: fmt::Debug + Send + Sync {
    /// Fills `out` with the bytes at `offset`.
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
    /// Writes `bytes` at `offset`. They are durable after [`LogFile::sync`].
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;
    fn bytes(&self) -> io::Result<u64>;
}

/// The files of a log, by number.
pub(super) trait Files: fmt::Debug + Send + Sync {
    /// Creates a file of `bytes` zeros, replacing any file with this number. The file survives a
    /// power loss, and its space is reserved.
    fn create(&self, number: u64, bytes: u64) -> io::Result<Arc<dyn LogFile>>;
    fn open(&self, number: u64) -> io::Result<Arc<dyn LogFile>>;
    /// Removes a file. A power loss may undo this.
    fn remove(&self, number: u64) -> io::Result<()>;
    /// The usual length of a file. A file is longer only if a single commit needs it.
    fn file_bytes(&self) -> u64;
    /// The path of a file, for error messages.
    fn path(&self, number: u64) -> PathBuf;
}

/// Log files in a directory of their own.
#[derive(Debug)]
pub(super) struct Directory(PathBuf);

impl Directory {
    /// Opens the directory, or creates it.
    pub(super) fn open(path: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&path)?;
        if let Some(parent) = path.parent() {
            File::open(parent)?.sync_all()?;
        }
        Ok(Self(path))
    }
}

impl Files for Directory {
    fn create(&self, number: u64, bytes: u64) -> io::Result<Arc<dyn LogFile>> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(true);
        let file = options.mode(0o600).open(self.path(number))?;
        match retry_on_intr(|| fallocate(&file, FallocateFlags::empty(), 0, bytes)) {
            // The file system cannot reserve space: a full disk then shows at a later write.
            Err(Errno::OPNOTSUPP) => file.set_len(bytes)?,
            reserved => reserved?,
        }
        file.sync_all()?;
        File::open(&self.0)?.sync_all()?;
        Ok(Arc::new(file))
    }

    fn open(&self, number: u64) -> io::Result<Arc<dyn LogFile>> {
        let mut options = File::options();
        let file = options.read(true).write(true).open(self.path(number))?;
        Ok(Arc::new(file))
    }

    fn remove(&self, number: u64) -> io::Result<()> {
        fs::remove_file(self.path(number))
    }

    fn file_bytes(&self) -> u64 {
        2 << 20
    }

    fn path(&self, number: u64) -> PathBuf {
        self.0.join(format!("{number:020}"))
    }
}

impl LogFile for File {
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(out, offset)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}
