//! Tells a primary whose disk hangs from one whose disk is only overloaded (REP-33).

use std::time::{Duration, Instant};

use godwit_mirror::control::Stall;
use rustix::fs::{major, minor};

/// How long the device must have been observed.
const OBSERVATION_TIME: Duration = Duration::from_millis(500);
/// Without counters, a hang looks like overload, for which a healthy host must not be evacuated.
const UNKNOWN_DEVICE_LIMIT: Duration = Duration::from_secs(10);

/// The counters of a block device, from `Documentation/block/stat.rst`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DeviceActivity {
    completed: u64,
    in_flight: u64,
}

/// What was seen of the device during the current stall.
#[derive(Debug, Default)]
pub(super) struct HangDetector(Option<Observation>);

#[derive(Debug)]
struct Observation {
    began: Instant,
    completed: u64,
    progress_at: Option<Instant>,
}

impl DeviceActivity {
    /// `None` for a file system without a single device, such as Btrfs or ZFS.
    pub(super) fn read(device: u64) -> Option<Self> {
        let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
        Self::parse(&std::fs::read_to_string(path).ok()?)
    }

    fn parse(text: &str) -> Option<Self> {
        let fields: Vec<u64> = text
            .split_whitespace()
            .map_while(|one| one.parse().ok())
            .collect();
        // Reads, writes, discards and flushes.
        let completed = [0, 4, 11, 15].iter().filter_map(|index| fields.get(*index));
        Some(Self {
            completed: completed.sum(),
            in_flight: *fields.get(8)?,
        })
    }
}

impl HangDetector {
    pub(super) const fn reset(&mut self) {
        self.0 = None;
    }

    /// Whether the primary should be dropped.
    pub(super) fn is_hung(
        &mut self,
        stall: &Stall,
        device: Option<DeviceActivity>,
        now: Instant,
    ) -> bool {
        let is_quiet = device.map_or(stall.time >= UNKNOWN_DEVICE_LIMIT, |device| {
            let seen = self.0.get_or_insert(Observation {
                began: now,
                completed: device.completed,
                progress_at: None,
            });
            // An idle device does not explain the stall, whatever else it has completed.
            if std::mem::replace(&mut seen.completed, device.completed) != device.completed
                && device.in_flight > 0
            {
                seen.progress_at = Some(now);
            }
            now >= seen.began + OBSERVATION_TIME
                && seen
                    .progress_at
                    .is_none_or(|at| now >= at + Stall::HANG_TIME)
        });
        stall.has_spare
            && (stall.time >= Stall::LIMIT || is_quiet && stall.time >= Stall::HANG_TIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tenths of a second after which a stall counts as a hang.
    fn hangs_after(has_spare: bool, device: impl Fn(u64) -> Option<(u64, u64)>) -> Option<u64> {
        let (mut detector, began) = (HangDetector::default(), Instant::now());
        (5..600).find(|tenths| {
            let stall = Stall {
                term: 1,
                device: 0,
                time: Duration::from_millis(100 * tenths),
                has_spare,
            };
            let activity = device(*tenths).and_then(|(writes, in_flight)| {
                DeviceActivity::parse(&format!("  7 0 0 0 {writes} 0 0 0 {in_flight} 0 0\n"))
            });
            detector.is_hung(&stall, activity, began + stall.time)
        })
    }

    #[test]
    fn an_overloaded_disk_is_left_only_if_it_starves_the_vm() {
        assert_eq!(hangs_after(true, |_| Some((9, 4))), Some(20));
        assert_eq!(hangs_after(true, |_| None), Some(100));
        // A frozen file system still serves reads.
        assert_eq!(hangs_after(true, |time| Some((time, 0))), Some(20));
        assert_eq!(hangs_after(true, |time| Some((time / 10, 4))), Some(200));
        assert_eq!(hangs_after(true, |time| Some((time.min(30), 4))), Some(50));
        assert_eq!(hangs_after(false, |_| Some((9, 4))), None);
    }
}
