//! Pages that the target reads from its own disks instead of the link (MIG-110 to MIG-115).
//!
//! In the first round, the link and the [`Referrer`] take their pages from one queue, so their speeds decide the split. The
//! referrer sends the places and digests of pages that have a hint. The target's [`Filler`] reads those blocks, and writes the
//! ones that match into memory. All others return to the queue.

#![allow(clippy::disallowed_methods)] // an edge: it runs threads, and paces requests by the clock

mod estimate;
mod filler;
mod plan;
mod referrer;
mod task;
#[cfg(test)]
mod tests;

pub(crate) use estimate::estimate;
pub(crate) use filler::Filler;
pub(crate) use plan::remaining_hints;
pub(crate) use referrer::{Referrer, Savings};
pub(crate) use task::{Input, refer};

use godwit_proto::migrate::{DiskPages, DiskRun};

use crate::ports::PAGE_BYTES;

const SECTOR_BYTES: u64 = 512;
const PAGE_SECTORS: u64 = PAGE_BYTES as u64 / SECTOR_BYTES;
/// The most pages of a request with digests: 1 MiB.
const REQUEST_PAGES: usize = 256;
/// The most pages of a request without digests.
const HINT_PAGES: usize = 4096;
/// The most requests with digests that may be unanswered.
const MAX_REQUESTS: usize = 64;

/// Joins hints, each a page and its sector, into runs.
fn runs_of(hints: impl Iterator<Item = (u64, u64)>) -> Vec<DiskRun> {
    let mut runs: Vec<DiskRun> = Vec::new();
    for (page, sector) in hints {
        // RAM has at most 2^28 pages.
        let first = page as u32;
        match runs.last_mut() {
            Some(last)
                if last.first + last.count == first
                    && last.sector + u64::from(last.count) * PAGE_SECTORS == sector =>
            {
                last.count += 1;
            }
            _ => runs.push(DiskRun {
                sector,
                first,
                count: 1,
            }),
        }
    }
    runs
}

/// The inverse of [`runs_of`].
fn hints_of(runs: &[DiskRun]) -> impl Iterator<Item = (u64, u64)> {
    runs.iter().flat_map(|run| {
        (0..run.count.into()).map(|index: u64| {
            (
                u64::from(run.first) + index,
                run.sector + index * PAGE_SECTORS,
            )
        })
    })
}

/// The size of a request on the wire, to within a few bytes.
pub(crate) fn wire_bytes(request: &DiskPages) -> u64 {
    const HEADER_BYTES: usize = 64;
    (HEADER_BYTES + size_of_val(&*request.runs) + size_of_val(&*request.digests)) as u64
}
