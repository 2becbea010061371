//! Commands about snapshots, backups and their jobs (`docs/spec/backup.md`).
//!
//! | module | job |
//! |---|---|
//! | `targets` | targets and schedules |
//! | `health` | the last good backup of each VM in each target |
//! | `records` | the backups that each target should have |
//! | `provenance` | which backups in a target are this cluster's |
//! | `lost` | backups that are gone from their target |
//! | `jobs` | the life of a job, and of the volumes that it writes |
//! | `results` | what a job that has succeeded changes |
//! | `redundancy` | the replicas that a snapshot or a rollback needs before it succeeds |
//! | `clones` | which of those replicas are cloned instead of copied |
//! | `rollback` | when and where a VM may be rolled back, and the replacement of its disks |
//! | `in_place` | what a restore over an existing VM adds to a rollback |
//! | `templates` | the images that jobs create |
//! | `boot_tests` | the temporary VM of a boot test |
//! | `sources` | where a job can run, and whether what it has read is valid |
//! | `snapshots` | deletes snapshots, and keeps them with their VM |

mod attached;
mod boot_tests;
mod clones;
mod damage;
mod health;
mod in_place;
mod jobs;
mod lost;
mod origins;
mod provenance;
mod records;
mod redundancy;
mod results;
mod rollback;
mod snapshots;
mod sources;
mod target_damage;
mod targets;
mod templates;

use godwit_proto::cluster::{BackupCommand, Guest, Job, ObjectRef};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::VolumeId;

pub use self::clones::ClonePlan;
pub use self::health::BackupHealth;
pub(super) use self::records::Records;
pub use self::sources::{JobPlace, VolumeSource};
use super::{Context, Refusal, State};

/// A VM that starts or migrates more often between two backups is read completely.
const MAX_RUNS: usize = 64;

impl State {
    pub(super) fn apply_backup(
        &mut self,
        context: &Context<'_>,
        command: &BackupCommand,
    ) -> Result<ObjectRef, Refusal> {
        match command {
            BackupCommand::PutTarget {
                id,
                name,
                access,
                expected,
            } => {
                if expected.is_some() {
                    self.table::<godwit_proto::cluster::BackupTarget>()
                        .want_at(*id, *expected)?;
                }
                self.put_target(context, *id, name, access)
            }
            BackupCommand::DeleteTarget(id) => self.delete_target(context, *id),
            BackupCommand::PutSchedule { id, name, plan } => {
                self.put_schedule(context, *id, name, plan)
            }
            BackupCommand::DeleteSchedule(id) => {
                self.delete_object::<godwit_proto::cluster::BackupSchedule>(context, *id)
            }
            BackupCommand::Trigger {
                schedule,
                due,
                missed,
            } => self.trigger(context, *schedule, *due, *missed),
            BackupCommand::DeleteSnapshot(id) => self.delete_snapshot(context, *id),
            BackupCommand::CreateJob(id, task) => self.create_job(context, *id, task),
            BackupCommand::BeginJob(id, node) => self.begin_job(context, *id, *node),
            BackupCommand::FinishJob {
                job,
                attempt,
                sizes,
                result,
            } => self.finish_job(context, (*job, *attempt), sizes, None, result),
            BackupCommand::FinishTemplate {
                job,
                attempt,
                result,
                image,
            } => self.finish_job(context, (*job, *attempt), &[], Some(image), result),
            BackupCommand::CreateTestVm {
                job,
                attempt,
                sizes,
            } => self.create_test_vm(context, *job, *attempt, sizes),
            BackupCommand::ReplicateJob {
                job,
                attempt,
                sizes,
                clones,
            } => self.replicate_job(context, *job, *attempt, sizes, clones),
            BackupCommand::StopForRollback { job, attempt } => {
                self.stop_for_rollback(context, *job, *attempt)
            }
            BackupCommand::ReportFindings {
                job,
                attempt,
                findings,
            } => self.report_findings(context, *job, *attempt, findings),
            BackupCommand::ReportLost {
                job,
                attempt,
                backups,
            } => self.report_lost(context, *job, *attempt, backups),
            BackupCommand::ReportBackups {
                job,
                attempt,
                backups,
                are_expired,
            } => self.report_backups(context, (*job, *attempt), backups, *are_expired),
            BackupCommand::AnnounceDeletion {
                target,
                backup,
                has_failed,
            } => self.announce_deletion(context, *target, backup, *has_failed),
            BackupCommand::ReportFound { job, .. } => Ok(ObjectRef::Job(*job)),
            BackupCommand::ChangeLastBackup(change) => Ok(ObjectRef::Guest(change.guest)),
            BackupCommand::DeleteTestVm(job) => self.delete_test_vm(context, *job),
            BackupCommand::FailJob {
                job,
                attempt,
                error,
                is_transient,
            } => {
                let job = self.want_attempt(*job, Some(*attempt))?;
                Ok(self.fail_job(context, job, (**error).clone(), *is_transient))
            }
            BackupCommand::CancelJob(id) => {
                let job = self.want_attempt(*id, None)?;
                Ok(self.fail_job(
                    context,
                    job,
                    CodedError::new(ErrorCode::Cancelled, "the job was canceled"),
                    false,
                ))
            }
        }
    }
}

/// Records the processes that may write to the VM's disks from now on (BAK-08).
pub(super) fn track_runs(guest: &mut Guest) {
    let Some(tracking) = guest
        .backups
        .as_mut()
        .and_then(|backups| backups.tracking.as_mut())
    else {
        return;
    };
    for run in guest.ownership.runners() {
        if !tracking.runs.contains(&run) {
            tracking.runs.push(run);
        }
    }
    if tracking.runs.len() > MAX_RUNS {
        tracking.complete_from = tracking.runs.remove(0).1.next();
    }
}

/// Makes the next backup read everything, because the disks may differ from what their processes wrote.
pub(super) fn end_tracking(guest: &mut Guest) {
    if let Some(backups) = &mut guest.backups {
        backups.tracking = None;
    }
}

/// An ID that every replica derives alike.
pub(super) fn derive_id(parts: &[&[u8]]) -> [u8; 16] {
    xxhash_rust::xxh3::xxh3_128(&parts.concat()).to_be_bytes()
}

/// The ID of the volume that an attempt writes for its disk with this index.
fn volume_of_attempt(job: &Job, index: u8) -> VolumeId {
    VolumeId::from_bytes(derive_id(&[
        job.id.as_bytes(),
        &job.attempt.to_be_bytes(),
        &[index],
    ]))
}
