//! Estimates how much of its image a disk still has, for forecasts (REP-25).

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use godwit_proto::cluster::Pool;
use godwit_proto::id::{ImageId, VolumeId};
use rustix::fs::{SeekFrom, seek};

use super::sharing::next_data;
use crate::Storage;

const BLOCK_BYTES: u64 = 4096;
const SAMPLES: u64 = 128;
/// Coprime to [`SAMPLES`], so that the samples are spread over the image even if the time ends after a few.
const STRIDE: u64 = 79;
/// The rest of a more fragmented image counts as changed.
const MAX_EXTENTS: usize = 1 << 16;

impl Storage {
    /// The bytes of `image` that are unchanged in `volume`, from as many samples as it can read until `deadline`. `None` if
    /// this node lacks either file, or cannot read it.
    #[must_use]
    pub fn estimate_image_bytes(
        &self,
        (pool, volume): (&Pool, VolumeId),
        image: ImageId,
        deadline: Instant,
    ) -> Option<u64> {
        let disk = self
            .open_pool(pool)?
            .open_existing(&volume.to_string())
            .ok()?;
        let image = self.open_image(image).ok()??;
        equal_bytes(&image.0, &disk, deadline).ok()
    }
}

fn equal_bytes(image: &File, disk: &File, deadline: Instant) -> io::Result<u64> {
    let extents = whole_blocks(image)?;
    let total: u64 = extents.iter().map(|blocks| blocks.end - blocks.start).sum();
    let (mut taken, mut equal) = (0, 0);
    let [mut original, mut current] = [[0; BLOCK_BYTES as usize]; 2];
    while taken < SAMPLES && (taken == 0 || Instant::now() < deadline) {
        let nth = (2 * (taken * STRIDE % SAMPLES) + 1) * total / (2 * SAMPLES);
        let Some(block) = extents.iter().cloned().flatten().nth(nth as usize) else {
            return Ok(0);
        };
        image.read_exact_at(&mut original, block * BLOCK_BYTES)?;
        disk.read_exact_at(&mut current, block * BLOCK_BYTES)?;
        equal += u64::from(original == current);
        taken += 1;
    }
    Ok(total * equal / taken * BLOCK_BYTES)
}

/// The numbers of the blocks that have data.
fn whole_blocks(file: &File) -> io::Result<Vec<Range<u64>>> {
    let (mut extents, mut offset) = (Vec::new(), 0);
    while extents.len() < MAX_EXTENTS
        && let Some(start) = next_data(file, offset)?
    {
        offset = seek(file, SeekFrom::Hole(start))?;
        let first = start / BLOCK_BYTES;
        extents.push(first..first.max(offset / BLOCK_BYTES));
    }
    Ok(extents)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_estimate_follows_the_unchanged_data_of_a_sparse_image() {
        const MIB: u64 = 1 << 20;
        let [image, disk] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        let later = Instant::now() + Duration::from_mins(1);
        assert_eq!(equal_bytes(&image, &disk, later).unwrap(), 0);
        for file in [&image, &disk] {
            file.set_len((100 << 30) + 512).unwrap();
            for offset in [0, 50 << 30] {
                file.write_all_at(&vec![7; 4 << 20], offset).unwrap();
            }
        }
        assert_eq!(equal_bytes(&image, &disk, later).unwrap(), 8 * MIB);
        // Data outside the image's neither counts nor disturbs.
        for offset in [50 << 30, 70 << 30] {
            disk.write_all_at(&vec![9; 2 << 20], offset).unwrap();
        }
        assert_eq!(equal_bytes(&image, &disk, later).unwrap(), 6 * MIB);
    }
}
