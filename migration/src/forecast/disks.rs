//! Local disks in a forecast. They are copied once, before memory, and then stay in sync (REP-08). So the guest's disk writes
//! slow that copy, but add no rounds and no downtime.

use std::time::Duration;

use super::{Forecast, Measured, PAGE_BYTES, seconds, time_of, wire_bytes};

/// During a disk copy, the guest may write one part for this many that are copied (REP-21).
pub const COPY_PARTS: u64 = 4;

/// The time to copy `bytes` while the guest writes at `write_rate`. Without those writes, the copy would run at `rate`.
/// Both are in bytes per second.
#[must_use]
pub fn disk_copy_time(bytes: u64, rate: f64, write_rate: f64) -> Duration {
    let guaranteed = rate * COPY_PARTS as f64 / (COPY_PARTS + 1) as f64;
    seconds(bytes as f64 / (rate - write_rate).max(guaranteed).max(1.0))
}

/// The time in which a target copies `bytes` from its own image, and compares them with the source's disk (REP-25).
#[must_use]
pub fn image_copy_time(bytes: u64) -> Duration {
    /// An assumption that suits an ordinary SSD, in bytes per second.
    const RATE: f64 = 400e6;
    seconds(bytes as f64 / RATE)
}

impl Forecast {
    /// Adds the copy of the disks, from samples of their allocated pages.
    pub(crate) fn add_disks(&mut self, disks: &Measured) {
        let sent = wire_bytes(disks.content_pages, disks.first);
        if sent > self.wire_bytes {
            self.link_rate = disks.first.rate * disks.first.wire_bytes;
        }
        self.disk_bytes = disks.pages * PAGE_BYTES as u64;
        self.disk_wire_bytes = sent;
        self.disk_copy = disks.zero_time + time_of(disks.content_pages, disks.first);
        self.total += self.disk_copy;
        self.wire_bytes = self.wire_bytes.saturating_add(sent);
        self.content_pages += disks.content_pages;
    }

    /// Accounts for a guest that writes to its local disks at `write_rate`, in bytes per second.
    pub fn add_disk_writes(&mut self, write_rate: f64) {
        let rate = self.disk_bytes as f64 / self.disk_copy.as_secs_f64().max(1e-9);
        let delay =
            disk_copy_time(self.disk_bytes, rate, write_rate).saturating_sub(self.disk_copy);
        self.disk_copy += delay;
        self.total += delay;
    }
}
