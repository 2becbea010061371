//! Compares the files of two replicas byte by byte, while their canary may be writing. Uses none of the mirror's code.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use crate::canary_disk::{BLOCK_BYTES, write_number};

const CHUNK_BYTES: usize = 256 << 10;

/// Describes the first difference. Blocks with a write whose number is above `flushed` may still be in flight, and are ignored.
pub(crate) fn difference(files: &[File; 2], flushed: u64) -> io::Result<Option<String>> {
    let (size, other) = (files[0].metadata()?.len(), files[1].metadata()?.len());
    if size != other {
        return Ok(Some(format!("the sizes are {size} and {other} bytes")));
    }
    let mut data = [Vec::new(), Vec::new()];
    // The numbers of the writes at `offset`, if the bytes from there on differ.
    let mut compare = |offset: u64, length: usize| -> io::Result<Option<[u64; 2]>> {
        for (file, data) in files.iter().zip(&mut data) {
            data.resize(length.min((size - offset) as usize), 0);
            file.read_exact_at(data, offset)?;
        }
        Ok((data[0] != data[1]).then(|| [write_number(&data[0]), write_number(&data[1])]))
    };
    let is_flushed = |numbers: &[u64; 2]| numbers.iter().all(|number| *number <= flushed);
    for chunk in (0..size).step_by(CHUNK_BYTES) {
        if compare(chunk, CHUNK_BYTES)?.is_none() {
            continue;
        }
        for offset in (chunk..size.min(chunk + CHUNK_BYTES as u64)).step_by(BLOCK_BYTES) {
            // Twice, because a read that races with a write can return the old header with new data.
            if compare(offset, BLOCK_BYTES)?.is_some()
                && let Some([one, other]) = compare(offset, BLOCK_BYTES)?.filter(is_flushed)
            {
                return Ok(Some(format!(
                    "the blocks at offset {offset} differ (writes {one} and {other})"
                )));
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::canary_disk::MAGIC;

    #[test]
    fn only_unflushed_writes_may_differ() {
        let files = [(); 2].map(|()| tempfile::tempfile().unwrap());
        let found = |flushed| difference(&files, flushed).unwrap();
        let write = |file: usize, number| {
            let header = [MAGIC, 0, number].map(u64::to_le_bytes);
            files[file]
                .write_all_at(header.as_flattened(), 300 << 10)
                .unwrap();
        };
        files[0].set_len(1 << 20).unwrap();
        assert!(found(0).unwrap().contains("sizes"));
        files[1].set_len(1 << 20).unwrap();
        write(0, 9);
        write(1, 5);
        assert_eq!(found(8), None);
        assert!(found(9).unwrap().contains("307200 differ (writes 9 and 5)"));
        write(1, 9);
        assert_eq!(found(u64::MAX), None);
        files[1].write_all_at(&[1], (1 << 20) - 1).unwrap();
        assert!(found(0).is_some());
    }
}
