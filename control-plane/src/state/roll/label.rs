//! The node label `godwit.roll`. Below feature level 4, the CLI stores a roll's progress in it. For a roll in the log it is
//! only shown, in the same format, for scripts and released clients.

use godwit_proto::cluster::{Roll, RollNode, RollStep};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::NodeId;

use crate::plan::rebalance::ROLL_LABEL;
use crate::state::{Refusal, State};

/// The FNV-1a digest of no commands.
const NO_COMMANDS: u32 = 0x811c_9dc5;

impl State {
    /// The value to show for a node that the active roll has yet to complete.
    #[must_use]
    pub fn roll_label(&self, node: NodeId) -> Option<String> {
        let roll = self.active_roll()?;
        label(roll, roll.nodes.iter().find(|one| one.id == node)?)
    }

    pub(super) fn check_no_label_roll(&self) -> Result<(), Refusal> {
        let marked = self
            .nodes()
            .find(|node| node.meta.labels.value(ROLL_LABEL).is_some());
        marked.map_or(Ok(()), |node| {
            Err(Refusal::Busy {
                code: ErrorCode::InUse,
                message: format!("another roll has not completed node {}", node.meta.name),
                fix: "wait for it, or run `godwit cluster roll` with --resume or --abort".into(),
            })
        })
    }
}

/// The nodes whose label differs between two versions of a roll.
pub(super) fn changed(before: Option<&Roll>, after: &Roll) -> Vec<NodeId> {
    let old = |id| label(before?, before?.nodes.iter().find(|one| one.id == id)?);
    let changed = after
        .nodes
        .iter()
        .filter(|node| old(node.id) != label(after, node));
    changed.map(|node| node.id).collect()
}

fn label(roll: &Roll, node: &RollNode) -> Option<String> {
    let options = &roll.options;
    let command = |done| {
        format!(
            "command-{done}-{:x}",
            options.digest(done).unwrap_or(NO_COMMANDS)
        )
    };
    let step = match node.step {
        _ if roll.ended.is_some() || options.is_upgrade => return None,
        RollStep::Restarting | RollStep::Done => return None,
        RollStep::Pending | RollStep::DrainRequested => "pending".into(),
        RollStep::Rebooting | RollStep::Down => format!("{}-0", command(node.commands_done + 1)),
        RollStep::Returning => "returning".into(),
        RollStep::Restoring => "restoring".into(),
        step if step <= RollStep::Draining || options.commands.is_empty() => "draining".into(),
        _ => command(node.commands_done),
    };
    Some(format!("{:08x}.{step}", options.driver))
}
