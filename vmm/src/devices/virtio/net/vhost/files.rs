//! Opens the files that vhost-net needs, in advance if the process will enter the jail.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use super::super::NetConfig;
use crate::opened::OpenedFiles;

/// The environment variable that enables vhost-net when it is `1`.
pub const VHOST_VARIABLE: &str = "GODWIT_VHOST_NET";
const DEVICE: &str = "/dev/vhost-net";
/// Unlike sysfs, it always shows this thread's network namespace, and can be opened before the tap exists.
const STATISTICS: &str = "/proc/thread-self/net/dev";

/// The files of one NIC.
pub(crate) struct VhostFiles {
    /// One per queue pair.
    pub(super) devices: Vec<File>,
    pub(super) statistics: File,
}

impl VhostFiles {
    /// Takes the files from `opened`, or opens them.
    ///
    /// # Errors
    /// When vhost-net is disabled, missing or not accessible.
    pub(crate) fn open(config: &NetConfig, opened: &OpenedFiles) -> io::Result<Self> {
        if !cfg!(test) && std::env::var_os(VHOST_VARIABLE).is_none_or(|value| value != "1") {
            return Err(io::Error::other(format!("{VHOST_VARIABLE} is not 1")));
        }
        let open = |path, index| {
            let found = opened.find(&key(path, config, index));
            found.unwrap_or_else(|| File::options().read(true).write(path == DEVICE).open(path))
        };
        let devices = (0..config.queue_pairs.into()).map(|pair| open(DEVICE, pair));
        Ok(Self {
            devices: devices.collect::<io::Result<_>>()?,
            statistics: open(STATISTICS, 0)?,
        })
    }

    /// Adds the files to `opened`, if vhost-net is available.
    pub(crate) fn open_in_advance(config: &NetConfig, opened: &OpenedFiles) {
        if let Ok(files) = Self::open(config, opened) {
            opened.add(&key(STATISTICS, config, 0), Ok(files.statistics));
            for (pair, device) in files.devices.into_iter().enumerate() {
                opened.add(&key(DEVICE, config, pair), Ok(device));
            }
        }
    }
}

/// Each opening of these paths has separate state, so each needs its own key.
fn key(path: &str, config: &NetConfig, index: usize) -> PathBuf {
    format!("{path}/{}/{index}", config.id).into()
}
