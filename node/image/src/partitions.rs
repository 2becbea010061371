//! Detects a truncated raw disk. Only its partition table shows how long it should be.

use godwit_boot_files::gpt::{Header, partition_sectors};

use crate::error::ImageError;
use crate::source::Source;

const SECTOR: u64 = 512;

/// Rejects a raw disk whose GPT has a partition past its end. The backup table may be missing, because images are often
/// truncated after the last partition.
pub(crate) fn check(disk: &Source) -> Result<(), ImageError> {
    if disk.length() < 2 * SECTOR {
        return Ok(());
    }
    let Some(header) = Header::parse(&disk.bytes_at(SECTOR)?) else {
        return Ok(());
    };
    let mut end = 0;
    for offset in header.entry_offsets(SECTOR) {
        if let Some((_, last)) = partition_sectors(&disk.bytes_at(offset)?) {
            end = last.saturating_add(1).max(end);
        }
    }
    disk.needs(end.saturating_mul(SECTOR))
}
