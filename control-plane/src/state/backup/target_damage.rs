//! Any job can find damage in its target. Only one that has read everything can show that it is gone (BAK-36).

use godwit_proto::cluster::{
    BackupTarget, EventKind, Job, JobPhase, ObjectRef, TargetDamage, TargetFindings, Task,
};
use godwit_proto::id::JobId;

use crate::state::{Context, Refusal, State, check};

impl State {
    pub(super) fn report_findings(
        &mut self,
        context: &Context<'_>,
        id: JobId,
        attempt: u32,
        findings: &TargetFindings,
    ) -> Result<ObjectRef, Refusal> {
        let (job, mut target) = self.reporting_job(id, attempt)?;
        findings
            .backups
            .iter()
            .chain(&findings.files)
            .chain(&findings.absent)
            .try_for_each(|name| check::text("findings", name))?;

        let reads_all = matches!(
            job.task,
            Task::Repair { .. }
                | Task::Verify {
                    vm: None,
                    backup: None,
                    ..
                }
        );
        let (object, old) = (ObjectRef::Target(target.id), target.damage.take());
        // The job may have read a file before another job found it damaged.
        let kept_unless = |is_complete: bool| {
            old.as_ref()
                .filter(|old| !is_complete || old.revision > job.meta.revision)
        };
        let is_clean = findings.backups.is_empty() && findings.files.is_empty();
        // A prune that finds no damage has looked for all snapshot and key files.
        let lists_all = reads_all || is_clean && matches!(job.task, Task::Prune { .. });
        let (kept, kept_absent) = (kept_unless(reads_all), kept_unless(lists_all));
        let merge = |new: &[String], kept: Option<&Vec<String>>| {
            let kept = kept
                .into_iter()
                .flatten()
                .filter(|name| !new.contains(name));
            new.iter()
                .chain(kept)
                .take(TargetDamage::MAX_NAMES)
                .cloned()
                .collect()
        };
        let new = TargetDamage {
            since: old.as_ref().map_or(context.now, |old| old.since),
            revision: context.revision,
            backups: merge(&findings.backups, kept.map(|kept| &kept.backups)),
            files: merge(&findings.files, kept.map(|kept| &kept.files)),
            absent: merge(&findings.absent, kept_absent.map(|kept| &kept.absent)),
        };
        let was_damaged = old.as_ref().is_some_and(TargetDamage::is_certain);
        let is_damaged = new.is_certain();
        let old_absent = old.map(|old| old.absent).unwrap_or_default();
        if is_clean && is_damaged == was_damaged && new.absent == old_absent {
            return Ok(object);
        }
        target.damage = (is_damaged || !new.absent.is_empty()).then_some(new);
        let name = target.meta.name.clone();
        self.update_target(context, target);
        if was_damaged && !is_damaged {
            self.updated(
                context,
                object,
                format!("backup target {name} is intact again"),
            );
        } else if is_damaged && !was_damaged {
            self.happened(
                context,
                object,
                EventKind::Failed,
                format!("backup target {name} is damaged"),
            );
        }
        Ok(object)
    }

    /// A running job, and its target.
    pub(super) fn reporting_job(
        &self,
        id: JobId,
        attempt: u32,
    ) -> Result<(Job, BackupTarget), Refusal> {
        let job = self.want_attempt(id, Some(attempt))?;
        let target = job.task.target().filter(|_| job.phase == JobPhase::Running);
        let target = target.ok_or_else(|| Refusal::invalid("findings", "do not fit the job"))?;
        Ok((job, self.table::<BackupTarget>().want(target)?.clone()))
    }

    pub(super) fn update_target(&mut self, context: &Context<'_>, mut target: BackupTarget) {
        target.meta.revision = context.revision;
        self.put_object(context, target);
    }

    /// What the user of a job that succeeds should know about its target.
    pub(super) fn target_warning(&self, job: &Job) -> Option<String> {
        let target = self.object::<BackupTarget>(job.task.target()?)?;
        let has_lost = !target.lost.is_empty()
            && !matches!(
                job.task,
                Task::Repair {
                    accepts_loss: true,
                    ..
                }
            );
        let advice = match &target.damage {
            Some(damage) if damage.is_certain() => {
                "is marked as damaged; run `godwit backup repair`"
            }
            _ if has_lost => "has missing backups; see `godwit cluster status`",
            Some(_) => "has missing files; see `godwit cluster status`",
            None if self.has_most_backup_records() => {
                "could lose a backup unnoticed, because the cluster can record no more backups; delete old ones"
            }
            None => return None,
        };
        Some(format!(
            "warning: backup target {} {advice}",
            target.meta.name
        ))
    }
}
