//! The digests of a file are in a replica's metadata, which its writer maintains, or else in a *digest file* beside it (DIG-02).
//!
//! Digests that are missing, damaged or for other content are no error: the table then lacks them.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use godwit_proto::replica_file::{
    DIGEST_STATE_OFFSET, DIGESTS_OFFSET, MARKS_OFFSET, MAX_VOLUME_BYTES, ReplicaHeader,
    SECTOR_BYTES,
};

use crate::sector::{self, SLOTS, Validity};
use crate::{NONE, REGION_BYTES, Table};

/// What follows the name of a file in that of its digest file.
pub const SUFFIX: &str = ".digests";

const MAGIC: u64 = u64::from_le_bytes(*b"GWDIGS01");

/// A modification time, in units of about 2^-30 s.
#[must_use]
pub fn modified(file: &Metadata) -> u64 {
    (file.mtime() << 30 | file.mtime_nsec()).cast_unsigned()
}

/// The content of the digest file for `data`, as that is now. It becomes invalid when `data` is modified.
///
/// # Errors
/// The status of `data` cannot be read.
pub fn encode_file(table: &Table, data: &File) -> io::Result<Vec<u8>> {
    let found = data.metadata()?;
    let header = sector::encode(0, &mut [MAGIC, found.len(), modified(&found)].into_iter());
    Ok([&header[..], &encode_table(table, SECTOR_BYTES as u64)].concat())
}

/// The digests of `data` in a digest file.
#[must_use]
pub fn read_file(file: &File, data: &File) -> Table {
    match (data.metadata(), read_sector(file, 0)) {
        (Ok(found), Some([MAGIC, size, time, ..]))
            if (size, time) == (found.len(), modified(&found)) =>
        {
            read_table(file, SECTOR_BYTES as u64, size)
        }
        _ => Table::default(),
    }
}

/// The digests of `data` in the metadata of its replica, which a writer may have open. `is_single` is whether the volume has no
/// other complete replica, so that an operator may have replaced the content (REP-23).
#[must_use]
pub fn read_replica(metadata: &File, data: &File, is_single: bool) -> Table {
    let read = || {
        // A writer stores a state that explains its write before it makes that write.
        let found = data.metadata().ok()?;
        let mut bytes = [0; ReplicaHeader::BYTES];
        metadata.read_exact_at(&mut bytes, 0).ok()?;
        let header = ReplicaHeader::decode(&bytes)?;
        let validity = Validity::from_numbers(read_sector(metadata, DIGEST_STATE_OFFSET));
        if header.inode != found.ino()
            || validity == Validity::Nothing
            || is_single && !validity.explains(modified(&found))
        {
            return None;
        }
        let mut table = read_table(metadata, DIGESTS_OFFSET, header.size_bytes);
        if validity == Validity::Unmarked {
            let mut marks = vec![0; table.0.len().div_ceil(8)];
            metadata.read_exact_at(&mut marks, MARKS_OFFSET).ok()?;
            for (region, digest) in table.0.iter_mut().enumerate() {
                if marks[region / 8] >> (region % 8) & 1 == 1 {
                    *digest = NONE;
                }
            }
        }
        // The file is extended before its replica grows, and a VM may have written there.
        if found.len() != header.size_bytes {
            table
                .0
                .truncate((header.size_bytes / REGION_BYTES) as usize);
        }
        Some(table)
    };
    read().unwrap_or_default()
}

/// Durably gives the new metadata of a replica the digests of `data`, which is durable. No process has the replica open.
///
/// # Errors
/// The file cannot be written. It has no digests then.
pub fn write_replica(metadata: &File, data: &File, table: &Table) -> io::Result<()> {
    metadata.write_all_at(&encode_table(table, DIGESTS_OFFSET), DIGESTS_OFFSET)?;
    // The state needs no barrier: the sectors were zeros, which count as missing digests.
    let validity = Validity::All(modified(&data.metadata()?));
    let state = sector::encode(DIGEST_STATE_OFFSET, &mut validity.numbers().into_iter());
    metadata.write_all_at(&state, DIGEST_STATE_OFFSET)?;
    metadata.sync_data()
}

fn encode_table(table: &Table, start: u64) -> Vec<u8> {
    let sectors = (start..).step_by(SECTOR_BYTES).zip(table.0.chunks(SLOTS));
    sectors
        .flat_map(|(offset, digests)| sector::encode(offset, &mut digests.iter().copied()))
        .collect()
}

fn read_table(file: &File, start: u64, size_bytes: u64) -> Table {
    let regions = size_bytes.min(MAX_VOLUME_BYTES).div_ceil(REGION_BYTES) as usize;
    let offsets = (start..).step_by(SECTOR_BYTES);
    let digests = offsets.flat_map(|offset| read_sector(file, offset).unwrap_or([NONE; SLOTS]));
    Table(digests.take(regions).collect())
}

fn read_sector(file: &File, offset: u64) -> Option<[u64; SLOTS]> {
    let mut bytes = [0; SECTOR_BYTES];
    file.read_exact_at(&mut bytes, offset).ok()?;
    sector::decode(&bytes, offset)
}
