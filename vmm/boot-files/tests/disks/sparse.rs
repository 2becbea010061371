//! The input format of the fuzz targets for disks, in which a large file system takes only a few KiB.
//!
//! Three little-endian `u32` come first: the size of the disk, and the start and length of a lost range, all in sectors. Records
//! follow, each with a `u32` index and that piece of the disk. Everything else is zero.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use godwit_boot_files::ReadAt;

pub(crate) const PIECE: usize = 64;

pub(crate) struct Sparse<'a> {
    size: u64,
    pub(crate) lost: Range<u64>,
    /// By offset.
    pieces: BTreeMap<u64, &'a [u8]>,
}

impl<'a> Sparse<'a> {
    pub(crate) fn decode(input: &'a [u8]) -> Option<Self> {
        let number =
            |bytes: &[u8]| u64::from(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]));
        let (header, records) = input.split_at_checked(12)?;
        let [size, start, length] = [0, 4, 8].map(|at| number(&header[at..]) * 512);
        let records = records.as_chunks::<{ 4 + PIECE }>().0.iter();
        Some(Self {
            size,
            lost: start..start + length,
            pieces: records
                .map(|it| (number(it) * PIECE as u64, &it[4..]))
                .collect(),
        })
    }
}

impl ReadAt for Sparse<'_> {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        buffer.fill(0);
        let end = offset + buffer.len() as u64;
        for (&start, piece) in self.pieces.range(offset - offset % PIECE as u64..end) {
            let from = &piece[offset.saturating_sub(start) as usize..];
            let to = &mut buffer[start.saturating_sub(offset) as usize..];
            let length = from.len().min(to.len());
            to[..length].copy_from_slice(&from[..length]);
        }
        Ok(())
    }
}
