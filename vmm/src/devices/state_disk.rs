//! A disk that the guest does not see, on which a device keeps its state: the UEFI variables or the TPM's.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::process::DeviceStats;

use super::virtio::block::DiskContent;
use crate::fence::Fence;

/// The pause after a failed write.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The disk.
pub(crate) struct StateDisk {
    pub(crate) content: DiskContent,
    /// While it is closed, the guest is another process's, and so is the file.
    pub(crate) fence: Arc<Fence>,
}

/// How the attempts to write the file have ended.
#[derive(Default)]
pub(crate) struct Health {
    /// The error of the last attempt, and its number.
    error: Option<(io::ErrorKind, i32)>,
    /// The number of the I/O error that stops the vCPUs, or 0.
    blocking_errno: u64,
    io_errors: u64,
    space_waits: u64,
    is_waiting_for_space: bool,
}

impl Health {
    pub(crate) fn note(&mut self, what: &str, error: Option<&io::Error>, is_stalled: bool) {
        use io::ErrorKind::{Interrupted, QuotaExceeded, StorageFull};
        let cause = error.map(|error| (error.kind(), error.raw_os_error().unwrap_or(libc::EIO)));
        if let Some(error) = error.filter(|_| cause != self.error) {
            tracing::warn!(%error, "cannot save {what}; retrying, and the VM waits if it has made a change");
        }
        let (is_full, errno) = match cause {
            None | Some((Interrupted, _)) => (false, 0),
            Some((QuotaExceeded | StorageFull, _)) => (true, 0),
            Some((_, errno)) => (false, u64::from(errno.unsigned_abs())),
        };
        self.error = cause;
        self.io_errors += u64::from(errno != 0);
        self.blocking_errno = if is_stalled { errno } else { 0 };
        self.space_waits += u64::from(is_full && is_stalled && !self.is_waiting_for_space);
        self.is_waiting_for_space = is_full && is_stalled;
    }

    /// The statistics from which the daemon learns why the VM waits. `None` until a write has failed.
    pub(crate) fn counters(&self) -> Option<[(&'static str, u64); 4]> {
        let ended = self.space_waits - u64::from(self.is_waiting_for_space);
        (self.io_errors > 0 || self.space_waits > 0).then_some([
            ("io_errors", self.io_errors),
            (DeviceStats::BLOCKING_ERRNO, self.blocking_errno),
            (DeviceStats::SPACE_WAITS, self.space_waits),
            (DeviceStats::SPACE_WAITS_ENDED, ended),
        ])
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use std::path::Path;

    use super::*;
    use crate::devices::virtio::block::{Block, BlockConfig};
    use crate::opened::OpenedFiles;

    pub(crate) fn config(path: &Path) -> BlockConfig {
        BlockConfig {
            id: "state".into(),
            discard: false,
            ..BlockConfig::writable(path.into())
        }
    }

    pub(crate) fn open(path: &Path) -> StateDisk {
        let disk = Block::open(&config(path), &OpenedFiles::default()).unwrap();
        StateDisk {
            content: disk.content(),
            fence: Arc::default(),
        }
    }
}
