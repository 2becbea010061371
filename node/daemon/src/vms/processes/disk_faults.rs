//! Recognizes from its counters that a disk of a running VM stalls or fails (HLT-05, HLT-18).

use godwit_proto::cluster::Fault;
use godwit_proto::id::GuestId;
use godwit_proto::process::DeviceStats;

/// With the delay of its alert, a receiver learns of a stall within 45 s.
const STALL_MS: u64 = 12_000;
/// How long one error counts as current. That is longer than the pause between two readings, and enough for a report.
const ERROR_MS: u64 = 8000;
/// Requests are retried ten times a second.
const RETRY_MS: u64 = 1000;

/// The result of one reading. Each field has the ID of a disk.
#[derive(Debug, Default)]
pub(super) struct DiskFaults {
    stalled: Option<String>,
    retrying: Option<String>,
    /// With the age of the last error, in milliseconds.
    failed: Option<(u64, String)>,
    /// With the reason.
    unreadable_backup: Option<String>,
}

impl DiskFaults {
    /// `backups` has the disks of backups, each with the reason why it cannot be read. Their errors say nothing about the host.
    pub(super) fn of(devices: &[DeviceStats], backups: &[(String, Option<String>)]) -> Self {
        let disks = || {
            devices
                .iter()
                .filter(|disk| backups.iter().all(|(id, _)| *id != disk.id))
        };
        let find = |name, is_fault: fn(u64) -> bool| {
            let found = disks().find(|disk| is_fault(disk.counter(name)));
            found.map(|disk| disk.id.clone())
        };
        let ages = disks().map(|disk| (disk.counter(DeviceStats::ERROR_AGE_MS), &disk.id));
        Self {
            stalled: find(DeviceStats::STALL_MS, |ms| ms >= STALL_MS),
            retrying: find(DeviceStats::RETRY_AGE_MS, |ms| (1..RETRY_MS).contains(&ms)),
            failed: ages
                .filter(|(age, _)| *age > 0)
                .min()
                .map(|(age, id)| (age, id.clone())),
            unreadable_backup: backups
                .iter()
                .find_map(|(id, reason)| Some(format!("disk {id}: {}", reason.as_ref()?))),
        }
    }

    /// An old error is reported unless the cluster `has_known_errors` of the VM, because the daemon may have been down.
    pub(super) fn faults(&self, vm: GuestId, has_known_errors: bool) -> Vec<(Fault, String)> {
        let failed = self
            .failed
            .clone()
            .filter(|(age, _)| *age < ERROR_MS || !has_known_errors);
        let all = [
            (
                Fault::DiskStalled(vm),
                self.stalled.clone().filter(|_| self.retrying.is_none()),
            ),
            (Fault::DiskRetries(vm), self.retrying.clone()),
            (Fault::DiskErrors(vm), failed.map(|(_, id)| id)),
            (Fault::BackupUnreadable(vm), self.unreadable_backup.clone()),
        ];
        all.into_iter()
            .filter_map(|(fault, disk)| Some((fault, disk?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::process::NamedCounter;

    use super::*;

    #[test]
    fn long_waits_and_current_errors_are_faults_and_an_old_error_only_until_it_is_recorded() {
        let vm = GuestId::from_bytes([1; 16]);
        let [stalled, retries, errors] =
            [Fault::DiskStalled, Fault::DiskRetries, Fault::DiskErrors]
                .map(|fault| Some(fault(vm)));
        for (name, value, has_known_errors, expected) in [
            (DeviceStats::STALL_MS, 11_000, false, None),
            (DeviceStats::STALL_MS, 12_000, false, stalled),
            (DeviceStats::RETRY_AGE_MS, 100, false, retries),
            (DeviceStats::RETRY_AGE_MS, 5000, false, None),
            (DeviceStats::ERROR_AGE_MS, 0, false, None),
            (DeviceStats::ERROR_AGE_MS, 100, true, errors),
            (DeviceStats::ERROR_AGE_MS, 60_000, false, errors),
            (DeviceStats::ERROR_AGE_MS, 60_000, true, None),
        ] {
            let counters = vec![NamedCounter {
                name: name.into(),
                value,
            }];
            let faults = DiskFaults::of(
                &[DeviceStats {
                    id: "disk0".into(),
                    counters,
                }],
                &[],
            )
            .faults(vm, has_known_errors);
            assert_eq!(
                faults,
                Vec::from_iter(expected.map(|fault| (fault, "disk0".into()))),
                "{name} {value}"
            );
        }
    }
}
