//! Recognizes from its counters that a VM makes no progress.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use godwit_control_plane::agent::Doing;
use godwit_proto::api::StallReason;
use godwit_proto::cluster::Fault;
use godwit_proto::codes::CodedError;
use godwit_proto::guest::DiskSpec;
use godwit_proto::id::{Epoch, GuestId, MigrationId};
use godwit_proto::process::{DeviceStats, GuestState, GuestStats, Mandate, Origin};

use super::Guests;
use super::disk_faults::DiskFaults;

/// A post-copy source sends pages continuously. This much silence is also what makes a migration's link count as lost.
const SILENCE: Duration = Duration::from_secs(3);

/// Several times the longest pause between two readings.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);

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
    disks: DiskFaults,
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
        backups: &[(String, Option<String>)],
    ) -> bool {
        self.read_at = Some(now);
        let running = stats.filter(|stats| stats.state == GuestState::Running);
        let devices = running.map_or(&[][..], |stats| &stats.devices);
        self.disks = DiskFaults::of(devices, backups);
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
}

impl Guests {
    /// The VMs that run on this node or are stalled here.
    pub(crate) fn statuses(&self) -> Vec<Status> {
        self.select(|_, known| {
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
        })
    }

    /// The faults of the running VMs, with their details (HLT-05). `has_known_errors` has those whose disk errors are recorded.
    pub(crate) fn faults(&self, has_known_errors: &BTreeSet<GuestId>) -> Vec<(Fault, String)> {
        let processes = self.processes();
        let faults = processes.values().flat_map(|process| {
            let known = process.shared.known();
            let (vm, age) = (
                known.found.guest,
                known.stall.read_at.map(|at| at.elapsed()),
            );
            match age.filter(|_| known.found.doing == Doing::Running) {
                None => Vec::new(),
                Some(age) if age >= RESPONSE_TIMEOUT => {
                    vec![(Fault::Unresponsive(vm), String::new())]
                }
                Some(_) => known.stall.disks.faults(vm, has_known_errors.contains(&vm)),
            }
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
