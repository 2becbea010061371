//! The role of a replica in the Raft group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use godwit_proto::id::NodeId;
use godwit_proto::raft::Member;
use openraft::{RaftMetrics, ServerState};

use super::error::Stopped;
use super::types::{Peer, TypeConfig};

/// The role of a replica in the Raft group, as far as the replica knows.
///
/// Fields marked "updated silently" do not wake the tasks that wait for changes.
#[derive(Clone, Debug, Default)]
pub struct Role {
    /// The highest term that this replica has seen.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<Member>,
    /// Whether this replica leads, as far as it knows: see `confirmed_at`.
    pub am_leader: bool,
    /// The voters. During a change of voters, those of both sets.
    pub voters: BTreeSet<NodeId>,
    /// Members that do not vote.
    pub learners: BTreeSet<NodeId>,
    /// Every member.
    pub members: Vec<Member>,
    /// The index of the membership's log entry. Updated silently.
    pub members_since: Option<u64>,
    /// The new set of voters while voters change. Until the change is complete, a commit needs a
    /// majority of this set and one of the previous set. If the leader is lost meanwhile, its
    /// successor has to complete the change.
    pub becoming: Option<BTreeSet<NodeId>>,
    /// On a leader: the start of the last round of messages that a majority answered. No other node
    /// was elected before it. Updated silently.
    pub confirmed_at: Option<Instant>,
    /// The index of the last log entry. Updated silently.
    pub last_log: Option<u64>,
    /// The index of the last applied entry. Updated silently.
    pub applied: Option<u64>,
    /// The index of the last entry that the snapshot covers. Updated silently.
    pub snapshot: Option<u64>,
    /// On a leader: the last index up to which each other member's log matches its own. Updated
    /// silently.
    pub progress: BTreeMap<NodeId, Option<u64>>,
    /// On a leader: when each other member last answered it. Updated silently.
    pub answered: BTreeMap<NodeId, Instant>,
    /// Why the replica has stopped, if it has.
    pub stopped: Option<Stopped>,
}

impl Role {
    pub(super) fn of(metrics: &RaftMetrics<TypeConfig>) -> Self {
        let membership = metrics.membership_config.membership();
        let members = membership.nodes();
        let members: Vec<Member> = members
            .map(|(peer, address)| Member {
                id: peer.0,
                address: address.0.clone(),
            })
            .collect();
        let is_running = metrics.running_state.is_ok();
        let leader = metrics.current_leader.filter(|_| is_running);
        let leader = leader.map(|Peer(id)| {
            let found = members.iter().find(|member| member.id == id).cloned();
            found.unwrap_or(Member {
                id,
                address: String::new(),
            })
        });
        let progress = metrics.replication.iter().flatten();
        Self {
            term: metrics.current_term,
            am_leader: is_running && metrics.state == ServerState::Leader,
            leader,
            voters: membership.voter_ids().map(|peer| peer.0).collect(),
            learners: membership
                .non_write_voter_ids()
                .map(|peer| peer.0)
                .collect(),
            members,
            members_since: metrics.membership_config.log_id().map(|id| id.index),
            becoming: becoming(membership.get_joint_config()),
            confirmed_at: metrics
                .last_quorum_acked
                .map(|at| at.into_inner().into_std()),
            last_log: metrics.last_log_index,
            applied: metrics.last_applied.map(|id| id.index),
            snapshot: metrics.snapshot.map(|id| id.index),
            progress: progress
                .map(|(peer, matched)| (peer.0, matched.map(|id| id.index)))
                .collect(),
            answered: metrics
                .heartbeat
                .iter()
                .flatten()
                .filter_map(|(peer, at)| Some((peer.0, (*at)?.into_inner().into_std())))
                .collect(),
            stopped: metrics.running_state.clone().err().map(Stopped::from),
        }
    }

    /// Whether the change is reported to tasks that wait for changes.
    pub(super) fn differs(&self, other: &Self) -> bool {
        (self.term, self.am_leader) != (other.term, other.am_leader)
            || self.leader != other.leader
            || self.becoming != other.becoming
            || self.voters != other.voters
            || self.members != other.members
            || self.stopped != other.stopped
    }
}

/// The new set of voters in a joint membership.
fn becoming(sets: &[BTreeSet<Peer>]) -> Option<BTreeSet<NodeId>> {
    let [_, .., last] = sets else {
        return None;
    };
    Some(last.iter().map(|peer| peer.0).collect())
}
