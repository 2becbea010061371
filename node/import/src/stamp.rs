//! What changes when any process writes to a file or block device.

use std::fs::{self, File};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::time::SystemTime;

use nix::sys::stat::{major, minor};

/// A value that differs after a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stamp {
    /// The modification time of a regular file.
    Modified(SystemTime),
    /// The counters of a block device. Its locks and times belong to a device node, and libvirt gives QEMU its own nodes.
    Sectors { written: u64, discarded: u64 },
}

impl Stamp {
    pub(crate) fn of(file: &File) -> Option<Self> {
        let metadata = file.metadata().ok()?;
        if !metadata.file_type().is_block_device() {
            return metadata.modified().ok().map(Self::Modified);
        }
        // Readers see a write that is still in the page cache, but the counters do not. Not every device can be flushed.
        let _ = file.sync_data();
        let device = metadata.rdev();
        let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
        Self::from_statistics(&fs::read_to_string(path).ok()?)
    }

    /// Fields 7 and 14 in Linux's `Documentation/block/stat.rst`. Before Linux 4.18, discards count as writes.
    fn from_statistics(text: &str) -> Option<Self> {
        let field = |number: usize| text.split_whitespace().nth(number - 1)?.parse::<u64>().ok();
        Some(Self::Sectors {
            written: field(7)?,
            discarded: field(14).unwrap_or(0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_written_and_discarded_sectors_count() {
        let sectors = |written, discarded| Some(Stamp::Sectors { written, discarded });
        for (text, expected) in [
            (
                "  1  2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17\n",
                sectors(7, 14),
            ),
            ("1 2 3 4 5 6 7 8 9 10 11\n", sectors(7, 0)),
            ("", None),
        ] {
            assert_eq!(Stamp::from_statistics(text), expected);
        }
    }
}
