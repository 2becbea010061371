//! Snapshots, clones, templates, rollbacks and backups of canaries. Requests may have an unknown outcome, so each check looks at what
//! exists: every new snapshot and image, and every new backup once it is restored, must show one moment of the canary's writes.

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_client::Client;
use godwit_lab::SHARED_POOL;
use godwit_proto::api::{
    BootBackup, CloneGuest, Consistency, CreateSnapshot, CreateTemplate, CreateVolume, Guest,
    Image, Job, JobState, RestoreFromBackup, Rollback, Snapshot, VerifyBackups, Volume,
};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::CodedError;
use godwit_proto::guest::DiskSpec;

use crate::backups::faults::FileKind;
use crate::backups::{TARGET, latest_backup, restore};
use crate::canary::QUEUE_DEPTH;
use crate::canary_disk::CanaryDisk;
use crate::create::{canary_blocks, canary_stride};
use crate::journal::Check;
use crate::scenario::CopyKind;
use crate::workload::{Failure, Target, Workload, require, retry};
use crate::{data_disks, hot_plug};

/// The nodes' disks are small.
const KEPT_SNAPSHOTS: usize = 2;

/// What the run has asked for, and what it has verified.
#[derive(Default)]
pub(crate) struct Copies {
    pub(crate) verified: u64,
    requests: u64,
    /// By VM name, the last write that its copies since the last check must have on each disk.
    floors: BTreeMap<String, Vec<u64>>,
    /// By name, the original of each clone and restored VM that was requested, and the backup.
    new_vms: BTreeMap<String, (String, Option<String>)>,
    /// By name, the VM of each image that was requested, and its number of blocks.
    templates: BTreeMap<String, (String, u64)>,
    /// By ID, the last write of each verified snapshot, and each disk's last one with none missing before it.
    snapshots: BTreeMap<String, (u64, Vec<u64>)>,
    /// By the ID of a job, which is also that of its snapshot, the least value of the TPM's counter.
    tpm_floors: BTreeMap<String, u64>,
    /// By VM name, the file that a rollback would replace, the snapshot's last write, and whether the VM was to run.
    rollbacks: BTreeMap<String, (String, u64, bool)>,
}

impl Copies {
    pub(crate) fn floors_of(&self, vm: &str) -> Option<Vec<u64>> {
        self.floors.get(vm).cloned()
    }

    pub(crate) fn may_roll_back(&self, vm: &str) -> bool {
        self.rollbacks.contains_key(vm)
    }

    fn lower_floor(&mut self, vm: &str, writes: &[u64]) {
        let floors = self.floors.entry(vm.into()).or_insert(writes.into());
        *floors = floors
            .iter()
            .zip(writes)
            .map(|(old, new)| *old.min(new))
            .collect();
    }

    /// Names a copy of `vm`, which the next check reads and deletes.
    fn new_vm(&mut self, vm: &str, backup: Option<String>) -> String {
        let name = format!("{vm}-copy{}", self.requests);
        self.new_vms.insert(name.clone(), (vm.into(), backup));
        name
    }
}

fn volume_of(vm: &Guest) -> Result<&str, Failure> {
    let missing = || Failure::Step("the VM has no disk".into());
    Ok(&vm.disks.first().ok_or_else(missing)?.volume.id)
}

fn file_of(api: &Client, volume: &str) -> Result<String, Failure> {
    Ok(api.show::<Volume>(volume).wait()?.file_name().into())
}

/// Unlike other coded errors, a failed export is worth a retry.
pub(crate) fn export_one(api: &Client, volume: &str) -> Result<CanaryDisk, Failure> {
    CanaryDisk::export(api, volume).map_err(|error| Failure::Step(error.message))
}

pub(crate) fn export_permanent(api: &Client, vm: &Guest) -> Result<Vec<CanaryDisk>, Failure> {
    let disks = data_disks::permanent(vm).iter();
    export(api, disks.map(|disk| &disk.volume.id))
}

fn export<'a>(
    api: &Client,
    volumes: impl Iterator<Item = &'a String>,
) -> Result<Vec<CanaryDisk>, Failure> {
    volumes.map(|volume| export_one(api, volume)).collect()
}

fn snapshots_of(api: &Client, vm: &str) -> Result<Vec<Snapshot>, Failure> {
    let mut snapshots = api.list::<Snapshot>().wait()?.items;
    snapshots.retain(|snapshot| snapshot.guest.name == vm);
    snapshots.sort_by_key(|snapshot| snapshot.created.0);
    Ok(snapshots)
}

/// Waits for a job to end.
pub(crate) fn await_job(
    target: &mut impl Target,
    id: &str,
    timeout: Duration,
) -> Result<Job, Failure> {
    retry(target, timeout, |target| {
        let job: Job = target.api().show(id).wait()?;
        require(
            matches!(job.state, JobState::Succeeded | JobState::Failed),
            || "the job has not finished".into(),
        )
        .map(|()| job)
    })
}

impl Workload {
    pub(crate) fn copy(
        &mut self,
        target: &mut impl Target,
        name: &str,
        kind: CopyKind,
        waits: bool,
    ) -> Result<String, Failure> {
        let api = target.api();
        let vm: Guest = api.show(name).wait()?;
        volume_of(&vm)?;
        // The checks know only a VM's permanent disks.
        require(!hot_plug::has_spares(&vm), || {
            "a VM with hot-plug=yes cannot be copied".into()
        })?;
        let rewinds = matches!(kind, CopyKind::Rollback | CopyKind::RestoreInPlace);
        require(!rewinds || vm.standby.is_none(), || {
            "a rollback would contradict the replies of a VM with standby=yes".into()
        })?;
        self.copies.requests += 1;
        self.copies.lower_floor(name, &self.canaries.flushed(&vm));
        let tpm_count = self.canaries.tpm_count(&vm.id);
        let call = match kind {
            CopyKind::Snapshot { memory } => api.create_snapshot(
                name,
                &CreateSnapshot {
                    name: format!("s{}", self.copies.requests),
                    memory,
                },
            ),
            CopyKind::Backup => return self.back_up(target, &vm, waits).map(|()| String::new()),
            CopyKind::Template => {
                let (project, local) = project_name::split(name);
                let image =
                    project_name::join(project, &format!("t{}.{local}", self.copies.requests));
                self.copies
                    .templates
                    .insert(image.clone(), (name.into(), canary_blocks(&vm)));
                api.create_template(
                    name,
                    &CreateTemplate {
                        name: image,
                        disk: None,
                    },
                )
            }
            CopyKind::Clone => api.clone_guest(
                name,
                &CloneGuest {
                    name: self.copies.new_vm(name, None),
                    snapshot: None,
                },
            ),
            CopyKind::Restore => {
                let backup = latest_backup(&api, name)?;
                restore(
                    &api,
                    &backup,
                    &self.copies.new_vm(name, Some(backup.clone())),
                )
            }
            CopyKind::RestoreInPlace => {
                let (backup, last, complete) = self.backups.last_verified(&vm).ok_or(
                    Failure::Step("the VM has no backup from before the last check".into()),
                )?;
                self.expect_rewind(&api, &vm, last, &complete, 0)?;
                let request = RestoreFromBackup {
                    backup,
                    replace: true,
                    ..RestoreFromBackup::default()
                };
                api.restore_from_backup(TARGET, &request)
            }
            CopyKind::Verify => api.verify_backups(
                TARGET,
                &VerifyBackups {
                    vm: Some(name.into()),
                    backup: None,
                },
            ),
            CopyKind::Repair => api.repair_backups(TARGET, &Default::default()),
            CopyKind::Prune => {
                self.backups.delete_old(&api, name)?;
                api.prune_backups(TARGET)
            }
            CopyKind::BootTest => {
                let backup = latest_backup(&api, name)?;
                api.boot_backup(
                    TARGET,
                    &BootBackup {
                        backup,
                        pool: None,
                        expect: Some("blk ".into()),
                        timeout_seconds: Some(20),
                    },
                )
            }
            CopyKind::Rollback => {
                let verified = snapshots_of(&api, name)?
                    .into_iter()
                    .rev()
                    .find_map(|found| {
                        Some((self.copies.snapshots.get(&found.id)?.clone(), found.id))
                    });
                let ((last, complete), snapshot) = verified.ok_or(Failure::Step(
                    "the VM has no snapshot from before the last check".into(),
                ))?;
                let kept = *self.copies.tpm_floors.get(&snapshot).unwrap_or(&0);
                self.expect_rewind(&api, &vm, last, &complete, kept)?;
                api.roll_back(
                    &snapshot,
                    &Rollback {
                        discard_changes: true,
                        start: None,
                    },
                )
            }
        };
        let id = call.wait()?.id;
        if !self.copies.may_roll_back(name) {
            self.copies.tpm_floors.insert(id.clone(), tpm_count);
        }
        if waits && let Some(failure) = await_job(target, &id, self.timeout)?.failure {
            return Err(Failure::Step(failure.message));
        }
        Ok(String::new())
    }

    /// Called before a VM may return to a copy with the write `last`, the `complete` writes on each disk, and at least
    /// `tpm_count` in its TPM's counter.
    fn expect_rewind(
        &mut self,
        api: &Client,
        vm: &Guest,
        last: u64,
        complete: &[u64],
        tpm_count: u64,
    ) -> Result<(), Failure> {
        let name = &vm.name;
        // After a rollback that has not been settled, it is unknown which files the flushed writes are in.
        if !self.copies.rollbacks.contains_key(name) {
            self.expect_retention(api, vm)?;
        }
        let first = (file_of(api, volume_of(vm)?)?, last, true);
        let (_, latest, was_running) = self.copies.rollbacks.entry(name.clone()).or_insert(first);
        *latest = last.max(*latest);
        *was_running &= self.should_run.get(name) == Some(&true);
        self.copies.lower_floor(name, complete);
        self.backups.forget_requests(name);
        self.canaries.expect_rollback(&vm.id, complete);
        self.canaries
            .with_spare(&vm.id, DiskSpec::TPM_STATE, |tpm| {
                tpm.expect_rollback(tpm_count);
            });
        Ok(())
    }

    /// Called before a VM is deleted. Another one may get its name.
    pub(crate) fn delete_snapshots(
        &mut self,
        target: &impl Target,
        vm: &str,
    ) -> Result<(), Failure> {
        if self.copies.requests > 0 {
            self.copies.lower_floor(vm, &[]);
            self.backups.forget_requests(vm);
            for snapshot in snapshots_of(&target.api(), vm)? {
                target.api().delete::<Snapshot>(&snapshot.id).wait()?;
            }
        }
        Ok(())
    }

    /// Waits for all jobs, and then judges what they have left.
    pub(crate) fn check_copies(
        &mut self,
        target: &mut impl Target,
        timeout: Duration,
        is_last: bool,
    ) -> Result<(), CodedError> {
        if self.copies.floors.is_empty() && !self.backups.needs_check()
            || self.journal.has_violations()
        {
            return Ok(());
        }
        let (start, before) = (self.journal.seconds(), self.copies.verified);
        // A scheduled backup could heal or reuse damaged data between the verification and the restores.
        let mut must_pause = is_last || self.backups.has_damaged(FileKind::Pack);
        let jobs = retry(target, timeout, |target| {
            if must_pause {
                self.backups.set_schedule(&target.api(), false)?;
                must_pause = false;
            }
            let jobs = target.api().list::<Job>().wait()?.items;
            let unfinished = jobs
                .iter()
                .find(|job| matches!(job.state, JobState::Queued | JobState::Running));
            unfinished.map_or(Ok(()), |job| {
                Err(Failure::Step(format!("job {} has not finished", job.name)))
            })?;
            let vms = target.api().list::<Guest>().wait()?.items;
            if let Some(vm) = vms
                .iter()
                .find(|vm| project_name::local(&vm.name).starts_with("verify-"))
            {
                return Err(Failure::Step(format!(
                    "a boot test has left VM {}",
                    vm.name
                )));
            }
            self.settle_rollbacks(target).map(|()| jobs)
        });
        let Some(jobs) = self.judge(jobs, Check::Recovery, timeout)? else {
            return Ok(());
        };
        let restored = self.check_backups(target, &jobs, timeout);
        if self.judge(restored, Check::Backups, timeout)?.is_none() {
            return Ok(());
        }
        let checked = retry(target, timeout, |target| {
            self.check_snapshots(&target.api())?;
            self.check_templates(&target.api(), &jobs)?;
            self.check_new_vms(&target.api())?;
            self.backups.set_schedule(&target.api(), !is_last)
        });
        if self.judge(checked, Check::Copies, timeout)?.is_some() {
            self.copies.floors.clear();
            self.journal.checked(
                start,
                "read snapshots and backups",
                &format!("{} new", self.copies.verified - before),
            );
        }
        Ok(())
    }

    fn settle_rollbacks(&mut self, target: &mut impl Target) -> Result<(), Failure> {
        for (name, (file, last, was_running)) in self.copies.rollbacks.clone() {
            if let Some(vm) = self.vms(target)?.into_iter().find(|vm| vm.name == name) {
                let rewound = (file_of(&target.api(), volume_of(&vm)?)? != file)
                    .then(|| (vm.epoch, last + canary_blocks(&vm)));
                self.canaries.settle_rollback(&vm.id, rewound);
                match self.should_run.get(&name) {
                    // The cluster must start it again, however the rollback has ended.
                    Some(true) if was_running => {}
                    Some(true) => drop(self.start(target, &name)?),
                    _ => drop(self.stop(target, &name)?),
                }
            }
            self.copies.rollbacks.remove(&name);
        }
        Ok(())
    }

    fn check_snapshots(&mut self, api: &Client) -> Result<(), Failure> {
        for name in Vec::from_iter(self.copies.floors.keys().cloned()) {
            let snapshots = snapshots_of(api, &name)?;
            for snapshot in &snapshots {
                if !self.copies.snapshots.contains_key(&snapshot.id) {
                    let vm: Guest = api.show(&name).wait()?;
                    let volumes = snapshot.volumes.iter().map(|volume| &volume.id);
                    let disks = export(api, volumes.take(data_disks::permanent(&vm).len()))?;
                    let complete = self.judge_copy(
                        &format!("snapshot {}", snapshot.name),
                        (&name, self.copies.floors_of(&name)),
                        &disks,
                        (canary_blocks(&vm), Some(snapshot.consistency)),
                    );
                    self.copies
                        .snapshots
                        .insert(snapshot.id.clone(), (disks[0].last(), complete));
                }
            }
            for old in snapshots.iter().rev().skip(KEPT_SNAPSHOTS) {
                api.delete::<Snapshot>(&old.id).wait()?;
            }
        }
        Ok(())
    }

    fn check_templates(&mut self, api: &Client, jobs: &[Job]) -> Result<(), Failure> {
        for image in api.list::<Image>().wait()?.items {
            let Some((vm, blocks)) = self.copies.templates.get(&image.name).cloned() else {
                continue;
            };
            let name = image.name.replace('.', "-");
            if api.show::<Volume>(&name).wait().is_err() {
                self.volumes.push(name.clone());
                let request = CreateVolume {
                    image: Some(image.id.clone()),
                    ..CreateVolume::new(&name, SHARED_POOL, image.size_bytes)
                };
                api.create(&request).wait()?;
            }
            let disk = export_one(api, &name)?;
            let consistency = jobs
                .iter()
                .find(|job| job.id == image.id)
                .and_then(|job| job.result.as_ref()?.consistency);
            self.judge_copy(
                &format!("image {}", image.name),
                (&vm, self.copies.floors_of(&vm)),
                &[disk],
                (blocks, consistency),
            );
            api.delete::<Image>(&image.id).wait()?;
            api.delete::<Volume>(&name).wait()?;
        }
        Ok(())
    }

    fn check_new_vms(&mut self, api: &Client) -> Result<(), Failure> {
        for copy in api.list::<Guest>().wait()?.items {
            if let Some((vm, backup)) = self.copies.new_vms.get(&copy.name).cloned() {
                let disks = export_permanent(api, &copy)?;
                // The original may have been down after a power cut.
                let shape = (canary_blocks(&copy), Some(Consistency::Stopped));
                let floors = match backup {
                    Some(backup) => self.backups.writes_of(&backup),
                    None => self.copies.floors_of(&vm),
                };
                self.judge_copy(&format!("VM {}", copy.name), (&vm, floors), &disks, shape);
                self.delete_copy(api, &copy)?;
            }
        }
        Ok(())
    }

    pub(crate) fn delete_copy(&mut self, api: &Client, copy: &Guest) -> Result<(), Failure> {
        self.volumes
            .extend(copy.disks.iter().map(|disk| disk.volume.name.clone()));
        api.delete::<Guest>(&copy.id).wait()?;
        for disk in &copy.disks {
            api.delete::<Volume>(&disk.volume.id).wait()?;
        }
        Ok(())
    }

    /// Judges a copy of a VM, which must have the writes up to `floors`. Returns each disk's last write with none missing before it.
    pub(crate) fn judge_copy(
        &mut self,
        what: &str,
        (vm, floors): (&str, Option<Vec<u64>>),
        disks: &[CanaryDisk],
        (blocks, consistency): (u64, Option<Consistency>),
    ) -> Vec<u64> {
        self.copies.verified += 1;
        let floors = floors.unwrap_or_default();
        let mut found = Vec::new();
        for (index, disk) in disks.iter().enumerate() {
            let blocks = if index == 0 {
                blocks
            } else {
                hot_plug::SPARE_BLOCKS
            };
            let (last, missing) = (disk.last(), disk.missing(blocks));
            let floor = *floors.get(index).unwrap_or(&0);
            let complete = disk.complete(blocks);
            // A power cut leaves gaps among the writes that were not flushed. Only those of the first disk are tracked.
            let may_have_gaps = index > 0
                || consistency == Some(Consistency::Stopped)
                || self.canaries.had_gaps(vm, last);
            let (number, torn, lacking) = (
                index + 1,
                disk.torn + disk.misplaced(canary_stride(blocks)),
                missing.len() as u64,
            );
            if torn > 0 || complete < floor || lacking > QUEUE_DEPTH && !may_have_gaps {
                let message = format!(
                    "disk {number} of {what} has write {last}, {torn} torn or misplaced blocks, and lacks {lacking} writes after {complete}; {floor} were flushed before it"
                );
                self.journal.violation(Check::Copies, message);
            }
            found.push(complete);
        }
        found
    }
}
