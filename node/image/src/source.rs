//! An image's file, and what may lie beside it.

use std::cell::Cell;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rustix::fs::OFlags;

use crate::disk_format::Format;
use crate::error::ImageError;

/// An open image.
#[derive(Debug)]
pub struct Source {
    file: File,
    path: Option<PathBuf>,
    length: u64,
    follows_backing: bool,
    is_declared_raw: bool,
    backing: Option<Box<Self>>,
}

impl Source {
    /// Opens the image at `path`: a file or a block device.
    ///
    /// # Errors
    /// There is none, or it cannot be read.
    pub fn open(path: &Path) -> Result<Self, ImageError> {
        let file = open(path, OFlags::empty()).map_err(ImageError::Read)?;
        Self::new(file, Some(path.to_owned()))
    }

    /// An image that is open already. It cannot have a backing file, since its folder is not known.
    ///
    /// # Errors
    /// The length of the file cannot be read.
    pub fn from_file(file: File) -> Result<Self, ImageError> {
        Self::new(file, None)
    }

    fn new(mut file: File, path: Option<PathBuf>) -> Result<Self, ImageError> {
        // A block device says its length in no other way.
        let length = file.seek(SeekFrom::End(0)).map_err(ImageError::Read)?;
        Ok(Self {
            file,
            path,
            length,
            follows_backing: false,
            is_declared_raw: false,
            backing: None,
        })
    }

    /// Sets whether backing files in the image's directory are read. By default they are not: a downloaded image could
    /// name any file beside it, such as a private key, and its guest would get that file.
    #[must_use]
    pub const fn follow_backing(mut self, follows: bool) -> Self {
        self.follows_backing = follows;
        self
    }

    /// Treats the first `length` bytes as a raw disk, whatever they look like. A guest can write an image header to its
    /// disk, and that header could name a file of the host.
    #[must_use]
    pub fn declared_raw(mut self, length: u64) -> Self {
        self.is_declared_raw = true;
        self.length = self.length.min(length);
        self
    }

    /// Sets the path of an image that was open already, for messages, and for `qemu-img` if it is a backing file.
    #[must_use]
    pub fn with_path(mut self, path: PathBuf) -> Self {
        self.path = Some(path);
        self
    }

    /// Sets the backing file, which the caller has found and checked. The name in the image is then ignored.
    #[must_use]
    pub fn with_backing(mut self, backing: Option<Self>) -> Self {
        self.backing = backing.map(Box::new);
        self
    }

    pub(crate) fn backing(&self) -> Option<&Self> {
        self.backing.as_deref()
    }

    pub(crate) const fn is_declared_raw(&self) -> bool {
        self.is_declared_raw
    }

    /// The file that `name`, found in this image, stands for.
    pub(crate) fn beside(&self, name: &str) -> Result<Self, ImageError> {
        let outside = || ImageError::Outside { name: name.into() };
        let plain = name.strip_prefix("./").unwrap_or(name);
        // A colon ends the name of a protocol, as in `nbd:` and `json:`.
        let is_plain = !plain.is_empty() && !plain.contains(['/', ':', '\0']) && plain != "..";
        let path = self.path.as_ref().filter(|_| is_plain && plain != ".");
        let path = path.ok_or_else(outside)?.with_file_name(plain);
        if !self.follows_backing {
            return Err(ImageError::BackingNotAllowed { name: name.into() });
        }
        // A link could lead anywhere.
        let file = open(&path, OFlags::NOFOLLOW).map_err(|source| ImageError::Backing {
            name: name.into(),
            source,
        })?;
        Ok(Self::new(file, Some(path))?.follow_backing(true))
    }

    pub(crate) const fn file(&self) -> &File {
        &self.file
    }

    pub(crate) fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    pub(crate) const fn length(&self) -> u64 {
        self.length
    }

    /// The command that converts or unpacks the image, for users to copy.
    pub(crate) fn command(&self) -> String {
        let path = self.path.as_deref().unwrap_or(Path::new("IMAGE"));
        match Format::of(&self.file) {
            Ok(Some(format)) => format.command(path),
            _ => format!("qemu-img convert -O raw {} DISK", path.display()),
        }
    }

    /// The bytes at `at`, as many as there are.
    pub(crate) fn bytes_at<const LENGTH: usize>(
        &self,
        at: u64,
    ) -> Result<[u8; LENGTH], ImageError> {
        let mut bytes = [0; LENGTH];
        self.fill(&mut bytes, at)?;
        Ok(bytes)
    }

    /// Fills `bytes` from `at`. A file that ends before is incomplete.
    pub(crate) fn fill(&self, bytes: &mut [u8], at: u64) -> Result<(), ImageError> {
        self.needs(at.saturating_add(bytes.len() as u64))?;
        self.file.read_exact_at(bytes, at).map_err(ImageError::Read)
    }

    /// Refuses the file if it ends before `end`.
    pub(crate) const fn needs(&self, end: u64) -> Result<(), ImageError> {
        match end <= self.length {
            true => Ok(()),
            false => Err(ImageError::Truncated {
                ends: self.length,
                needs: end,
            }),
        }
    }

    /// A reader of the bytes from `at` on, `length` at most.
    pub(crate) fn reader(&self, at: u64, length: u64) -> Reader<'_> {
        Reader {
            file: &self.file,
            start: at,
            at: Rc::new(Cell::new(at)),
            end: at.saturating_add(length),
        }
    }
}

/// Reads a part of a file in order, and leaves the file's own position alone.
#[derive(Debug)]
pub(crate) struct Reader<'a> {
    file: &'a File,
    start: u64,
    at: Rc<Cell<u64>>,
    end: u64,
}

/// Tells how far a [`Reader`] is, while a decoder has it.
#[derive(Debug)]
pub(crate) struct Place {
    start: u64,
    at: Rc<Cell<u64>>,
    end: u64,
}

impl Place {
    /// Bytes that were read, and all.
    pub(crate) fn get(&self) -> (u64, u64) {
        (self.at.get() - self.start, self.end - self.start)
    }
}

impl Reader<'_> {
    pub(crate) fn place(&self) -> Place {
        Place {
            start: self.start,
            at: Rc::clone(&self.at),
            end: self.end,
        }
    }
}

impl Read for Reader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let at = self.at.get();
        let most = self.end.saturating_sub(at).min(buffer.len() as u64) as usize;
        let read = self.file.read_at(&mut buffer[..most], at)?;
        self.at.set(at + read as u64);
        Ok(read)
    }
}

impl Seek for Reader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::Current(by) => self.at.get().checked_add_signed(by),
            SeekFrom::End(by) => self.end.checked_add_signed(by),
        };
        let at = at.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
        self.at.set(at.max(self.start));
        Ok(at)
    }
}

/// Opens a file or block device, and does not wait for the other end of a FIFO.
fn open(path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = (flags | OFlags::NONBLOCK).bits() as i32;
    let file = OpenOptions::new()
        .read(true)
        .custom_flags(flags)
        .open(path)?;
    let kind = file.metadata()?.file_type();
    match kind.is_file() || kind.is_block_device() {
        true => Ok(file),
        false => Err(io::Error::other("not a regular file or block device")),
    }
}
