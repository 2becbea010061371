//! Decides which copy of a volume counts when the target's process died around a handover.
//!
//! The agent knows only that the process is gone, and its report would leave the volumes at the source. The target's
//! copies say more: if one has the [handover mark](super::FileFacts::has_handover_mark), the source gave the VM up and
//! the VM may have written here. The node then claims the volumes first, with commands that every release applies alike.

use godwit_proto::cluster::{
    AbortCause, Command, DesiredState, GuestCommand, GuestReport, MigrationCommand, NodeState,
    ObservedState, Owner, Role, Volume,
};
use godwit_proto::id::NodeId;

use super::files::{Direction, VolumeFiles};
use crate::state::State;

/// What the target's copies of a VM's volumes say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handover {
    /// The VM was handed over. The copies are complete, and at least as new as the source's.
    Received,
    /// The copies have no flushed write that the source's lack.
    NotReceived,
    /// A copy cannot be found. Its file system may not be mounted.
    Unknown,
}

impl Handover {
    /// Reads the files of each [deciding volume](deciding_volumes); `None` stands for a pool that cannot be read.
    #[must_use]
    pub fn of(volumes: impl IntoIterator<Item = Option<VolumeFiles>>) -> Self {
        let mut handover = Self::NotReceived;
        for files in volumes {
            let copies = files.iter().flat_map(|files| files.of(Direction::Arriving));
            let marks: Vec<bool> = copies.map(|(_, copy)| copy.has_handover_mark()).collect();
            if marks.contains(&true) {
                return Self::Received;
            }
            if marks.is_empty() {
                handover = Self::Unknown;
            }
        }
        handover
    }
}

/// Whether a command of the agent can have [deciding volumes](deciding_volumes). Others need not wait for the state.
#[must_use]
pub const fn may_need_amending(command: &Command) -> bool {
    matches!(
        command,
        Command::Migration(MigrationCommand::Abort {
            cause: AbortCause::TargetGone,
            ..
        }) | Command::Guest(GuestCommand::Report(GuestReport {
            state: ObservedState::Stopped | ObservedState::Failed(_),
            ..
        }))
    )
}

/// The local volumes that `command` of node `me` would leave at the source of a handover. Empty for most commands.
///
/// `state` must be at least as new as the desired state from which the agent decided on the command.
#[must_use]
pub fn deciding_volumes<'a>(state: &'a State, me: NodeId, command: &Command) -> Vec<&'a Volume> {
    let guest = match command {
        _ if !may_need_amending(command) => None,
        Command::Migration(MigrationCommand::Abort { migration, .. }) => {
            let migration = state.migration(*migration);
            let migration = migration.filter(|migration| !migration.phase.is_finished());
            migration.and_then(|migration| state.guest(migration.guest))
        }
        // The source has dropped out and left the VM to this node.
        Command::Guest(GuestCommand::Report(report)) => {
            let owner = Owner::Node {
                node: me,
                epoch: report.epoch,
            };
            let guest = state.guest(report.guest);
            guest.filter(|guest| guest.ownership.owner == owner)
        }
        _ => None,
    };
    let attached = guest.into_iter().flat_map(|guest| &guest.template.volumes);
    let volumes = attached.filter_map(|attachment| state.volume(attachment.volume));
    volumes
        .filter(|volume| volume.replication.is_none() && volume.node.is_some_and(|node| node != me))
        .collect()
}

/// The command to propose in place of one that has [deciding volumes](deciding_volumes); `None` to wait. The agent
/// repeats its report until the log has it, and by then the volumes are here.
#[must_use]
pub fn amend(state: &State, command: Command, handover: Handover) -> Option<Command> {
    match (handover, command) {
        (Handover::Unknown, _) => None,
        (Handover::Received, Command::Migration(MigrationCommand::Abort { migration, .. })) => {
            Some(Command::Migration(MigrationCommand::Complete {
                migration,
                epoch: state.migration(migration)?.successor,
                receipt: None,
            }))
        }
        // The log moves the volumes to an owner that reports that it has the VM.
        (Handover::Received, Command::Guest(GuestCommand::Report(report))) => {
            let state = ObservedState::Paused;
            let report = GuestReport { state, ..report };
            Some(Command::Guest(GuestCommand::Report(report)))
        }
        (_, command) => Some(command),
    }
}

/// Whether `command` is about a VM whose disks are all shared or replicated, so that no file can change it. It then need not wait
/// for the node's copy of the state, which stops advancing when the node's disk fails.
#[must_use]
pub fn is_independent_of_files(desired: &DesiredState, command: &Command) -> bool {
    let guest = desired
        .guests
        .iter()
        .find(|guest| match (command, &guest.role) {
            (Command::Guest(GuestCommand::Report(report)), _) => report.guest == guest.id,
            (
                Command::Migration(MigrationCommand::Abort { migration, .. }),
                Role::Source(found) | Role::Target(found),
            ) => found.migration == *migration,
            _ => false,
        });
    let has_replicas = |id| desired.volumes.iter().any(|found| found.volume.id == id);
    guest.is_some_and(|guest| {
        guest
            .machine
            .disks
            .iter()
            .all(|disk| disk.shared || has_replicas(disk.volume))
    })
}

/// The node that may have a newer copy of `volume` and has not said so, with advice for the operator.
#[must_use]
pub fn doubt(state: &State, volume: &Volume) -> Option<(NodeId, String)> {
    let guest = state.guest(volume.attached?)?;
    // With replicas, the in-sync set says which copies are current.
    let source = volume.node.filter(|_| volume.replication.is_none())?;
    let (target, _) = guest
        .ownership
        .runners()
        .find(|(node, _)| *node != source)?;
    let target = state.node(target)?;
    let is_passed_on = matches!(guest.ownership.owner, Owner::Node { .. });
    (is_passed_on || target.state == NodeState::Lost).then(|| {
        let (vm, node) = (&guest.meta.name, &target.meta.name);
        let text = format!(
            "VM {vm} was being handed over to node {node}, which may have a newer copy of volume {}. Both copies are \
             kept, and the VM is not restarted until node {node} is back with its pool mounted. If it is gone for good, \
             `godwit node remove {node} --force` uses the older copy and loses the writes since the handover",
            volume.meta.name
        );
        (target.id, text)
    })
}
