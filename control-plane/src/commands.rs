//! Short forms of commands, without the options that most callers do not use. None expects a revision.

use godwit_proto::cluster::{
    AbortCause, ClusterCommand, Command, Desired, DrainPlan, DrainWay, GuestCommand, GuestControl,
    MigrationCommand, MigrationReason, NodeCommand, NodeReport, PlannedMove, PoolKind,
    ResourceCommand,
};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{GuestId, MigrationId, NodeId, OperationId, PoolId, VolumeId};
use godwit_proto::migrate::Terms;

use crate::state::State;

/// Changes only the settings that `edit` sets.
pub(crate) fn configure(state: &State, edit: impl FnOnce(&mut Desired)) -> Command {
    let (mut settings, expected) = (state.settings().unchanged(), None);
    edit(&mut settings);
    Command::Cluster(ClusterCommand::Configure { settings, expected })
}

pub(crate) fn join(report: NodeReport, lower_baseline: bool) -> Command {
    Command::Node(NodeCommand::Join {
        report: Box::new(report),
        lower_baseline,
    })
}

pub(crate) fn grant_lease(node: NodeId) -> Command {
    Command::Node(NodeCommand::GrantLease { node })
}

pub(crate) fn start(guest: GuestId, node: NodeId) -> Command {
    Command::Guest(GuestCommand::Start {
        guest,
        node,
        expected: None,
        use_reserve: false,
    })
}

pub(crate) fn control(guest: GuestId, control: GuestControl) -> Command {
    Command::Guest(GuestCommand::Control {
        guest,
        control: Box::new(control),
        expected: None,
    })
}

/// Begins a migration that a user has asked for, on the default terms.
pub(crate) fn prepare(migration: MigrationId, guest: GuestId, target: NodeId) -> Command {
    Command::Migration(MigrationCommand::Prepare {
        migration,
        guest,
        target,
        reason: MigrationReason::Asked,
        terms: Terms::default(),
        expected: None,
    })
}

pub(crate) fn open_window(migration: MigrationId) -> Command {
    Command::Migration(MigrationCommand::OpenWindow { migration })
}

pub(crate) fn abort(migration: MigrationId, cause: AbortCause, error: CodedError) -> Command {
    Command::Migration(MigrationCommand::Abort {
        migration,
        cause,
        error,
    })
}

pub(crate) fn create_pool(id: PoolId, name: &str, kind: PoolKind, path: &str) -> Command {
    Command::Resource(ResourceCommand::CreatePool {
        id,
        name: name.into(),
        kind,
        path: path.into(),
    })
}

/// Creates a volume without replicas, and without a record of its content.
pub(crate) fn create_volume(
    id: VolumeId,
    name: &str,
    pool: PoolId,
    node: Option<NodeId>,
    size_bytes: u64,
) -> Command {
    Command::Resource(ResourceCommand::CreateVolume {
        id,
        name: name.into(),
        pool,
        node,
        size_bytes,
        content: None,
        replicas: 0,
        image: None,
    })
}

/// Begins a drain without a plan, which leaves stopped VMs on the node.
pub(crate) fn drain(node: NodeId, operation: OperationId, move_replicas: bool) -> Command {
    Command::Node(NodeCommand::Drain {
        node,
        operation,
        plan: None,
        use_reserve: false,
        stopped_vms: false,
        move_replicas,
        stop_blocked_s: None,
    })
}

/// The plan for a drain that migrates each of these VMs to its target, on the default terms.
pub(crate) fn drain_plan(
    node: NodeId,
    operation: OperationId,
    moves: impl IntoIterator<Item = (GuestId, NodeId)>,
) -> DrainPlan {
    let moves = moves.into_iter().map(|(guest, target)| PlannedMove {
        guest,
        target,
        epoch: None,
        departure: None,
    });
    DrainPlan {
        node,
        operation,
        way: DrainWay::Out,
        terms: Terms::default(),
        parallel: None,
        moves: moves.collect(),
    }
}
