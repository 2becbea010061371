//! Selects the primaries of volumes that no VM is using.

use std::cmp::Reverse;

use godwit_proto::cluster::{Owner, ReplicaChange, Replication};
use godwit_proto::id::NodeId;

use super::{Group, Planner};

impl Planner<'_> {
    /// Moves the group's primaries to one working node. Returns whether that changes anything.
    pub(super) fn promote(&mut self, group: &Group<'_>, is_migrating: bool) -> bool {
        if group
            .guest
            .is_some_and(|guest| guest.ownership.owner != Owner::Nobody)
        {
            return false;
        }
        let state = self.state;
        let works_on = |found: &Replication, node: NodeId| {
            found
                .on(node)
                .is_some_and(|one| state.is_replica_working(one))
        };
        let planned = self.plan.commands.len();
        for &(volume, replication) in &group.volumes {
            let works = replication
                .primary()
                .is_some_and(|primary| state.is_replica_working(primary));
            let nodes = replication
                .in_sync()
                .map(|replica| replica.node)
                .filter(|node| works_on(replication, *node));
            let has_all =
                |node: NodeId| group.volumes.iter().all(|(_, other)| works_on(other, node));
            // The key is the same for all volumes of the group, so they agree.
            let best = nodes.min_by_key(|&node| {
                let primaries = group
                    .volumes
                    .iter()
                    .filter(|(other, _)| other.node == Some(node));
                let is_open = state.inventory().is_open(node);
                (
                    !has_all(node),
                    self.is_vacated(group, node),
                    Reverse(primaries.count()),
                    !is_open,
                    node,
                )
            });
            // A single replica on a node without the other volumes would keep the VM from starting when its node returns.
            let may_split = replication.wanted > 1
                || replication.primary().is_some_and(|primary| {
                    primary
                        .problem
                        .as_ref()
                        .is_some_and(|problem| problem.is_lost)
                });
            let best = best.filter(|node| match works {
                true => !is_migrating && has_all(*node),
                false => may_split || has_all(*node),
            });
            if let Some(replica) = best.and_then(|node| replication.on(node))
                && replica.id != replication.writer.replica
            {
                self.change(volume, ReplicaChange::Promote(replica.id));
            }
        }
        self.plan.commands.len() > planned
    }
}
