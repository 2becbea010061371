//! The counters of a guest's devices, and of its memory during post-copy.

use godwit_proto::id::PAGE_BYTES;
use godwit_proto::process::{DeviceStats, NamedCounter};

use super::{Guest, Phase};

impl Guest {
    /// Whether the vCPUs run. Unlike [`Guest::stats`], this does not sample memory.
    pub fn is_running(&self) -> bool {
        matches!(*self.phase(), Phase::Running)
    }

    pub(super) fn device_stats(&self) -> Vec<DeviceStats> {
        let mut devices = self.machine.device_stats();
        let arriving = self.arriving().clone();
        if let Some(arriving) = arriving {
            let pages = self.ram().bytes() / PAGE_BYTES;
            let counters = [
                (DeviceStats::PAGES, pages),
                (DeviceStats::PRESENT_PAGES, pages - arriving.absent_pages()),
            ];
            let counters = counters.map(|(name, value)| NamedCounter {
                name: name.into(),
                value,
            });
            devices.push(DeviceStats {
                id: "post-copy".into(),
                counters: counters.into(),
            });
        }
        devices
    }
}
