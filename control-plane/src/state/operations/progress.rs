//! The phase of an operation in progress, what it waits for, and how to cancel it.

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    BackupCommand, ClusterCommand, Command, GrowthPhase, Guest, Job, JobPhase, Migration,
    MigrationPhase, MoveOutcome, Node, ObjectRef, Operation, OperationKind, OperationRecord,
    OperationState, OperationType as Type, Rebalance, RebalanceCommand, ReplicaChange,
    ReplicaCommand, ResourceCommand, Roll, RollChange, RollCommand, RollStep, Volume,
    VolumeReplica, limits,
};
use godwit_proto::id::{MigrationId, NodeId};

use super::VmAction;
use super::lifecycle::pools_of_move;
use crate::plan::{Return, returns};
use crate::scheduler::{Rejection, Space, has_local_volumes};
use crate::state::{JobPlace, Refusal, State};

/// How far an operation is. It is only shown; no decision depends on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The name of its phase in the API.
    pub phase: &'static str,
    /// The completed part of the phase, if the log has it.
    pub percent: Option<u8>,
    /// What it waits for.
    pub waits_for: Vec<String>,
}

/// What cancels an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cancellation {
    /// This command, which needs its usual role.
    Command(Box<Command>),
    /// A request to the migration's source, which alone knows whether it has handed the VM over.
    Migration(MigrationId),
}

impl State {
    /// `None` if the operation has ended.
    #[must_use]
    pub fn progress(&self, record: &OperationRecord) -> Option<Progress> {
        let mut progress = match record.kind {
            _ if record.ended.is_some() => return None,
            Type::Migration | Type::VmUpgrade => self.migration_progress(self.subject(record)?),
            Type::Failover | Type::Reboot | Type::HardwareChange => {
                self.vm_progress(record.kind, self.subject(record)?)
            }
            Type::Snapshot
            | Type::Rollback
            | Type::Clone
            | Type::Template
            | Type::Backup
            | Type::Restore
            | Type::Verify
            | Type::BootTest
            | Type::Repair
            | Type::Prune => self.job_progress(self.subject(record)?),
            Type::Resize => self.resize_progress(self.subject(record)?)?,
            Type::VolumeMove | Type::Scrub | Type::Resync => {
                self.volume_progress(record.kind, self.subject(record)?)?
            }
            Type::Drain => self.drain_progress(self.subject(record)?),
            Type::Rebalance => self.rebalance_progress(self.subject(record)?),
            Type::Roll | Type::Upgrade => roll_progress(self.subject(record)?),
            Type::StandbySeeding => self.seeding_progress(self.subject(record)?)?,
            Type::CaReplacement => self.ca_progress()?,
            Type::NodeRestore => self.restore_progress(self.subject(record)?)?,
            Type::DrainPreparation => self.preparation_progress(self.subject(record)?),
        };
        progress.waits_for.dedup();
        progress.waits_for.truncate(limits::MAX_BLOCKERS);
        Some(progress)
    }

    /// What cancels an operation.
    ///
    /// # Errors
    /// It has ended, or is past the point at which it could be undone.
    pub fn cancellation(&self, record: &OperationRecord) -> Result<Cancellation, Refusal> {
        let command = match (record.kind, record.subject) {
            _ if record.ended.is_some() => return Err(Refusal::OperationEnded),
            (_, ObjectRef::Migration(id))
                if self
                    .migration(id)
                    .is_some_and(|found| !found.phase.is_finished()) =>
            {
                return Ok(Cancellation::Migration(id));
            }
            (_, ObjectRef::Job(id))
                if self
                    .object::<Job>(id)
                    .is_none_or(|job| !job.phase.is_finished()) =>
            {
                Command::Backup(BackupCommand::CancelJob(id))
            }
            (_, ObjectRef::Operation(operation)) => {
                Command::Cluster(ClusterCommand::AbortOperation {
                    operation,
                    reason: "the drain was canceled".into(),
                })
            }
            (_, ObjectRef::Roll(roll)) => Command::Roll(RollCommand {
                roll,
                change: RollChange::Abort,
            }),
            (_, ObjectRef::Rebalance(id)) => Command::Rebalance(RebalanceCommand::Abort(id)),
            (Type::NodeRestore | Type::DrainPreparation, _) => {
                Command::Cluster(ClusterCommand::AbortOperation {
                    operation: record.id,
                    reason: "the operation was canceled".into(),
                })
            }
            (Type::Resize, ObjectRef::Volume(id))
                if let Some(growth) = self.volume(id).and_then(Volume::growing) =>
            {
                Command::Resource(ResourceCommand::CancelGrowth {
                    id,
                    began: growth.began,
                })
            }
            (Type::Scrub, ObjectRef::Volume(volume)) => Command::Replica(ReplicaCommand {
                volume,
                change: ReplicaChange::CancelScrub,
            }),
            (Type::VolumeMove, ObjectRef::Volume(volume))
                if let Some([from, _]) = pools_of_move(record) =>
            {
                Command::Replica(ReplicaCommand {
                    volume,
                    change: ReplicaChange::MovePool(from),
                })
            }
            _ => {
                return Err(Refusal::Irreversible {
                    name: record.meta.name.clone(),
                    fix: match record.kind {
                        Type::Resync => {
                            "wait for it to finish, or remove the replica with `godwit volume discard-replica`"
                        }
                        Type::StandbySeeding => {
                            "wait for it to finish, or change the VM's failover policy"
                        }
                        Type::CaReplacement => "complete it with `godwit cluster ca finish`",
                        _ => "wait for it to finish, or stop its VM with `godwit vm stop --force`",
                    },
                });
            }
        };
        Ok(Cancellation::Command(Box::new(command)))
    }

    pub(in crate::state) fn down(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<String> {
        let down = nodes.into_iter().filter(|node| !self.holds_lease(*node));
        down.map(|node| format!("{} is down", self.called(ObjectRef::Node(node))))
            .collect()
    }

    fn in_the_way(&self, guest: &Guest, action: VmAction) -> Option<String> {
        Some(
            self.rejection(guest, action, self.conflict(guest, action)?)
                .to_string(),
        )
    }

    fn migration_progress(&self, migration: &Migration) -> Progress {
        let volumes = self
            .guest(migration.guest)
            .into_iter()
            .flat_map(|guest| self.replicated_volumes(guest));
        Progress {
            phase: match migration.phase {
                _ if migration.offline || self.is_copying_disks(migration) => "copying-disks",
                MigrationPhase::Prepared
                    if migration.token.is_none() || migration.is_in_place() =>
                {
                    "preparing"
                }
                MigrationPhase::Prepared => "copying-memory",
                MigrationPhase::WindowOpen => "handover",
                MigrationPhase::Completed { .. } if !migration.memory_follows => "resizing",
                MigrationPhase::Completed { .. } | MigrationPhase::Aborted { .. } => "post-copy",
            },
            percent: slowest(volumes.filter_map(|(_, found)| found.on(migration.target))),
            waits_for: self.down([migration.source, migration.target]),
        }
    }

    fn vm_progress(&self, kind: Type, guest: &Guest) -> Progress {
        Progress {
            phase: match kind {
                Type::HardwareChange => "applying",
                _ if guest.controls.is_rebooting => "shutting-down",
                _ => "starting",
            },
            percent: None,
            waits_for: match guest.ownership.hosts().next() {
                Some(node) => self.down([node]),
                None => vec!["the VM has no node yet".into()],
            },
        }
    }

    fn job_progress(&self, job: &Job) -> Progress {
        if job.phase.is_finished() {
            return Progress {
                phase: "resuming",
                percent: None,
                waits_for: Vec::new(),
            };
        }
        if job.phase == JobPhase::Running {
            let copies = job
                .volumes
                .iter()
                .filter_map(|id| self.volume(*id)?.mirrored());
            return Progress {
                phase: if job.is_written {
                    "replicating"
                } else {
                    "running"
                },
                percent: slowest(copies.flat_map(|found| &found.replicas)),
                waits_for: self.down(job.node),
            };
        }
        let conflict = || {
            self.in_the_way(
                self.guest(job.task.guest()?)?,
                VmAction::of_task(&job.task)?.1,
            )
        };
        Progress {
            phase: "queued",
            percent: None,
            waits_for: match self.place_of(job) {
                JobPlace::On(_) => Vec::new(),
                JobPlace::Nowhere(reason) => vec![reason],
                JobPlace::Later => {
                    vec![conflict().unwrap_or_else(|| {
                        "other jobs, or the VM's start, must finish first".into()
                    })]
                }
            },
        }
    }

    fn resize_progress(&self, volume: &Volume) -> Option<Progress> {
        let pool = self.called(ObjectRef::Pool(volume.pool));
        let growth = volume.growing()?;
        Some(Progress {
            phase: match growth.phase {
                GrowthPhase::Canceling => "canceling",
                _ => "extending",
            },
            percent: None,
            waits_for: match self.growth_node(volume) {
                Some(node) if let Some(error) = &growth.error => vec![format!(
                    "{} keeps retrying: {error}",
                    self.called(ObjectRef::Node(node))
                )],
                Some(node) => vec![format!(
                    "{} must access the file in {pool}",
                    self.called(ObjectRef::Node(node))
                )],
                None if volume.node.is_some() => self.down(volume.node),
                None => vec![format!("no node can access {pool}")],
            },
        })
    }

    fn volume_progress(&self, kind: Type, volume: &Volume) -> Option<Progress> {
        let replicas = &volume.mirrored()?.replicas;
        let mut waits_for = self.down(replicas.iter().map(|replica| replica.node));
        waits_for.extend(replicas.iter().filter_map(|replica| {
            let reason = replica
                .problem
                .as_ref()
                .map(|problem| &problem.reason)
                .or(replica.error.as_ref())?;
            Some(format!(
                "the replica on {} has failed: {reason}",
                self.name_of(replica.node)
            ))
        }));
        let (phase, percent) = match kind {
            Type::Scrub => ("comparing", None),
            _ => ("copying", slowest(replicas.iter())),
        };
        Some(Progress {
            phase,
            percent,
            waits_for,
        })
    }

    fn seeding_progress(&self, guest: &Guest) -> Option<Progress> {
        let standby = guest.standby()?;
        Some(Progress {
            phase: match standby.token {
                None => "preparing",
                Some(_) => "copying-memory",
            },
            percent: None,
            waits_for: self.down([standby.primary, standby.node]),
        })
    }

    fn ca_progress(&self) -> Option<Progress> {
        let is_issuing = self.settings.ca.replacement.as_ref()?.is_issuing;
        let awaited = self.awaited_by_ca_replacement().into_iter();
        let mut waits_for =
            Vec::from_iter(awaited.map(|name| format!("node {name} does not use the new CA yet")));
        let phase = match (is_issuing, waits_for.is_empty()) {
            (false, _) => "distributing",
            (true, false) => "renewing",
            (true, true) => {
                waits_for.push(
                    "create new client credentials, then run `godwit cluster ca finish`".into(),
                );
                "ready"
            }
        };
        Some(Progress {
            phase,
            percent: None,
            waits_for,
        })
    }

    fn drain_progress(&self, drain: &Operation) -> Progress {
        let OperationKind::Drain { node } = drain.kind;
        let plan = self.plan_of(drain.id);
        let action = |guest: &Guest| VmAction::of_drain(guest, plan.map(|plan| &plan.terms));
        let left: Vec<&Guest> = self
            .guests_on(node)
            .chain(self.stopped_to_drain(node))
            .collect();
        let vms = drain
            .blockers
            .iter()
            .map(|one| (ObjectRef::Guest(one.guest), &one.error));
        let volumes = drain
            .volume_blockers
            .iter()
            .map(|one| (ObjectRef::Volume(one.volume), &one.error));
        let blockers = vms
            .chain(volumes)
            .map(|(object, error)| format!("{}: {}", self.called(object), error.message));
        let is_idle = self.inventory().migrations_of(node) == 0;
        let freeing = self.freeing_space().filter(|_| is_idle && !left.is_empty());
        let sharing = freeing.map(|(node, volume)| {
            let (node, name) = (self.name_of(node), &volume.meta.name);
            format!("{node} may have more space once volume {name} shares its blocks")
        });
        Progress {
            phase: migrating(&drain.state),
            percent: plan.and_then(|plan| {
                // The plan has no VM that is blocked or stopped.
                let planned = plan.moves.iter().map(|one| one.guest);
                let all = BTreeSet::from_iter(planned.chain(left.iter().map(|guest| guest.id)));
                percent(left.len(), all.len())
            }),
            waits_for: blockers
                .chain(
                    left.iter()
                        .filter_map(|guest| self.in_the_way(guest, action(guest))),
                )
                .chain(sharing)
                .collect(),
        }
    }

    fn restore_progress(&self, node: &Node) -> Option<Progress> {
        let plan = self.restore_plan(node.id)?;
        let statuses = returns(self, &Space::default(), plan).into_iter();
        let reasons = statuses.filter_map(|(id, status)| {
            let (guest, name) = (self.guest(id)?, self.called(ObjectRef::Guest(id)));
            match status {
                Return::Waiting => self.in_the_way(guest, VmAction::Drain),
                // The free space in local pools is not in the log.
                Return::Held(reasons) if !has_local_volumes(self, guest) => {
                    Some(format!("{name}: {}", Rejection::join(&reasons)))
                }
                _ => None,
            }
        });
        Some(Progress {
            phase: "migrating",
            percent: percent(self.pending_returns(plan).count(), plan.moves.len()),
            waits_for: self.down([node.id]).into_iter().chain(reasons).collect(),
        })
    }

    fn preparation_progress(&self, node: &Node) -> Progress {
        let vms = self.readiness(node.id);
        let left = vms.iter().filter(|vm| !vm.stage.is_ready()).count();
        let is_copying = vms.iter().any(|vm| vm.stage.is_pending());
        let reasons = vms.iter().filter_map(|vm| {
            let name = self.called(ObjectRef::Guest(vm.guest));
            Some(format!("{name}: {}", vm.reason.as_ref()?))
        });
        Progress {
            phase: match left {
                0 => "ready",
                _ if is_copying => "copying",
                _ => "incomplete",
            },
            percent: percent(left, vms.len()).filter(|_| left > 0),
            waits_for: reasons.collect(),
        }
    }

    fn rebalance_progress(&self, rebalance: &Rebalance) -> Progress {
        let pending = rebalance
            .moves
            .iter()
            .filter(|one| one.outcome == MoveOutcome::Pending);
        Progress {
            phase: migrating(&rebalance.state),
            percent: percent(pending.clone().count(), rebalance.moves.len()),
            waits_for: pending
                .filter_map(|one| self.in_the_way(self.guest(one.guest)?, VmAction::Rebalance))
                .collect(),
        }
    }
}

fn roll_progress(roll: &Roll) -> Progress {
    let step = roll.batch().map(|node| node.step).min();
    let left = roll.nodes.iter().filter(|node| node.step != RollStep::Done);
    Progress {
        phase: match step {
            _ if roll.error.is_some() => "stopped",
            Some(RollStep::Pending | RollStep::DrainRequested) => "checking",
            Some(RollStep::Cordoned | RollStep::Draining) => "draining",
            Some(RollStep::Drained | RollStep::CommandRequested | RollStep::CommandGranted) => {
                "maintaining"
            }
            Some(RollStep::Rebooting | RollStep::Down) => "rebooting",
            Some(RollStep::Restarting) => "restarting",
            Some(RollStep::Returning) => "returning",
            Some(RollStep::Restoring) => "restoring",
            Some(RollStep::Done) | None => "upgrading-vms",
        },
        percent: step.and(percent(left.count(), roll.nodes.len())),
        waits_for: match &roll.error {
            Some(error) => vec![
                error.to_string(),
                "run `godwit cluster roll` with --resume or --abort".into(),
            ],
            None => roll.waits_for.clone(),
        },
    }
}

fn migrating(state: &OperationState) -> &'static str {
    if *state == OperationState::Paused {
        "paused"
    } else {
        "migrating"
    }
}

fn percent(left: usize, total: usize) -> Option<u8> {
    (100 * total.saturating_sub(left))
        .checked_div(total)?
        .try_into()
        .ok()
}

fn slowest<'a>(replicas: impl Iterator<Item = &'a VolumeReplica>) -> Option<u8> {
    replicas.filter_map(|replica| replica.resync_percent).min()
}
