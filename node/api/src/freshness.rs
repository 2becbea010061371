//! Which parts of the state have been confirmed recently. The others are shown as unknown, with their age.

use std::collections::BTreeMap;

use godwit_control_plane::state::State;
use godwit_proto::api::{self, Assessment, ReplicaState, Time};
use godwit_proto::cluster::{Fault, Guest, ObservedState};
use godwit_proto::id::{NodeId, Timestamp};

use crate::view::named_node;

/// What a node knows about the age of its state. By default, all of it is current.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Freshness {
    /// Whether this node is out of contact with a quorum.
    pub lacks_quorum: bool,
    /// When a quorum last confirmed this node's state; `None` if none has since the daemon started.
    pub confirmed_at: Option<Timestamp>,
    /// The nodes that have stopped sending heartbeats, with the time of their last one.
    pub silent: BTreeMap<NodeId, Timestamp>,
}

impl Freshness {
    /// When the state of a node was last confirmed, unless that was recently.
    pub(crate) fn of_node(&self, state: &State, node: NodeId) -> Option<Time> {
        let silent = self.silent.get(&node).filter(|_| state.holds_lease(node));
        let silent = silent.copied().map(Time);
        self.of_cluster(state).into_iter().chain(silent).min()
    }

    /// The same for a VM, whose process may also be the one that does not respond.
    pub(crate) fn of_guest(&self, state: &State, guest: &Guest) -> Option<Time> {
        if guest.observed.state == ObservedState::Unknown {
            return Some(guest.observed.at.into());
        }
        let hosts = guest.ownership.hosts();
        let hosts = hosts.filter_map(|node| self.of_node(state, node));
        let nodes = guest.ownership.hosts().filter_map(|id| state.node(id));
        let frozen = nodes
            .flat_map(|node| &node.conditions)
            .filter(|condition| condition.fault == Fault::Unresponsive(guest.id))
            .map(|condition| Time(condition.since));
        hosts.chain(frozen).chain(self.of_cluster(state)).min()
    }

    /// Marks the replicas whose state is unconfirmed, and the volume if its state depends on one of them.
    pub(crate) fn mark_replicas(&self, state: &State, volume: &mut api::Replication) {
        for replica in &mut volume.replicas {
            let node = replica.node.id.parse().ok();
            replica.unconfirmed_since = node.and_then(|node| self.of_node(state, node));
        }
        let counted = volume
            .replicas
            .iter()
            .filter(|one| matches!(one.state, ReplicaState::InSync | ReplicaState::Resyncing));
        let counted = counted.filter_map(|one| one.unconfirmed_since);
        volume.unconfirmed_since = counted.chain(self.of_cluster(state)).min();
    }

    /// Why anything is unconfirmed, and since when.
    pub(crate) fn cause(&self, state: &State) -> Option<(String, Time)> {
        if let Some(since) = self.of_cluster(state) {
            return Some(("this node has no quorum".into(), since));
        }
        let silent = self.silent.iter().filter(|(id, _)| state.holds_lease(**id));
        let (first, since) = silent.clone().min_by_key(|(_, since)| **since)?;
        let reason = match silent.count() {
            1 => format!("node {} is not responding", named_node(state, *first).name),
            count => format!("{count} nodes are not responding"),
        };
        Some((reason, Time(*since)))
    }

    /// Replaces a result about failover with `unknown` if it may be out of date. A failover can depend on any node, for its
    /// vote or its capacity. A silent node cannot improve a bad result, so that stays.
    pub(crate) fn qualify(&self, state: &State, found: Assessment) -> Assessment {
        let may_differ = self.lacks_quorum || found.outcome == api::AssessmentOutcome::Ok;
        match self.cause(state).filter(|_| may_differ) {
            Some((reason, since)) => Assessment::unknown(&reason, since),
            None => found,
        }
    }

    fn of_cluster(&self, state: &State) -> Option<Time> {
        // After a restart, the last log entry is the only evidence.
        let confirmed_at = self.confirmed_at.unwrap_or_else(|| state.now());
        self.lacks_quorum.then_some(Time(confirmed_at))
    }
}
