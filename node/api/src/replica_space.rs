//! Rejects requests for replicas that the nodes cannot hold.
//!
//! Replicas are sparse, so one needs the bytes that are allocated to the primary. A node that reports no figures is assumed to
//! have space.

use std::collections::BTreeMap;

use godwit_control_plane::state::State;
use godwit_proto::api::{Failover, HostSpace};
use godwit_proto::cluster::{FeatureLevel, Replication, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, PoolId, VolumeId};
use godwit_system::size::bytes;

use super::service::Api;
use super::usage::ask_nodes;
use super::view::{named_node, named_pool};

/// The most nodes that an error lists.
const MAX_LISTED: usize = 8;

/// The replicas that a request needs for one volume.
pub(super) struct Need {
    pub(super) volume: VolumeId,
    pub(super) name: String,
    pub(super) primary: NodeId,
    pub(super) pool: PoolId,
    pub(super) wanted: usize,
    /// The nodes that already have a replica in `pool`.
    pub(super) present: Vec<NodeId>,
    /// The nodes that may have one.
    pub(super) candidates: Vec<NodeId>,
}

impl Need {
    /// What a change to `wanted` replicas needs; `None` unless the number increases.
    pub(super) fn to_grow(
        state: &State,
        volume: &Volume,
        wanted: u8,
    ) -> Result<Option<Self>, CodedError> {
        let Some(found) = volume
            .replication
            .as_deref()
            .filter(|found| found.wanted < wanted)
        else {
            return Ok(None);
        };
        let candidates = candidates(state, found.pool, wanted)?;
        Ok(Self::of(volume, found.pool, wanted.into(), candidates))
    }

    /// What a move to `pool` needs: a second copy beside each in-sync replica.
    pub(super) fn to_move(volume: &Volume, pool: PoolId) -> Option<Self> {
        let mut nodes: Vec<_> = volume.current_nodes().collect();
        nodes.sort_unstable();
        nodes.dedup();
        Self::of(volume, pool, nodes.len(), nodes)
    }

    fn of(volume: &Volume, pool: PoolId, wanted: usize, candidates: Vec<NodeId>) -> Option<Self> {
        let replicas = volume.replication.as_deref()?.replicas.iter();
        let present = replicas.filter(|replica| replica.pool == pool);
        Some(Self {
            volume: volume.id,
            name: volume.meta.name.clone(),
            primary: volume.node?,
            pool,
            wanted,
            present: present.map(|replica| replica.node).collect(),
            candidates,
        })
    }

    /// What the volumes of a VM need for its failover policy, or for an explicit number of `replicas`.
    pub(super) fn of_guest<'a>(
        state: &State,
        volumes: impl Iterator<Item = &'a Volume>,
        failover: Failover,
        replicas: Option<u8>,
    ) -> Result<Vec<Self>, CodedError> {
        let least = if failover == Failover::Never { 1 } else { 2 };
        let wanted = replicas.unwrap_or(least);
        if !(least..=Replication::MAX_WANTED).contains(&wanted) {
            let text = format!(
                "replicas must be 1 to {}, and at least 2 with failover",
                Replication::MAX_WANTED
            );
            return Err(CodedError::new(ErrorCode::RequestInvalid, text));
        }
        let mut needs = Vec::new();
        for volume in volumes {
            if replicas > Some(1) && volume.node.is_some() && volume.replication.is_none() {
                let text = format!(
                    "volume {} has not been converted since the upgrade",
                    volume.meta.name
                );
                return Err(CodedError::new(ErrorCode::RequestInvalid, text)
                    .with_fix("upgrade all nodes, and check that the volume's node is up"));
            }
            needs.extend(Self::to_grow(state, volume, wanted)?);
        }
        Ok(needs)
    }
}

/// The nodes that have `pool`, if they are enough for `wanted` replicas.
pub(super) fn candidates(
    state: &State,
    pool: PoolId,
    wanted: u8,
) -> Result<Vec<NodeId>, CodedError> {
    let counted = state.check_replica_count(pool, wanted);
    counted.map_err(|refusal| refusal.to_coded_error())?;
    if wanted > 1 && state.feature_level() < FeatureLevel::COMMITTED {
        let text = format!("replicas require feature level {}", FeatureLevel::COMMITTED);
        return Err(CodedError::new(ErrorCode::FeatureLevel, text).with_fix("upgrade all nodes"));
    }
    let nodes = state.nodes().filter(|node| node.pools.contains(&pool));
    Ok(nodes.map(|node| node.id).collect())
}

/// Checks that the new replicas fit. They are checked together, because the volumes of a VM share their nodes.
pub(super) async fn check(api: &Api, needs: &[Need]) -> Result<(), CodedError> {
    if needs.is_empty() {
        return Ok(());
    }
    let usage = ask_nodes(&api.cluster).await.into_iter();
    let hosts: BTreeMap<_, _> = usage
        .filter_map(|(node, usage)| Some((node, usage.space?)))
        .collect();
    for need in needs {
        let new = need
            .candidates
            .iter()
            .filter(|node| !need.present.contains(node));
        let full: Vec<_> = new
            .filter_map(|node| Some((*node, shortage(&hosts, needs, *node, need.pool)?)))
            .collect();
        if need.candidates.len() - full.len() < need.wanted {
            return Err(api.look(|state| rejection(state, need, &full)));
        }
    }
    Ok(())
}

/// The needed and the available bytes, if the file system of `pool` on `node` is too full.
fn shortage(
    hosts: &BTreeMap<NodeId, HostSpace>,
    needs: &[Need],
    node: NodeId,
    pool: PoolId,
) -> Option<(u64, u64)> {
    let space_of = |pool: PoolId| hosts.get(&node)?.pools.get(&pool.to_string());
    let space = space_of(pool)?;
    let arriving = needs.iter().filter(|need| {
        !need.present.contains(&node)
            && space_of(need.pool).is_some_and(|other| other.file_system == space.file_system)
    });
    let sizes = arriving.filter_map(|need| {
        hosts
            .get(&need.primary)?
            .volumes
            .get(&need.volume.to_string())
    });
    let needed = sizes.copied().fold(0, u64::saturating_add);
    let available = space.free_bytes.saturating_sub(space.reserve_bytes);
    (needed >= available).then_some((needed, available))
}

fn rejection(state: &State, need: &Need, full: &[(NodeId, (u64, u64))]) -> CodedError {
    let nodes = full
        .iter()
        .take(MAX_LISTED)
        .map(|(node, (needed, available))| {
            let name = named_node(state, *node).name;
            format!(
                "node {name} needs {} and has {} beyond its reserve",
                bytes(*needed),
                bytes(*available)
            )
        });
    let text = format!(
        "pool {} has insufficient free space for the replicas of volume {}: {}",
        named_pool(state, need.pool).name,
        need.name,
        nodes.collect::<Vec<_>>().join("; ")
    );
    CodedError::new(ErrorCode::Unschedulable, text)
        .with_fix("free space there, or use another pool or fewer replicas")
}
