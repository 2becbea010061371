//! Decides whether nodes may be drained, stopped or given their VMs back. The leader fills in the input from the state, and
//! the CLI from the API, for its plan and below feature level 4.

use std::collections::BTreeMap;

use godwit_proto::cluster::{NodeState, Scheduling, SyncState, VolumeReplica};
use godwit_proto::id::{NodeId, VolumeId};

use super::{Facts, Host};
use crate::state::State;

const VOTERS_CHANGING: &str = "the set of voters is changing";

/// The cluster at one moment. Each check returns the reasons against a step.
#[derive(Clone, Debug)]
pub struct Safety {
    /// All nodes.
    pub nodes: BTreeMap<NodeId, NodeStatus>,
    /// The Raft group.
    pub group: Group,
    /// The volumes that should have several replicas. The others are unavailable while their node is down in any case.
    pub volumes: Vec<VolumeStatus>,
}

/// The members of the Raft group.
#[derive(Clone, Debug, Default)]
pub struct Group {
    /// The voters, and whether Raft reaches each, if that is known.
    pub voters: Vec<(NodeId, Option<bool>)>,
    /// The members without a vote.
    pub learners: Vec<NodeId>,
    /// Whether the set of voters is changing.
    pub is_changing: bool,
}

/// A node, for [`Safety`].
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// Its name.
    pub name: String,
    /// Whether it has a lease and responds.
    pub is_up: bool,
    /// Whether it is neither cordoned nor being drained.
    pub is_open: bool,
    /// Whether it is a witness.
    pub is_witness: bool,
    /// The number of VMs that run on it or fetch memory from it.
    pub vms: u64,
}

/// A volume, for [`Safety`].
#[derive(Clone, Debug)]
pub struct VolumeStatus {
    /// Its ID.
    pub id: VolumeId,
    /// Its name.
    pub name: String,
    /// Its replicas.
    pub replicas: Vec<(NodeId, ReplicaHealth)>,
}

/// A replica, for [`Safety`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaHealth {
    /// It has all data, and its node has a lease.
    InSync,
    /// It is offline, stale or resyncing.
    Behind,
    /// It does not recover by itself.
    Failed,
}

impl VolumeStatus {
    /// Whether one of `nodes` has a replica.
    #[must_use]
    pub fn is_on(&self, nodes: &[NodeId]) -> bool {
        self.replicas.iter().any(|(node, _)| nodes.contains(node))
    }

    fn is_behind_on(&self, id: NodeId) -> bool {
        self.replicas
            .iter()
            .any(|&(node, health)| node == id && health != ReplicaHealth::InSync)
    }
}

impl Safety {
    pub(crate) fn new(state: &State, facts: &Facts) -> Self {
        let nodes = state.nodes().map(|node| {
            let status = NodeStatus {
                name: node.meta.name.clone(),
                // A lease outlasts its node by seconds.
                is_up: node.state == NodeState::Ready && facts.hosts.contains_key(&node.id),
                is_open: node.scheduling == Scheduling::Enabled,
                is_witness: node.is_witness(),
                vms: (state.guests_on(node.id).count() + state.served_by(node.id).count()) as u64,
            };
            (node.id, status)
        });
        let health = |replica: &VolumeReplica| match replica.sync {
            _ if !state.holds_lease(replica.node) => ReplicaHealth::Behind,
            _ if replica.problem.is_some() => ReplicaHealth::Failed,
            SyncState::InSync => ReplicaHealth::InSync,
            SyncState::New if replica.error.is_some() => ReplicaHealth::Failed,
            SyncState::New | SyncState::Stale => ReplicaHealth::Behind,
        };
        let volumes = state.volumes().filter_map(|volume| {
            let found = volume
                .replication
                .as_deref()
                .filter(|found| found.wanted > 1 && !volume.erasing)?;
            Some(VolumeStatus {
                id: volume.id,
                name: volume.meta.name.clone(),
                replicas: found
                    .replicas
                    .iter()
                    .filter(|one| !state.is_prepared_replica(volume, one))
                    .map(|one| (one.node, health(one)))
                    .collect(),
            })
        });
        Self {
            nodes: nodes.collect(),
            group: facts.group.clone(),
            volumes: volumes.collect(),
        }
    }

    /// Before a batch is drained.
    #[must_use]
    pub fn against_draining(&self, batch: &[NodeId]) -> Vec<String> {
        let (mut reasons, mut drained_voters) = (Vec::new(), 0);
        for (id, node) in batch.iter().filter_map(|id| self.nodes.get_key_value(id)) {
            let name = &node.name;
            if !node.is_up {
                reasons.push(format!("node {name} is not ready"));
            } else if !node.is_open {
                reasons.push(format!(
                    "node {name} is cordoned or being drained; first run `godwit node restore {name}` or uncordon it"
                ));
            }
            // The roll would wait for these after the maintenance.
            let failed = self
                .volumes
                .iter()
                .filter(|volume| volume.replicas.contains(&(*id, ReplicaHealth::Failed)));
            reasons.extend(failed.map(|volume| {
                format!(
                    "the replica of volume {} on node {name} has failed",
                    volume.name
                )
            }));
            drained_voters += usize::from(
                !node.is_witness && self.group.voters.iter().any(|(voter, _)| voter == id),
            );
        }
        // A drain moves a vote to a learner.
        let spare = self.group.learners.iter().filter(|id| {
            self.up_outside(batch, **id)
                .is_some_and(|node| node.is_open)
        });
        reasons.extend(self.quorum(batch, spare.count().min(drained_voters)));
        reasons.extend(self.last_replicas(batch));
        reasons
    }

    /// Before a command for `node`, which may stop the batch's nodes.
    #[must_use]
    pub fn against_stopping(&self, batch: &[NodeId], node: NodeId) -> Vec<String> {
        let mut reasons = Vec::from_iter(self.in_use(node));
        reasons.extend(self.group.is_changing.then(|| VOTERS_CHANGING.into()));
        reasons.extend(self.quorum(batch, 0));
        reasons.extend(self.last_replicas(batch));
        reasons
    }

    /// The part of [`Self::against_stopping`] that the state can check by itself. It does not know the voters.
    pub(crate) fn against_grant(state: &State, batch: &[NodeId], node: NodeId) -> Option<String> {
        let facts = Facts {
            hosts: state.nodes().map(|one| (one.id, Host::default())).collect(),
            ..Facts::default()
        };
        let safety = Self::new(state, &facts);
        let lost = safety.last_replicas(batch).next();
        safety.in_use(node).or(lost)
    }

    fn in_use(&self, id: NodeId) -> Option<String> {
        let node = self.nodes.get(&id)?;
        if node.vms > 0 {
            return Some(format!("node {} has VMs", node.name));
        }
        (node.is_open && !node.is_witness).then(|| format!("node {} was uncordoned", node.name))
    }

    /// Before a daemon restarts. With fewer than three voters, a short loss of the quorum cannot be avoided.
    #[must_use]
    pub fn against_restarting(&self, node: NodeId) -> Option<String> {
        match self.group.is_changing {
            true => Some(VOTERS_CHANGING.into()),
            false => self
                .quorum(&[node], 0)
                .filter(|_| self.group.voters.len() >= 3),
        }
    }

    /// After the maintenance. The replicas of the `excused` volumes need not be in sync.
    #[must_use]
    pub fn against_restoring(&self, node: NodeId, excused: &[VolumeId]) -> Vec<String> {
        let behind = self
            .volumes
            .iter()
            .filter(|volume| volume.is_behind_on(node) && !excused.contains(&volume.id));
        behind
            .map(|volume| {
                format!(
                    "the replica of volume {} on node {} is not in sync",
                    volume.name,
                    self.name(node)
                )
            })
            .collect()
    }

    /// The volumes whose replica on the node is not in sync.
    pub fn behind(&self, node: NodeId) -> impl Iterator<Item = VolumeId> {
        self.volumes
            .iter()
            .filter(move |volume| volume.is_behind_on(node))
            .map(|volume| volume.id)
    }

    /// Whether the node has a replica of a volume that has several.
    #[must_use]
    pub fn has_replicas_on(&self, node: NodeId) -> bool {
        self.volumes
            .iter()
            .any(|volume| volume.replicas.len() > 1 && volume.is_on(&[node]))
    }

    pub(super) fn name(&self, node: NodeId) -> &str {
        self.nodes.get(&node).map_or("(removed)", |node| &node.name)
    }

    fn up_outside(&self, batch: &[NodeId], id: NodeId) -> Option<&NodeStatus> {
        self.nodes
            .get(&id)
            .filter(|node| node.is_up && !batch.contains(&id))
    }

    /// `moved` of the batch's votes will have moved to other nodes.
    fn quorum(&self, batch: &[NodeId], moved: usize) -> Option<String> {
        let voters = &self.group.voters;
        let remaining = voters.iter().filter(|(id, reachable)| {
            *reachable != Some(false) && self.up_outside(batch, *id).is_some()
        });
        let (remaining, all) = (remaining.count() + moved, voters.len());
        (remaining <= all / 2).then(|| {
            format!("the cluster would lose its quorum: {remaining} of {all} voters would remain")
        })
    }

    fn last_replicas(&self, batch: &[NodeId]) -> impl Iterator<Item = String> {
        let lost = self.volumes.iter().filter(|volume| {
            volume.is_on(batch)
                && !volume.replicas.iter().any(|&(node, health)| {
                    health == ReplicaHealth::InSync && self.up_outside(batch, node).is_some()
                })
        });
        lost.map(|volume| format!("volume {} would have no in-sync replica", volume.name))
    }
}
