//! What must hold at all times, judged by an independent record of what each disk should contain.

use std::collections::{BTreeMap, BTreeSet};

use godwit_control_plane::invariants;
use godwit_control_plane::state::State;
use godwit_proto::cluster::{
    BackupCommand, Command, GuestCommand, Job, JobPhase, MigrationReason, ObjectRef,
    OperationRecord, OperationType as Type, ReplicaChange, RunIntent, Task, VmSnapshot, Volume,
    VolumeAttachment, WriterReport,
};
use godwit_proto::id::{GuestId, JobId, SnapshotId, VolumeId};

use super::files::{Content, File, replication};
use super::setup::VMS;
use super::world::{Proposer, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    /// A VM, or a replica that counts as in sync, lacks an acknowledged write.
    WriteLost,
    LastCopyErased,
    /// A scrub has preferred a rotten block, or the intact side of a dispute was erased.
    IntactBlockDestroyed,
    /// A snapshot, a rollback or a clone has succeeded with other content than its source's.
    WrongContent,
    /// A rollback has replaced disks that another job has yet to save.
    UnsavedDisksReplaced,
    RedundancyLowered,
    PlannerInterruptedJob,
    /// An operation has no record, or several.
    WrongRecords,
    StateInvariant,
    /// A VM with a TPM was started on, or migrated to, a node that cannot provide one.
    TpmMissing,
    VmNeverStops,
    VmNeverRuns,
    /// A VM never runs, and its disks have survived on different nodes.
    DisksNeverGathered,
    OperationNeverEnds,
    ReplicasNeverRestored,
}

#[derive(Clone, Default)]
pub(super) struct Checks {
    /// The first violation of each kind.
    pub(super) violations: BTreeMap<Violation, String>,
    /// The VMs that users last started and not stopped.
    pub(super) should_run: BTreeSet<GuestId>,
    /// The VMs that jobs have created.
    pub(super) copies: Vec<GuestId>,
    /// The jobs that began before an upgrade, and so without the guarantees of level 4.
    pub(super) old_jobs: BTreeSet<JobId>,
    /// By VM, snapshot or job, and by disk.
    expected: BTreeMap<ObjectRef, BTreeMap<String, Content>>,
    /// The working replicas of each VM's disk after the previous entry, up to the wanted number.
    redundancy: BTreeMap<String, usize>,
    /// The volumes whose intact version only a dispute protects.
    disputed: BTreeSet<VolumeId>,
}

impl Checks {
    fn expected(&self, owner: ObjectRef, disk: &VolumeAttachment) -> Content {
        self.expected
            .get(&owner)
            .and_then(|disks| disks.get(&disk.id).copied())
            .unwrap_or_default()
    }

    pub(super) fn expected_mut(
        &mut self,
        owner: ObjectRef,
        disk: &VolumeAttachment,
    ) -> &mut Content {
        self.expected
            .entry(owner)
            .or_default()
            .entry(disk.id.clone())
            .or_default()
    }

    fn inherit(&mut self, from: ObjectRef, to: ObjectRef) {
        self.expected
            .insert(to, self.expected.get(&from).cloned().unwrap_or_default());
    }

    pub(super) fn note_capture(&mut self, job: &Job) {
        if let Some(source) = job
            .task
            .snapshot()
            .map(ObjectRef::Snapshot)
            .or(job.task.guest().map(ObjectRef::Guest))
        {
            self.inherit(source, ObjectRef::Job(job.id));
        }
    }
}

/// The disks of the HA VMs and of their snapshots.
pub(super) fn disks(
    state: &State,
) -> impl Iterator<Item = (ObjectRef, &VolumeAttachment, &Volume)> {
    let vms = VMS
        .into_iter()
        .filter_map(|id| Some((ObjectRef::Guest(id), &state.guest(id)?.template)));
    let snapshots = state
        .objects::<VmSnapshot>()
        .map(|one| (ObjectRef::Snapshot(one.id), &one.template));
    vms.chain(snapshots).flat_map(move |(owner, template)| {
        template
            .volumes
            .iter()
            .map(move |disk| (owner, disk, state.volume(disk.volume).unwrap()))
    })
}

pub(super) fn redundancy(state: &State, volume: &Volume) -> usize {
    let (found, mut nodes) = (replication(volume), 0_u8);
    for replica in &found.replicas {
        nodes |= u8::from(!replica.is_discarded && state.is_replica_working(replica))
            << super::setup::index(replica.node);
    }
    nodes.count_ones().min(found.wanted.into()) as usize
}

impl World {
    pub(super) fn require(
        &mut self,
        holds: bool,
        violation: Violation,
        detail: impl FnOnce() -> String,
    ) {
        if !holds && !self.checks.violations.contains_key(&violation) {
            self.note(|| format!("VIOLATION: {violation:?}"));
            self.checks
                .violations
                .insert(violation, format!("at {} s: {}", self.now, detail()));
        }
    }

    /// A volume with a replica that counts as in sync without having its content.
    pub(super) fn outdated_replica(&self) -> Option<&Volume> {
        disks(&self.state).find_map(|(owner, disk, volume)| {
            let expected = Some(self.checks.expected(owner, disk));
            let mut living = replication(volume)
                .in_sync()
                .filter(|one| !self.is_dead(one.node));
            living
                .any(|one| {
                    self.file(volume, one)
                        .is_none_or(|file| file.content != expected)
                })
                .then_some(volume)
        })
    }

    pub(super) fn check_erasure(&mut self, volume: &Volume, erased: &File, is_set_aside: bool) {
        let Some((owner, disk, _)) = disks(&self.state).find(|(.., found)| found.id == volume.id)
        else {
            return;
        };
        let expected = Some(self.checks.expected(owner, disk));
        let left = Vec::from_iter(
            replication(volume)
                .replicas
                .iter()
                .filter_map(|one| self.file(volume, one).copied()),
        );
        let has_copy =
            erased.content != expected || left.iter().any(|file| file.content == expected);
        self.require(has_copy || is_set_aside, Violation::LastCopyErased, || {
            format!("{volume:?}")
        });
        let is_intact = |file: &File| file.content.is_some() && !file.is_rotten;
        if is_intact(erased)
            && (is_set_aside || !left.iter().any(is_intact))
            && self.checks.disputed.remove(&volume.id)
        {
            self.require(is_set_aside, Violation::IntactBlockDestroyed, || {
                format!("{volume:?}")
            });
        }
    }

    pub(super) fn check_entry(&mut self, proposer: Proposer, command: &Command) {
        let state = self.state.clone();
        // Only a failure, or a user's explicit request, may lower redundancy.
        let mut may_lower = false;
        match command {
            Command::Guest(GuestCommand::Start { guest, .. }) if proposer == Proposer::User => {
                self.checks.should_run.insert(*guest);
            }
            Command::Guest(GuestCommand::Stop { guest, .. }) if proposer == Proposer::User => {
                self.checks.should_run.remove(guest);
            }
            Command::Backup(BackupCommand::FinishJob { job, .. }) => {
                self.check_result(&state, state.object(*job).unwrap());
                may_lower = self.checks.old_jobs.contains(job);
            }
            Command::Node(_) => may_lower = true,
            Command::Replica(command) => match command.change {
                ReplicaChange::Discard(_) | ReplicaChange::SetWanted(_) => {
                    may_lower = proposer == Proposer::User;
                }
                ReplicaChange::Unavailable(..)
                | ReplicaChange::Report(_, WriterReport::Drop { .. }) => may_lower = true,
                ReplicaChange::Report(
                    _,
                    WriterReport::Scrubbed {
                        conflict_bytes: 1..,
                        ..
                    },
                ) => {
                    self.checks.disputed.insert(command.volume);
                }
                _ => {}
            },
            _ => {}
        }
        for vm in VMS.into_iter().filter_map(|id| state.guest(id)) {
            for disk in &vm.template.volumes {
                let volume = state.volume(disk.volume).unwrap();
                let now = redundancy(&state, volume);
                let before = self.checks.redundancy.insert(disk.id.clone(), now);
                self.require(
                    may_lower || before <= Some(now),
                    Violation::RedundancyLowered,
                    || format!("{command:?} left {volume:?}"),
                );
            }
            if state
                .migration_of(vm)
                .is_some_and(|found| found.reason != MigrationReason::Asked)
            {
                for job in state
                    .jobs_of(vm.id)
                    .filter(|job| job.phase == JobPhase::Running)
                {
                    let is_exposed = matches!(
                        (&job.task, job.is_written),
                        (Task::Snapshot { .. }, false) | (Task::Rollback { .. }, _)
                    );
                    self.require(
                        !is_exposed || self.checks.old_jobs.contains(&job.id),
                        Violation::PlannerInterruptedJob,
                        || format!("{job:?}"),
                    );
                }
            }
        }
    }

    fn check_result(&mut self, state: &State, job: &Job) {
        let is_old = self.checks.old_jobs.contains(&job.id);
        let of_vm = |id| (ObjectRef::Guest(id), &state.guest(id).unwrap().template);
        let (owner, template) = match &job.task {
            Task::Snapshot { .. } => {
                let snapshot: &VmSnapshot = state
                    .object(SnapshotId::from_bytes(*job.id.as_bytes()))
                    .unwrap();
                for disk in snapshot.template.volumes.iter().filter(|_| !is_old) {
                    let copy = state.volume(disk.volume).unwrap();
                    let has_enough =
                        Some(&redundancy(state, copy)) >= self.checks.redundancy.get(&disk.id);
                    self.require(has_enough, Violation::RedundancyLowered, || {
                        format!("a snapshot has {copy:?}")
                    });
                }
                (ObjectRef::Snapshot(snapshot.id), &snapshot.template)
            }
            Task::Rollback { guest, start, .. } => {
                let reader = state
                    .jobs_of(*guest)
                    .find(|other| other.source.is_some() && !other.is_written);
                self.require(
                    reader.is_none() || is_old,
                    Violation::UnsavedDisksReplaced,
                    || format!("{reader:?}"),
                );
                if !start {
                    self.checks.should_run.remove(guest);
                } else if is_old || !state.has_level_4() {
                    // At level 3, the rollback forgets a user's stop.
                    self.checks.should_run.extend(
                        state
                            .guest(*guest)
                            .filter(|vm| vm.intent == RunIntent::Running)
                            .map(|vm| vm.id),
                    );
                }
                self.checks.redundancy.retain(|id, _| {
                    state
                        .guests()
                        .any(|vm| vm.template.volumes.iter().any(|disk| disk.id == *id))
                });
                of_vm(*guest)
            }
            Task::Clone { new, .. } | Task::Restore { new, .. } => {
                self.checks.copies.push(new.id);
                of_vm(new.id)
            }
            _ => return,
        };
        self.checks.inherit(ObjectRef::Job(job.id), owner);
        for disk in &template.volumes {
            let (volume, expected) = (
                state.volume(disk.volume).unwrap(),
                Some(self.checks.expected(owner, disk)),
            );
            let is_right = replication(volume).in_sync().any(|one| {
                self.file(volume, one)
                    .is_some_and(|file| file.content == expected)
            });
            self.require(is_right, Violation::WrongContent, || {
                format!("{} wrote {volume:?}", job.meta.name)
            });
        }
    }

    /// The checks that read the whole state.
    pub(super) fn check_state(&mut self) {
        let state = self.state.clone();
        let violations = invariants::check(&state);
        self.require(violations.is_empty(), Violation::StateInvariant, || {
            format!("{violations:?}")
        });
        for (subject, kind) in unfinished(&state)
            .into_iter()
            .filter(|_| state.has_level_4())
        {
            let is_reused = matches!(subject, ObjectRef::Guest(_) | ObjectRef::Volume(_));
            let records = Vec::from_iter(state.objects::<OperationRecord>().filter(|one| {
                (one.subject, one.kind) == (subject, kind) && (one.ended.is_none() || !is_reused)
            }));
            let is_shown = matches!(records[..], [record] if state.progress(record).is_some());
            self.require(is_shown, Violation::WrongRecords, || {
                format!("{kind:?} of {subject:?} has {records:?}")
            });
        }
    }
}

/// The work in progress, without regard to the records.
pub(super) fn unfinished(state: &State) -> Vec<(ObjectRef, Type)> {
    let mut all = Vec::from_iter(
        state
            .unfinished_jobs()
            .map(|job| (ObjectRef::Job(job.id), Type::from(&job.task))),
    );
    let mut add =
        |is_unfinished: bool, subject, kind| all.extend(is_unfinished.then_some((subject, kind)));
    for one in state.migrations() {
        add(
            !one.phase.is_finished(),
            ObjectRef::Migration(one.id),
            if one.is_in_place() {
                Type::VmUpgrade
            } else {
                Type::Migration
            },
        );
    }
    for drain in state.operations() {
        add(
            !drain.state.is_finished(),
            ObjectRef::Operation(drain.id),
            Type::Drain,
        );
    }
    for vm in state.guests() {
        add(
            vm.controls.is_rebooting,
            ObjectRef::Guest(vm.id),
            Type::Reboot,
        );
        add(
            vm.controls.is_changing(),
            ObjectRef::Guest(vm.id),
            Type::HardwareChange,
        );
    }
    for volume in state.volumes().filter(|volume| !volume.erasing) {
        add(
            volume.growing().is_some(),
            ObjectRef::Volume(volume.id),
            Type::Resize,
        );
        add(
            replication(volume).is_moving(),
            ObjectRef::Volume(volume.id),
            Type::VolumeMove,
        );
        add(
            replication(volume).scrub.is_requested,
            ObjectRef::Volume(volume.id),
            Type::Scrub,
        );
    }
    all.extend(
        state
            .active_roll()
            .map(|one| (ObjectRef::Roll(one.id), one.kind())),
    );
    all.extend(
        state
            .active_rebalance()
            .map(|one| (ObjectRef::Rebalance(one.id), Type::Rebalance)),
    );
    all
}
