//! When an operation of each type begins and ends, judging by its subject.

use godwit_proto::cluster::{
    ChangeStatus, EventKind, GrowthPhase, Guest, Job, JobPhase, Meta, Migration, MigrationPhase,
    MigrationReason, MigrationResize, MoveOutcome, Node, Object, ObjectRef, ObservedState,
    Operation, OperationKind, OperationRecord, OperationState, OperationType as Type, Owner,
    PreparationEnd, Rebalance, Roll, RollStep, RunIntent, Volume, VolumeReplica,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, OperationId, Timestamp};

use super::records::record_name;
use crate::state::{Context, State, upgrade_migration_id};

/// `None` while the operation is in progress.
type Outcome = Option<Result<(), CodedError>>;

/// What a new record says.
pub(super) struct Beginning {
    pub(super) kind: Type,
    /// The ID and the start, if the subject exists only for this operation.
    pub(super) own: Option<(OperationId, Timestamp)>,
    pub(super) name: String,
    pub(super) objects: Vec<ObjectRef>,
    pub(super) parent: Option<OperationId>,
}

impl Beginning {
    fn dedicated(kind: Type, id: &[u8; 16], meta: &Meta, objects: Vec<ObjectRef>) -> Self {
        Self {
            kind,
            own: Some((OperationId::from_bytes(*id), meta.created)),
            name: meta.name.clone(),
            objects,
            parent: None,
        }
    }

    fn on<T: Object>(kind: Type, object: &T, others: impl IntoIterator<Item = ObjectRef>) -> Self {
        let objects = std::iter::once(T::REFERENCE(object.public_id()))
            .chain(others)
            .collect();
        Self {
            kind,
            own: None,
            name: record_name(kind, &object.meta().name),
            objects,
            parent: None,
        }
    }
}

pub(super) fn migration_type(migration: &Migration) -> Type {
    if migration.is_in_place() {
        Type::VmUpgrade
    } else {
        Type::Migration
    }
}

impl State {
    /// The operations that `subject` shows. They may have a record already.
    pub(super) fn beginnings(&self, context: &Context<'_>, subject: ObjectRef) -> Vec<Beginning> {
        let found = match subject {
            ObjectRef::Guest(id) => self.guest(id).map(|guest| self.begun_on_vm(context, guest)),
            ObjectRef::Volume(id) => self
                .volume(id)
                .map(|volume| begun_on_volume(context, volume)),
            ObjectRef::Node(id) => {
                let begun = [self.begun_restore(id), self.begun_preparation(id)];
                Some(begun.into_iter().flatten().collect())
            }
            ObjectRef::Settings => self.settings.ca.replacement.as_ref().map(|_| {
                vec![Beginning {
                    kind: Type::CaReplacement,
                    own: None,
                    name: Type::CaReplacement.name().into(),
                    objects: Vec::new(),
                    parent: None,
                }]
            }),
            ObjectRef::Migration(id) => self
                .migration(id)
                .map(|found| vec![self.begun_migration(found)]),
            ObjectRef::Job(id) => self.object::<Job>(id).map(|job| vec![begun_job(job)]),
            ObjectRef::Operation(id) => self.operation(id).map(|drain| {
                let OperationKind::Drain { node } = drain.kind;
                let is_parent = |roll: &&Roll| {
                    roll.batch()
                        .any(|one| (one.id, one.step) == (node, RollStep::Draining))
                };
                vec![Beginning {
                    parent: self.active_roll().filter(is_parent).map(|roll| roll.id),
                    ..Beginning::dedicated(
                        Type::Drain,
                        id.as_bytes(),
                        &drain.meta,
                        vec![ObjectRef::Node(node)],
                    )
                }]
            }),
            ObjectRef::Roll(id) => self.object::<Roll>(id).map(|roll| {
                let nodes = roll
                    .nodes
                    .iter()
                    .map(|one| ObjectRef::Node(one.id))
                    .collect();
                vec![Beginning::dedicated(
                    roll.kind(),
                    id.as_bytes(),
                    &roll.meta,
                    nodes,
                )]
            }),
            ObjectRef::Rebalance(id) => self.object::<Rebalance>(id).map(|found| {
                let vms = found
                    .moves
                    .iter()
                    .map(|one| ObjectRef::Guest(one.guest))
                    .collect();
                vec![Beginning::dedicated(
                    Type::Rebalance,
                    id.as_bytes(),
                    &found.meta,
                    vms,
                )]
            }),
            _ => None,
        };
        let mut found = found.unwrap_or_default();
        // Release 0.2.0 cannot read these.
        found.retain(|one| {
            let is_new = matches!(
                one.kind,
                Type::Resync | Type::StandbySeeding | Type::CaReplacement | Type::NodeRestore
            );
            !is_new || self.has_level_5()
        });
        found
    }

    pub(crate) fn outcome(&self, record: &OperationRecord) -> Outcome {
        let found = match record.kind {
            Type::Migration | Type::VmUpgrade => self.subject(record).map(migration_outcome),
            Type::Failover | Type::Reboot => {
                self.subject(record).map(|guest| self.start_outcome(guest))
            }
            Type::HardwareChange => self
                .subject(record)
                .map(|guest| self.hardware_outcome(guest)),
            Type::Rollback => self.subject(record).map(|job| self.rollback_outcome(job)),
            Type::Snapshot
            | Type::Clone
            | Type::Template
            | Type::Backup
            | Type::Restore
            | Type::Verify
            | Type::BootTest
            | Type::Repair
            | Type::Prune => self.subject(record).map(job_outcome),
            Type::Resize => self.subject(record).map(resize_outcome),
            Type::VolumeMove => self
                .subject(record)
                .map(|volume| move_outcome(volume, record)),
            Type::Scrub => self
                .subject(record)
                .map(|volume| scrub_outcome(volume, record)),
            Type::Drain => self
                .subject(record)
                .map(|drain: &Operation| state_outcome(&drain.state)),
            Type::Rebalance => self.subject(record).map(rebalance_outcome),
            Type::Roll | Type::Upgrade => self.subject(record).map(roll_outcome),
            Type::Resync => self
                .subject(record)
                .map(|volume| resync_outcome(volume, record)),
            Type::StandbySeeding => self
                .subject(record)
                .map(|guest| seeding_outcome(guest, record)),
            Type::CaReplacement => Some(self.settings.ca.replacement.is_none().then_some(Ok(()))),
            Type::NodeRestore => self
                .subject(record)
                .map(|node: &Node| self.restore_outcome(node.id)),
            Type::DrainPreparation => self.subject(record).map(preparation_outcome),
        };
        found.unwrap_or_else(|| Some(canceled("the object of the operation was deleted")))
    }

    fn start_outcome(&self, guest: &Guest) -> Outcome {
        // A node also reports a VM as paused while it has no lease to run it. Release 0.2.0 ends the record at any pause.
        let stays_paused =
            guest.controls.is_paused || guest.observed.stall.is_some() || !self.has_level_5();
        Some(match &guest.observed.state {
            ObservedState::Failed(error) => Err(error.clone()),
            _ if guest.intent == RunIntent::Stopped => canceled("the VM was stopped"),
            ObservedState::Paused if !stays_paused => return None,
            ObservedState::Running | ObservedState::Paused if !guest.controls.is_rebooting => {
                Ok(())
            }
            _ => return None,
        })
    }

    /// The job ends when it has switched the disks. Only the start that follows has the snapshot's memory (BAK-05).
    fn rollback_outcome(&self, job: &Job) -> Outcome {
        let vm = job.task.guest().and_then(|id| self.guest(id));
        let (JobPhase::Succeeded(result), Some(vm)) = (&job.phase, vm) else {
            return job_outcome(job);
        };
        let Some(epoch) = result.resumes.filter(|_| self.has_level_5()) else {
            return Some(Ok(()));
        };
        let is_current = vm.ownership.highest == epoch && vm.ownership.owner != Owner::Nobody;
        let cause = match &vm.observed.state {
            ObservedState::Failed(error) => error.clone(),
            _ if vm.intent == RunIntent::Stopped => return Some(Ok(())),
            ObservedState::Running | ObservedState::Paused if is_current => return Some(Ok(())),
            _ if is_current => return None,
            _ => CodedError::new(ErrorCode::NodeNotReady, "its node was lost"),
        };
        let name = &vm.meta.name;
        let text =
            format!("VM {name} has the snapshot's disks, but did not resume from its memory");
        let fix = format!("the cluster boots it instead; see `godwit vm show {name}`");
        Some(Err(cause.causing(text).with_fix(fix)))
    }

    pub(in crate::state) fn hardware_outcome(&self, guest: &Guest) -> Outcome {
        let status = guest.controls.change.as_ref().map(|change| &change.status);
        Some(match status {
            Some(ChangeStatus::Applying) => return None,
            Some(ChangeStatus::AwaitsGuest(reason)) if !self.has_level_5() => {
                let fix = "the change continues when the guest responds, or at the VM's next start";
                Err(CodedError::new(ErrorCode::TimedOut, reason.as_str()).with_fix(fix))
            }
            // The node has done its part, and the VM shows the rest as pending.
            None | Some(ChangeStatus::NeedsRestart | ChangeStatus::AwaitsGuest(_)) => Ok(()),
            Some(ChangeStatus::Failed(reason)) => {
                Err(CodedError::new(ErrorCode::WrongState, reason.as_str()))
            }
        })
    }

    pub(super) fn subject<T: Object>(&self, record: &OperationRecord) -> Option<&T> {
        self.object(record.subject.id_of::<T>()?)
    }

    fn begun_on_vm(&self, context: &Context<'_>, guest: &Guest) -> Vec<Beginning> {
        let fails_over = self.last_start(guest.id).is_some_and(|event| {
            (event.kind, event.revision) == (EventKind::FailedOver, context.revision)
        });
        let seeding = guest
            .standby()
            .filter(|standby| !standby.is_armed)
            .map(|standby| {
                let nodes = [standby.primary, standby.node].map(ObjectRef::Node);
                Beginning::on(Type::StandbySeeding, guest, nodes)
            });
        [
            (Type::Failover, fails_over),
            (Type::Reboot, guest.controls.is_rebooting),
            (Type::HardwareChange, guest.controls.is_changing()),
        ]
        .into_iter()
        .filter(|(_, has_begun)| *has_begun)
        .map(|(kind, _)| Beginning {
            parent: self
                .resizing_migrations()
                .find(|(_, found)| kind == Type::HardwareChange && found.guest == guest.id)
                .map(|(operation, _)| operation),
            ..Beginning::on(kind, guest, guest.ownership.hosts().map(ObjectRef::Node))
        })
        .chain(seeding)
        .collect()
    }

    fn begun_restore(&self, node: NodeId) -> Option<Beginning> {
        self.pending_returns(self.restore_plan(node)?).next()?;
        let is_parent = |roll: &&Roll| {
            roll.batch()
                .any(|one| (one.id, one.step) == (node, RollStep::Restoring))
        };
        Some(Beginning {
            parent: self.active_roll().filter(is_parent).map(|roll| roll.id),
            ..Beginning::on(Type::NodeRestore, self.node(node)?, [])
        })
    }

    fn begun_preparation(&self, node: NodeId) -> Option<Beginning> {
        Some(Beginning {
            parent: self.preparation(node)?.roll,
            ..Beginning::on(Type::DrainPreparation, self.node(node)?, [])
        })
    }

    fn restore_outcome(&self, node: NodeId) -> Outcome {
        let Some(plan) = self.restore_plan(node) else {
            return Some(canceled("the restore was canceled"));
        };
        if self.pending_returns(plan).next().is_some() {
            return None;
        }
        // In post-copy, a VM that is back still needs its source, and cannot be changed.
        let mut serving = plan.moves.iter().filter_map(|one| self.follows(one.guest));
        serving.all(|one| one.target != node).then_some(Ok(()))
    }

    fn begun_migration(&self, migration: &Migration) -> Beginning {
        let kind = migration_type(migration);
        let mut objects = vec![
            ObjectRef::Guest(migration.guest),
            ObjectRef::Node(migration.source),
            ObjectRef::Node(migration.target),
        ];
        objects.dedup();
        let vm = self
            .guest(migration.guest)
            .map_or(&migration.meta, |guest| &guest.meta);
        Beginning {
            name: record_name(kind, &vm.name),
            parent: match migration.reason {
                MigrationReason::Asked => self
                    .active_roll()
                    .map(|roll| roll.id)
                    .filter(|id| upgrade_migration_id(*id, migration.guest) == migration.id),
                MigrationReason::Drain(drain) => Some(drain),
                MigrationReason::HostFault | MigrationReason::PlacementRule => None,
                MigrationReason::Rebalance => self
                    .active_rebalance()
                    .map(|found| OperationId::from_bytes(*found.id.as_bytes())),
            },
            ..Beginning::dedicated(kind, migration.id.as_bytes(), &migration.meta, objects)
        }
    }
}

fn begun_job(job: &Job) -> Beginning {
    let task = &job.task;
    let objects = [
        task.guest().map(ObjectRef::Guest),
        task.new_guest().map(|new| ObjectRef::Guest(new.id)),
        task.snapshot().map(ObjectRef::Snapshot),
        task.target().map(ObjectRef::Target),
    ];
    Beginning::dedicated(
        task.into(),
        job.id.as_bytes(),
        &job.meta,
        objects.into_iter().flatten().collect(),
    )
}

fn begun_on_volume(context: &Context<'_>, volume: &Volume) -> Vec<Beginning> {
    let (mut begun, vm) = (Vec::new(), volume.attached.map(ObjectRef::Guest));
    if volume
        .growth
        .as_ref()
        .is_some_and(|growth| growth.began == context.revision)
    {
        begun.push(Beginning::on(Type::Resize, volume, vm));
    }
    if let Some(found) = volume.mirrored().filter(|_| !volume.erasing) {
        if let Some(old) = found.in_sync().find(|replica| replica.pool != found.pool) {
            let pools = [old.pool, found.pool].map(ObjectRef::Pool);
            begun.push(Beginning::on(
                Type::VolumeMove,
                volume,
                pools.into_iter().chain(vm),
            ));
        }
        if found.scrub.is_requested {
            begun.push(Beginning::on(Type::Scrub, volume, vm));
        }
    }
    if resyncing(volume).next().is_some() {
        let nodes = resyncing(volume).map(|replica| ObjectRef::Node(replica.node));
        begun.push(Beginning::on(Type::Resync, volume, nodes.chain(vm)));
    }
    begun
}

/// The replicas that have to catch up. Those that a migration, a move or a job copies belong to that operation.
pub(crate) fn resyncing(volume: &Volume) -> impl Iterator<Item = &VolumeReplica> {
    let found = volume
        .mirrored()
        .filter(|found| !volume.erasing && volume.holder.is_none() && !found.is_moving());
    found
        .into_iter()
        .flat_map(|found| &found.replicas)
        .filter(|replica| {
            let is_leaving = replica.is_retiring || replica.is_discarded;
            !replica.is_in_sync() && !is_leaving && replica.replaces.is_none()
        })
}

/// The pools from and to which a volume moves.
pub(super) fn pools_of_move(record: &OperationRecord) -> Option<[godwit_proto::id::PoolId; 2]> {
    match record.objects[..] {
        [_, ObjectRef::Pool(from), ObjectRef::Pool(to), ..] => Some([from, to]),
        _ => None,
    }
}

fn canceled(reason: &str) -> Result<(), CodedError> {
    Err(CodedError::new(ErrorCode::Cancelled, reason))
}

fn migration_outcome(migration: &Migration) -> Outcome {
    match &migration.phase {
        MigrationPhase::Prepared | MigrationPhase::WindowOpen => None,
        MigrationPhase::Completed { .. } => match migration.resize.as_deref() {
            None => (!migration.memory_follows).then_some(Ok(())),
            Some(MigrationResize::Planned(_) | MigrationResize::Applying) => None,
            Some(MigrationResize::Failed(error)) => Some(Err(error.clone())),
        },
        MigrationPhase::Aborted { error, .. } => {
            (!migration.memory_follows).then(|| Err(error.clone()))
        }
    }
}

fn job_outcome(job: &Job) -> Outcome {
    match &job.phase {
        JobPhase::Queued | JobPhase::Running => None,
        JobPhase::Succeeded(_) => Some(Ok(())),
        JobPhase::Failed(error) => Some(Err((**error).clone())),
    }
}

fn resize_outcome(volume: &Volume) -> Outcome {
    match volume.growth.as_ref().map(|growth| &growth.phase) {
        _ if volume.growing().is_some() => None,
        Some(GrowthPhase::Abandoned(_)) => volume.growth.as_ref()?.error.clone().map(Err),
        Some(GrowthPhase::Done(_)) => Some(Ok(())),
        Some(GrowthPhase::Failed(error)) => Some(Err(error.clone())),
        _ => Some(canceled("the volume was deleted")),
    }
}

fn move_outcome(volume: &Volume, record: &OperationRecord) -> Outcome {
    let target = pools_of_move(record).map(|[_, to]| to);
    match volume
        .mirrored()
        .filter(|found| !volume.erasing && Some(found.pool) == target)
    {
        Some(found) => (!found.is_moving()).then_some(Ok(())),
        None => Some(canceled("the volume no longer moves to that pool")),
    }
}

fn scrub_outcome(volume: &Volume, record: &OperationRecord) -> Outcome {
    let scrub = volume
        .mirrored()
        .filter(|_| !volume.erasing)
        .map(|found| found.scrub)
        .unwrap_or_default();
    if scrub.is_requested {
        None
    } else if scrub.finished < Some(record.meta.created) {
        Some(canceled(
            "the scrub ended before it had compared the replicas",
        ))
    } else if let Some(damage) = volume
        .damage()
        .filter(|damage| scrub.finished == Some(damage.found))
    {
        let bytes = damage.bytes;
        let message = format!("the volume has damage within {bytes} bytes, and no intact copy");
        Some(Err(CodedError::new(ErrorCode::Disk, message).with_fix(
            "check the disk, and restore the volume from a backup",
        )))
    } else if scrub.conflict_bytes > 0 {
        let message = format!(
            "the replicas differ in {} bytes, without a majority",
            scrub.conflict_bytes
        );
        Some(Err(CodedError::new(ErrorCode::Disk, message).with_fix(
            "remove the damaged replica with `godwit volume discard-replica`",
        )))
    } else {
        Some(Ok(()))
    }
}

fn resync_outcome(volume: &Volume, record: &OperationRecord) -> Outcome {
    if resyncing(volume).next().is_some() {
        return None;
    }
    let Some(found) = volume.replication.as_deref().filter(|_| !volume.erasing) else {
        return Some(canceled("the volume was deleted"));
    };
    let has_caught_up = |object: &ObjectRef| match object {
        ObjectRef::Node(node) => found.on(*node).is_some_and(VolumeReplica::is_in_sync),
        _ => true,
    };
    // A replica on another node may have taken the place of one of those in the record.
    let nodes = record.objects.iter();
    let nodes = nodes.filter(|object| matches!(object, ObjectRef::Node(_)));
    let arrived = found
        .in_sync()
        .filter(|one| one.since > record.meta.created);
    let is_complete =
        arrived.count() >= nodes.count() && found.in_sync().count() >= usize::from(found.wanted);
    Some(
        match is_complete || record.objects.iter().all(has_caught_up) {
            true => Ok(()),
            false => canceled(
                "a replica was removed, or the volume began to move, before it was in sync",
            ),
        },
    )
}

fn seeding_outcome(guest: &Guest, record: &OperationRecord) -> Outcome {
    if let Some(standby) = guest.standby() {
        return standby.is_armed.then_some(Ok(()));
    }
    let loss = guest.controls.standby.last_loss.as_deref();
    let error = loss
        .filter(|loss| loss.at >= record.meta.created)
        .and_then(|loss| loss.error.clone());
    Some(error.map_or_else(|| canceled("the standby was removed"), Err))
}

fn preparation_outcome(node: &Node) -> Outcome {
    Some(match node.preparation.as_ref()?.end? {
        PreparationEnd::Drained => Ok(()),
        PreparationEnd::Canceled => canceled("the preparation was canceled"),
        PreparationEnd::Expired => canceled("the preparation expired before the node was drained"),
        PreparationEnd::RollEnded => canceled("the roll ended before it drained the node"),
    })
}

fn state_outcome(state: &OperationState) -> Outcome {
    match state {
        OperationState::Running | OperationState::Paused => None,
        OperationState::Done { .. } => Some(Ok(())),
        OperationState::Aborted { reason, .. } if reason.is_empty() => {
            Some(canceled("the operation was canceled"))
        }
        OperationState::Aborted { reason, .. } => Some(canceled(reason)),
    }
}

fn roll_outcome(roll: &Roll) -> Outcome {
    roll.ended
        .map(|_| roll.error.as_deref().cloned().map_or(Ok(()), Err))
}

fn rebalance_outcome(rebalance: &Rebalance) -> Outcome {
    Some(state_outcome(&rebalance.state)?.and_then(|()| {
        let mut error = CodedError::new(ErrorCode::WrongState, "not all VMs were migrated");
        error
            .causes
            .extend(rebalance.moves.iter().filter_map(|one| match &one.outcome {
                MoveOutcome::Failed(reason) => Some(reason.clone()),
                MoveOutcome::Pending | MoveOutcome::Migrated => None,
            }));
        if error.causes.is_empty() {
            Ok(())
        } else {
            Err(error)
        }
    }))
}
