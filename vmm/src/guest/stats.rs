//! The counters of a guest's devices, and of its memory during post-copy.

use godwit_proto::guest::DiskSpec;
use godwit_proto::id::PAGE_BYTES;
use godwit_proto::process::{DeviceStats, NamedCounter};

use super::hardware::Hardware;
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

impl Hardware {
    /// The statistics of the devices.
    fn device_stats(&self) -> Vec<DeviceStats> {
        let counter = |name: &str, value| NamedCounter {
            name: name.into(),
            value,
        };
        let handles = self.handles();
        let disks = handles.disks.iter();
        let disks = disks.filter_map(|disk| Some((&disk.id, disk.counters.as_ref()?)));
        let disks = disks.map(|(id, c)| DeviceStats {
            id: id.clone(),
            counters: vec![
                counter("reads", c.reads.get()),
                counter("read_bytes", c.read_bytes.get()),
                counter("writes", c.writes.get()),
                counter("write_bytes", c.write_bytes.get()),
                counter("flushes", c.flushes.get()),
                counter("discards", c.discards.get()),
                counter("rejected", c.rejected.get()),
                counter("io_errors", c.io_errors.get()),
                counter("no_space", c.no_space.get()),
                counter(DeviceStats::SPACE_WAITS, c.space_waits.get()),
                counter(DeviceStats::SPACE_WAITS_ENDED, c.space_waits_ended.get()),
                counter("throttled", c.throttled.get()),
                counter(DeviceStats::ERROR_AGE_MS, c.since_error.millis()),
                counter(DeviceStats::RETRY_AGE_MS, c.since_retry.millis()),
                counter(DeviceStats::STALL_MS, c.stall_time().as_millis() as u64),
            ],
        });
        let nets = handles.nets.iter().map(|(id, handle)| {
            let c = handle.counters();
            DeviceStats {
                id: id.clone(),
                counters: vec![
                    counter("rx_packets", c.rx_packets.get()),
                    counter("rx_bytes", c.rx_bytes.get()),
                    counter("rx_dropped", c.rx_dropped.get()),
                    counter("rx_throttled", c.rx_throttled.get()),
                    counter("tx_packets", c.tx_packets.get()),
                    counter("tx_bytes", c.tx_bytes.get()),
                    counter("tx_dropped", c.tx_dropped.get()),
                    counter("tx_throttled", c.tx_throttled.get()),
                ],
            }
        });
        let device = |id: &str, values: &[(&str, u64)]| DeviceStats {
            id: id.into(),
            counters: values
                .iter()
                .map(|(name, value)| counter(name, *value))
                .collect(),
        };
        let most =
            self.ram.boot_bytes() + handles.memory.as_ref().map_or(0, |memory| memory.bytes().1);
        let balloon = handles
            .balloon
            .iter()
            .map(|balloon| device("balloon", &balloon.values(most)));
        let watchdog = self.optional.watchdog.iter().map(|(watchdog, port)| {
            device(
                "watchdog",
                &[
                    (DeviceStats::PANICS, port.panics.count()),
                    (DeviceStats::WATCHDOG_RESETS, watchdog.resets.count()),
                ],
            )
        });
        let variables = self.flash.as_ref().and_then(|flash| flash.counters());
        let variables = variables.map(|values| device(DiskSpec::UEFI_VARIABLES, &values));
        let tpm = self.tpm.as_ref().and_then(crate::tpm::Tpm::counters);
        disks
            .chain(variables)
            .chain(tpm.map(|values| device(DiskSpec::TPM_STATE, &values)))
            .chain(nets)
            .chain(balloon)
            .chain(watchdog)
            .collect()
    }
}
