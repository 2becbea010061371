//! Witnesses: nodes that can vote, but have no VMs, volumes or images. All other nodes are hosts.

use godwit_proto::cluster::{Node, NodeReport};
use godwit_proto::id::NodeId;

use super::{Refusal, State};

impl State {
    /// The nodes that are not witnesses, by ID.
    pub fn hosts(&self) -> impl Iterator<Item = &Node> + Clone {
        self.nodes().filter(|node| !node.is_witness())
    }

    /// The witnesses, by ID.
    pub fn witnesses(&self) -> impl Iterator<Item = &Node> {
        self.nodes().filter(|node| node.is_witness())
    }

    /// Checks that a node may store volumes and images.
    ///
    /// # Errors
    /// It is a witness.
    pub fn check_not_witness(&self, id: NodeId) -> Result<(), Refusal> {
        match self.node(id) {
            Some(node) if node.is_witness() => Err(Refusal::Witness {
                name: node.meta.name.clone(),
            }),
            _ => Ok(()),
        }
    }

    /// Checks that the removal of a node would not leave the cluster's images to witnesses, which have no copies.
    ///
    /// # Errors
    /// The node is the last host. Or, without `force`, it is the last one that is ready: the others may lack recent images.
    pub fn check_host_remains(&self, id: NodeId, force: bool) -> Result<(), Refusal> {
        self.check_voter_remains(id, force)?;
        let Some(node) = self
            .node(id)
            .filter(|node| !node.is_witness() && !id.is_worker())
        else {
            return Ok(());
        };
        let must_be_ready = !force && self.holds_lease(id);
        let remains = |other: &Node| {
            other.id != id
                && !other.id.is_worker()
                && (!must_be_ready || self.holds_lease(other.id))
        };
        match self.witnesses().next().is_none() || self.hosts().any(remains) {
            true => Ok(()),
            false => Err(Refusal::LastHost {
                name: node.meta.name.clone(),
            }),
        }
    }

    /// A member keeps its role, because a host that became a witness would strand its VMs and data.
    pub(super) fn check_role(&self, report: &NodeReport) -> Result<(), Refusal> {
        let witness = report.cpu.witness;
        if self
            .node(report.id)
            .is_some_and(|node| node.is_witness() != witness)
        {
            return Err(Refusal::invalid(
                "witness",
                "cannot be changed for a member: restore the setting in config.json, or leave the cluster and join again",
            ));
        }
        if witness && self.hosts().next().is_none() {
            return Err(Refusal::invalid(
                "witness",
                "must not be set on the first node of a cluster",
            ));
        }
        let has_resources = report.capacity.memory_bytes > 0
            || !report.pools.is_empty()
            || !report.networks.is_empty();
        if witness && has_resources {
            return Err(Refusal::invalid(
                "witness",
                "must not report memory, pools or networks",
            ));
        }
        Ok(())
    }
}
