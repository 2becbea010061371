//! A node's attempts at jobs, with the steps of the daemon's. Backup targets and images have no content here.

use godwit_control_plane::state::{JobPlace, State};
use godwit_proto::cluster::{
    BackupCommand, Command, Guest, Job, JobPhase, JobResult, ObservedState, Owner, Ownership,
    RunIntent, Task,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;

use super::files::{Content, File, replication};
use super::setup::DISK_BYTES;
use super::vms::Process;
use super::world::{Proposer, World};
use crate::commands::{create_test_vm, fail_job, finish_job, finish_template, start, stop};

/// How long an attempt waits for replicas, or for its VM.
const TIMEOUT_S: u64 = 60;

#[derive(Clone)]
pub(super) struct Attempt {
    number: u32,
    step: Step,
    deadline: u64,
    /// Whether a rejection of this step only makes it wait for replicas again.
    may_repeat: bool,
}

#[derive(Clone)]
enum Step {
    Capture,
    Copy(Vec<File>),
    Replicate,
    Boot,
    PowerOff,
    Finish,
    Failed(CodedError, bool),
}

impl Attempt {
    pub(super) fn rejected(&mut self, error: CodedError) {
        if !std::mem::take(&mut self.may_repeat) {
            self.step = Step::Failed(error, false);
        }
    }
}

fn failed(reason: &str) -> Step {
    Step::Failed(CodedError::new(ErrorCode::WrongState, reason), true)
}

fn is_lost(state: &State, guest: &Guest) -> bool {
    guest.ownership.hosts().any(|node| !state.holds_lease(node))
}

impl World {
    pub(super) fn run_jobs(&mut self, state: &State, me: NodeId) {
        for job in state.unfinished_jobs() {
            let deadline = self.now + TIMEOUT_S;
            let new = |number, step| Attempt {
                number,
                step,
                deadline,
                may_repeat: job.is_written,
            };
            if job.phase == JobPhase::Queued {
                if state.place_of(job) == JobPlace::On(me) {
                    let attempt = new(job.attempt + 1, Step::Capture);
                    self.host(me).attempts.insert(job.id, attempt);
                    let begin = BackupCommand::BeginJob(job.id, me);
                    self.propose(Proposer::Node, Command::Backup(begin));
                }
            } else if job.node == Some(me) {
                let known = self.host(me).attempts.remove(&job.id);
                let known = known.filter(|found| found.number == job.attempt);
                let mut attempt =
                    known.unwrap_or_else(|| new(job.attempt, failed("the daemon was restarted")));
                let next = self.advance(state, job, me, &attempt.step);
                if let Some(step) =
                    next.or_else(|| (self.now > attempt.deadline).then(|| failed("timed out")))
                {
                    (attempt, self.is_busy) = (new(job.attempt, step), true);
                }
                self.host(me).attempts.insert(job.id, attempt);
            }
        }
    }

    /// Returns the next step once `step` is complete.
    fn advance(&mut self, state: &State, job: &Job, me: NodeId, step: &Step) -> Option<Step> {
        let (id, attempt) = (job.id, job.attempt);
        let volumes = || job.volumes.iter().filter_map(|id| state.volume(*id));
        let sizes = volumes().map(|volume| volume.size_bytes).collect();
        let new = job.task.new_guest().map(|new| new.id);
        let vm = job.task.guest().or(new).and_then(|id| state.guest(id));
        let replaces = job.task.replaced_guest().is_some();
        let command = match step {
            Step::Capture | Step::Copy(_) if !state.is_source_intact(job) => {
                return Some(failed("the VM has changed"));
            }
            Step::Capture => {
                let files = self.capture(state, job, me);
                return Some(files.map_or_else(|| failed("cannot read the disks"), Step::Copy));
            }
            Step::Copy(files) => {
                self.copy_ends().then_some(())?;
                for (index, volume) in volumes().enumerate() {
                    let blank = File::new(Some(Content::default()), 0);
                    let source = files.get(index).unwrap_or(&blank);
                    *self.file_mut(volume, replication(volume).primary()?) = File {
                        is_rotten: source.is_rotten,
                        ..File::new(source.content, volume.size_bytes)
                    };
                }
                return Some(Step::Replicate);
            }
            Step::Replicate if state.needs_replicas(job) && !job.is_written => {
                // Only some nodes can share blocks.
                let plans = state.clone_plans(job).into_iter();
                let cloned = plans.filter(|plan| plan.node > me);
                Command::Backup(BackupCommand::ReplicateJob {
                    job: id,
                    attempt,
                    sizes,
                    clones: cloned.map(|plan| (plan.copy, plan.node)).collect(),
                })
            }
            Step::Replicate | Step::PowerOff | Step::Finish
                if state.under_replicated(job).is_some() =>
            {
                return None;
            }
            Step::Replicate => {
                return Some(match job.task {
                    _ if replaces && is_lost(state, vm?) => failed("the VM's node is down"),
                    _ if replaces => Step::PowerOff,
                    Task::BootTest(_) => Step::Boot,
                    _ => Step::Finish,
                });
            }
            Step::Boot => match vm {
                None => create_test_vm(job, sizes),
                Some(vm) if vm.ownership.highest == Ownership::NEW.highest => start(vm.id, me),
                Some(vm) => {
                    return (vm.observed.state == ObservedState::Running).then_some(Step::PowerOff);
                }
            },
            Step::PowerOff if vm?.intent == RunIntent::Running => {
                match replaces && state.has_level_4() {
                    true => Command::Backup(BackupCommand::StopForRollback { job: id, attempt }),
                    false => stop(vm?.id),
                }
            }
            Step::PowerOff => {
                return (vm?.ownership.owner == Owner::Nobody).then_some(Step::Finish);
            }
            Step::Finish if matches!(job.task, Task::Template { .. }) => {
                finish_template(job, DISK_BYTES)
            }
            Step::Finish => finish_job(job, sizes, JobResult::default()),
            Step::Failed(error, is_transient) => fail_job(job, error.clone(), *is_transient),
        };
        self.propose(Proposer::Job(me, id), command);
        None
    }

    fn capture(&mut self, state: &State, job: &Job, me: NodeId) -> Option<Vec<File>> {
        if let Some(source) = job.source.as_ref().filter(|source| source.is_running) {
            self.process(me, job.task.guest()?, source.epoch)
                .filter(|process| *process == Process::Running)?;
        }
        self.checks.note_capture(job);
        let files = state.volumes_read_by(&job.task).into_iter().map(|volume| {
            let pool = state.pool_for_reading(volume, me)?;
            let mut replicas = replication(volume).replicas.iter();
            let replica = replicas.find(|one| (one.node, one.pool) == (me, pool))?;
            self.inspect(volume, replica).ok()?;
            self.file(volume, replica).copied()
        });
        files.collect()
    }

    pub(super) fn remove_test_vms(&mut self, state: &State) {
        for (job, vm) in state.leftover_test_vms() {
            if vm.ownership.owner == Owner::Nobody {
                let deletion = BackupCommand::DeleteTestVm(job);
                self.propose(Proposer::Leader, Command::Backup(deletion));
            } else if vm.intent == RunIntent::Running && !is_lost(state, vm) {
                self.propose(Proposer::Leader, stop(vm.id));
            }
        }
    }
}
