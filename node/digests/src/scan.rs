//! Computes the digests of regions from their files.
//!
//! A digest is an XOR over blocks, so a block that several files share at one offset needs to be read only once. For that, the
//! caller passes one region of all files before the next.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};

use godwit_holes::HoleProbe;
use godwit_system::{extents, write_out};

use crate::{BLOCK_BYTES, Damage, EMPTY, REGION_BYTES, Table, contribution};

const BUFFER_BYTES: u64 = 1 << 20;
const BLOCKS: usize = (REGION_BYTES / BLOCK_BYTES) as usize;

/// The device and the address of a block.
type Place = (u64, u64);

/// Where a [`Scanner`] reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// Through the page cache, as a copy would.
    Cached,
    /// From the disk, as a file that shares the blocks would. Nothing stays in the cache.
    Disk,
}

/// Reads regions of files that nothing writes to.
#[derive(Debug)]
pub struct Scanner {
    reading: Reading,
    buffer: Vec<u8>,
    region: u64,
    /// For each block of that region, the contributions of its shared versions.
    shared: Vec<Vec<(Place, u64)>>,
    read_bytes: u64,
}

impl Scanner {
    /// A scanner that has read nothing.
    #[must_use]
    pub fn new(reading: Reading) -> Self {
        Self {
            reading,
            buffer: vec![0; BUFFER_BYTES as usize],
            region: 0,
            shared: vec![Vec::new(); BLOCKS],
            read_bytes: 0,
        }
    }

    /// The bytes that it has read from files.
    #[must_use]
    pub const fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// The regions of `file` that fail their digests or cannot be read. `step` gets each region that is done, and can end the check.
    ///
    /// # Errors
    /// That of `step`, or the status of the file cannot be read.
    pub fn check(
        &mut self,
        file: &File,
        table: &Table,
        step: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> io::Result<Vec<u64>> {
        let (size_bytes, mut failed) = (file.metadata()?.len(), Vec::new());
        let (holes, mut data) = (HoleProbe::of(file), None);
        for region in table.regions() {
            let range = Table::range(region, size_bytes);
            if data.is_none_or(|offset| offset < range.start) {
                data = Some(holes.next_data(file, range.start).unwrap_or(u64::MAX));
            }
            let found = match data < Some(range.end) {
                true => self.digest(file, region).ok(),
                false => Some(EMPTY),
            };
            failed.extend((found != Some(table.of(region))).then_some(region));
            step(region)?;
        }
        Ok(failed)
    }

    /// As [`Scanner::check`], as a summary.
    ///
    /// # Errors
    /// The status of the file cannot be read.
    pub fn find_damage(&mut self, file: &File, table: &Table) -> io::Result<Option<Damage>> {
        let (size_bytes, mut damage) = (file.metadata()?.len(), None);
        for region in self.check(file, table, &mut |_| Ok(()))? {
            Damage::add(&mut damage, region, size_bytes);
        }
        Ok(damage)
    }

    /// The digest of a region of `file`.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn digest(&mut self, file: &File, region: u64) -> io::Result<u64> {
        let found = file.metadata()?;
        let (range, holes) = (Table::range(region, found.len()), HoleProbe::of(file));
        let next_data = |offset| holes.next_data(file, offset).unwrap_or(u64::MAX);
        if range.is_empty() || next_data(range.start) >= range.end {
            return Ok(EMPTY);
        }
        if std::mem::replace(&mut self.region, region) != region {
            self.shared.iter_mut().for_each(Vec::clear);
        }
        let places = places(file, found.dev(), &range);
        self.evict(file, &range);
        let (mut digest, mut offset) = (EMPTY, range.start);
        while offset < range.end {
            if let Some(known) = self.known(&places, offset) {
                (digest, offset) = (digest ^ known, offset + BLOCK_BYTES);
                continue;
            }
            let data = next_data(offset).min(range.end);
            if data - data % BLOCK_BYTES > offset || data == range.end {
                offset = if data == range.end {
                    data
                } else {
                    data - data % BLOCK_BYTES
                };
                continue;
            }
            let limit = range.end.min(offset + BUFFER_BYTES);
            let mut blocks = (offset..limit).step_by(BLOCK_BYTES as usize);
            let end = blocks.find(|start| self.known(&places, *start).is_some());
            let run = offset..end.unwrap_or(limit);
            digest ^= self.read(file, &run, &places)?;
            offset = run.end;
        }
        self.evict(file, &range);
        Ok(digest)
    }

    fn known(&self, places: &[Option<Place>], offset: u64) -> Option<u64> {
        let place = (*places.get(block_of(offset))?)?;
        let mut versions = self.shared[block_of(offset)].iter();
        versions.find_map(|(other, sum)| (*other == place).then_some(*sum))
    }

    fn read(&mut self, file: &File, run: &Range<u64>, places: &[Option<Place>]) -> io::Result<u64> {
        let data = &mut self.buffer[..(run.end - run.start) as usize];
        file.read_exact_at(data, run.start)?;
        self.read_bytes += data.len() as u64;
        let (mut total, offsets) = (0, run.clone().step_by(BLOCK_BYTES as usize));
        for (offset, block) in offsets.zip(data.chunks(BLOCK_BYTES as usize)) {
            let sum = contribution(offset, block);
            if let Some(Some(place)) = places.get(block_of(offset)) {
                self.shared[block_of(offset)].push((*place, sum));
            }
            total ^= sum;
        }
        Ok(total)
    }

    fn evict(&self, file: &File, range: &Range<u64>) {
        if self.reading == Reading::Disk {
            write_out::evict(file, range);
        }
    }
}

const fn block_of(offset: u64) -> usize {
    (offset % REGION_BYTES / BLOCK_BYTES) as usize
}

/// The place of each whole block of a region that other files have too. It is empty if there is none.
fn places(file: &File, device: u64, region: &Range<u64>) -> Vec<Option<Place>> {
    let mut places = Vec::new();
    for (logical, physical) in extents::shared_in(file, region) {
        places.resize(BLOCKS, None);
        let first = logical
            .start
            .max(region.start)
            .next_multiple_of(BLOCK_BYTES);
        let end = logical.end.min(region.end);
        for offset in (first..end - end % BLOCK_BYTES).step_by(BLOCK_BYTES as usize) {
            places[block_of(offset)] = Some((device, physical + (offset - logical.start)));
        }
    }
    places
}
