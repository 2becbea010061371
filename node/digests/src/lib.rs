//! The digests of stored data (`docs/spec/digests.md`).
//!
//! | module | job |
//! |---|---|
//! | [`sector`] | the unit in which digests are stored, and which of a replica's are valid |
//! | [`stored`] | reads and writes the digests of a file that no writer has open |
//! | `table` | the digests of one file |
//! | `combine` | rebuilds a region from copies that are damaged in different blocks |
//! | `scan` | computes the digests of files, and reads the blocks that they share once |

#![forbid(unsafe_code)]

mod combine;
mod scan;
pub mod sector;
pub mod stored;
mod table;

pub use combine::combine;
pub use godwit_proto::replica_file::REGION_BYTES;
pub use scan::{Reading, Scanner};
pub use table::{Damage, Table};
use twox_hash::XxHash3_64;

/// Stands for a missing digest.
pub const NONE: u64 = 0;
/// The digest of a region of zeros.
pub const EMPTY: u64 = u64::MAX;
/// The unit that is hashed.
pub const BLOCK_BYTES: u64 = 4096;

static ZEROS: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];

/// What `data` at `offset`, the start of a block, contributes to the digest of its region, by XOR. Zeros contribute nothing, so
/// holes need no reading.
#[must_use]
pub fn contribution(offset: u64, data: &[u8]) -> u64 {
    contribution_in_blocks(BLOCK_BYTES, offset, data)
}

/// As [`contribution`], with the smaller blocks of a simulation.
#[must_use]
pub fn contribution_in_blocks(block_bytes: u64, offset: u64, data: &[u8]) -> u64 {
    data.chunks(block_bytes as usize)
        .zip(offset / block_bytes..)
        .filter(|(block, _)| **block != ZEROS[..block.len()])
        .fold(0, |sum, (block, number)| {
            let placed = [XxHash3_64::oneshot(block), number].map(u64::to_le_bytes);
            sum ^ XxHash3_64::oneshot(placed.as_flattened())
        })
}

/// The digest of `data`, which is all of `region`.
#[must_use]
pub fn digest_of(region: u64, data: &[u8]) -> u64 {
    EMPTY ^ contribution(region * REGION_BYTES, data)
}

#[cfg(test)]
mod tests;
