//! Writes the file of a new volume.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use godwit_digests::{BLOCK_BYTES, NONE, REGION_BYTES, Table};
use godwit_storage::VolumeFile;
use rustix::fs::Advice;

use super::{Daemon, space};
use crate::jobs::protocol::Output;
use crate::threads::locked;

/// Writing back this often keeps the flushes of VMs in the same pool from waiting for gigabytes.
const WRITEBACK_BYTES: u64 = 32 << 20;

/// A new volume, in which zeros take no space.
pub(super) struct NewVolume {
    pub(super) file: File,
    is_rbd: bool,
    written: AtomicU64,
    target: VolumeFile,
    /// The digests of its source, and those that are computed for the other regions from what is written.
    digests: Mutex<(Table, Table)>,
}

impl NewVolume {
    pub(super) fn open(daemon: &Arc<Daemon>, output: &Output) -> io::Result<Self> {
        let (file, is_rbd) = (output.file.open(true)?, output.file.is_rbd);
        let found = file.metadata()?;
        if !is_rbd {
            if (found.len(), found.nlink()) != (0, 1) {
                return Err(io::Error::other(format!(
                    "{} exists already",
                    output.file.path.display()
                )));
            }
            space::watch(daemon, &file, "the copy")?;
        }
        Ok(Self {
            file,
            is_rbd,
            written: AtomicU64::new(0),
            target: output.file.clone(),
            digests: Mutex::default(),
        })
    }

    pub(super) fn set_size(&self, size_bytes: u64) -> io::Result<()> {
        match self.is_rbd {
            true if size_bytes > self.file.metadata()?.len() => {
                Err(io::Error::other("the disk is larger than its volume"))
            }
            true => Ok(()),
            false => self.file.set_len(size_bytes),
        }
    }

    /// Gives it the digests of its source. With `written_bytes`, its size, all other regions get theirs from [`Self::write`].
    pub(super) fn set_digests(&self, known: Table, written_bytes: Option<u64>) {
        let computed = written_bytes.filter(|bytes| {
            self.target.digests.is_some() && *bytes <= godwit_proto::replica_file::MAX_VOLUME_BYTES
        });
        *locked(&self.digests) = (known, computed.map(Table::of_zeros).unwrap_or_default());
    }

    /// Writes to a range that is still zero.
    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        {
            let (known, computed) = &mut *locked(&self.digests);
            // Another program may have cut the chunks of a backup anywhere.
            if !offset.is_multiple_of(BLOCK_BYTES)
                || !(bytes.len() as u64).is_multiple_of(BLOCK_BYTES)
                    && offset + (bytes.len() as u64) < self.file.metadata()?.len()
            {
                computed.0.clear();
            } else if known.of(offset / REGION_BYTES) == NONE {
                computed.add(offset, bytes);
            }
        }
        godwit_image::write_sparse(&self.file, bytes, offset).map_err(|error| match error {
            godwit_image::ImageError::Write(error) => error,
            error => io::Error::other(error),
        })?;
        let before = self
            .written
            .fetch_add(bytes.len() as u64, Ordering::Relaxed);
        if before / WRITEBACK_BYTES != (before + bytes.len() as u64) / WRITEBACK_BYTES {
            rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed)?;
        }
        Ok(())
    }

    /// Makes the volume durable, and returns the size of its data.
    pub(super) fn finish(&self) -> io::Result<u64> {
        self.file.sync_all()?;
        let (known, mut table) = std::mem::take(&mut *locked(&self.digests));
        known
            .regions()
            .for_each(|region| table.set(region, known.of(region)));
        self.target.write_digests(&self.file, &table);
        Ok(if self.is_rbd {
            self.written.load(Ordering::Relaxed)
        } else {
            space::allocated(&self.file)
        })
    }
}
