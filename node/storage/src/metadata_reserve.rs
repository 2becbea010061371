//! Keeps a little space in each local pool, so that a VM can leave a full one or roll back in it (POOL-08).
//!
//! The space is allocated past the end of the pool's marker, where no listing or backup sees it.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use godwit_system::emergency_space;
use rustix::fs::{FallocateFlags, fallocate};

use crate::directory::Directory;
use crate::pools::MARKER;

const MIN_STEP_BYTES: u64 = 8 << 10;

/// Releases the space until it is dropped.
#[derive(Debug)]
pub struct EmergencySpace(Option<File>);

impl EmergencySpace {
    /// Releases the space of the pool in `directory`, if that shares blocks and is full.
    #[must_use]
    pub fn release_if_full(directory: &Path) -> Self {
        let marker = Directory::open(directory).and_then(|pool| pool.open_existing(MARKER));
        let marker = marker.ok().filter(emergency_space::is_all_that_is_free);
        marker
            .and_then(|marker| Self::release(marker).ok())
            .unwrap_or(Self(None))
    }

    fn release(marker: File) -> io::Result<Self> {
        // The lock keeps others from taking the space back. A file server may not have locks.
        let _ = marker.lock_shared();
        marker.set_len(marker.metadata()?.len())?;
        Ok(Self(Some(marker)))
    }
}

impl Drop for EmergencySpace {
    fn drop(&mut self) {
        if let Some(marker) = &self.0 {
            let _ = marker.unlock();
            allocate(marker, emergency_space::bytes(marker));
        }
    }
}

/// Reserves as much as the file system allows. An empty pool has nothing to roll back, and needs only the minimum.
pub(crate) fn fill(pool: &Directory) {
    if let Ok(marker) = pool.open_existing(MARKER) {
        let is_empty = std::fs::read_dir(pool.path()).is_ok_and(|mut files| files.nth(1).is_none());
        let wanted = match is_empty {
            true => emergency_space::MIN_BYTES,
            false => emergency_space::bytes(&marker),
        };
        if let Ok(found) = marker.metadata()
            && is_empty
            && found.blocks() * 512 > 2 * wanted
        {
            let _ = marker.set_len(found.len());
        }
        allocate(&marker, wanted);
    }
}

/// The next probe of the pool repeats what fails.
fn allocate(marker: &File, wanted: u64) {
    if marker
        .metadata()
        .is_ok_and(|found| found.blocks() * 512 < wanted)
        && !matches!(marker.try_lock(), Err(std::fs::TryLockError::WouldBlock))
    {
        let (mut offset, mut step) = (0, wanted);
        while offset < wanted && step >= MIN_STEP_BYTES {
            let length = step.min(wanted - offset);
            match fallocate(marker, FallocateFlags::KEEP_SIZE, offset, length) {
                Ok(()) => offset += length,
                Err(_) => step /= 2,
            }
        }
    }
}

/// Runs `write`, and again with the reserve if the pool is full.
pub(crate) fn retry(pool: &Directory, write: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
    match write() {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
            ) && let Ok(marker) = pool.open_existing(MARKER) =>
        {
            let _released = EmergencySpace::release(marker)?;
            write()
        }
        written => written,
    }
}

/// Replaces a small file, from the reserve if the pool is full.
pub(crate) fn write(pool: &Directory, name: &str, bytes: &[u8]) -> io::Result<()> {
    retry(pool, &|| pool.replace(name, bytes))
}
