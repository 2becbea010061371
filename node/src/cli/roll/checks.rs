//! Decides whether nodes may be drained, stopped or given their VMs back.

use std::collections::BTreeSet;

use godwit_client::Client;
use godwit_proto::api::{
    ClusterStatus, Named, Node, NodeState, ReplicaState, Replication, Scheduling, Volume,
};
use godwit_proto::codes::CodedError;

use super::super::drain::survival;

/// The cluster at one moment. Each check returns the reasons that speak against a step.
pub(in super::super) struct Snapshot {
    pub(super) status: ClusterStatus,
    nodes: Vec<Node>,
    /// The volumes that should have several replicas, by name. The others are unavailable while their node is down in any case.
    volumes: Vec<(String, Replication)>,
}

/// Whether a node that was requested by name is running: only then does it report its load.
pub(in super::super) fn is_up(node: &Node) -> bool {
    node.state == NodeState::Ready && node.usage.is_some()
}

fn contains(batch: &[Named], id: &str) -> bool {
    batch.iter().any(|node| node.id == id)
}

impl Snapshot {
    pub(in super::super) fn fetch(client: &Client) -> Result<Self, CodedError> {
        let nodes = client.list::<Node>().wait()?.items;
        let volumes = client.list::<Volume>().wait()?.items.into_iter();
        let replicated = volumes
            .filter(|volume| !volume.deleting)
            .filter_map(|volume| {
                Some((volume.name, volume.replication.filter(|of| of.wanted > 1)?))
            });
        Ok(Self {
            nodes,
            volumes: replicated.collect(),
            status: client.cluster_status().wait()?,
        })
    }

    /// Asks the nodes that `batch` relies on directly, because a lease outlasts its node by seconds.
    pub(in super::super) fn probe(
        mut self,
        client: &Client,
        batch: &[Named],
    ) -> Result<Self, CodedError> {
        let voters = self.status.voters.iter().map(|voter| &voter.id);
        let shared = self
            .volumes
            .iter()
            .map(|(_, of)| &of.replicas)
            .filter(|replicas| replicas.iter().any(|one| contains(batch, &one.node.id)));
        let needed: BTreeSet<_> = voters
            .chain(shared.flatten().map(|one| &one.node.id))
            .collect();
        for node in &mut self.nodes {
            if needed.contains(&node.id)
                && !contains(batch, &node.id)
                && !is_up(&client.show(&node.id).wait()?)
            {
                node.state = NodeState::Lost;
            }
        }
        Ok(self)
    }

    /// Before a batch is drained.
    pub(super) fn against_draining(&self, batch: &[Named], force: bool) -> Vec<String> {
        let mut reasons = Vec::new();
        for node in self.members(batch) {
            let name = &node.name;
            if node.state != NodeState::Ready {
                reasons.push(format!("node {name} is not ready"));
            } else if node.scheduling != Scheduling::Enabled {
                reasons.push(format!(
                    "node {name} is cordoned or being drained; uncordon it first"
                ));
            }
        }
        for (name, replication) in &self.volumes {
            let replicas = replication.replicas.iter();
            let mut failed = replicas.filter(|one| one.state == ReplicaState::Failed);
            // The roll would wait for it after the maintenance.
            if let Some(one) = failed.find(|one| contains(batch, &one.node.id)) {
                reasons.push(format!(
                    "the replica of volume {name} on node {} has failed",
                    one.node.name
                ));
            }
        }
        // A drain moves a vote to a learner.
        let is_spare = |learner: &&Named| {
            self.ready_outside(batch, &learner.id)
                .is_some_and(|node| node.scheduling == Scheduling::Enabled)
        };
        let spare = self.status.learners.iter().filter(is_spare).count();
        let drained = self.members(batch).filter(|node| {
            !node.witness && self.status.voters.iter().any(|voter| voter.id == node.id)
        });
        reasons.extend(self.quorum(batch, spare.min(drained.count())));
        reasons.extend(self.last_replicas(batch));
        if let Some(now) = &self.status.survival
            && !now.survives_loss
            && !force
        {
            reasons.push(format!("{}; --force ignores this", survival(now)));
        }
        reasons
    }

    /// Before a command that may stop the batch's nodes.
    pub(super) fn against_stopping(&self, batch: &[Named], node: &Named) -> Vec<String> {
        let mut reasons = Vec::new();
        if let Some(node) = self.members(std::slice::from_ref(node)).next() {
            if node.guests + node.serves > 0 {
                reasons.push(format!("node {} has VMs", node.name));
            } else if node.scheduling == Scheduling::Enabled && !node.witness {
                reasons.push(format!("node {} was uncordoned", node.name));
            }
        }
        if self.status.voters_changing {
            reasons.push("the set of voters is changing".into());
        }
        reasons.extend(self.quorum(batch, 0));
        reasons.extend(self.last_replicas(batch));
        reasons
    }

    /// Before a daemon restarts. With fewer than three voters, a short loss of the quorum cannot be avoided.
    pub(in super::super) fn against_restarting(&self, node: &Named) -> Option<String> {
        match self.status.voters_changing {
            true => Some("the set of voters is changing".into()),
            false => self
                .quorum(std::slice::from_ref(node), 0)
                .filter(|_| self.status.voters.len() >= 3),
        }
    }

    /// Whether the node has a replica of a volume that has several.
    pub(in super::super) fn has_replicas_on(&self, node: &Named) -> bool {
        let mut volumes = self
            .volumes
            .iter()
            .map(|(_, replication)| &replication.replicas);
        volumes
            .any(|replicas| replicas.len() > 1 && replicas.iter().any(|one| one.node.id == node.id))
    }

    /// After the maintenance.
    pub(in super::super) fn against_restoring(&self, node: &Named) -> Vec<String> {
        let behind = self.volumes.iter().filter(|(_, replication)| {
            let mut replicas = replication.replicas.iter();
            replicas.any(|one| one.node.id == node.id && one.state != ReplicaState::InSync)
        });
        let reason = |(name, _): &(String, _)| {
            format!(
                "the replica of volume {name} on node {} is not in sync",
                node.name
            )
        };
        behind.map(reason).collect()
    }

    fn members<'a>(&'a self, batch: &'a [Named]) -> impl Iterator<Item = &'a Node> {
        self.nodes.iter().filter(|node| contains(batch, &node.id))
    }

    fn ready_outside(&self, batch: &[Named], id: &str) -> Option<&Node> {
        let node = self.nodes.iter().find(|node| node.id == id)?;
        (node.state == NodeState::Ready && !contains(batch, id)).then_some(node)
    }

    /// `moved` of the batch's votes will have moved to other nodes.
    fn quorum(&self, batch: &[Named], moved: usize) -> Option<String> {
        let voters = &self.status.voters;
        let remaining = voters.iter().filter(|voter| {
            voter.reachable != Some(false) && self.ready_outside(batch, &voter.id).is_some()
        });
        let (remaining, all) = (remaining.count() + moved, voters.len());
        (remaining <= all / 2).then(|| {
            format!("the cluster would lose its quorum: {remaining} of {all} voters would remain")
        })
    }

    fn last_replicas(&self, batch: &[Named]) -> impl Iterator<Item = String> {
        let lost = self.volumes.iter().filter(|(_, replication)| {
            let replicas = || replication.replicas.iter();
            replicas().any(|one| contains(batch, &one.node.id))
                && !replicas().any(|one| {
                    one.state == ReplicaState::InSync
                        && self.ready_outside(batch, &one.node.id).is_some()
                })
        });
        lost.map(|(name, _)| format!("volume {name} would have no in-sync replica"))
    }
}
