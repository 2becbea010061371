//! Snapshots, templates, rollbacks, backups and restores: the daemon's side of a job, which takes one step per poll. The content of the copies
//! is not modelled: what counts is which processes ran while a job was reading.

use godwit_control_plane::agent::Action;
use godwit_control_plane::state::JobPlace;
use godwit_proto::cluster::{
    BackupCommand, Command, Job, JobPhase, JobResult, JobSource, Owner, RunIntent, Task,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, JobId};

use super::Broken;
use super::commands::{
    TARGET, create_job, fail_job, finish_job, finish_template, restore_in_place, stop,
};
use super::world::World;

/// How far a daemon has come with a job.
#[derive(Clone, Copy, Debug)]
pub(super) enum Attempt {
    Requested,
    /// It reads the disks, as they were when this many processes had run the VM.
    Reading {
        attempt: u32,
        runners: usize,
        capture: u32,
    },
    Done {
        attempt: u32,
    },
}

impl World {
    /// A user's request for a job, or to delete a snapshot.
    pub(super) fn job_wish(&mut self, id: [u8; 16]) -> Option<Command> {
        let guests = self.truth.guests();
        let with_disks = guests.filter(|guest| !guest.template.volumes.is_empty());
        let candidates = Vec::from_iter(with_disks.map(|guest| guest.id).take(3));
        let guest = self.random.one_of(&candidates);
        let snapshot = self.truth.snapshots_of(guest).next().map(|it| it.id);
        let task = match (self.random.below(10), snapshot) {
            (8, _) => Task::Template {
                guest,
                disk: self.truth.guest(guest)?.template.volumes[0].id.clone(),
                image: format!("t{}", self.requests),
            },
            (9, _) => self.boot_test_wish(guest, id)?,
            (0..3, _) => Task::Backup {
                guest,
                target: TARGET,
                schedule: None,
                full: false,
            },
            (3, Some(snapshot)) => {
                return Some(Command::Backup(BackupCommand::DeleteSnapshot(snapshot)));
            }
            (6, _) if self.truth.has_level_5() => {
                restore_in_place(&self.truth, self.truth.guest(guest)?)
            }
            (4..=6, Some(snapshot)) => Task::Rollback {
                guest,
                snapshot,
                start: true,
            },
            _ => Task::Snapshot {
                guest,
                name: format!("s{}", self.requests),
                memory: false,
                description: String::new(),
            },
        };
        Some(create_job(id, task))
    }

    pub(super) fn work_on_jobs(&mut self, host: usize) {
        self.check_jobs();
        self.advance_view(host, 20);
        self.remove_leftover_test_vms(host);
        let (view, me) = (&self.hosts[host].view.0, self.hosts[host].id);
        let jobs = Vec::from_iter(view.unfinished_jobs().map(|job| {
            let has_lease = job.node.is_some_and(|node| view.holds_lease(node));
            (job.clone(), view.place_of(job), has_lease)
        }));
        for (job, place, has_lease) in jobs {
            let command = match job.phase {
                JobPhase::Queued if place == JobPlace::On(me) => {
                    self.set_attempt(host, job.id, Attempt::Requested);
                    Some(Command::Backup(BackupCommand::BeginJob(job.id, me)))
                }
                // The real leader waits for two minutes.
                JobPhase::Queued
                    if matches!(place, JobPlace::Nowhere(_)) && self.leader(host).is_some() =>
                {
                    self.random.one_in(100).then(|| failure(&job))
                }
                JobPhase::Running if job.node == Some(me) => self.advance_job(host, &job),
                JobPhase::Running if !has_lease && self.leader(host).is_some() => {
                    Some(failure(&job))
                }
                _ => None,
            };
            command
                .into_iter()
                .for_each(|command| self.take_up(host, Action::Propose(command)));
        }
    }

    fn set_attempt(&mut self, host: usize, job: JobId, attempt: Attempt) {
        if let Some(daemon) = &mut self.hosts[host].daemon {
            daemon.attempts.insert(job, attempt);
        }
    }

    fn advance_job(&mut self, host: usize, job: &Job) -> Option<Command> {
        if let Task::BootTest(test) = &job.task {
            return self.advance_boot_test(host, job, test);
        }
        let guest = job.task.guest()?;
        let attempts = &self.hosts[host].daemon.as_ref()?.attempts;
        match attempts.get(&job.id).copied() {
            Some(Attempt::Requested) => {
                let source = job.source.as_deref();
                if source.is_some_and(|source| !self.can_read(host, guest, source)) {
                    return Some(failure(job));
                }
                let (runners, capture) = self.note_capture(job, guest);
                let reading = Attempt::Reading {
                    attempt: job.attempt,
                    runners,
                    capture,
                };
                self.set_attempt(host, job.id, reading);
                None
            }
            Some(Attempt::Reading {
                attempt,
                runners,
                capture,
            }) if attempt == job.attempt => {
                self.random.one_in(12).then_some(())?;
                // A backup becomes visible after a linearizable read, the other copies only by the log.
                let is_backup = matches!(job.task, Task::Backup { .. });
                if is_backup
                    && !self.truth.is_source_intact(job)
                    && self.setup.broken != Broken::NoSourceCheck
                {
                    self.count("backups that were interrupted");
                    return Some(failure(job));
                }
                self.note_read(job, guest, runners, capture);
                self.set_attempt(host, job.id, Attempt::Done { attempt });
                None
            }
            Some(Attempt::Done { attempt }) if attempt == job.attempt => {
                Some(self.conclusion(host, job, guest))
            }
            _ => Some(failure(job)),
        }
    }

    /// A process can be captured while it has the VM and does not migrate it.
    fn can_read(&mut self, host: usize, guest: GuestId, source: &JobSource) -> bool {
        !source.is_running
            || self
                .process(host, (guest, source.epoch))
                .is_some_and(|process| process.runs() && process.sending.is_none())
    }

    fn conclusion(&mut self, host: usize, job: &Job, guest: GuestId) -> Command {
        let view = &self.hosts[host].view.0;
        let found = view.guest(guest).filter(|found| {
            job.task.replaced_guest().is_some() && found.ownership.owner != Owner::Nobody
        });
        if found.is_some_and(|found| found.intent == RunIntent::Running) {
            if view.has_level_4() {
                return match view.check_rollback(job) {
                    Ok(()) => Command::Backup(BackupCommand::StopForRollback {
                        job: job.id,
                        attempt: job.attempt,
                    }),
                    Err(_) => failure(job),
                };
            }
            return stop(guest);
        }
        // The real daemon learns from the response that its result was rejected.
        if self.random.one_in(30) {
            return failure(job);
        }
        if let Task::Template { .. } = job.task {
            return finish_template(job, 1 << 30);
        }
        let mut result = JobResult::default();
        if matches!(job.task, Task::Backup { .. }) && view.has_level_4() {
            // Unlike the simulated clocks, revisions never repeat.
            (result.backup, result.taken_ms) =
                (Some(job.id.to_string()), Some(job.meta.revision.get()));
        }
        finish_job(job, vec![1 << 30; job.volumes.len()], result)
    }
}

pub(super) fn failure(job: &Job) -> Command {
    let error = CodedError::new(ErrorCode::WrongState, "interrupted");
    fail_job(job, error, true)
}
