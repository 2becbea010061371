//! The directory with this node's images.
//!
//! A file gets the id of its image as name when it is complete and on disk. Before that it has another name, and is
//! removed if its content does not become complete.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use godwit_image::{ImageError, write_sparse};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::ImageId;
use godwit_system::size::bytes;
use ring::digest::{Context, SHA256};
use tempfile::{Builder, NamedTempFile};

use crate::storage::directory::Directory;

/// The beginning of the name of an incomplete file.
const PARTIAL: &str = ".partial-";
/// Zeros that are digested at once.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The directory.
#[derive(Debug)]
pub(crate) struct Store {
    path: PathBuf,
}

/// An image that is being written.
pub(super) struct NewImage {
    file: NamedTempFile,
    path: PathBuf,
    size: u64,
    at: u64,
    digest: Context,
}

/// Why the content of an image is not kept.
#[derive(Debug, thiserror::Error)]
pub(super) enum StoreError {
    #[error("the image data is truncated: received {found} of {size} bytes")]
    Short { found: u64, size: u64 },
    #[error("the image data exceeds the expected size of {size} bytes")]
    Long { size: u64 },
    #[error("SHA-256 mismatch: expected {wanted}, got {found}")]
    Other { found: String, wanted: String },
    #[error(transparent)]
    Write(#[from] ImageError),
    #[error("cannot finalize the image file in {path}")]
    Complete { path: String, source: io::Error },
}

impl StoreError {
    pub(super) fn coded(self) -> CodedError {
        match self {
            Self::Write(error) => error.into(),
            Self::Complete { .. } => CodedError::from_error(ErrorCode::Disk, &self)
                .with_fix("check that the node's data directory is writable and has free space"),
            _ => CodedError::from_error(ErrorCode::RequestInvalid, &self)
                .with_fix("upload the complete image again"),
        }
    }
}

impl Store {
    /// Opens the directory, and removes what was incomplete when the last daemon ended.
    ///
    /// # Errors
    /// The directory cannot be created or read.
    pub(crate) fn open(path: PathBuf) -> Result<Self, CodedError> {
        let cleared = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&path)
            .and_then(|()| clear(&path));
        cleared.map_err(|error| {
            let text = format!("cannot use {} for disk images: {error}", path.display());
            CodedError::new(ErrorCode::Disk, text).with_fix("check the node's data directory")
        })?;
        Ok(Self { path })
    }

    /// Looks whether an image of this size has room. Returns a warning if it may not: zeros take none.
    ///
    /// # Errors
    /// No file can be so large.
    pub(super) fn room(&self, size: u64) -> Result<Option<String>, CodedError> {
        let Ok(room) = Directory::open(&self.path).and_then(|directory| directory.room()) else {
            return Ok(None);
        };
        if let Some(most) = room.largest_file.filter(|most| size > *most) {
            let text = format!(
                "the image size is {}, but the maximum file size on this node is {}",
                bytes(size),
                bytes(most)
            );
            return Err(CodedError::new(ErrorCode::RequestInvalid, text)
                .with_fix("import it on a node whose data directory supports larger files, for example on XFS"));
        }
        Ok((size > room.free && room.total > 0).then(|| {
            format!(
                "the image may need up to {}, but the node has only {} free",
                bytes(size),
                bytes(room.free)
            )
        }))
    }

    /// Opens an image, if it is here.
    ///
    /// # Errors
    /// It is here and cannot be opened.
    pub(super) fn find(&self, image: ImageId) -> io::Result<Option<File>> {
        match File::open(self.path.join(image.to_string())) {
            Ok(file) => Ok(Some(file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Begins to write an image. Only this user can read its file.
    ///
    /// # Errors
    /// The file cannot be created.
    pub(super) fn begin(&self, image: ImageId, size: u64) -> Result<NewImage, StoreError> {
        let made = Builder::new().prefix(PARTIAL).tempfile_in(&self.path);
        let made = made.and_then(|file| file.as_file().set_len(size).map(|()| file));
        Ok(NewImage {
            file: made.map_err(|source| self.failed(source))?,
            path: self.path.join(image.to_string()),
            size,
            at: 0,
            digest: Context::new(&SHA256),
        })
    }

    /// The images that are here.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub(super) fn list(&self) -> io::Result<Vec<ImageId>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if let Some(Ok(id)) = entry.file_name().to_str().map(str::parse) {
                found.push(id);
            }
        }
        Ok(found)
    }

    /// Removes an image, if it is here. Volumes that were made from it stay.
    ///
    /// # Errors
    /// It cannot be removed.
    pub(super) fn remove(&self, image: ImageId) -> io::Result<()> {
        match fs::remove_file(self.path.join(image.to_string())) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn failed(&self, source: io::Error) -> StoreError {
        StoreError::Complete {
            path: self.path.display().to_string(),
            source,
        }
    }
}

impl NewImage {
    /// Appends bytes. Blocks of zeros take no room.
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        let at = self.at;
        self.advance(bytes.len() as u64)?;
        self.digest.update(bytes);
        Ok(write_sparse(self.file.as_file(), bytes, at)?)
    }

    /// Appends zeros.
    pub(super) fn skip(&mut self, count: u64) -> Result<(), StoreError> {
        self.advance(count)?;
        let mut left = count;
        while left > 0 {
            let part = left.min(ZEROS.len() as u64);
            self.digest.update(&ZEROS[..part as usize]);
            left -= part;
        }
        Ok(())
    }

    fn advance(&mut self, count: u64) -> Result<(), StoreError> {
        let size = self.size;
        let end = self.at.checked_add(count).filter(|end| *end <= size);
        self.at = end.ok_or(StoreError::Long { size })?;
        Ok(())
    }

    /// Gives the file its name when it is on disk, and returns its digest.
    ///
    /// # Errors
    /// The content is incomplete, or has another digest than `wanted`. Nothing of it stays.
    pub(super) fn finish(self, wanted: Option<[u8; 32]>) -> Result<[u8; 32], StoreError> {
        let (found, size) = (self.at, self.size);
        if found != size {
            return Err(StoreError::Short { found, size });
        }
        let mut digest = [0; 32];
        digest.copy_from_slice(self.digest.finish().as_ref());
        if let Some(wanted) = wanted.filter(|wanted| *wanted != digest) {
            let hex = |digest: [u8; 32]| data_encoding::HEXLOWER.encode(&digest);
            return Err(StoreError::Other {
                found: hex(digest),
                wanted: hex(wanted),
            });
        }
        let directory = self.path.parent().unwrap_or(Path::new("/")).to_owned();
        let completed = self.file.as_file().sync_all().and_then(|()| {
            let placed = self.file.persist(&self.path);
            placed.map_err(|error| error.error)?;
            File::open(&directory)?.sync_all()
        });
        completed.map_err(|source| StoreError::Complete {
            path: directory.display().to_string(),
            source,
        })?;
        Ok(digest)
    }
}

fn clear(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PARTIAL) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    const IMAGE: ImageId = ImageId::from_bytes([1; 16]);

    fn files(path: &Path) -> usize {
        fs::read_dir(path).unwrap().count()
    }

    #[test]
    fn an_image_is_kept_whole_without_its_zeros_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path().join("images")).unwrap();
        let size = (8 << 20) + 5;
        let mut new = store.begin(IMAGE, size).unwrap();
        new.write(b"begin").unwrap();
        new.skip(4 << 20).unwrap();
        new.write(&vec![0; 4 << 20]).unwrap();
        assert!(store.find(IMAGE).unwrap().is_none(), "it is incomplete");
        let digest = new.finish(None).unwrap();
        let path = dir.path().join("images").join(IMAGE.to_string());
        let bytes = fs::read(&path).unwrap();
        assert!(bytes.len() as u64 == size && bytes.starts_with(b"begin"));
        assert_eq!(digest, ring::digest::digest(&SHA256, &bytes).as_ref());
        let found = fs::metadata(&path).unwrap();
        assert!(found.blocks() * 512 < 1 << 20, "zeros take room");
        assert_eq!(found.mode() & 0o777, 0o600);
        assert_eq!(store.list().unwrap(), [IMAGE]);
        store.remove(IMAGE).unwrap();
        store.remove(IMAGE).unwrap();
        assert_eq!(files(&dir.path().join("images")), 0);
    }

    #[test]
    fn content_of_another_length_or_digest_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path().into()).unwrap();
        let begin = || {
            let mut new = store.begin(IMAGE, 4).unwrap();
            new.write(b"123").unwrap();
            new
        };
        assert!(matches!(
            begin().finish(None),
            Err(StoreError::Short { found: 3, size: 4 })
        ));
        let mut long = begin();
        assert!(matches!(long.write(b"45"), Err(StoreError::Long { .. })));
        assert!(matches!(long.skip(u64::MAX), Err(StoreError::Long { .. })));
        drop(long);
        let mut other = begin();
        other.write(b"4").unwrap();
        let error = other.finish(Some([7; 32])).unwrap_err();
        assert!(matches!(error, StoreError::Other { .. }));
        assert_eq!(files(dir.path()), 0);
        // What a daemon left that was killed.
        fs::write(dir.path().join(".partial-x"), "half").unwrap();
        Store::open(dir.path().into()).unwrap();
        assert_eq!(files(dir.path()), 0);
    }
}
