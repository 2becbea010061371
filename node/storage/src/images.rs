//! The image store: a directory with this node's disk images.
//!
//! A file is named after its image's id once it is complete and on disk. Until then it has a temporary name, and it is
//! deleted if it is never completed.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use godwit_digests::{BLOCK_BYTES, Table};
use godwit_image::write_sparse;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::ImageId;
use godwit_system::size::bytes;
use ring::digest::{Context, SHA256};
use tempfile::{Builder, NamedTempFile};

use crate::directory::Directory;
use crate::{Layout, Storage, VolumeFile, reserve_bytes};

/// The name prefix of an incomplete file.
const PARTIAL: &str = ".partial-";
/// A block of zeros, for hashing holes.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// A complete image or a stopped VM's volume, open for reading. It remains readable if it is deleted.
#[derive(Debug)]
pub struct ImageReader(pub(crate) File);

/// The file of an image under its temporary name. Dropping it deletes the file.
#[derive(Debug)]
pub struct PartialImage {
    file: NamedTempFile,
    path: PathBuf,
}

/// An image that is being written. Dropping it deletes the incomplete file.
pub struct ImageWriter {
    image: PartialImage,
    size: u64,
    at: u64,
    digest: Context,
    /// Empty after a part that does not begin at a block. The first check of the image then computes them.
    digests: Table,
    reclaim: Option<Box<dyn Fn(u64, u64) + Send>>,
    /// After a reclaim that has not helped, the next waits until fewer bytes than this are free, because it may be slow.
    reclaim_below_bytes: u64,
}

/// Why an image is not stored.
#[derive(Debug, thiserror::Error)]
enum StoreError {
    #[error("the image data is truncated: received {found} of {size} bytes")]
    Short { found: u64, size: u64 },
    #[error("the image data exceeds the expected size of {size} bytes")]
    Long { size: u64 },
    #[error("SHA-256 mismatch: expected {wanted}, got {found}")]
    Digest { found: String, wanted: String },
    #[error("cannot finalize the image file in {path}")]
    Finalize { path: String, source: io::Error },
}

impl From<StoreError> for CodedError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Finalize { .. } => Self::from_error(ErrorCode::Disk, &error)
                .with_fix("check that the node's data directory is writable and has free space"),
            _ => Self::from_error(ErrorCode::RequestInvalid, &error)
                .with_fix("upload the complete image again"),
        }
    }
}

impl Storage {
    /// Checks whether an image of `size` bytes fits. Too little free space is only a warning, because zeros take none.
    ///
    /// # Errors
    /// The size exceeds the file system's maximum file size.
    pub fn check_image_size(&self, size: u64) -> Result<Option<String>, CodedError> {
        let directory = Directory::open(&self.layout.images);
        let Ok(capacity) = directory.and_then(|directory| directory.capacity()) else {
            return Ok(None);
        };
        if let Some(limit) = capacity.largest_file.filter(|limit| size > *limit) {
            let text = format!(
                "the image size is {}, but the maximum file size on this node is {}",
                bytes(size),
                bytes(limit)
            );
            return Err(CodedError::new(ErrorCode::RequestInvalid, text)
                .with_fix("import it on a node whose data directory supports larger files, for example on XFS"));
        }
        Ok((size > capacity.free && capacity.total > 0).then(|| {
            format!(
                "the image may need up to {}, but the node has only {} free",
                bytes(size),
                bytes(capacity.free)
            )
        }))
    }

    /// Opens an image, if this node has it.
    ///
    /// # Errors
    /// The file exists and cannot be opened.
    pub fn open_image(&self, image: ImageId) -> Result<Option<ImageReader>, CodedError> {
        match File::open(self.image_path(image)) {
            Ok(file) => Ok(Some(ImageReader(file))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => {
                let text = format!("cannot open image {image}: {error}");
                Err(CodedError::new(ErrorCode::Disk, text)
                    .with_fix("check the node's data directory"))
            }
        }
    }

    /// Starts to write an image of `size` bytes. Only this user can read its file.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn create_image(&self, image: ImageId, size: u64) -> Result<ImageWriter, CodedError> {
        let store = &self.layout.images;
        let file = Builder::new().prefix(PARTIAL).tempfile_in(store);
        let file = file.and_then(|file| file.as_file().set_len(size).map(|()| file));
        let file = file.map_err(|source| StoreError::Finalize {
            path: store.display().to_string(),
            source,
        })?;
        Ok(ImageWriter {
            image: PartialImage {
                file,
                path: self.image_path(image),
            },
            size,
            at: 0,
            digest: Context::new(&SHA256),
            digests: Table::of_zeros(size.min(godwit_proto::replica_file::MAX_VOLUME_BYTES)),
            reclaim: None,
            reclaim_below_bytes: u64::MAX,
        })
    }

    /// Creates the empty file of an image that another process will write.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn create_image_for_job(
        &self,
        image: ImageId,
    ) -> Result<(PartialImage, VolumeFile), CodedError> {
        let partial = self.create_image(image, 0)?.image;
        let path = partial.file.path().to_owned();
        Ok((
            partial,
            VolumeFile {
                path,
                is_rbd: false,
                is_shared: false,
                is_blank: false,
                size_bytes: 0,
                digests: None,
            },
        ))
    }

    /// The complete images on this node.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn list_images(&self) -> io::Result<Vec<ImageId>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.layout.images)? {
            let entry = entry?;
            if let Some(Ok(id)) = entry.file_name().to_str().map(str::parse) {
                found.push(id);
            }
        }
        Ok(found)
    }

    /// Deletes an image, if this node has it. Volumes that were created from it are not affected.
    ///
    /// # Errors
    /// The file cannot be deleted.
    pub fn delete_image(&self, image: ImageId) -> io::Result<()> {
        let path = self.image_path(image);
        let digests = format!("{image}{}", godwit_digests::stored::SUFFIX);
        ignore_missing(fs::remove_file(path.with_file_name(digests)))?;
        self.set_damaged(&path, None);
        ignore_missing(fs::remove_file(path))
    }

    /// Deletes the image store of a node that has left its cluster.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub fn delete_image_store(layout: &Layout) -> io::Result<()> {
        ignore_missing(fs::remove_dir_all(&layout.images))
    }

    pub(crate) fn image_path(&self, image: ImageId) -> PathBuf {
        self.layout.images.join(image.to_string())
    }
}

impl ImageReader {
    /// The size of the image.
    ///
    /// # Errors
    /// The file system fails.
    pub fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    /// The space that the file takes, or 0 if that is unknown.
    #[must_use]
    pub fn allocated_bytes(&self) -> u64 {
        self.0.metadata().map_or(0, |file| file.blocks() * 512)
    }

    /// The first offset from `offset` on that may have data. `None` if only a hole follows.
    #[must_use]
    pub fn next_data(&self, offset: u64) -> Option<u64> {
        match rustix::fs::seek(&self.0, rustix::fs::SeekFrom::Data(offset)) {
            Err(rustix::io::Errno::NXIO) => None,
            found => Some(found.unwrap_or(offset)),
        }
    }

    /// Fills `buffer` with the bytes at `offset`.
    ///
    /// # Errors
    /// The image ends before the buffer is full, or the file system fails.
    pub fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }
}

impl PartialImage {
    /// The open file.
    #[must_use]
    pub fn file(&self) -> &File {
        self.file.as_file()
    }

    /// Syncs the file, and gives it its final name.
    ///
    /// # Errors
    /// The file system fails.
    pub fn complete(self) -> Result<(), CodedError> {
        let directory = self.path.parent().unwrap_or(Path::new("/")).to_owned();
        let completed = self.file.as_file().sync_all().and_then(|()| {
            let placed = self.file.persist(&self.path);
            placed.map_err(|error| error.error)?;
            File::open(&directory)?.sync_all()
        });
        completed.map_err(|source| StoreError::Finalize {
            path: directory.display().to_string(),
            source,
        })?;
        Ok(())
    }
}

impl ImageWriter {
    /// Calls `reclaim` with the file system's device number and the needed bytes before a write that would leave it short of
    /// space (RET-04). The image's size does not show that in advance, because zeros take none.
    #[must_use]
    pub fn with_reclaim(mut self, reclaim: impl Fn(u64, u64) + Send + 'static) -> Self {
        self.reclaim = Some(Box::new(reclaim));
        self
    }

    fn reclaim_for(&mut self, needed_bytes: u64) {
        let free_if_short = || {
            let (free, total) = self.free_and_total()?;
            let left = free.saturating_sub(needed_bytes);
            (left < 2 * reserve_bytes(total)).then_some(left)
        };
        if let Some(reclaim) = &self.reclaim
            && free_if_short().is_some_and(|left| left < self.reclaim_below_bytes)
            && let Ok(found) = self.image.file.as_file().metadata()
        {
            reclaim(found.dev(), needed_bytes);
            self.reclaim_below_bytes = free_if_short().map_or(u64::MAX, |left| left / 2);
        }
    }

    fn free_and_total(&self) -> Option<(u64, u64)> {
        let found = rustix::fs::fstatvfs(self.image.file.as_file()).ok()?;
        let size = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Some((size(found.f_bavail), size(found.f_blocks)))
    }

    /// Appends bytes. Blocks of zeros become holes.
    ///
    /// # Errors
    /// The data exceeds the image's size, or cannot be written.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), CodedError> {
        let at = self.at;
        self.advance(bytes.len() as u64)?;
        self.digest.update(bytes);
        match at.is_multiple_of(BLOCK_BYTES)
            && (self.at.is_multiple_of(BLOCK_BYTES) || self.at == self.size)
        {
            true => self.digests.add(at, bytes),
            false => self.digests.0.clear(),
        }
        self.reclaim_for(bytes.len() as u64);
        Ok(write_sparse(self.image.file.as_file(), bytes, at)?)
    }

    /// Checks that the image has not used up the space that VMs and the Raft log may need.
    ///
    /// # Errors
    /// Less than the reserve is free.
    pub fn check_reserve(&self) -> Result<(), CodedError> {
        let Some((free, total)) = self.free_and_total() else {
            return Ok(());
        };
        match free >= reserve_bytes(total) {
            true => Ok(()),
            false => Err(CodedError::new(
                ErrorCode::Disk,
                format!(
                    "the node's data directory has only {} free, which is reserved",
                    bytes(free)
                ),
            )
            .with_fix("free up space on the node, or use another one")),
        }
    }

    /// Appends zeros.
    ///
    /// # Errors
    /// The data exceeds the image's size.
    pub fn skip(&mut self, count: u64) -> Result<(), CodedError> {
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

    /// Syncs the file, renames it to its final name, and returns its SHA-256.
    ///
    /// # Errors
    /// The content is incomplete, its digest is not `wanted`, or it cannot be written.
    pub fn finish(self, wanted: Option<[u8; 32]>) -> Result<[u8; 32], CodedError> {
        let (found, size) = (self.at, self.size);
        if found != size {
            return Err(StoreError::Short { found, size }.into());
        }
        let mut digest = [0; 32];
        digest.copy_from_slice(self.digest.finish().as_ref());
        if let Some(wanted) = wanted.filter(|wanted| *wanted != digest) {
            let hex = |digest: [u8; 32]| data_encoding::HEXLOWER.encode(&digest);
            return Err(CodedError::from(StoreError::Digest {
                found: hex(digest),
                wanted: hex(wanted),
            }));
        }
        let (path, file) = (self.image.path.clone(), self.image.file().try_clone());
        self.image.complete()?;
        if let (Some(store), Some(name), Ok(file)) = (path.parent(), path.file_name(), file)
            && let Ok(store) = Directory::open(store)
        {
            crate::digests::write(&store, &name.to_string_lossy(), &file, &self.digests);
        }
        Ok(digest)
    }
}

/// Creates the directory if it is missing, and deletes the files that were incomplete when the previous daemon exited.
pub(crate) fn open_store(path: &Path) -> Result<(), CodedError> {
    let opened = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .and_then(|()| delete_partial_files(path))
        .and_then(|()| crate::downloads::delete_abandoned(path));
    opened.map_err(|error| {
        let text = format!("cannot use {} for disk images: {error}", path.display());
        CodedError::new(ErrorCode::Disk, text).with_fix("check the node's data directory")
    })
}

fn ignore_missing(deleted: io::Result<()>) -> io::Result<()> {
    match deleted {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn delete_partial_files(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PARTIAL) {
            // A conversion has a directory for its jail.
            match entry.file_type()?.is_dir() {
                true => fs::remove_dir_all(entry.path())?,
                false => fs::remove_file(entry.path())?,
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::test_node;

    const IMAGE: ImageId = ImageId::from_bytes([1; 16]);

    fn files(path: &Path) -> usize {
        fs::read_dir(path).unwrap().count()
    }

    #[test]
    fn a_write_that_does_not_fit_reclaims_space_but_not_repeatedly() {
        let (_dir, _, layout) = test_node::layout();
        let storage = test_node::open(&layout, b"ca");
        let (sender, calls) = std::sync::mpsc::channel();
        let new = storage.create_image(IMAGE, 512).unwrap();
        let mut new = new.with_reclaim(move |device, _| sender.send(device).unwrap());
        new.reclaim_for(u64::MAX);
        new.reclaim_for(u64::MAX);
        let device = fs::metadata(&layout.images).unwrap().dev();
        assert_eq!(calls.try_iter().collect::<Vec<_>>(), [device]);
    }

    #[test]
    fn an_image_is_stored_sparsely_and_appears_only_when_complete() {
        let (_dir, _, layout) = test_node::layout();
        let storage = test_node::open(&layout, b"ca");
        let size = (8 << 20) + 5;
        let mut new = storage.create_image(IMAGE, size).unwrap();
        new.write(b"begin").unwrap();
        new.skip(4 << 20).unwrap();
        new.write(&vec![0; 4 << 20]).unwrap();
        assert!(
            storage.open_image(IMAGE).unwrap().is_none(),
            "it is incomplete"
        );
        let digest = new.finish(None).unwrap();
        let path = layout.images.join(IMAGE.to_string());
        let bytes = fs::read(&path).unwrap();
        assert!(bytes.len() as u64 == size && bytes.starts_with(b"begin"));
        assert_eq!(digest, ring::digest::digest(&SHA256, &bytes).as_ref());
        let found = fs::metadata(&path).unwrap();
        assert!(found.blocks() * 512 < 1 << 20, "zeros are allocated");
        assert_eq!(found.mode() & 0o777, 0o600);
        assert_eq!(storage.list_images().unwrap(), [IMAGE]);
        storage.delete_image(IMAGE).unwrap();
        storage.delete_image(IMAGE).unwrap();
        assert_eq!(files(&layout.images), 0);
    }

    #[test]
    fn a_wrong_length_or_digest_leaves_no_file() {
        let (_dir, _, layout) = test_node::layout();
        let storage = test_node::open(&layout, b"ca");
        let begin = || {
            let mut new = storage.create_image(IMAGE, 4).unwrap();
            new.write(b"123").unwrap();
            new
        };
        let error = begin().finish(None).unwrap_err();
        assert!(error.to_string().contains("received 3 of 4"), "{error}");
        let mut long = begin();
        for error in [long.write(b"45"), long.skip(u64::MAX)].map(Result::unwrap_err) {
            assert!(error.to_string().contains("exceeds"), "{error}");
        }
        drop(long);
        let mut other = begin();
        other.write(b"4").unwrap();
        let error = other.finish(Some([7; 32])).unwrap_err();
        assert!(error.to_string().contains("SHA-256 mismatch"), "{error}");
        assert_eq!(files(&layout.images), 0);
        // A daemon that is killed leaves such a file.
        fs::write(layout.images.join(".partial-x"), "half").unwrap();
        test_node::open(&layout, b"ca");
        assert_eq!(files(&layout.images), 0);
    }
}
