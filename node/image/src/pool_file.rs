//! Copies an image into a pool.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use godwit_proto::codes::{CodedError, ErrorCode};
use rustix::io::Errno;
use tempfile::{Builder, NamedTempFile};

/// The file that marks the directory of a pool.
pub const POOL_MARKER: &str = "godwit-pool.json";
/// Bytes that are copied between two reports of the progress.
const CHUNK: u64 = 64 << 20;
/// The size of a volume is a multiple of this many bytes.
const SECTOR: u64 = 512;

/// A copy of an image in the directory of a pool. It is removed unless it becomes a volume.
#[derive(Debug)]
pub struct PoolFile {
    file: NamedTempFile,
    size: u64,
}

/// Why an image could not be copied.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error("cannot read the image {path}")]
    Read { path: String, source: io::Error },
    #[error("the image {path} is {image} bytes, but the volume size is {volume}")]
    Larger {
        path: String,
        image: u64,
        volume: u64,
    },
    #[error("cannot write the image to {pool}")]
    Write { pool: String, source: io::Error },
    #[error("volume {volume} was used before its image was complete")]
    Used { volume: String },
}

impl CopyError {
    fn coded(&self) -> CodedError {
        let error = CodedError::from_error(ErrorCode::Disk, self);
        match self {
            Self::Read { .. } => error.with_fix("check the path and its permissions"),
            Self::Larger { image, .. } => error.with_fix(format!("use --size {image} or larger")),
            Self::Write { .. } => {
                error.with_fix("check that the pool is mounted, has free space and is writable")
            }
            Self::Used { .. } => error.with_fix("delete the volume and create it again"),
        }
    }
}

impl PoolFile {
    /// Copies the image `from` into `pool`. Empty parts take no room there. The copy gets `size` bytes, or as many as `from`
    /// if `size` is 0. `progress` gets the bytes that were copied or skipped so far, and the total.
    ///
    /// # Errors
    /// The image cannot be read, is larger than `size`, or does not fit.
    pub fn copy(
        from: &Path,
        pool: &Path,
        size: u64,
        progress: impl FnMut(u64, u64),
    ) -> Result<Self, CodedError> {
        let copied = copy(from, pool, size, progress);
        copied.map_err(|error| error.coded())
    }

    /// Has `write` fill a new file in `pool`, and return its size.
    ///
    /// # Errors
    /// That of `write`, or the file cannot be created or flushed.
    pub fn write_with(
        pool: &Path,
        write: impl FnOnce(&File) -> Result<u64, CodedError>,
    ) -> Result<Self, CodedError> {
        let failed = |source: io::Error| written(pool)(source).coded();
        let file = new_file(pool).map_err(failed)?;
        let size = write(file.as_file())?;
        file.as_file().sync_all().map_err(failed)?;
        Ok(Self { file, size })
    }

    /// The size of the copy in bytes.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.size
    }

    /// Makes the copy the image of a volume, which must not have one yet.
    ///
    /// # Errors
    /// The volume has a file, or the pool cannot be written.
    pub fn become_volume(self, id: &str) -> Result<(), CodedError> {
        let path = self.file.path().with_file_name(id);
        let pool = path.parent().unwrap_or(Path::new("/")).to_owned();
        let placed = self
            .file
            .persist_noclobber(&path)
            .map_err(|error| error.error);
        let placed = placed.and_then(|_| File::open(&pool)?.sync_all());
        placed.map_err(|source| {
            let error = match source.kind() {
                io::ErrorKind::AlreadyExists => CopyError::Used { volume: id.into() },
                _ => written(&pool)(source),
            };
            error.coded()
        })
    }
}

fn written(pool: &Path) -> impl Fn(io::Error) -> CopyError {
    let pool = pool.display().to_string();
    move |source| CopyError::Write {
        pool: pool.clone(),
        source,
    }
}

fn copy(
    from: &Path,
    pool: &Path,
    size: u64,
    mut progress: impl FnMut(u64, u64),
) -> Result<PoolFile, CopyError> {
    let path = from.display().to_string();
    let read = |source| CopyError::Read {
        path: path.clone(),
        source,
    };
    let mut source = File::open(from).map_err(read)?;
    let all = source.seek(SeekFrom::End(0)).map_err(read)?;
    let size = match size {
        0 => all.next_multiple_of(SECTOR).max(SECTOR),
        size if size < all => {
            return Err(CopyError::Larger {
                path,
                image: all,
                volume: size,
            });
        }
        size => size,
    };
    let write = written(pool);
    let file = new_file(pool).map_err(&write)?;
    let mut target = file.as_file();
    target.set_len(size).map_err(&write)?;
    let mut at = 0;
    while let Some(data) = next_data(&source, at, all).map_err(read)? {
        let hole = end_of_data(&source, data, all).map_err(read)?;
        at = hole.min(data + CHUNK);
        source.seek(SeekFrom::Start(data)).map_err(read)?;
        target.seek(SeekFrom::Start(data)).map_err(&write)?;
        let copied = io::copy(&mut (&source).take(at - data), &mut target).map_err(&write)?;
        if copied < at - data {
            let error = io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the image was truncated during the copy",
            );
            return Err(read(error));
        }
        progress(at, all);
    }
    target.flush().map_err(&write)?;
    target.sync_all().map_err(&write)?;
    Ok(PoolFile { file, size })
}

/// Creates a file in a pool. Only the owner of the pool can read it, as with files that the daemon
/// creates.
fn new_file(pool: &Path) -> io::Result<NamedTempFile> {
    let owner = fs::metadata(pool)?;
    // In another mount namespace, this is only the mount point. The node would not find the file, and create a blank one.
    if !pool.join(POOL_MARKER).try_exists()? {
        return Err(io::Error::other(format!(
            "it has no {POOL_MARKER}, so the pool is not mounted there for this command"
        )));
    }
    let file = Builder::new().prefix(".import-").tempfile_in(pool)?;
    // With NFS's `root_squash`, root's files belong to another user, and cannot be given away.
    if owner.uid() != 0 && file.as_file().metadata()?.uid() == 0 {
        fchown(file.as_file(), Some(owner.uid()), Some(owner.gid()))?;
    }
    let mode = fs::Permissions::from_mode(0o600);
    file.as_file().set_permissions(mode)?;
    Ok(file)
}

/// The offset of the next data at or after `at`. Block devices do not report holes, so all of them
/// is data.
fn next_data(file: &File, at: u64, all: u64) -> io::Result<Option<u64>> {
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(at)) {
        Ok(data) => Ok(Some(data)),
        Err(Errno::NXIO) => Ok(None),
        Err(Errno::INVAL) => Ok((at < all).then_some(at)),
        Err(error) => Err(error.into()),
    }
}

/// The end of the data that begins at `data`.
fn end_of_data(file: &File, data: u64, all: u64) -> io::Result<u64> {
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(data)) {
        Ok(hole) => Ok(hole.min(all)),
        Err(Errno::INVAL) => Ok(all),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    const MIB: u64 = 1 << 20;

    fn code(copied: Result<PoolFile, CodedError>) -> (ErrorCode, String) {
        let error = copied.map(|image| image.size()).unwrap_err();
        (error.code(), error.to_string())
    }

    #[test]
    fn an_image_comes_whole_with_its_holes_and_is_no_volume_before() {
        let dir = tempfile::tempdir().unwrap();
        let (from, pool) = (dir.path().join("from"), dir.path().join("pool"));
        fs::create_dir(&pool).unwrap();
        fs::write(pool.join(POOL_MARKER), "{}").unwrap();
        let source = File::create(&from).unwrap();
        source.set_len(300 * MIB + 5).unwrap();
        for (at, text) in [(0, b"first"), (100 * MIB, b"inner"), (300 * MIB, b"last!")] {
            source.write_all_at(text, at).unwrap();
        }
        let mut told = Vec::new();
        let image = PoolFile::copy(&from, &pool, 0, |at, all| told.push((at, all))).unwrap();
        assert_eq!(image.size(), 300 * MIB + 512);
        assert_eq!(told.last(), Some(&(300 * MIB + 5, 300 * MIB + 5)));
        image.become_volume("id").unwrap();
        assert_eq!(fs::read_dir(&pool).unwrap().count(), 2);
        let copy = File::open(pool.join("id")).unwrap();
        let found = copy.metadata().unwrap();
        assert_eq!(found.len(), 300 * MIB + 512);
        assert!(found.blocks() * 512 < 4 * MIB, "holes are filled");
        assert_eq!(found.mode() & 0o777, 0o600, "others can read it");
        for (at, text) in [(0, b"first"), (100 * MIB, b"inner"), (300 * MIB, b"last!")] {
            let mut bytes = [0; 5];
            copy.read_exact_at(&mut bytes, at).unwrap();
            assert_eq!(&bytes, text);
        }

        let second = PoolFile::copy(&from, &pool, 400 * MIB, |_, _| {}).unwrap();
        assert_eq!(second.size(), 400 * MIB);
        let error = second.become_volume("id").unwrap_err();
        assert!(error.to_string().contains("used before"), "{error}");
        assert_eq!(fs::read_dir(&pool).unwrap().count(), 2, "it is gone");
    }

    #[test]
    fn what_cannot_be_copied_or_is_too_large_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let copy = |size| PoolFile::copy(&from, dir.path(), size, |_, _| {});
        let (found, text) = code(copy(0));
        assert!(
            found == ErrorCode::Disk && text.contains("cannot read"),
            "{text}"
        );
        fs::write(&from, [1; 1024]).unwrap();
        let (_, text) = code(copy(512));
        assert!(text.contains("--size 1024"), "{text}");
        fs::write(&from, "").unwrap();
        assert!(code(copy(0)).1.contains("not mounted"));
        fs::write(dir.path().join(POOL_MARKER), "{}").unwrap();
        assert_eq!(copy(0).unwrap().size(), 512);
        let absent = dir.path().join("absent");
        let (_, text) = code(PoolFile::copy(&from, &absent, 0, |_, _| {}));
        assert!(text.contains("cannot write"), "{text}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
