//! Backup targets and schedules.

use std::collections::BTreeSet;

use godwit_proto::api::Time;
use godwit_proto::cluster::{
    BackupSchedule, BackupTarget, EventKind, Guest, Job, ObjectRef, SchedulePlan, TargetAccess,
    Task, limits,
};
use godwit_proto::id::{GuestId, JobId, ScheduleId, TargetId, Timestamp};

use super::derive_id;
use crate::state::resource::new_meta;
use crate::state::{Context, Refusal, State, check};

const MINUTES_PER_DAY: u16 = 24 * 60;
const MAX_TIMES_PER_DAY: usize = 96;

impl State {
    pub(super) fn put_target(
        &mut self,
        context: &Context<'_>,
        id: TargetId,
        name: &str,
        access: &TargetAccess,
    ) -> Result<ObjectRef, Refusal> {
        check::name("target name", name)?;
        check::filled("location", &access.location)?;
        let texts = [&access.endpoint, &access.region].into_iter().flatten();
        texts
            .chain([&access.repository])
            .try_for_each(|text| check::text("endpoint or region", text))?;
        let Some(mut target) = self.table::<BackupTarget>().by_name(name).cloned() else {
            return self.create_object(
                context,
                BackupTarget {
                    id,
                    meta: new_meta(context, name),
                    access: access.clone(),
                    damage: None,
                    lost: Vec::new(),
                },
            );
        };
        if target.access.repository != access.repository {
            return Err(Refusal::NameTaken {
                name: name.into(),
                object: ObjectRef::Target(target.id),
            });
        }
        target.access = access.clone();
        (target.meta.revision, target.meta.generation) =
            (context.revision, target.meta.generation.next());
        let message = format!("updated {}", self.called(ObjectRef::Target(target.id)));
        Ok(self.update_object(context, target, message))
    }

    pub(super) fn delete_target(
        &mut self,
        context: &Context<'_>,
        id: TargetId,
    ) -> Result<ObjectRef, Refusal> {
        let schedules = self
            .objects::<BackupSchedule>()
            .filter(|schedule| schedule.plan.target == id);
        let jobs = self
            .unfinished_jobs()
            .filter(|job| job.task.target() == Some(id));
        let attached = self
            .volumes()
            .filter(|volume| volume.backup.as_ref().is_some_and(|disk| disk.target == id));
        let user = schedules
            .map(|schedule| ObjectRef::Schedule(schedule.id))
            .chain(jobs.map(|job| ObjectRef::Job(job.id)))
            .chain(attached.map(|volume| ObjectRef::Volume(volume.id)))
            .next();
        match user {
            Some(user) => Err(self.in_use(ObjectRef::Target(id), self.called(user))),
            None => {
                let object = self.delete_object::<BackupTarget>(context, id)?;
                self.forget_backups_in(context, id);
                Ok(object)
            }
        }
    }

    pub(super) fn put_schedule(
        &mut self,
        context: &Context<'_>,
        id: ScheduleId,
        name: &str,
        plan: &SchedulePlan,
    ) -> Result<ObjectRef, Refusal> {
        check::name("schedule name", name)?;
        check::labels("selector", &plan.guests)?;
        check::filled("time zone", &plan.time_zone)?;
        self.table::<BackupTarget>().want(plan.target)?;
        if !(1..=MAX_TIMES_PER_DAY).contains(&plan.minutes.len())
            || plan.minutes.iter().any(|minute| *minute >= MINUTES_PER_DAY)
        {
            return Err(Refusal::invalid(
                "at",
                format!("must have 1 to {MAX_TIMES_PER_DAY} times from 00:00 to 23:59"),
            ));
        }
        if !(1..=0x7f).contains(&plan.weekdays) {
            return Err(Refusal::invalid(
                "days",
                "must have at least one day of the week",
            ));
        }
        let Some(mut schedule) = self.table::<BackupSchedule>().by_name(name).cloned() else {
            let meta = new_meta(context, name);
            return self.create_object(
                context,
                BackupSchedule {
                    id,
                    meta,
                    plan: plan.clone(),
                    last_due: context.now,
                },
            );
        };
        let times =
            |plan: &SchedulePlan| (plan.minutes.clone(), plan.weekdays, plan.time_zone.clone());
        if times(&schedule.plan) != times(plan) {
            schedule.last_due = schedule.last_due.max(context.now);
        }
        schedule.plan = plan.clone();
        (schedule.meta.revision, schedule.meta.generation) =
            (context.revision, schedule.meta.generation.next());
        let message = format!("updated {}", self.called(ObjectRef::Schedule(schedule.id)));
        Ok(self.update_object(context, schedule, message))
    }

    /// The VMs that a schedule backs up.
    pub fn scheduled_guests<'a>(
        &'a self,
        plan: &'a SchedulePlan,
    ) -> impl Iterator<Item = &'a Guest> {
        self.guests().filter(|guest| selects(plan, guest))
    }

    /// Queues a backup of each VM, and then a prune. Each time is accepted once, whichever leader proposes it (BAK-16).
    pub(super) fn trigger(
        &mut self,
        context: &Context<'_>,
        id: ScheduleId,
        due: Timestamp,
        missed: Option<Timestamp>,
    ) -> Result<ObjectRef, Refusal> {
        let mut schedule = self.table::<BackupSchedule>().want(id)?.clone();
        if due <= schedule.last_due {
            return Err(Refusal::invalid(
                "due",
                "must be after the schedule's last run",
            ));
        }
        (schedule.last_due, schedule.meta.revision) = (due, context.revision);
        let (object, target, name) = (
            ObjectRef::Schedule(id),
            schedule.plan.target,
            schedule.meta.name.clone(),
        );
        let guests: Vec<GuestId> = self
            .scheduled_guests(&schedule.plan)
            .map(|guest| guest.id)
            .collect();
        let is_own =
            |job: &&Job| matches!(job.task, Task::Backup { schedule, .. } if schedule == Some(id));
        let busy: BTreeSet<GuestId> = self
            .unfinished_jobs()
            .filter(is_own)
            .filter_map(|job| job.task.guest())
            .collect();
        let prunes = schedule.plan.keep != [0; 6]
            && !self.unfinished_jobs().any(
                |job| matches!(job.task, Task::Prune { target: other, .. } if other == target),
            );
        self.put_object(context, schedule);
        if let Some(missed) = missed {
            let message = format!(
                "backup schedule {name} missed its run at {}; running it now",
                Time(missed)
            );
            self.happened(context, object, EventKind::Failed, message);
        }
        if guests.is_empty() {
            self.happened(
                context,
                object,
                EventKind::Failed,
                format!("backup schedule {name} selects no VMs"),
            );
        }
        // After the cluster time was set back, a run can be due at the same time again.
        let run = match self.has_level_4() {
            true => context.revision.get(),
            false => due.as_millis(),
        };
        let job_id = |guest: &[u8]| {
            JobId::from_bytes(derive_id(&[id.as_bytes(), &run.to_be_bytes(), guest]))
        };
        for guest in guests {
            let task = Task::Backup {
                guest,
                target,
                schedule: Some(id),
                full: false,
            };
            let reason = match busy.contains(&guest) {
                true => "its previous backup has not finished".into(),
                false
                    if self
                        .queue_job(context, job_id(guest.as_bytes()), task)
                        .is_ok() =>
                {
                    continue;
                }
                false => format!("the cluster has {} jobs", limits::MAX_JOBS),
            };
            self.note_failed_backup(
                context,
                guest,
                target,
                &format!("schedule {name} skipped the VM: {reason}"),
            );
        }
        if prunes {
            // With too many jobs, the next run prunes.
            let _ = self.queue_job(
                context,
                job_id(&[]),
                Task::Prune {
                    target,
                    is_forced: false,
                },
            );
        }
        Ok(object)
    }
}

/// Whether a schedule backs up `guest`.
pub(super) fn selects(plan: &SchedulePlan, guest: &Guest) -> bool {
    guest.labels().matches(&plan.guests) && !guest.preferences.no_backup
}
