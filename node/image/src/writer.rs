//! Writes a disk as a sparse raw file or as a qcow2 image.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use imago::file::File as Storage;
use imago::qcow2::Qcow2;
use imago::{DenyImplicitOpenGate, FormatAccess, FormatCreateBuilder, FormatDriverBuilder};

/// The cluster size of the qcow2 image. Pieces of this size that are all zeros are not written.
const PIECE_BYTES: usize = 64 << 10;

/// An image that is being written. What is not written is zero.
pub struct DiskWriter {
    file: File,
    qcow2: Option<FormatAccess<Storage>>,
}

impl DiskWriter {
    /// Begins a raw image in an empty file.
    #[must_use]
    pub const fn raw(file: File) -> Self {
        Self { file, qcow2: None }
    }

    /// Begins a qcow2 image in an empty file. The disk can become larger than `size_bytes`.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn qcow2(file: File, size_bytes: u64) -> io::Result<Self> {
        let builder = Qcow2::<Storage>::create_builder(Storage::try_from(file.try_clone()?)?)
            .size(size_bytes);
        let image = builder.create_open(DenyImplicitOpenGate::default(), |image| {
            Ok(Qcow2::builder(image).backing(None).write(true))
        })?;
        Ok(Self {
            file,
            qcow2: Some(FormatAccess::new(image)),
        })
    }

    /// Writes bytes of the disk that have not been written before.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.grow_qcow2(offset.saturating_add(bytes.len() as u64))?;
        let pieces = (offset..)
            .step_by(PIECE_BYTES)
            .zip(bytes.chunks(PIECE_BYTES));
        for (offset, piece) in pieces.filter(|(_, piece)| piece.iter().any(|byte| *byte != 0)) {
            match &self.qcow2 {
                Some(image) => image.write(piece, offset)?,
                None => self.file.write_all_at(piece, offset)?,
            }
        }
        Ok(())
    }

    /// Sets the size of the disk, and makes the image durable.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn finish(self, size_bytes: u64) -> io::Result<()> {
        self.grow_qcow2(size_bytes)?;
        match &self.qcow2 {
            Some(image) => image.flush()?,
            None => self.file.set_len(size_bytes)?,
        }
        self.file.sync_all()
    }

    fn grow_qcow2(&self, size_bytes: u64) -> io::Result<()> {
        match &self.qcow2 {
            Some(image) if image.size() < size_bytes => {
                image.resize_grow(size_bytes, imago::format::PreallocateMode::Zero)
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Debug for DiskWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DiskWriter").field(&self.file).finish()
    }
}
