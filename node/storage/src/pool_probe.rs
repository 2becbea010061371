//! Tests whether a pool works, without changing anything in it (HLT-02).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use godwit_proto::cluster::{Pool, PoolFault};
use rustix::fs::{major, minor};
use rustix::io::Errno;

use crate::Storage;
use crate::allowed_paths::PathError;
use crate::pools::MARKER;
use crate::probe_process::ProbeProcess;

const MAX_MARKER_BYTES: u64 = 4096;

/// The device under a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolDevice(u64);

impl PoolDevice {
    /// The number of requests that it has completed. `None` unless the file system is on one block device.
    #[must_use]
    pub fn completed_requests(self) -> Option<u64> {
        let path = format!("/sys/dev/block/{}:{}/stat", major(self.0), minor(self.0));
        let text = fs::read_to_string(path).ok()?;
        let fields: Vec<u64> = text
            .split_whitespace()
            .filter_map(|field| field.parse().ok())
            .collect();
        // Reads, writes, discards and flushes (Documentation/block/stat.rst).
        Some(
            [0, 4, 11, 15]
                .iter()
                .filter_map(|index| fields.get(*index))
                .sum(),
        )
    }
}

impl Storage {
    /// Reads the pool's marker from its disk or server, and writes zero bytes to it. That blocks for as long as the pool hangs.
    ///
    /// # Errors
    /// The fault, and the error that showed it.
    pub fn test_pool(
        &self,
        pool: &Pool,
        probe: &ProbeProcess,
    ) -> Result<PoolDevice, (PoolFault, String)> {
        let directory = self
            .allowed
            .open_pool(&pool.path)
            .map_err(|error| match error {
                PathError::Unreadable { source, .. } => classify(&source),
                error => (PoolFault::Unreachable, error.to_string()),
            })?;
        let test = || {
            let marker = match directory.open_existing(MARKER) {
                // The marker of a shared pool may belong to the user of another node.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    directory.read(MARKER, MAX_MARKER_BYTES)?;
                    return fs::metadata(directory.path());
                }
                marker => marker?,
            };
            probe.test(&marker)?;
            marker.metadata()
        };
        test()
            .map(|found| PoolDevice(found.dev()))
            .map_err(|error| classify(&error))
    }

    /// As [`Self::test_pool`], for any file that this user may write.
    ///
    /// # Errors
    /// The fault, and the error that showed it.
    pub fn test_path(path: &Path, probe: &ProbeProcess) -> Result<PoolDevice, (PoolFault, String)> {
        let file = File::options().read(true).write(true).open(path);
        let found = file.and_then(|file| probe.test(&file).and_then(|()| file.metadata()));
        found
            .map(|found| PoolDevice(found.dev()))
            .map_err(|error| (classify(&error).0, error.to_string()))
    }
}

fn classify(error: &io::Error) -> (PoolFault, String) {
    let fault = match Errno::from_io_error(error) {
        Some(Errno::NOENT) => {
            return (
                PoolFault::Unreachable,
                format!("{MARKER} is missing; is its file system mounted?"),
            );
        }
        Some(Errno::ROFS) => PoolFault::ReadOnly,
        Some(
            Errno::STALE | Errno::NOTCONN | Errno::TIMEDOUT | Errno::HOSTDOWN | Errno::HOSTUNREACH,
        ) => PoolFault::Unreachable,
        _ => PoolFault::Errors,
    };
    (fault, error.to_string())
}
