//! Writes to a replica past the page cache (POOL-07).
//!
//! They use the replica's second descriptor, so that reads and unaligned writes can stay buffered on the first. The kernel keeps
//! both coherent, because the writes to a replica never run concurrently.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{OFlags, fcntl_setfl};

use crate::locked;

/// Enough for common disks, and for XFS to copy a shared block.
const ALIGNMENT: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct DirectWrites {
    is_wanted: AtomicBool,
    descriptor: Mutex<Descriptor>,
}

#[derive(Debug, Default)]
enum Descriptor {
    #[default]
    Buffered,
    /// With space for an aligned copy of the data.
    Direct(Vec<u8>),
    /// The file system has no direct I/O, or the VM has the descriptor.
    Unavailable,
}

impl DirectWrites {
    /// Follows the pool's option.
    pub(crate) fn set(&self, file: &File, is_wanted: bool) {
        if self.is_wanted.swap(is_wanted, Ordering::Relaxed) || !is_wanted {
            return;
        }
        let mut descriptor = locked(&self.descriptor);
        if matches!(*descriptor, Descriptor::Buffered) {
            *descriptor = match fcntl_setfl(file, OFlags::DIRECT) {
                Ok(()) => Descriptor::Direct(Vec::new()),
                Err(error) => unsupported(&error.into()),
            };
        }
    }

    /// `None` if the write must go through the page cache.
    pub(crate) fn write(&self, file: &File, data: &[u8], offset: u64) -> Option<io::Result<()>> {
        let is_aligned =
            offset.is_multiple_of(ALIGNMENT as u64) && data.len().is_multiple_of(ALIGNMENT);
        if !is_aligned || !self.is_wanted.load(Ordering::Relaxed) {
            return None;
        }
        let mut descriptor = locked(&self.descriptor);
        let Descriptor::Direct(buffer) = &mut *descriptor else {
            return None;
        };
        buffer.resize(buffer.len().max(data.len() + ALIGNMENT), 0);
        let start = buffer.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        let aligned = &mut buffer[start..][..data.len()];
        aligned.copy_from_slice(data);
        match file.write_all_at(aligned, offset) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                *descriptor = unsupported(&error);
                None
            }
            written => Some(written),
        }
    }

    /// Makes the descriptor a buffered one for good, so that a running VM can switch to it.
    pub(crate) fn release<'a>(&self, file: &'a File) -> io::Result<&'a File> {
        *locked(&self.descriptor) = Descriptor::Unavailable;
        fcntl_setfl(file, OFlags::empty())?;
        Ok(file)
    }
}

fn unsupported(error: &io::Error) -> Descriptor {
    tracing::warn!(%error, "a replica's file system rejects direct I/O; using the page cache");
    Descriptor::Unavailable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn direct_and_unaligned_writes_to_a_replica_keep_their_order() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (second, direct) = (file.reopen().unwrap(), DirectWrites::default());
        let mut expected = vec![0; 4 * ALIGNMENT + 512];
        file.as_file().set_len(expected.len() as u64).unwrap();
        direct.set(&second, true);
        let writes = [
            (512, 512),
            (0, 8192),
            (3584, 1024),
            (4096, 4096),
            (12288, 4608),
            (12288, 4096),
        ];
        for (byte, (offset, length)) in (1..).zip(writes) {
            let data = &mut expected[offset..][..length];
            data.fill(byte);
            let written = direct.write(&second, data, offset as u64);
            written
                .unwrap_or_else(|| file.as_file().write_all_at(data, offset as u64))
                .unwrap();
            assert!(std::fs::read(file.path()).unwrap() == expected);
        }
        direct.release(&second).unwrap();
        for is_wanted in [false, true] {
            direct.set(&second, is_wanted);
        }
        second.write_all_at(&[1], 1).unwrap();
    }
}
