//! The resources that guests use on this node.

use std::fs::{self, File};
use std::io::Read;
use std::time::{Duration, Instant};

use godwit_proto::api::{GuestUsage, StandbyUsage};
use godwit_proto::process::{DeviceStats, StandbyStatus};

use crate::host::resources::memory_of;

/// The resources that one guest uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// Its resident memory, in bytes.
    pub(crate) resident_bytes: u64,
    /// The CPU time of its process: vCPUs, devices and migrations.
    pub(crate) processor_time: Duration,
    /// Its recent CPU load, in thousandths of one processor.
    pub(crate) processor_permille: Option<u32>,
    /// Memory that it dirties per second, in bytes of whole pages.
    pub(crate) dirty_bytes_per_second: Option<u64>,
    /// Its recent use of disks and networks, per second.
    pub(crate) traffic: Option<Traffic>,
    /// The same in total.
    pub(crate) total_traffic: Traffic,
    /// Whether it has lost its standby, and the cluster has not released its output in the usual time.
    pub(crate) is_output_blocked: bool,
    /// What the guest reports through its balloon.
    pub(crate) guest_memory: Option<godwit_proto::api::GuestMemory>,
}

/// Bytes that a guest exchanges with its disks and network cards: since they were opened, or in a second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Traffic {
    pub(crate) read: u64,
    pub(crate) written: u64,
    pub(crate) received: u64,
    pub(crate) sent: u64,
    /// Only in totals.
    standby_counters: Option<StandbyCounters>,
    /// Only in rates.
    standby: Option<StandbyUsage>,
}

/// The counters of a VM that has a standby, as described in [`StandbyStatus`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct StandbyCounters {
    checkpoints: u64,
    pause_ns: u64,
    sent_bytes: u64,
    releases: u64,
    held_ns: u64,
}

impl StandbyCounters {
    fn of(devices: &[DeviceStats]) -> Option<Self> {
        let device = devices
            .iter()
            .find(|device| device.id == StandbyStatus::DEVICE)?;
        let value = |name| device.counter(name);
        Some(Self {
            checkpoints: value(StandbyStatus::CHECKPOINTS),
            pause_ns: value(StandbyStatus::PAUSE_NS),
            sent_bytes: value(StandbyStatus::SENT_BYTES),
            releases: value(StandbyStatus::RELEASES),
            held_ns: value(StandbyStatus::HELD_NS),
        })
    }

    /// `None` if the counters have restarted with a new standby.
    fn since(self, before: Self, seconds: f64) -> Option<StandbyUsage> {
        let rate = |count: u64| (count as f64 / seconds).round() as u64;
        let checkpoints = self.checkpoints.checked_sub(before.checkpoints)?;
        let releases = self.releases.checked_sub(before.releases)?;
        Some(StandbyUsage {
            sent_bytes_per_second: rate(self.sent_bytes.checked_sub(before.sent_bytes)?),
            checkpoints_per_second: rate(checkpoints),
            pause_us: (self.pause_ns.checked_sub(before.pause_ns)? / 1000).checked_div(checkpoints),
            added_latency_us: (self.held_ns.checked_sub(before.held_ns)? / 1000)
                .checked_div(releases),
        })
    }
}

impl Traffic {
    /// Whether these totals include a checkpoint that the current standby has acknowledged.
    pub(super) fn has_checkpoints(&self) -> bool {
        self.standby_counters
            .is_some_and(|counters| counters.checkpoints > 0)
    }

    /// The sums over all devices, from the counters that a guest process reports.
    pub(super) fn of(devices: &[DeviceStats]) -> Self {
        let sum = |name: &str| {
            let counters = devices.iter().flat_map(|device| &device.counters);
            let named = counters.filter(|counter| counter.name == name);
            named.fold(0_u64, |sum, counter| sum.saturating_add(counter.value))
        };
        Self {
            read: sum("read_bytes"),
            written: sum("write_bytes"),
            received: sum("rx_bytes"),
            sent: sum("tx_bytes"),
            standby_counters: StandbyCounters::of(devices),
            standby: None,
        }
    }

    /// The bytes per second, if there were `before` bytes so many seconds ago.
    pub(crate) fn since(self, before: Self, seconds: f64) -> Self {
        let rate = |now: u64, then: u64| (now.saturating_sub(then) as f64 / seconds).round() as u64;
        Self {
            read: rate(self.read, before.read),
            written: rate(self.written, before.written),
            received: rate(self.received, before.received),
            sent: rate(self.sent, before.sent),
            standby_counters: None,
            standby: self
                .standby_counters
                .and_then(|now| now.since(before.standby_counters.unwrap_or_default(), seconds)),
        }
    }
}

impl From<Usage> for GuestUsage {
    fn from(usage: Usage) -> Self {
        Self {
            processor_permille: usage.processor_permille,
            resident_bytes: usage.resident_bytes,
            huge_page_bytes: None,
            dirty_bytes_per_second: usage.dirty_bytes_per_second,
            read_bytes_per_second: usage.traffic.map(|traffic| traffic.read),
            written_bytes_per_second: usage.traffic.map(|traffic| traffic.written),
            received_bytes_per_second: usage.traffic.map(|traffic| traffic.received),
            sent_bytes_per_second: usage.traffic.map(|traffic| traffic.sent),
            guest_memory: usage.guest_memory,
            standby: usage
                .total_traffic
                .standby_counters
                .and(usage.traffic)
                .and_then(|traffic| traffic.standby),
            ..Self::default()
        }
    }
}

/// The unit of `/proc/PID/stat`. It is the same on every x86-64 kernel, whatever its timer frequency.
const TICKS_PER_SECOND: u64 = 100;
/// The period over which loads are measured.
const LATELY: Duration = Duration::from_secs(3);

/// Returns the CPU time of a process, including threads that have ended.
pub(super) fn processor_time(pid: i32) -> Option<Duration> {
    // One read returns the first fields. Reading the whole file would take seven system calls.
    let mut stat = [0; 512];
    let length = File::open(format!("/proc/{pid}/stat"))
        .ok()?
        .read(&mut stat)
        .ok()?;
    parse(&String::from_utf8_lossy(&stat[..length]))
}

/// See proc_pid_stat(5): `utime` and `stime` are fields 14 and 15.
fn parse(stat: &str) -> Option<Duration> {
    // The second field is a name in parentheses, which can contain any character.
    let (_, after_name) = stat.rsplit_once(") ")?;
    let mut times = after_name.split(' ').skip(11);
    let user: u64 = times.next()?.parse().ok()?;
    let system: u64 = times.next()?.parse().ok()?;
    Some(Duration::from_millis(
        (user + system) * 1000 / TICKS_PER_SECOND,
    ))
}

/// Returns the guest memory that a VM process maps as huge pages; in its jail it has no `/proc` to find out itself.
/// The kernel walks the page tables for this, so it is not polled.
pub(crate) fn huge_page_bytes(pid: i32) -> Option<u64> {
    parse_huge_pages(&fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?)
}

fn parse_huge_pages(smaps: &str) -> Option<u64> {
    let fields = ["ShmemPmdMapped:", "Shared_Hugetlb:", "Private_Hugetlb:"];
    fields.iter().map(|field| memory_of(smaps, field)).sum()
}

/// Computes the CPU load from CPU times.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Meter {
    /// The start of the current period, and the CPU time then.
    since: Option<(Instant, Duration)>,
    permille: Option<u32>,
}

impl Meter {
    /// Returns the CPU load of the last full period, in thousandths of a processor. `time` is the CPU time
    /// used until `now`.
    pub(super) fn share(&mut self, now: Instant, time: Duration) -> Option<u32> {
        let (then, before) = *self.since.get_or_insert((now, time));
        let passed = now.saturating_duration_since(then);
        if passed >= LATELY {
            let share = time.saturating_sub(before).as_secs_f64() / passed.as_secs_f64();
            self.permille = Some((share * 1000.0).round() as u32);
            self.since = Some((now, time));
        }
        self.permille
    }
}

/// Computes the use of disks and networks from counters.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TrafficMeter {
    /// The start of the current period, and the counters then.
    since: Option<(Instant, Traffic)>,
    rate: Option<Traffic>,
}

impl TrafficMeter {
    /// Returns the bytes per second of the last full period. `total` is what was counted until `now`.
    pub(super) fn rate(&mut self, now: Instant, total: Traffic) -> Option<Traffic> {
        let (then, before) = *self.since.get_or_insert((now, total));
        let passed = now.saturating_duration_since(then);
        if passed >= LATELY {
            self.rate = Some(total.since(before, passed.as_secs_f64()));
            self.since = Some((now, total));
        }
        self.rate
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::process::NamedCounter;

    use super::*;

    fn device(id: &str, counters: &[(&str, u64)]) -> DeviceStats {
        let counter = |&(name, value): &(&str, u64)| NamedCounter {
            name: name.into(),
            value,
        };
        DeviceStats {
            id: id.into(),
            counters: counters.iter().map(counter).collect(),
        }
    }

    #[test]
    fn huge_pages_of_the_heap_are_not_guest_memory() {
        let smaps = "AnonHugePages: 2048 kB\nShmemPmdMapped: 4096 kB\nShared_Hugetlb: 0 kB\nPrivate_Hugetlb: 8192 kB\n";
        assert_eq!(parse_huge_pages(smaps), Some(12 << 20));
        assert_eq!(parse_huge_pages(""), None);
    }

    #[test]
    fn the_time_on_processors_is_found_behind_any_name() {
        let stat = "42 (a) b (c)) S 1 42 42 0 -1 4194560 9 0 0 0 250 50 7 7 20 0 3 0 100";
        assert_eq!(parse(stat), Some(Duration::from_secs(3)));
        assert_eq!(parse("42 (godwit) S 1"), None);
        let me = i32::try_from(std::process::id()).unwrap();
        assert!(processor_time(me).is_some());
    }

    #[test]
    fn a_share_is_that_of_the_last_seconds() {
        let (mut meter, start) = (Meter::default(), Instant::now());
        let mut at = |seconds: u64, used: u64| {
            let now = start + Duration::from_secs(seconds);
            meter.share(now, Duration::from_secs(used))
        };
        assert_eq!(at(0, 100), None, "what was before is not of late");
        assert_eq!(at(2, 104), None);
        assert_eq!(at(4, 106), Some(1500));
        assert_eq!(at(5, 110), Some(1500));
        assert_eq!(at(8, 106), Some(0), "a process that was started anew");
    }

    #[test]
    fn the_cost_of_a_standby_is_averaged_since_the_last_reading() {
        let total = |periods: u64| {
            let counters = [
                (StandbyStatus::CHECKPOINTS, 40 * periods),
                (StandbyStatus::PAUSE_NS, 20_000_000 * periods),
                (StandbyStatus::SENT_BYTES, 8000 * periods),
                (StandbyStatus::RELEASES, periods),
                (StandbyStatus::HELD_NS, 3_000_000 * periods),
            ];
            Traffic::of(&[device(StandbyStatus::DEVICE, &counters)])
        };
        let expected = StandbyUsage {
            sent_bytes_per_second: 2000,
            checkpoints_per_second: 10,
            pause_us: Some(500),
            added_latency_us: Some(3000),
        };
        let since = |now: Traffic| now.since(total(2), 4.0).standby;
        assert_eq!(since(total(3)), Some(expected));
        assert_eq!(since(total(2)), Some(StandbyUsage::default()));
        assert_eq!(since(total(1)), None, "a new standby");
        assert_eq!(since(Traffic::of(&[])), None);
    }

    #[test]
    fn traffic_is_that_of_all_disks_and_cards_in_the_last_seconds() {
        let device = |counters: &[(&str, u64)]| device("d", counters);
        let (mut meter, start) = (TrafficMeter::default(), Instant::now());
        let mut at = |seconds: u64, read: u64, sent: u64| {
            let disk = device(&[("reads", 7), ("read_bytes", read), ("write_bytes", 5)]);
            let card = device(&[("tx_bytes", sent), ("rx_bytes", u64::MAX)]);
            let total = Traffic::of(&[disk.clone(), disk, card]);
            meter.rate(start + Duration::from_secs(seconds), total)
        };
        assert_eq!(at(0, 1000, 50), None, "what was before is not of late");
        let rate = at(5, 2000, 60).unwrap();
        assert_eq!((rate.read, rate.written), (400, 0));
        assert_eq!((rate.received, rate.sent), (0, 2));
        assert_eq!(at(6, 9000, 60), Some(rate));
        assert_eq!(at(9, 0, 0).unwrap().read, 0, "devices that are new");
    }
}
