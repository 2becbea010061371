//! Makes a copy that has just arrived share the blocks that it has in common with a relative (REP-35).
//!
//! The kernel compares the contents itself. So neither file changes, and neither VM learns anything about the other's disk.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use godwit_proto::cluster::Pool;
use godwit_proto::id::VolumeId;
use godwit_system::extents::{share_range_if_equal, shared_in};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::Storage;

/// Each step blocks the writes of both VMs for at most this much data.
const STEP_BYTES: usize = 1 << 20;
/// Shorter ranges would fragment the file for little gain.
const UNIT_BYTES: usize = 64 << 10;
/// The most steps that are skipped after one that found nothing, so that an unrelated disk is only sampled.
const MAX_SKIPPED_STEPS: u64 = 32;

impl Storage {
    /// Shares what `volume` has in common with `relative` at the same offsets, for as long as `may_continue`, which may block.
    /// Returns the bytes that are now shared.
    ///
    /// # Errors
    /// A file is missing or unreadable, or the pool cannot share blocks.
    pub fn share_equal_blocks(
        &self,
        pool: &Pool,
        volume: VolumeId,
        relative: VolumeId,
        may_continue: &dyn Fn() -> bool,
    ) -> io::Result<u64> {
        let directory = self.require_pool(pool).map_err(io::Error::other)?;
        let from = directory.open_existing(&relative.to_string())?;
        share_equal(
            &from,
            &directory.open_existing(&volume.to_string())?,
            may_continue,
        )
    }
}

fn share_equal(from: &File, to: &File, may_continue: &dyn Fn() -> bool) -> io::Result<u64> {
    let (step, unit) = (STEP_BYTES as u64, UNIT_BYTES as u64);
    let end = from.metadata()?.len().min(to.metadata()?.len()) / unit * unit;
    let mut buffers = [vec![0; STEP_BYTES], vec![0; STEP_BYTES]];
    let (mut offset, mut shared, mut misses) = (0, 0, 0);
    while let Some(start) = next_data(to, offset)?
        .map(|start| start / step * step)
        .filter(|&start| start < end)
        && may_continue()
    {
        let range = start..end.min(start + step);
        offset = start + step;
        // What came from a seed stays with it.
        let sharing = shared_in(to, &range);
        let is_shared = |part: &Range<u64>| {
            sharing
                .iter()
                .any(|(has, _)| has.start <= part.start && part.end <= has.end)
        };
        if is_shared(&range) {
            continue;
        }
        if let Some(data) = next_data(from, start)?
            .or(Some(end))
            .filter(|&data| data >= offset)
        {
            offset = data;
            continue;
        }
        let (began, before) = (Instant::now(), shared);
        let length = (range.end - start) as usize;
        from.read_exact_at(&mut buffers[0][..length], start)?;
        to.read_exact_at(&mut buffers[1][..length], start)?;
        let units = buffers[0][..length]
            .chunks(UNIT_BYTES)
            .zip(buffers[1].chunks(UNIT_BYTES));
        let is_candidate = |(at, (theirs, ours)): (u64, (&[u8], &[u8]))| {
            theirs == ours && ours != [0; UNIT_BYTES] && !is_shared(&(at..at + unit))
        };
        let candidates = Vec::from_iter(range.step_by(UNIT_BYTES).zip(units).map(is_candidate));
        let mut at = start;
        for run in candidates.chunk_by(PartialEq::eq) {
            let part = at..at + run.len() as u64 * unit;
            at = part.end;
            if run[0] {
                shared += share_range_if_equal(from, to, part)?;
            }
        }
        misses = if shared > before { 0 } else { misses + 1 };
        offset += (misses / 4).min(MAX_SKIPPED_STEPS) * step;
        // The VMs get at least half of the time.
        std::thread::sleep(began.elapsed());
    }
    Ok(shared)
}

/// The first offset from `offset` on that is no hole.
pub(super) fn next_data(file: &File, offset: u64) -> io::Result<Option<u64>> {
    match seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => Ok(None),
        found => Ok(Some(found?)),
    }
}
