//! Checks which commands a node may send to the leader. The transport has proved the node's id. A node
//! reports only about itself, and only the leader proposes what only the leader knows.

use godwit_control_plane::state::State;
use godwit_proto::cluster::{
    AbortCause, BackupCommand, CertificateCommand, ClusterCommand, Command, GuestCommand,
    GuestControl, HealthCommand, Job, MigrationCommand, NodeCommand, NotifyCommand, PoolChange,
    PreparationChange, RebalanceCommand, ReplicaChange, ReplicaCommand, ResourceCommand,
    RetentionChange, RollChange, StandbyChange,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{MigrationId, NodeId};

/// Checks whether `from` may propose `command`. Any node may forward the commands of users, except a
/// [worker](super::workers).
///
/// # Errors
/// The node may not propose the command.
pub(crate) fn check(from: NodeId, command: &Command, state: &State) -> Result<(), CodedError> {
    let itself = |node: NodeId, what: &str| match node == from {
        true => Ok(()),
        false => Err(refuse(format!(
            "node {from} cannot {what} on behalf of node {node}"
        ))),
    };
    let source = |id: MigrationId| state.migration(id).map(|migration| migration.source);
    let target = |id: MigrationId| state.migration(id).map(|migration| migration.target);
    let found = |node: Option<NodeId>, missing: &str| {
        node.ok_or_else(|| CodedError::new(ErrorCode::NotFound, missing))
    };
    let end = |node, what: &str| itself(found(node, "migration not found")?, what);
    let leader = |what: &str| Err(refuse(format!("only the leader can {what}")));
    match command {
        Command::Node(NodeCommand::Join { report, .. }) => itself(report.id, "join"),
        Command::Cluster(ClusterCommand::Admit { by, .. }) => itself(by.id, "admit a host"),
        Command::Replica(command) => {
            reporter(state, command)?.map_or(Ok(()), |node| itself(node, "report on a replica"))
        }
        Command::Resource(ResourceCommand::ChangePool(_, change)) => match **change {
            PoolChange::Report(node, _) => itself(node, "report on a pool"),
            _ => Ok(()),
        },
        Command::Resource(ResourceCommand::EndGrowth(report)) => itself(report.node, "report"),
        Command::Rebalance(RebalanceCommand::Skip(..)) => leader("skip a migration of a rebalance"),
        Command::Resource(ResourceCommand::ChangeRetained(id, change))
            if !matches!(
                **change,
                RetentionChange::Restore(..) | RetentionChange::Delete
            ) =>
        {
            let copy = state.object(*id);
            let node = copy.and_then(|copy| state.node_of_retained(copy));
            let node = found(node, "retained copy not found")?;
            itself(node, "report on a retained copy")
        }
        Command::Backup(BackupCommand::Trigger { .. }) => leader("trigger a schedule"),
        Command::Backup(BackupCommand::DeleteTestVm(_)) => leader("delete the VM of a boot test"),
        Command::Backup(BackupCommand::BeginJob(_, node)) => itself(*node, "begin a job"),
        Command::Backup(
            BackupCommand::FinishJob { job, .. }
            | BackupCommand::FinishTemplate { job, .. }
            | BackupCommand::CreateTestVm { job, .. }
            | BackupCommand::ReplicateJob { job, .. }
            | BackupCommand::StopForRollback { job, .. }
            | BackupCommand::ReportFindings { job, .. }
            | BackupCommand::ReportBackups { job, .. }
            | BackupCommand::ReportLost { job, .. }
            | BackupCommand::FailJob { job, .. },
        ) => {
            let node = state.object::<Job>(*job).and_then(|job| job.node);
            itself(found(node, "the job has not begun")?, "report on a job")
        }
        Command::Certificate(CertificateCommand::Report(node, _)) => {
            itself(*node, "report a certificate")
        }
        Command::Certificate(CertificateCommand::AddCa(..) | CertificateCommand::SwitchCa(_)) => {
            leader("introduce a new CA")
        }
        Command::Roll(command) if matches!(command.change, RollChange::Leader(..)) => {
            leader("take a step of a roll")
        }
        Command::Cluster(ClusterCommand::SetTimeBack { node, .. }) => {
            itself(*node, "report a clock")
        }
        Command::Notify(NotifyCommand::Report(node, _)) => itself(*node, "report"),
        Command::Health(HealthCommand::Report(node, _)) => itself(*node, "report"),
        Command::Health(HealthCommand::Leader(..)) => leader("report on an HA pause"),
        Command::RaiseLevel(_) => leader("raise the feature level"),
        Command::Node(NodeCommand::PrepareDrain { node, change }) => match **change {
            PreparationChange::Start { roll: None, .. } => Ok(()),
            PreparationChange::Start { .. } => leader("prepare the next node of a roll"),
            PreparationChange::Expire(_) => leader("expire a preparation"),
            PreparationChange::MemoryCopied(by, _) | PreparationChange::MemoryLost(by, _) => {
                itself(by, "report on a copy of memory")
            }
            PreparationChange::MemoryFailed(..) => itself(*node, "report on a copy of memory"),
        },
        Command::Node(NodeCommand::GrantLease { .. }) => leader("grant a lease"),
        Command::Node(NodeCommand::LapseLease { .. }) => leader("expire a lease"),
        Command::Guest(GuestCommand::Report(report)) => itself(report.node, "report"),
        Command::Guest(GuestCommand::Control { control, .. }) => match &**control {
            GuestControl::Report(report) => itself(report.node, "report"),
            GuestControl::Standby(command)
                if matches!(
                    command.change,
                    StandbyChange::Assign | StandbyChange::ConfirmLoss | StandbyChange::SwitchOver
                ) =>
            {
                leader("assign a standby, or order its switchover")
            }
            GuestControl::Standby(command) => itself(command.node, "report on a standby"),
            GuestControl::Park(_) => leader("stop a VM for a drain"),
            GuestControl::Progress(node, _) | GuestControl::UseVolume(node, ..) => {
                itself(*node, "report")
            }
            _ => Ok(()),
        },
        Command::Guest(GuestCommand::FailOver { .. } | GuestCommand::Release { .. }) => {
            leader("fail over a VM")
        }
        Command::Migration(MigrationCommand::TargetReady { migration, .. }) => {
            end(target(*migration), "report a migration as ready")
        }
        Command::Migration(
            MigrationCommand::OpenWindow { migration }
            | MigrationCommand::MemoryArrived { migration }
            | MigrationCommand::NoteReceipt { migration, .. },
        ) => end(source(*migration), "report on a migration"),
        Command::Migration(MigrationCommand::Complete { migration, .. }) => {
            end(target(*migration), "complete a migration")
        }
        Command::Migration(MigrationCommand::Abort {
            migration, cause, ..
        }) => match cause {
            AbortCause::SourceKept | AbortCause::SourceGone => {
                end(source(*migration), "abort a migration")
            }
            AbortCause::TargetNeverRan | AbortCause::TargetGone => {
                end(target(*migration), "abort a migration")
            }
            AbortCause::NotOpened => Ok(()),
        },
        Command::Cluster(ClusterCommand::Lead { .. } | ClusterCommand::ReportBlockers { .. }) => {
            leader("issue leader commands")
        }
        _ => Ok(()),
    }
}

/// The only node that may propose a change of replicas; `None` if users may request it.
fn reporter(state: &State, command: &ReplicaCommand) -> Result<Option<NodeId>, CodedError> {
    let replication = state
        .volume(command.volume)
        .and_then(|volume| match command.change {
            // Only that concerns the file of a plain volume.
            ReplicaChange::Mismatch { .. } => volume.replication.as_deref(),
            _ => volume.mirrored(),
        });
    let id = match &command.change {
        ReplicaChange::Adopt(node, _) => return Ok(Some(*node)),
        ReplicaChange::Available(id, _)
        | ReplicaChange::Unavailable(id, _)
        | ReplicaChange::Confirm(id, _)
        | ReplicaChange::Mismatch { replica: id, .. }
        | ReplicaChange::Yield(id, _)
        | ReplicaChange::Shared(id, _)
        | ReplicaChange::Erased(id) => Some(*id),
        ReplicaChange::Report(term, _) => replication
            .and_then(|found| found.writers().find(|writer| writer.term == *term))
            .map(|writer| writer.replica),
        _ => return Ok(None),
    };
    let mut replicas = replication
        .into_iter()
        .flat_map(|found| found.replicas.iter().chain(&found.removed));
    let node = replicas
        .find(|replica| Some(replica.id) == id)
        .map(|replica| Some(replica.node));
    node.ok_or_else(|| CodedError::new(ErrorCode::NotFound, "replica or writer not found"))
}

fn refuse(text: String) -> CodedError {
    CodedError::new(ErrorCode::RequestInvalid, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{cordon, node};
    use godwit_proto::cluster::{
        FeatureLevel, GuestReport, ObservedState, RaiseLevel, RollCommand, RollDecision,
    };
    use godwit_proto::id::{Epoch, Generation, GuestId, Incarnation, OperationId, Revision};

    #[test]
    fn a_node_speaks_for_itself_and_never_for_the_leader() {
        let state = State::new("test");
        let migration = MigrationId::from_bytes([7; 16]);
        let refused = |command: Command| {
            let error = check(node(1), &command, &state).unwrap_err();
            error.code()
        };
        let guest = GuestId::from_bytes([3; 16]);
        let report = |from: NodeId| {
            Command::Guest(GuestCommand::Report(GuestReport {
                guest,
                node: from,
                epoch: Epoch::new(1),
                state: ObservedState::Running,
                generation: Generation::new(1),
                note: None,
            }))
        };
        check(node(1), &report(node(1)), &state).unwrap();
        let of_others = [
            report(node(2)),
            Command::Node(NodeCommand::GrantLease { node: node(1) }),
            Command::Node(NodeCommand::LapseLease {
                node: node(2),
                incarnation: Incarnation::new(1),
                reign: Revision::new(1),
            }),
            Command::Guest(GuestCommand::FailOver {
                guest,
                node: node(1),
            }),
            Command::Cluster(ClusterCommand::Lead { node: node(1) }),
            Command::Roll(RollCommand {
                roll: OperationId::from_bytes([9; 16]),
                change: RollChange::Leader(Generation::new(1), RollDecision::Complete),
            }),
            Command::RaiseLevel(RaiseLevel {
                level: FeatureLevel::SUPPORTED,
                supporters: vec![node(1)],
            }),
        ];
        for command in of_others {
            assert_eq!(refused(command), ErrorCode::RequestInvalid);
        }
        let unknown = Command::Migration(MigrationCommand::OpenWindow { migration });
        assert_eq!(refused(unknown), ErrorCode::NotFound);
        check(node(1), &cordon(node(2), ""), &state).unwrap();
    }
}
