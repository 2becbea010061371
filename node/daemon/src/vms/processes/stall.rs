//! Recognizes from its counters that a VM makes no progress.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use godwit_control_plane::agent::Doing;
use godwit_proto::api::StallReason;
use godwit_proto::cluster::Fault;
use godwit_proto::codes::CodedError;
use godwit_proto::guest::DiskSpec;
use godwit_proto::id::{Epoch, GuestId, MigrationId};
use godwit_proto::process::{DeviceStats, GuestState, GuestStats, Mandate, Origin};

use super::Guests;

/// A post-copy source sends pages continuously. This much silence is also what makes a migration's link count as lost.
const SILENCE: Duration = Duration::from_secs(3);

/// Several times the longest pause between two readings.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);

/// With the delay of its alert, a receiver learns of a stall within 45 s.
const DISK_STALL_MS: u64 = 12_000;
/// How long one error counts as a fault. That is enough samples for it to be reported.
const DISK_ERROR_TIME: Duration = Duration::from_secs(5);

/// What a VM waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stalled {
    /// Free space for the disk with this id.
    Space(String),
    /// Pages from the source of this migration.
    Pages(MigrationId),
    /// The end of this I/O error on the disk with a device's state, which the text names.
    DeviceState(&'static str, i32),
}

impl Stalled {
    /// `None` if only an event names the cause: released clients cannot list VMs if one has an unknown reason.
    pub(crate) const fn reason(&self) -> Option<StallReason> {
        match self {
            Self::Space(_) => Some(StallReason::NoSpace),
            Self::Pages(_) => Some(StallReason::PostCopy),
            Self::DeviceState(..) => None,
        }
    }
}

/// A VM that runs on this node, or is stalled here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) guest: GuestId,
    pub(crate) epoch: Epoch,
    pub(crate) stalled: Option<Stalled>,
    pub(crate) has_failed_tpm: bool,
}

/// Follows the counters of one process.
#[derive(Debug, Default)]
pub(super) struct StallWatch {
    /// The number of missing pages, and since when it has not changed.
    missing: Option<(u64, Instant)>,
    /// When the last reading was requested.
    read_at: Option<Instant>,
    stalled: Option<Stalled>,
    has_failed_tpm: bool,
    /// A disk that has not answered the guest for long.
    stalled_disk: Option<String>,
    /// By disk, the number of storage errors, and when it was last seen to rise.
    disk_errors: BTreeMap<String, (u64, Instant)>,
    /// When the log was found to expect no more pages from the source, and the error for a VM that still lacks some.
    source_ended: Option<(Instant, CodedError)>,
    /// Why the daemon killed the process.
    pub(super) failure: Option<CodedError>,
}

impl StallWatch {
    /// Whether memory is still arriving.
    pub(super) const fn lacks_pages(&self) -> bool {
        self.missing.is_some()
    }

    /// Takes a reading that was requested at `now`, and returns whether the VM is stalled. Sets [`Self::failure`] if it
    /// has to be killed.
    pub(super) fn update(
        &mut self,
        now: Instant,
        stats: Option<&GuestStats>,
        mandate: Option<&Mandate>,
    ) -> bool {
        self.read_at = Some(now);
        let running = stats.filter(|stats| stats.state == GuestState::Running);
        let devices = running.map_or(&[][..], |stats| &stats.devices);
        self.update_disks(now, devices, running.is_some());
        let missing = devices.iter().map(|device| {
            let all = device.counter(DeviceStats::PAGES);
            all.saturating_sub(device.counter(DeviceStats::PRESENT_PAGES))
        });
        self.missing = match (missing.max().unwrap_or(0), self.missing) {
            (0, _) => None,
            (pages, Some((before, since))) if pages == before => Some((pages, since)),
            (pages, _) => Some((pages, now)),
        };
        let is_silent = self
            .missing
            .is_some_and(|(_, since)| now - since >= SILENCE);
        let full = devices.iter().find(|device| {
            device.counter(DeviceStats::SPACE_WAITS)
                > device.counter(DeviceStats::SPACE_WAITS_ENDED)
        });
        self.has_failed_tpm |= devices
            .iter()
            .any(|device| device.counter(DeviceStats::TPM_FAILED) != 0);
        let failing = devices.iter().find_map(|device| {
            let errno = i32::try_from(device.counter(DeviceStats::BLOCKING_ERRNO)).ok()?;
            (errno != 0).then_some(Stalled::DeviceState(
                DiskSpec::device_state(&device.id)?,
                errno,
            ))
        });
        self.stalled = match mandate.map(|mandate| mandate.origin) {
            Some(Origin::Moved(migration)) if is_silent => Some(Stalled::Pages(migration)),
            _ => full.map(|disk| Stalled::Space(disk.id.clone())).or(failing),
        };
        // A source also ends when it has delivered everything, which only a later reading can show.
        if let Some((_, error)) = self.source_ended.take_if(|(at, _)| *at < now)
            && matches!(self.stalled, Some(Stalled::Pages(_)))
        {
            self.failure = Some(error);
        }
        self.stalled.is_some()
    }

    fn update_disks(&mut self, now: Instant, devices: &[DeviceStats], is_running: bool) {
        let mut stalled = devices.iter();
        let stalled = stalled.find(|disk| disk.counter(DeviceStats::STALL_MS) >= DISK_STALL_MS);
        self.stalled_disk = stalled.map(|disk| disk.id.clone());
        if !is_running {
            return;
        }
        let known = std::mem::take(&mut self.disk_errors);
        for disk in devices {
            let count = disk.counter(DeviceStats::STORAGE_ERRORS);
            if count > 0 {
                let same = known.get(&disk.id).filter(|(before, _)| *before == count);
                let rose_at = same.map_or(now, |(_, at)| *at);
                self.disk_errors.insert(disk.id.clone(), (count, rose_at));
            }
        }
    }

    fn faults(&self, vm: GuestId, is_running: bool, now: Instant) -> Vec<(Fault, String)> {
        let mut errors = self.disk_errors.iter();
        let failing = errors.find(|(_, (_, at))| now < *at + DISK_ERROR_TIME);
        let failing = failing.map(|(id, _)| (Fault::DiskErrors(vm), id.clone()));
        let stalled = match self.read_at.is_some_and(|at| now >= at + RESPONSE_TIMEOUT) {
            true => Some((Fault::Unresponsive(vm), String::new())),
            false => (self.stalled_disk.as_ref()).map(|id| (Fault::DiskStalled(vm), id.clone())),
        };
        let stalled = stalled.filter(|_| is_running);
        stalled.into_iter().chain(failing).collect()
    }
}

impl Guests {
    /// The VMs that run on this node or are stalled here.
    pub(crate) fn statuses(&self) -> Vec<Status> {
        let processes = self.processes();
        let statuses = processes.values().filter_map(|process| {
            let known = process.shared.known();
            let stalled = match known.found.doing {
                Doing::Running => None,
                Doing::Paused => Some(known.stall.stalled.clone()?),
                _ => return None,
            };
            Some(Status {
                guest: known.found.guest,
                epoch: known.found.epoch,
                stalled,
                has_failed_tpm: known.stall.has_failed_tpm,
            })
        });
        statuses.collect()
    }

    /// The faults of the running VMs, with their details (HLT-05).
    pub(crate) fn faults(&self) -> Vec<(Fault, String)> {
        let (processes, now) = (self.processes(), Instant::now());
        let faults = processes.values().flat_map(|process| {
            let known = process.shared.known();
            let is_running = known.found.doing == Doing::Running;
            known.stall.faults(known.found.guest, is_running, now)
        });
        faults.collect()
    }

    /// Has the process of a VM killed, and reported as failed with `error`, if its next reading still lacks pages.
    ///
    /// A process that is asked to stop records an orderly end. If the daemon then crashed, the VM would stay off.
    pub(crate) fn fail(&self, status: &Status, error: &CodedError) {
        self.each(status.guest, |epoch, process| {
            if epoch == status.epoch {
                let ended = &mut process.shared.known().stall.source_ended;
                ended.get_or_insert_with(|| (Instant::now(), error.clone()));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::process::NamedCounter;

    use super::*;

    #[test]
    fn a_long_wait_is_a_fault_while_it_lasts_and_an_error_for_a_few_samples() {
        let (mut watch, start) = (StallWatch::default(), Instant::now());
        let vm = GuestId::from_bytes([1; 16]);
        let mut read = |second, stall_ms, errors| {
            let values = [
                (DeviceStats::STALL_MS, stall_ms),
                (DeviceStats::STORAGE_ERRORS, errors),
            ];
            let counters = values.map(|(name, value)| NamedCounter {
                name: name.into(),
                value,
            });
            let disk = DeviceStats {
                id: "disk0".into(),
                counters: counters.into(),
            };
            let now = start + Duration::from_secs(second);
            watch.update_disks(now, &[disk], true);
            Vec::from_iter(watch.faults(vm, true, now).into_iter().map(|one| one.0))
        };
        assert_eq!(read(0, 11_000, 0), []);
        assert_eq!(read(1, 12_000, 0), [Fault::DiskStalled(vm)]);
        assert_eq!(read(2, 0, 1), [Fault::DiskErrors(vm)]);
        assert_eq!(read(6, 0, 1), [Fault::DiskErrors(vm)]);
        assert_eq!(read(7, 0, 1), []);
        assert_eq!(read(8, 0, 2), [Fault::DiskErrors(vm)]);
    }
}
