//! One moment: a copy counts only if no other process ran the VM while it was read, and a stopped VM's has every flushed
//! write. An incremental backup asks every process that has written since its parent. No process outlives a rollback.

use std::collections::BTreeMap;

use godwit_control_plane::volumes::BackupPoint;
use godwit_proto::cluster::{Job, JobPhase, Task};
use godwit_proto::id::{Epoch, GuestId, JobId};

use crate::host::Key;
use crate::world::World;

#[derive(Default)]
pub(crate) struct Copies {
    /// The epochs in which each VM has run, in order.
    runs: BTreeMap<GuestId, Vec<Epoch>>,
    /// The number of captures of all VMs.
    captures: u32,
    /// For each epoch of a VM, the number of captures before it last ran.
    last_seen: BTreeMap<Key, u32>,
    parents: BTreeMap<GuestId, BackupPoint>,
    /// The attempts that have read their disks: whether that was undisturbed, and the VM's highest epoch then.
    read: BTreeMap<(JobId, u32), (bool, Epoch)>,
}

impl World {
    /// Called when a VM's vCPUs start to run.
    pub(crate) fn note_runner(&mut self, (guest, epoch): Key) {
        let copies = &mut self.checks.copies;
        let runs = copies.runs.entry(guest).or_default();
        if runs.last() != Some(&epoch) {
            runs.push(epoch);
        }
        copies.last_seen.insert((guest, epoch), copies.captures);
    }

    fn runners(&self, guest: GuestId) -> usize {
        self.checks.copies.runs.get(&guest).map_or(0, Vec::len)
    }

    /// Returns how many processes have run the VM, and the number of the capture.
    pub(crate) fn note_capture(&mut self, job: &Job, guest: GuestId) -> (usize, u32) {
        self.checks.copies.captures += 1;
        let all = self.hosts.iter().flat_map(|host| &host.processes);
        let running = Vec::from_iter(all.filter_map(|(key, it)| it.runs().then_some(*key)));
        running.iter().for_each(|key| self.note_runner(*key));
        if let Some(source) = job.source.as_deref()
            && self.truth.is_source_intact(job)
            && running
                .iter()
                .any(|key| key.0 == guest && !(source.is_running && key.1 == source.epoch))
        {
            self.fail(format!(
                "one moment: another process runs {guest} while it is captured"
            ));
        }
        (self.runners(guest), self.checks.copies.captures)
    }

    /// Called when a job has read everything. A backup is visible from now on.
    pub(crate) fn note_read(&mut self, job: &Job, guest: GuestId, runners: usize, capture: u32) {
        let is_undisturbed = self.runners(guest) == runners;
        let found = self.truth.guest(guest).unwrap();
        let read = (is_undisturbed, found.ownership.highest);
        self.checks.copies.read.insert((job.id, job.attempt), read);
        let (Task::Backup { .. }, Some(source)) = (&job.task, job.source.as_deref()) else {
            return;
        };
        let tracking = found.backups.as_ref().and_then(|it| it.tracking.clone());
        if !is_undisturbed {
            self.fail(format!(
                "one moment: a backup of {guest} was read while another process ran"
            ));
        }
        self.count("backups");
        let Some(tracking) = tracking else { return };
        if let Some(parent) = self.checks.copies.parents.get(&guest).copied()
            && let Some(writers) = parent.writers_since(&tracking)
        {
            let last_seen = self.checks.copies.last_seen.iter();
            let mut since =
                last_seen.filter(|(key, seen)| key.0 == guest && **seen >= parent.capture);
            if let Some(((_, epoch), _)) =
                since.find(|(key, _)| writers.iter().all(|(_, epoch, _)| *epoch != key.1))
            {
                self.fail(format!(
                    "one moment: a backup of {guest} misses the writes of epoch {epoch}"
                ));
            }
            self.count(if writers.len() > 1 {
                "incremental backups across processes"
            } else {
                "incremental backups"
            });
        }
        if source.is_running {
            let point = BackupPoint::new(&tracking, source, capture);
            self.checks.copies.parents.insert(guest, point);
        }
    }

    /// Judges the snapshots and rollbacks that the log has accepted.
    pub(crate) fn check_jobs(&mut self) {
        let has_ended = |(id, _): &(JobId, u32), _: &mut (bool, Epoch)| {
            self.truth
                .object::<Job>(*id)
                .is_none_or(|job| job.phase.is_finished())
        };
        for ((id, attempt), (is_undisturbed, highest)) in
            Vec::from_iter(self.checks.copies.read.extract_if(.., has_ended))
        {
            let job = self.truth.object::<Job>(id).filter(|job| {
                job.attempt == attempt && matches!(job.phase, JobPhase::Succeeded(_))
            });
            match job.map(|job| job.task.clone()) {
                Some(Task::Snapshot { guest, .. } | Task::Template { guest, .. })
                    if !is_undisturbed =>
                {
                    self.fail(format!(
                        "one moment: a copy of {guest} was read while another process ran"
                    ));
                }
                Some(Task::Backup { guest, target, .. }) => {
                    if let Some(JobPhase::Succeeded(result)) = job.map(|job| &job.phase)
                        && let Some(backup) = &result.backup
                        && self
                            .truth
                            .backup_records(target, Some(guest))
                            .all(|record| record.backup.id != *backup)
                    {
                        self.fail(format!("one moment: a backup of {guest} has no record"));
                    }
                }
                Some(Task::Snapshot { .. }) => self.count("snapshots"),
                Some(Task::Template { .. }) => self.count("templates"),
                Some(
                    task @ (Task::Rollback { guest, .. } | Task::RestoreInPlace { guest, .. }),
                ) => {
                    let mut all = self.hosts.iter().flat_map(|host| &host.processes);
                    if all
                        .any(|(key, process)| key.0 == guest && key.1 <= highest && process.runs())
                    {
                        self.fail(format!(
                            "one moment: {guest} still runs on the disks that a {} has discarded",
                            task.name()
                        ));
                    }
                    self.count(match task {
                        Task::Rollback { .. } => "rollbacks",
                        _ => "restores in place",
                    });
                    // No process has recorded this change of the disks, so no later backup may build on an earlier one.
                    let tracking = self
                        .truth
                        .guest(guest)
                        .and_then(|vm| vm.backups.as_ref()?.tracking.as_ref());
                    if tracking.is_some_and(|found| found.complete_from < highest) {
                        self.fail(format!(
                            "one moment: the changes of {guest} are tracked across a {}",
                            task.name()
                        ));
                    }
                }
                _ => {}
            }
        }
    }
}
