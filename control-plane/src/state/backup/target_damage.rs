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
        let job = self.want_attempt(id, Some(attempt))?;
        let target = job.task.target().filter(|_| job.phase == JobPhase::Running);
        let target = target.ok_or_else(|| Refusal::invalid("findings", "do not fit the job"))?;
        let mut target = self.table::<BackupTarget>().want(target)?.clone();
        findings
            .backups
            .iter()
            .chain(&findings.files)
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
        let kept = old
            .as_ref()
            .filter(|old| !reads_all || old.revision > job.meta.revision);
        let is_clean = *findings == TargetFindings::default();
        if is_clean && (old.is_none() || kept.is_some()) {
            return Ok(object);
        }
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
        target.damage = (!is_clean).then(|| TargetDamage {
            since: old.as_ref().map_or(context.now, |old| old.since),
            revision: context.revision,
            backups: merge(&findings.backups, kept.map(|kept| &kept.backups)),
            files: merge(&findings.files, kept.map(|kept| &kept.files)),
        });
        target.meta.revision = context.revision;
        let name = target.meta.name.clone();
        self.table_mut::<BackupTarget>().put(target);
        self.changed(context, object);
        if is_clean {
            self.happened(
                context,
                object,
                EventKind::Updated,
                format!("backup target {name} is intact again"),
            );
        } else if old.is_none() {
            self.happened(
                context,
                object,
                EventKind::Failed,
                format!("backup target {name} is damaged"),
            );
        }
        Ok(object)
    }

    /// What the user of a job that succeeds should know about its target.
    pub(super) fn target_warning(&self, job: &Job) -> Option<String> {
        let target = self.object::<BackupTarget>(job.task.target()?)?;
        target.damage.as_ref()?;
        Some(format!(
            "warning: backup target {} is marked as damaged; run `godwit backup repair`",
            target.meta.name
        ))
    }
}
