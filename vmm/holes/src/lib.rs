//! Finds the holes of a disk's file while a VM writes to it.
//!
//! On ZFS, `SEEK_DATA` on a file with unwritten changes waits for the pool's next transaction group, and blocks the file's
//! writers meanwhile. So after a slow search there, the file counts as having no holes for a while.

use std::fs::File;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::fs::{SeekFrom, fstatfs, seek};
use rustix::io::Errno;

const ZFS_MAGIC: u32 = 0x2fc1_2fc1;
/// A search that takes longer has waited for the disk.
const SLOW_SEARCH: Duration = Duration::from_millis(2);
/// The pause after it, as a multiple of its duration. Writers are then blocked for 2% of the time.
const PAUSE_FACTOR: u32 = 49;

/// Searches one file for data.
#[derive(Debug)]
pub struct HoleProbe {
    /// On ZFS, the earliest time for the next search.
    resumes_at: Option<Mutex<Instant>>,
}

impl HoleProbe {
    /// The probe for `file`.
    #[must_use]
    pub fn of(file: &File) -> Self {
        let is_zfs = fstatfs(file).is_ok_and(|found| found.f_type as u32 == ZFS_MAGIC);
        Self {
            resumes_at: is_zfs.then(|| Mutex::new(Instant::now())),
        }
    }

    /// The first offset from `offset` on that may have data; `None` if only a hole follows.
    #[must_use]
    pub fn next_data(&self, file: &File, offset: u64) -> Option<u64> {
        self.search(offset, || seek(file, SeekFrom::Data(offset)))
    }

    fn search(&self, offset: u64, seek: impl FnOnce() -> Result<u64, Errno>) -> Option<u64> {
        let found = match &self.resumes_at {
            None => seek(),
            Some(resumes_at) => {
                let time = || resumes_at.lock().unwrap_or_else(PoisonError::into_inner);
                let began = Instant::now();
                if began < *time() {
                    return Some(offset);
                }
                let found = seek();
                if began.elapsed() >= SLOW_SEARCH {
                    *time() = Instant::now() + began.elapsed() * PAUSE_FACTOR;
                }
                found
            }
        };
        match found {
            Err(Errno::NXIO) => None,
            found => Some(found.unwrap_or(offset).max(offset)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_search_suspends_the_next_ones_only_on_zfs() {
        for (resumes_at, expected) in [(Some(Mutex::new(Instant::now())), Some(5)), (None, None)] {
            let probe = HoleProbe { resumes_at };
            let slow = || {
                std::thread::sleep(Duration::from_millis(200));
                Ok(4096)
            };
            assert_eq!(probe.search(0, slow), Some(4096));
            assert_eq!(probe.search(5, || Err(Errno::NXIO)), expected);
        }
    }
}
