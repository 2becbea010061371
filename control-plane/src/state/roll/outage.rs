//! Remembers that a command may still take its node down (ROL-05).

use godwit_proto::cluster::{PendingOutage, Roll, RollNode, RollOptions, RollStep, Scheduling};
use godwit_proto::id::{NodeId, Timestamp};

use crate::state::State;

impl State {
    /// The outage of a node, unless it is overdue or the operator has uncordoned the node.
    pub(crate) fn outage_of(&self, node: &RollNode) -> Option<PendingOutage> {
        let found = self.node(node.id)?;
        // A roll does not cordon a witness.
        let is_held = found.is_witness() || found.scheduling != Scheduling::Enabled;
        node.outage
            .filter(|outage| is_held && self.now() < outage.until)
    }

    /// A node as its latest roll has left it, if a new roll must take over its outage.
    pub(super) fn left_with_outage(&self, id: NodeId) -> Option<&RollNode> {
        let (_, node) = self
            .objects::<Roll>()
            .filter_map(|roll| Some((roll, roll.nodes.iter().find(|node| node.id == id)?)))
            .max_by_key(|(roll, _)| roll.meta.revision)?;
        self.outage_of(node).map(|_| node)
    }
}

/// Records the command or reboot that is in progress on `node`, if any.
pub(super) fn note(node: &mut RollNode, options: &RollOptions, now: Timestamp) {
    if !(RollStep::CommandGranted..=RollStep::Down).contains(&node.step) {
        return;
    }
    let limit_ms = u64::from(options.timeout_s) * 1000;
    let until = Timestamp::from_millis(now.as_millis().saturating_add(limit_ms));
    // A reboot must not be replaced by a later command, or by a shorter time limit.
    let earlier = node
        .outage
        .filter(|outage| outage.is_reboot && now < outage.until);
    node.outage = Some(PendingOutage {
        until: earlier.map_or(until, |outage| outage.until.max(until)),
        is_reboot: options.reboots(node.commands_done) || earlier.is_some(),
    });
}
