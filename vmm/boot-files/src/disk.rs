//! Counted reads of a disk and of its parts.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use crate::{BootFilesError, Limits};

/// A disk, or a file that stands for one.
pub trait ReadAt {
    /// The size in bytes.
    fn size(&self) -> u64;
    /// Fills `buffer` with what lies at `offset`.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl ReadAt for File {
    fn size(&self) -> u64 {
        // A block device has no length in its metadata; its end is where a seek to the end leads.
        use std::io::{Seek, SeekFrom};
        match self.metadata() {
            Ok(metadata) if metadata.is_file() => metadata.len(),
            _ => (&*self).seek(SeekFrom::End(0)).unwrap_or(0),
        }
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }
}

impl ReadAt for [u8] {
    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let end = start.saturating_add(buffer.len());
        let bytes = self.get(start..end);
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

/// What is read beside the boot files themselves: tables, folders, journals, configurations.
const OVERHEAD_BYTES: u64 = 128 << 20;
/// What a read costs however short it is, so that many short ones end too.
const COST_OF_A_READ: u64 = 256;

/// What each byte of a folder costs beside its read.
const COST_OF_NAMES: u64 = 8;

/// Counts what is read of a disk. That alone ends every loop that a disk can describe, since each turn reads.
pub(crate) struct Meter<'a> {
    disk: &'a dyn ReadAt,
    size: u64,
    most: u64,
    left: Cell<u64>,
    is_browsing: bool,
    /// Ranges that must not be read, ascending and disjoint.
    lost: &'a [Range<u64>],
}

impl<'a> Meter<'a> {
    pub(crate) fn new(disk: &'a dyn ReadAt, limits: &Limits) -> Self {
        let most = limits.files_bytes.saturating_add(OVERHEAD_BYTES);
        Self {
            disk,
            size: disk.size(),
            most,
            left: Cell::new(most),
            is_browsing: false,
            lost: &[],
        }
    }

    /// Files may have any size, so the caller ends the work by failing a read.
    pub(crate) fn for_browsing(disk: &'a dyn ReadAt, lost: &'a [Range<u64>]) -> Self {
        Self {
            is_browsing: true,
            lost,
            ..Self::new(
                disk,
                &Limits {
                    files_bytes: u64::MAX,
                },
            )
        }
    }

    pub(crate) fn whole(&self) -> Region<'_> {
        Region {
            meter: self,
            mapping: self,
            start: 0,
            size: self.size,
        }
    }

    fn charge(&self, cost: u64) -> Result<(), BootFilesError> {
        let left = self.left.get().checked_sub(cost);
        let most = self.most;
        self.left
            .set(left.ok_or(BootFilesError::TooManyReads { most })?);
        Ok(())
    }
}

/// The address space of a [`Region`]: a disk, or a volume that is composed of other regions. Callers stay within its size.
pub(crate) trait Mapping {
    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<(), BootFilesError>;
    /// Whether any byte of `range`, which is not empty, is lost.
    fn is_lost(&self, range: Range<u64>) -> bool;
}

impl Mapping for Meter<'_> {
    fn is_lost(&self, range: Range<u64>) -> bool {
        let first = self.lost.partition_point(|lost| lost.end <= range.start);
        let mut overlapping = self.lost[first..]
            .iter()
            .take_while(|lost| lost.start < range.end);
        overlapping.any(|lost| !lost.is_empty())
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<(), BootFilesError> {
        if !buffer.is_empty() && self.is_lost(offset..offset + buffer.len() as u64) {
            return Err(BootFilesError::Lost { offset });
        }
        self.charge((buffer.len() as u64).saturating_add(COST_OF_A_READ))?;
        let read = self.disk.read_exact_at(buffer, offset);
        read.map_err(|source| BootFilesError::Read {
            offset,
            length: buffer.len(),
            source,
        })
    }
}

/// A disk, a logical volume, or a part of one.
#[derive(Clone, Copy)]
pub(crate) struct Region<'a> {
    meter: &'a Meter<'a>,
    mapping: &'a dyn Mapping,
    start: u64,
    size: u64,
}

impl<'a> Region<'a> {
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Its place on the disk or logical volume.
    pub(crate) fn range(&self) -> Range<u64> {
        self.start..self.start + self.size
    }

    /// The first `size` bytes of `mapping`, with the limits of this region.
    pub(crate) fn mapped(&self, mapping: &'a dyn Mapping, size: u64) -> Self {
        Self {
            meter: self.meter,
            mapping,
            start: 0,
            size,
        }
    }

    /// Whether any byte of `range` is lost. Bytes past the end of the region are not.
    pub(crate) fn is_lost(&self, range: Range<u64>) -> bool {
        let end = range.end.min(self.size);
        range.start < end
            && self
                .mapping
                .is_lost(self.start + range.start..self.start + end)
    }

    /// Whether a byte is lost that none of the ranges covers.
    pub(crate) fn is_lost_outside(&self, mut covered: Vec<Range<u64>>) -> bool {
        covered.sort_unstable_by_key(|range| range.start);
        let mut end = 0;
        for range in covered {
            if self.is_lost(end..range.start) {
                return true;
            }
            end = end.max(range.end);
        }
        self.is_lost(end..self.size)
    }

    /// Whether a damaged directory block is an error. A boot may succeed without the names in it.
    pub(crate) fn needs_all_names(&self) -> bool {
        self.meter.is_browsing
    }

    /// A directory is read as a whole. Those of a boot loader are small.
    pub(crate) fn max_folder_bytes(&self) -> u64 {
        if self.meter.is_browsing {
            32 << 20
        } else {
            4 << 20
        }
    }

    /// A part of this region, cut off where the region ends; `None` if it begins behind the end.
    pub(crate) fn part(&self, start: u64, size: u64) -> Option<Self> {
        let most = self.size.checked_sub(start).filter(|most| *most > 0)?;
        Some(Self {
            meter: self.meter,
            mapping: self.mapping,
            start: self.start + start,
            size: size.min(most),
        })
    }

    /// Reads a folder by `read`. Names take much longer to take apart than bytes to read, so they count more.
    pub(crate) fn read_folder(
        &self,
        length: u64,
        read: impl FnOnce(&mut [u8]) -> Result<(), BootFilesError>,
    ) -> Result<Vec<u8>, BootFilesError> {
        self.meter.charge(length.saturating_mul(COST_OF_NAMES))?;
        let mut bytes = vec![0; length as usize];
        read(&mut bytes)?;
        Ok(bytes)
    }

    /// Fills `buffer`; `place` is what the error names if the region ends before.
    pub(crate) fn read(
        &self,
        place: &'static str,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), BootFilesError> {
        let end = offset.checked_add(buffer.len() as u64);
        if end.is_none_or(|end| end > self.size) {
            let what = "it points past the end of its partition";
            return Err(BootFilesError::Damaged { place, what });
        }
        self.mapping.read(buffer, self.start + offset)
    }

    pub(crate) fn read_array<const N: usize>(
        &self,
        place: &'static str,
        offset: u64,
    ) -> Result<[u8; N], BootFilesError> {
        let mut bytes = [0; N];
        self.read(place, offset, &mut bytes)?;
        Ok(bytes)
    }
}

/// Little-endian numbers out of a structure; zero where the structure is too short.
pub(crate) fn le16(bytes: &[u8], at: usize) -> u16 {
    array(bytes, at).map_or(0, u16::from_le_bytes)
}

pub(crate) fn le32(bytes: &[u8], at: usize) -> u32 {
    array(bytes, at).map_or(0, u32::from_le_bytes)
}

pub(crate) fn le64(bytes: &[u8], at: usize) -> u64 {
    array(bytes, at).map_or(0, u64::from_le_bytes)
}

/// The same for big-endian numbers.
pub(crate) fn be16(bytes: &[u8], at: usize) -> u16 {
    array(bytes, at).map_or(0, u16::from_be_bytes)
}

pub(crate) fn be64(bytes: &[u8], at: usize) -> u64 {
    array(bytes, at).map_or(0, u64::from_be_bytes)
}

pub(crate) fn be32(bytes: &[u8], at: usize) -> u32 {
    array(bytes, at).map_or(0, u32::from_be_bytes)
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}
