//! Collects the input of the safety checks through the API. The leader runs the same checks on its state.

use std::collections::BTreeSet;
use std::str::FromStr;

use godwit_client::Client;
use godwit_control_plane::plan::roll::{Group, NodeStatus, ReplicaHealth, Safety, VolumeStatus};
use godwit_proto::api::{ClusterStatus, Named, Node, NodeState, ReplicaState, Scheduling, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;

/// The cluster at one moment.
pub(crate) struct Snapshot {
    pub(super) status: ClusterStatus,
    pub(crate) safety: Safety,
}

/// Whether a node that was requested by name is running: only then does it report its load.
pub(crate) fn is_up(node: &Node) -> bool {
    node.state == NodeState::Ready && node.usage.is_some()
}

pub(crate) fn parse_id<T: FromStr>(id: &str) -> Result<T, CodedError> {
    id.parse().map_err(|_| {
        CodedError::new(
            ErrorCode::PeerProtocol,
            format!("the cluster reports the invalid ID {id:?}"),
        )
    })
}

pub(super) fn ids(nodes: &[Named]) -> Result<Vec<NodeId>, CodedError> {
    nodes.iter().map(|node| parse_id(&node.id)).collect()
}

impl Snapshot {
    pub(crate) fn fetch(client: &Client) -> Result<Self, CodedError> {
        let nodes = client.list::<Node>().wait()?.items.into_iter().map(|node| {
            let status = NodeStatus {
                name: node.name,
                is_up: node.state == NodeState::Ready,
                is_open: node.scheduling == Scheduling::Enabled,
                is_witness: node.witness,
                vms: node.guests + node.serves,
            };
            parse_id(&node.id).map(|id| (id, status))
        });
        let mut volumes = Vec::new();
        for volume in client.list::<Volume>().wait()?.items {
            let Some(replication) = volume
                .replication
                .filter(|found| found.wanted > 1 && !volume.deleting)
            else {
                continue;
            };
            let replicas = replication.replicas.iter().map(|one| {
                let health = match one.state {
                    ReplicaState::InSync => ReplicaHealth::InSync,
                    ReplicaState::Failed => ReplicaHealth::Failed,
                    _ => ReplicaHealth::Behind,
                };
                parse_id(&one.node.id).map(|id| (id, health))
            });
            volumes.push(VolumeStatus {
                id: parse_id(&volume.id)?,
                name: volume.name,
                replicas: replicas.collect::<Result<_, _>>()?,
            });
        }
        let status = client.cluster_status().wait()?;
        let voters = status
            .voters
            .iter()
            .map(|voter| parse_id(&voter.id).map(|id| (id, voter.reachable)));
        let group = Group {
            voters: voters.collect::<Result<_, _>>()?,
            learners: ids(&status.learners)?,
            is_changing: status.voters_changing,
        };
        Ok(Self {
            status,
            safety: Safety {
                nodes: nodes.collect::<Result<_, _>>()?,
                group,
                volumes,
            },
        })
    }

    /// Asks the nodes that `batch` relies on directly, because a lease outlasts its node by seconds.
    pub(crate) fn probe(self, client: &Client, batch: &[NodeId]) -> Result<Safety, CodedError> {
        let mut safety = self.safety;
        let shared = safety.volumes.iter().filter(|volume| volume.is_on(batch));
        let mut needed: BTreeSet<NodeId> = shared
            .flat_map(|volume| &volume.replicas)
            .map(|(id, _)| *id)
            .collect();
        needed.extend(safety.group.voters.iter().map(|(id, _)| *id));
        for (id, node) in &mut safety.nodes {
            if needed.contains(id) && !batch.contains(id) {
                node.is_up &= is_up(&client.show(&id.to_string()).wait()?);
            }
        }
        Ok(safety)
    }
}
