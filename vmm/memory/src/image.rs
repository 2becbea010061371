//! Guest memory as a file: written for a snapshot, and read back as a whole.
//!
//! The file has the layout of the memory file. Chunks that contain only zeros are holes. Every
//! chunk has a digest, which is stored in the snapshot's state, so that each chunk can be checked
//! on its own.

use std::fs::File;
use std::io;
use std::num::NonZeroUsize;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use godwit_proto::state::memory::SnapshotMemory;
use xxhash_rust::xxh3::xxh3_64;

use super::GuestRam;
use super::layout::PAGE_SIZE;
use crate::locked;

/// Smallest chunk, bytes: a page fault of a lazy restore reads at least this much.
const MIN_CHUNK: u64 = 64 << 10;
/// Largest chunk that is accepted from a snapshot, bytes.
const MAX_CHUNK: u64 = 2 << 20;
/// Chunks grow with memory so that their digests stay within 8 MiB.
const MAX_CHUNKS: u64 = 1 << 20;
/// How much a thread copies at a time, bytes; a multiple of every chunk size.
const BATCH: u64 = 2 << 20;
/// Number of copying threads; more do not make any disk faster.
const MAX_THREADS: usize = 4;

/// Why an image could not be written or read.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The file cannot be written.
    #[error("cannot write guest memory at offset {offset:#x}; check the free space on the disk")]
    Write {
        /// Offset in the file.
        offset: u64,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The file cannot be read.
    #[error("cannot read the snapshot's memory at offset {offset:#x}")]
    Read {
        /// Offset in the file.
        offset: u64,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// Guest memory itself cannot be accessed.
    #[error("cannot access guest memory at offset {offset:#x}")]
    Guest {
        /// Offset in the memory file.
        offset: u64,
        /// The error of vm-memory.
        #[source]
        source: vm_memory::GuestMemoryError,
    },
    /// The content does not match its digest.
    #[error("the snapshot's memory is corrupt at offset {offset:#x}: checksum mismatch")]
    Damaged {
        /// Offset in the file.
        offset: u64,
    },
    /// The description of the image does not fit this guest.
    #[error("{what} in the snapshot is {found}, but must be {need}")]
    Description {
        /// The field.
        what: &'static str,
        /// Its value.
        found: u64,
        /// The accepted values, in words.
        need: String,
    },
}

/// The chunk size for a guest with `bytes` of memory.
fn chunk_bytes(bytes: u64) -> u64 {
    bytes
        .div_ceil(MAX_CHUNKS)
        .next_power_of_two()
        .clamp(MIN_CHUNK, MAX_CHUNK)
}

/// Checks a snapshot's description of its memory against the guest.
///
/// # Errors
/// [`ImageError::Description`].
pub fn check(description: &SnapshotMemory, ram_bytes: u64) -> Result<(), ImageError> {
    let wrong = |what, found: u64, need: String| Err(ImageError::Description { what, found, need });
    let chunk = u64::from(description.chunk_bytes);
    if !chunk.is_power_of_two() || !(PAGE_SIZE..=MAX_CHUNK).contains(&chunk) {
        return wrong(
            "the chunk size",
            chunk,
            "a power of two from 4096 to 2097152".into(),
        );
    }
    if description.file_bytes != ram_bytes {
        return wrong(
            "the memory size",
            description.file_bytes,
            format!("{ram_bytes}"),
        );
    }
    let digests = description.digests.len() as u64;
    if digests != ram_bytes.div_ceil(chunk) {
        let need = format!("{}, one per chunk", ram_bytes.div_ceil(chunk));
        return wrong("the number of digests", digests, need);
    }
    Ok(())
}

/// Writes all of `ram` to `file`, which must be empty. Returns the description and the number of
/// bytes written. The result is one moment only if the guest is paused and its devices are quiesced.
///
/// # Errors
/// [`ImageError::Write`] or [`ImageError::Guest`].
pub fn write(ram: &GuestRam, file: &File) -> Result<(SnapshotMemory, u64), ImageError> {
    let chunk = chunk_bytes(ram.bytes());
    file.set_len(ram.bytes())
        .map_err(|source| ImageError::Write { offset: 0, source })?;
    let zero_digest = xxh3_64(&vec![0; chunk as usize]);
    let chunks = ram.bytes().div_ceil(chunk) as usize;
    let digests = Mutex::new(vec![zero_digest; chunks]);
    let written = AtomicU64::new(0);
    in_batches(ram.bytes(), |offset, buffer| {
        if is_hole(ram, offset, buffer.len() as u64) {
            return short_last_chunk(&digests, chunk, offset, buffer);
        }
        read_guest(ram, offset, buffer)?;
        for (index, bytes) in buffer.chunks(chunk as usize).enumerate() {
            let at = offset + index as u64 * chunk;
            let digest = xxh3_64(bytes);
            if digest != zero_digest {
                locked(&digests)[(at / chunk) as usize] = digest;
                file.write_all_at(bytes, at)
                    .map_err(|source| ImageError::Write { offset: at, source })?;
                written.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            }
        }
        Ok(())
    })?;
    let description = SnapshotMemory {
        chunk_bytes: chunk as u32,
        digests: std::mem::take(&mut *locked(&digests)),
        file_bytes: ram.bytes(),
    };
    Ok((description, written.into_inner()))
}

/// The description of the first `bytes` of `file`.
///
/// # Errors
/// [`ImageError::Read`].
pub fn describe(file: &File, bytes: u64) -> Result<SnapshotMemory, ImageError> {
    let chunk = chunk_bytes(bytes);
    let digests = Mutex::new(vec![0; bytes.div_ceil(chunk) as usize]);
    in_batches(bytes, |offset, buffer| {
        file.read_exact_at(buffer, offset)
            .map_err(|source| ImageError::Read { offset, source })?;
        for (index, bytes) in ((offset / chunk) as usize..).zip(buffer.chunks(chunk as usize)) {
            let digest = xxh3_64(bytes);
            locked(&digests)[index] = digest;
        }
        Ok(())
    })?;
    let digests = std::mem::take(&mut *locked(&digests));
    Ok(SnapshotMemory {
        chunk_bytes: chunk as u32,
        digests,
        file_bytes: bytes,
    })
}

/// Handles a last chunk that is shorter than the others. If it is zero, its digest differs from
/// that of a whole chunk of zeros.
fn short_last_chunk(
    digests: &Mutex<Vec<u64>>,
    chunk: u64,
    offset: u64,
    zeros: &[u8],
) -> Result<(), ImageError> {
    let tail = zeros.len() as u64 % chunk;
    if tail != 0 {
        let last = (offset + zeros.len() as u64) / chunk;
        locked(digests)[last as usize] = xxh3_64(&vec![0; tail as usize]);
    }
    Ok(())
}

/// Reads all of `file` into `ram`, which must be unused, and checks it against `description`, which
/// must have passed [`check`].
///
/// # Errors
/// [`ImageError`]; memory then holds parts of the image.
pub fn read(ram: &GuestRam, file: &File, description: &SnapshotMemory) -> Result<(), ImageError> {
    let chunk = u64::from(description.chunk_bytes);
    let zero_digest = xxh3_64(&vec![0; chunk as usize]);
    in_batches(ram.bytes(), |offset, buffer| {
        file.read_exact_at(buffer, offset)
            .map_err(|source| ImageError::Read { offset, source })?;
        for (index, bytes) in buffer.chunks(chunk as usize).enumerate() {
            let at = offset + index as u64 * chunk;
            let digest = xxh3_64(bytes);
            if digest != description.digests[(at / chunk) as usize] {
                return Err(ImageError::Damaged { offset: at });
            }
            // Unused memory is zero already; writing to it would only allocate pages.
            if digest != zero_digest {
                write_guest(ram, at, bytes)?;
            }
        }
        Ok(())
    })
}

/// Calls `work(offset, buffer)` for each batch of `0..bytes`, on several threads. Stops at the
/// first error.
fn in_batches(
    bytes: u64,
    work: impl Fn(u64, &mut [u8]) -> Result<(), ImageError> + Sync,
) -> Result<(), ImageError> {
    let next = AtomicU64::new(0);
    let threads = thread::available_parallelism()
        .map_or(1, NonZeroUsize::get)
        .min(MAX_THREADS);
    let run = || {
        let mut buffer = vec![0; BATCH as usize];
        loop {
            let offset = next.fetch_add(BATCH, Ordering::Relaxed);
            if offset >= bytes {
                return Ok(());
            }
            let len = BATCH.min(bytes - offset) as usize;
            if let Err(error) = work(offset, &mut buffer[..len]) {
                next.store(bytes, Ordering::Relaxed);
                return Err(error);
            }
        }
    };
    thread::scope(|scope| {
        let others: Vec<_> = (1..threads).map(|_| scope.spawn(run)).collect();
        let mut result = run();
        for other in others {
            let other = other.join().expect("copying does not panic");
            result = result.and(other);
        }
        result
    })
}

/// Whether the memory file has no pages in the range. This neither allocates nor accesses pages.
fn is_hole(ram: &GuestRam, offset: u64, len: u64) -> bool {
    ram.next_data(offset)
        .is_some_and(|data| data >= offset + len)
}

/// As [`GuestRam::read`], with an error that names the offset.
pub fn read_guest(ram: &GuestRam, offset: u64, buffer: &mut [u8]) -> Result<(), ImageError> {
    ram.read(offset, buffer)
        .map_err(|source| ImageError::Guest { offset, source })
}

fn write_guest(ram: &GuestRam, offset: u64, bytes: &[u8]) -> Result<(), ImageError> {
    ram.write(offset, bytes)
        .map_err(|source| ImageError::Guest { offset, source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HugePages;
    use vm_memory::{Bytes, GuestAddress};

    const SIZE: u64 = (17 << 20) + 8192;

    fn filled() -> GuestRam {
        let ram = GuestRam::allocate(SIZE, HugePages::None).unwrap();
        for page in (0..SIZE / PAGE_SIZE).filter(|p| p % 37 == 5 || *p == SIZE / PAGE_SIZE - 1) {
            ram.memory()
                .write_obj(page | 1 << 40, GuestAddress(page * PAGE_SIZE + 16))
                .unwrap();
        }
        ram
    }

    fn contents(ram: &GuestRam) -> Vec<u8> {
        let mut bytes = vec![0; SIZE as usize];
        read_guest(ram, 0, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn what_is_written_is_what_is_read() {
        let ram = filled();
        let file = tempfile::tempfile().unwrap();
        let (description, _) = write(&ram, &file).unwrap();
        check(&description, SIZE).unwrap();
        let back = GuestRam::allocate(SIZE, HugePages::None).unwrap();
        read(&back, &file, &description).unwrap();
        assert!(contents(&ram) == contents(&back));
    }

    #[test]
    fn an_empty_guest_takes_no_room() {
        let ram = GuestRam::allocate(SIZE, HugePages::None).unwrap();
        let file = tempfile::tempfile().unwrap();
        let (description, written) = write(&ram, &file).unwrap();
        assert_eq!(written, 0);
        read(&ram, &file, &description).unwrap();
    }

    #[test]
    fn every_damaged_byte_is_found() {
        let ram = filled();
        let file = tempfile::tempfile().unwrap();
        let (description, _) = write(&ram, &file).unwrap();
        for offset in (0..SIZE).step_by(997 * 1021) {
            let mut byte = [0];
            file.read_exact_at(&mut byte, offset).unwrap();
            file.write_all_at(&[byte[0] ^ 0x10], offset).unwrap();
            let back = GuestRam::allocate(SIZE, HugePages::None).unwrap();
            let result = read(&back, &file, &description);
            assert!(
                matches!(result, Err(ImageError::Damaged { .. })),
                "offset {offset}"
            );
            file.write_all_at(&byte, offset).unwrap();
        }
    }

    #[test]
    fn a_description_that_does_not_fit_is_refused() {
        let good = SnapshotMemory {
            chunk_bytes: MIN_CHUNK as u32,
            digests: vec![0; SIZE.div_ceil(MIN_CHUNK) as usize],
            file_bytes: SIZE,
        };
        check(&good, SIZE).unwrap();
        let mut short = good.clone();
        short.digests.pop();
        let smaller = SnapshotMemory {
            file_bytes: SIZE - 4096,
            ..good.clone()
        };
        for chunk_bytes in [0, 1, 65535, 4 << 20] {
            let mut odd = good.clone();
            odd.chunk_bytes = chunk_bytes;
            assert!(check(&odd, SIZE).is_err(), "{chunk_bytes}");
        }
        assert!(check(&short, SIZE).is_err());
        assert!(check(&smaller, SIZE).is_err());
    }

    #[test]
    fn chunks_grow_so_that_digests_fit_a_record() {
        assert_eq!(chunk_bytes(16 << 20), MIN_CHUNK);
        assert_eq!(chunk_bytes(64 << 30), MIN_CHUNK);
        assert_eq!(chunk_bytes(1 << 40), 1 << 20);
    }
}
