//! What must hold at all times, judged by an independent record of what each disk should contain.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use godwit_control_plane::invariants;
use godwit_control_plane::state::State;
use godwit_proto::cluster::{
    BackupCommand, Command, GuestCommand, Job, JobPhase, MigrationReason, ObjectRef,
    OperationRecord, OperationType as Type, ReplicaChange, RunIntent, Task, VmSnapshot, Volume,
    VolumeAttachment, VolumeReplica, WriterReport,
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
        let content = self.expected.get(&owner).and_then(|it| it.get(&disk.id));
        content.copied().unwrap_or_default()
    }

    pub(super) fn expected_mut(
        &mut self,
        owner: ObjectRef,
        disk: &VolumeAttachment,
    ) -> &mut Content {
        let disks = self.expected.entry(owner).or_default();
        disks.entry(disk.id.clone()).or_default()
    }

    fn inherit(&mut self, from: ObjectRef, to: ObjectRef) {
        self.expected
            .insert(to, self.expected.get(&from).cloned().unwrap_or_default());
    }

    pub(super) fn note_capture(&mut self, job: &Job) {
        let snapshot = job.task.snapshot().map(ObjectRef::Snapshot);
        if let Some(source) = snapshot.or(job.task.source_guest().map(ObjectRef::Guest)) {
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
        let disks = template.volumes.iter();
        disks.map(move |disk| (owner, disk, state.volume(disk.volume).unwrap()))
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
    pub(super) fn require(&mut self, holds: bool, violation: Violation, detail: &dyn Debug) {
        if !holds && !self.checks.violations.contains_key(&violation) {
            self.note(|| format!("VIOLATION: {violation:?}"));
            let text = format!("at {} s: {detail:?}", self.now);
            self.checks.violations.insert(violation, text);
        }
    }

    /// A volume with a replica that counts as in sync without having its content.
    pub(super) fn outdated_replica(&self) -> Option<&Volume> {
        disks(&self.state).find_map(|(owner, disk, volume)| {
            let expected = self.checks.expected(owner, disk);
            let mut in_sync = replication(volume).in_sync();
            let is_outdated =
                in_sync.any(|one| !self.is_dead(one.node) && !self.has(volume, one, expected));
            is_outdated.then_some(volume)
        })
    }

    fn has(&self, volume: &Volume, replica: &VolumeReplica, content: Content) -> bool {
        self.file(volume, replica).and_then(|file| file.content) == Some(content)
    }

    pub(super) fn check_erasure(&mut self, volume: &Volume, erased: &File, is_set_aside: bool) {
        let Some((owner, disk, _)) = disks(&self.state).find(|(.., found)| found.id == volume.id)
        else {
            return;
        };
        let expected = Some(self.checks.expected(owner, disk));
        let replicas = replication(volume).replicas.iter();
        let left = Vec::from_iter(replicas.filter_map(|one| self.file(volume, one).copied()));
        let has_copy =
            erased.content != expected || left.iter().any(|file| file.content == expected);
        self.require(has_copy || is_set_aside, Violation::LastCopyErased, volume);
        let is_intact = |file: &File| file.content.is_some() && !file.is_rotten;
        if is_intact(erased)
            && (is_set_aside || !left.iter().any(is_intact))
            && self.checks.disputed.remove(&volume.id)
        {
            self.require(is_set_aside, Violation::IntactBlockDestroyed, volume);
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
                let holds = may_lower || before <= Some(now);
                self.require(holds, Violation::RedundancyLowered, &(command, volume));
            }
            let migration = state.migration_of(vm);
            if migration.is_some_and(|found| found.reason != MigrationReason::Asked) {
                let jobs = state.jobs_of(vm.id);
                for job in jobs.filter(|job| job.phase == JobPhase::Running) {
                    let is_exposed = matches!(
                        (&job.task, job.is_written),
                        (Task::Snapshot { .. }, false)
                            | (Task::Rollback { .. } | Task::RestoreInPlace { .. }, _)
                    );
                    let holds = !is_exposed || self.checks.old_jobs.contains(&job.id);
                    self.require(holds, Violation::PlannerInterruptedJob, job);
                }
            }
        }
    }

    fn check_result(&mut self, state: &State, job: &Job) {
        let is_old = self.checks.old_jobs.contains(&job.id);
        let of_vm = |id| (ObjectRef::Guest(id), &state.guest(id).unwrap().template);
        let (owner, template) = match &job.task {
            Task::Snapshot { .. } => {
                let id = SnapshotId::from_bytes(*job.id.as_bytes());
                let snapshot: &VmSnapshot = state.object(id).unwrap();
                for disk in snapshot.template.volumes.iter().filter(|_| !is_old) {
                    let copy = state.volume(disk.volume).unwrap();
                    let has_enough =
                        Some(&redundancy(state, copy)) >= self.checks.redundancy.get(&disk.id);
                    self.require(has_enough, Violation::RedundancyLowered, &(id, copy));
                }
                (ObjectRef::Snapshot(snapshot.id), &snapshot.template)
            }
            Task::Rollback { guest, .. } | Task::RestoreInPlace { guest, .. } => {
                let reader = state
                    .jobs_of(*guest)
                    .find(|other| other.source.is_some() && !other.is_written);
                let holds = reader.is_none() || is_old;
                self.require(holds, Violation::UnsavedDisksReplaced, &reader);
                if matches!(job.task, Task::Rollback { start: false, .. }) {
                    self.checks.should_run.remove(guest);
                } else if is_old || !state.has_level_4() {
                    // At level 3, the rollback forgets a user's stop.
                    let vm = state
                        .guest(*guest)
                        .filter(|vm| vm.intent == RunIntent::Running);
                    self.checks.should_run.extend(vm.map(|vm| vm.id));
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
            let volume = state.volume(disk.volume).unwrap();
            let expected = self.checks.expected(owner, disk);
            let is_right = replication(volume)
                .in_sync()
                .any(|one| self.has(volume, one, expected));
            self.require(is_right, Violation::WrongContent, &(&job.meta.name, volume));
        }
    }

    /// The checks that read the whole state.
    pub(super) fn check_state(&mut self) {
        let state = self.state.clone();
        let violations = invariants::check(&state);
        self.require(
            violations.is_empty(),
            Violation::StateInvariant,
            &violations,
        );
        let work = unfinished(&state).into_iter();
        for (subject, kind) in work.filter(|_| state.has_level_4()) {
            let is_reused = matches!(subject, ObjectRef::Guest(_) | ObjectRef::Volume(_));
            let records = Vec::from_iter(state.objects::<OperationRecord>().filter(|one| {
                (one.subject, one.kind) == (subject, kind) && (one.ended.is_none() || !is_reused)
            }));
            let is_shown = matches!(records[..], [record] if state.progress(record).is_some());
            self.require(is_shown, Violation::WrongRecords, &(kind, subject, records));
        }
    }
}

/// The work in progress, without regard to the records.
pub(super) fn unfinished(state: &State) -> Vec<(ObjectRef, Type)> {
    let mut all = Vec::new();
    let mut add =
        |is_unfinished: bool, subject, kind| all.extend(is_unfinished.then_some((subject, kind)));
    for job in state.unfinished_jobs() {
        add(true, ObjectRef::Job(job.id), Type::from(&job.task));
    }
    for one in state.migrations().filter(|one| !one.phase.is_finished()) {
        let subject = ObjectRef::Migration(one.id);
        add(one.is_in_place(), subject, Type::VmUpgrade);
        add(!one.is_in_place(), subject, Type::Migration);
    }
    for drain in state.operations() {
        let subject = ObjectRef::Operation(drain.id);
        add(!drain.state.is_finished(), subject, Type::Drain);
    }
    for vm in state.guests() {
        let subject = ObjectRef::Guest(vm.id);
        add(vm.controls.is_rebooting, subject, Type::Reboot);
        add(vm.controls.is_changing(), subject, Type::HardwareChange);
    }
    for volume in state.volumes().filter(|volume| !volume.erasing) {
        let (subject, found) = (ObjectRef::Volume(volume.id), replication(volume));
        add(volume.growing().is_some(), subject, Type::Resize);
        add(found.is_moving(), subject, Type::VolumeMove);
        add(found.scrub.is_requested, subject, Type::Scrub);
    }
    if let Some(roll) = state.active_roll() {
        add(true, ObjectRef::Roll(roll.id), roll.kind());
    }
    if let Some(rebalance) = state.active_rebalance() {
        add(true, ObjectRef::Rebalance(rebalance.id), Type::Rebalance);
    }
    all
}
