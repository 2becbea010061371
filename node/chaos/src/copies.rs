//! Snapshots, templates, rollbacks and backups of canaries. Requests may have an unknown outcome, so each check looks at what
//! exists: every new snapshot and image, and every new backup once it is restored, must show one moment of the canary's writes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use godwit_client::{Call, Client, StopMode};
use godwit_lab::SHARED_POOL;
use godwit_proto::api::{
    BackupTarget, BootBackup, Consistency, CreateBackup, CreateBackupTarget, CreateSnapshot,
    CreateTemplate, CreateVolume, Guest, Image, Intent, Job, JobState, RestoreBackup, Rollback,
    Snapshot, Volume, Written,
};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::canary::QUEUE_DEPTH;
use crate::canary_disk::CanaryDisk;
use crate::hot_plug;
use crate::journal::{Check, Kind};
use crate::scenario::CopyKind;
use crate::workload::{Failure, Target, Workload, canary_blocks, require, retry};

const TARGET: &str = "chaos";
/// The nodes' disks are small.
const KEPT_SNAPSHOTS: usize = 2;
/// Deriving the key of a repository takes seconds on a busy machine.
const TARGET_TIMEOUT: Duration = Duration::from_secs(30);

/// What the run has asked for, and what it has verified.
#[derive(Default)]
pub(crate) struct Copies {
    /// Where the repository goes.
    pub(crate) directory: PathBuf,
    pub(crate) verified: u64,
    requests: u64,
    /// By VM name, the last write that its copies since the last check must have.
    floors: BTreeMap<String, u64>,
    /// The IDs of the backups that are verified.
    backups: BTreeSet<String>,
    /// By name, the VM of each image that was requested, and its number of blocks.
    templates: BTreeMap<String, (String, u64)>,
    /// By ID, the last write of each verified snapshot, and the last one with none missing before it.
    snapshots: BTreeMap<String, (u64, u64)>,
    /// By VM name, the volume that a rollback would replace, and the snapshot's last write.
    rollbacks: BTreeMap<String, (String, u64)>,
}

impl Copies {
    fn lower_floor(&mut self, vm: &str, write: u64) {
        let floor = self.floors.entry(vm.into()).or_insert(write);
        *floor = write.min(*floor);
    }
}

fn failed(error: CodedError) -> Failure {
    Failure::Step(error.message)
}

fn volume_of(vm: &Guest) -> Result<&str, Failure> {
    Ok(&vm
        .disks
        .first()
        .ok_or(Failure::Step("the VM has no disk".into()))?
        .volume
        .id)
}

fn snapshots_of(api: &Client, vm: &str) -> Result<Vec<Snapshot>, Failure> {
    let mut snapshots = api.list::<Snapshot>().wait()?.items;
    snapshots.retain(|snapshot| snapshot.guest.name == vm);
    snapshots.sort_by_key(|snapshot| snapshot.created.0);
    Ok(snapshots)
}

/// Queues a job, and waits for it to succeed.
fn complete(
    target: &mut impl Target,
    call: &Call<Written<Job>>,
    timeout: Duration,
) -> Result<(), Failure> {
    let id = call.wait()?.id;
    let job = retry(target, timeout, |target| {
        let job: Job = target.api().show(&id).wait()?;
        require(
            matches!(job.state, JobState::Succeeded | JobState::Failed),
            || "the job has not finished".into(),
        )
        .map(|()| job)
    })?;
    job.failure
        .map_or(Ok(()), |failure| Err(Failure::Step(failure.message)))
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
        let volume = volume_of(&vm)?;
        // The checks know only a VM's first disk.
        require(!hot_plug::is_enabled(&vm), || {
            "a VM with hot-plug=yes cannot be copied".into()
        })?;
        self.copies.requests += 1;
        self.copies
            .lower_floor(name, self.canaries.progress(&vm.id).flushed_writes);
        let call = match kind {
            CopyKind::Snapshot { memory } => api.create_snapshot(
                name,
                &CreateSnapshot {
                    name: format!("s{}", self.copies.requests),
                    memory,
                },
            ),
            CopyKind::Backup => {
                self.create_backup_target(&api)?;
                api.create_backup(
                    name,
                    &CreateBackup {
                        target: TARGET.into(),
                        full: false,
                    },
                )
            }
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
            CopyKind::BootTest => {
                let latest = api
                    .list_backups(TARGET)
                    .wait()?
                    .items
                    .into_iter()
                    .rfind(|backup| backup.vm == name);
                let backup = latest
                    .ok_or(Failure::Step("the VM has no backup".into()))?
                    .id;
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
                    .find_map(|found| Some((*self.copies.snapshots.get(&found.id)?, found.id)));
                let ((last, complete), snapshot) = verified.ok_or(Failure::Step(
                    "the VM has no snapshot from before the last check".into(),
                ))?;
                self.copies
                    .rollbacks
                    .entry(name.into())
                    .or_insert((volume.into(), last));
                self.copies.lower_floor(name, complete);
                self.canaries.expect_rollback(&vm.id, complete);
                api.roll_back(
                    &snapshot,
                    &Rollback {
                        discard_changes: true,
                        start: None,
                    },
                )
            }
        };
        match waits {
            true => complete(target, &call, self.timeout)?,
            false => drop(call.wait()?),
        }
        Ok(String::new())
    }

    fn create_backup_target(&self, api: &Client) -> Result<(), Failure> {
        if api.list::<BackupTarget>().wait()?.items.is_empty() {
            let location = self.copies.directory.display().to_string();
            let request = CreateBackupTarget {
                name: TARGET.into(),
                location,
                endpoint: None,
                region: None,
                password: TARGET.into(),
                access_key: None,
                secret_key: None,
            };
            api.with_timeout(TARGET_TIMEOUT).create(&request).wait()?;
        }
        Ok(())
    }

    /// Called before a VM is deleted. Another one may get its name.
    pub(crate) fn delete_snapshots(
        &mut self,
        target: &impl Target,
        vm: &str,
    ) -> Result<(), Failure> {
        if self.copies.requests > 0 {
            self.copies.lower_floor(vm, 0);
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
    ) -> Result<(), CodedError> {
        if self.copies.floors.is_empty() || self.journal.has_violations() {
            return Ok(());
        }
        let (start, before) = (self.journal.seconds(), self.copies.verified);
        let jobs = retry(target, timeout, |target| {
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
        let checked = retry(target, timeout, |target| {
            self.check_snapshots(&target.api())?;
            self.check_templates(&target.api(), &jobs)?;
            self.check_backups(target, &jobs, timeout)
        });
        if self.judge(checked, Check::Copies, timeout)?.is_some() {
            self.copies.floors.clear();
            self.journal.record(
                Kind::Check,
                start,
                "read snapshots and backups",
                Ok(&format!("{} new", self.copies.verified - before)),
            );
        }
        Ok(())
    }

    fn settle_rollbacks(&mut self, target: &mut impl Target) -> Result<(), Failure> {
        for (name, (volume, last)) in self.copies.rollbacks.clone() {
            if let Some(vm) = self.vms(target)?.into_iter().find(|vm| vm.name == name) {
                let rewound =
                    (volume_of(&vm)? != volume).then(|| (vm.epoch, last + canary_blocks(&vm)));
                self.canaries.settle_rollback(&vm.id, rewound);
                // A rollback that fails may leave the VM stopped, or about to be.
                if vm.intent == Intent::Stopped && vm.node.is_some() {
                    target.api().stop_guest(&name, StopMode::Force).wait()?;
                }
                match self.should_run.get(&name) {
                    Some(true) => self.start(target, &name)?,
                    _ => self.stop(target, &name)?,
                };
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
                    let disk = CanaryDisk::export(api, &snapshot.volumes[0].id).map_err(failed)?;
                    let complete = self.judge_copy(
                        &format!("snapshot {}", snapshot.name),
                        &name,
                        &disk,
                        (
                            canary_blocks(&api.show(&name).wait()?),
                            Some(snapshot.consistency),
                        ),
                    );
                    self.copies
                        .snapshots
                        .insert(snapshot.id.clone(), (disk.last(), complete));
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
            let disk = CanaryDisk::export(api, &name).map_err(failed)?;
            let consistency = jobs
                .iter()
                .find(|job| job.id == image.id)
                .and_then(|job| job.result.as_ref()?.consistency);
            self.judge_copy(
                &format!("image {}", image.name),
                &vm,
                &disk,
                (blocks, consistency),
            );
            api.delete::<Image>(&image.id).wait()?;
            api.delete::<Volume>(&name).wait()?;
        }
        Ok(())
    }

    fn check_backups(
        &mut self,
        target: &mut impl Target,
        jobs: &[Job],
        timeout: Duration,
    ) -> Result<(), Failure> {
        let api = target.api();
        let backups = match api.list_backups(TARGET).wait() {
            Err(error) if error.is_rejected_with(ErrorCode::NotFound) => return Ok(()),
            list => list?.items,
        };
        for id in jobs
            .iter()
            .filter_map(|job| job.result.as_ref()?.backup.as_ref())
        {
            require(backups.iter().any(|backup| backup.id == *id), || {
                format!("backup {id} has succeeded, but is not in the repository")
            })?;
        }
        for backup in Vec::from_iter(
            backups
                .iter()
                .filter(|backup| !self.copies.backups.contains(&backup.id)),
        ) {
            let project = project_name::project(&backup.vm);
            let name = project_name::join(project, &format!("restored-{}", &backup.id[..8]));
            if api.show::<Guest>(&name).wait().is_err() {
                let request = RestoreBackup {
                    backup: backup.id.clone(),
                    name: Some(name.clone()),
                    isolated: true,
                    ..RestoreBackup::default()
                };
                complete(target, &api.restore_backup(TARGET, &request), timeout)?;
            }
            let restored: Guest = api.show(&name).wait()?;
            let disk = CanaryDisk::export(&api, volume_of(&restored)?).map_err(failed)?;
            self.judge_copy(
                &format!("backup {} of VM {}", &backup.id[..8], backup.vm),
                &backup.vm,
                &disk,
                (canary_blocks(&restored), backup.consistency),
            );
            self.copies.backups.insert(backup.id.clone());
            self.volumes.push(restored.disks[0].volume.name.clone());
            api.delete::<Guest>(&name).wait()?;
            api.delete::<Volume>(volume_of(&restored)?).wait()?;
        }
        Ok(())
    }

    /// Returns the last write with none missing before it.
    fn judge_copy(
        &mut self,
        what: &str,
        vm: &str,
        disk: &CanaryDisk,
        (blocks, consistency): (u64, Option<Consistency>),
    ) -> u64 {
        let (last, missing, floor) = (
            disk.last(),
            disk.missing(blocks),
            self.copies.floors.get(vm).copied().unwrap_or(0),
        );
        let complete = missing.iter().min().map_or(last, |first| first - 1);
        // A power cut leaves gaps among the writes that were not flushed.
        let may_have_gaps =
            consistency == Some(Consistency::Stopped) || self.canaries.had_gaps(vm, last);
        if disk.torn > 0 || complete < floor || missing.len() as u64 > QUEUE_DEPTH && !may_have_gaps
        {
            let (torn, lacking) = (disk.torn, missing.len());
            self.journal.violation(Check::Copies, format!("{what} has write {last}, {torn} torn blocks, and lacks {lacking} writes after {complete}; {floor} were flushed before it"));
        }
        self.copies.verified += 1;
        complete
    }
}
