//! Repairs a file that was extended for a resize that was never committed, as happens below feature level 4 (REP-13).

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use godwit_control_plane::volumes::trimmed_length;
use godwit_proto::codes::CodedError;
use godwit_proto::id::VolumeId;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::growth::locked;
use super::{pool_files, replicas, unusable};
use crate::{StateReader, Storage};

const CHUNK_BYTES: u64 = 1 << 20;
/// Bounds the delay of a start on a file system that does not report holes.
const MAX_CHUNKS: usize = 4096;

impl Storage {
    /// Removes the zeros past the end of a volume, if they make its file unusable. Any other file is left to the caller's checks.
    /// No VM may be using the volume. `refresh` brings `cluster` up to date, and is called only if there is something to remove.
    ///
    /// # Errors
    /// The file is too long, and `refresh` or the file system has failed.
    pub fn trim_oversized(
        &self,
        cluster: &impl StateReader,
        id: VolumeId,
        refresh: &dyn Fn() -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        if crate::rbd::find_volume(cluster, id).is_some() {
            return Ok(());
        }
        let Ok((volume, pool)) = self.find_volume(cluster, id) else {
            return Ok(());
        };
        let (name, failed) = (id.to_string(), |error| unusable(&volume, &pool, &error));
        let excess = |extended_bytes: u64| {
            let header = replicas::read_header(&pool, id).ok()?;
            let committed_bytes = extended_bytes.max(header.map_or(0, |header| header.size_bytes));
            let found_bytes = pool_files::facts(&pool, &name).ok()??.size_bytes;
            let length = cluster.read_state(|state| {
                trimmed_length(
                    state,
                    self.node,
                    state.volume(id)?,
                    found_bytes,
                    committed_bytes,
                )
            })?;
            Some(length..found_bytes)
        };
        // The length of a released version's file may be the mark of a handover.
        let is_from_resize = |range: &Range<u64>| range.end.is_multiple_of(512);
        let Some(range) = excess(self.extensions.size(id)).filter(is_from_resize) else {
            return Ok(());
        };
        let file = pool.open_existing(&name).map_err(failed)?;
        if pool_files::is_locked(&pool, id) || !is_zero(&file, &range).map_err(failed)? {
            return Ok(());
        }
        // A state that is newer than the file's length has every resize that could explain it.
        refresh()?;
        let lock = self.extensions.lock_of(id);
        let extended_bytes = locked(&lock);
        if excess(*extended_bytes).as_ref() == Some(&range) {
            // If a power cut undoes this, the next start repeats it.
            file.set_len(range.start).map_err(failed)?;
            tracing::info!(
                volume = volume.meta.name,
                ?range,
                "removed the zeros that a rejected resize left in a file"
            );
        }
        Ok(())
    }
}

/// Whether the end of a file is known to have only zeros.
fn is_zero(file: &File, range: &Range<u64>) -> io::Result<bool> {
    let (mut offset, mut buffer) = (range.start, vec![0; CHUNK_BYTES as usize]);
    let zeros = buffer.clone();
    for _ in 0..MAX_CHUNKS {
        offset = match seek(file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => range.end,
            found => found.unwrap_or(offset),
        };
        let length = CHUNK_BYTES.min(range.end.saturating_sub(offset)) as usize;
        file.read_exact_at(&mut buffer[..length], offset)?;
        if length == 0 || buffer != zeros {
            return Ok(length == 0);
        }
        offset += length as u64;
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_byte_past_the_end_of_a_volume_is_data() {
        let (file, range) = (tempfile::tempfile().unwrap(), 512..8 << 20);
        file.write_all_at(&[7; 512], 0).unwrap();
        file.set_len(range.end).unwrap();
        for offset in [range.start, 3 << 20, range.end - 1] {
            for byte in [1, 0] {
                file.write_all_at(&[byte], offset).unwrap();
                assert_eq!(is_zero(&file, &range).unwrap(), byte == 0, "{offset}");
            }
        }
    }
}
