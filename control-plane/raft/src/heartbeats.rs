//! Runs openraft's tick only while an election may be due.
//!
//! The library polls its timers five times per heartbeat interval, which would be the most frequent wakeup of an idle node.
//! A tick can only start an election or send a heartbeat. This task sends the leader's heartbeats itself, and enables the
//! tick on a voter before its election timeout can expire. The library still decides whether to start an election.

use std::time::Duration;

use godwit_proto::id::NodeId;
use openraft::RaftState;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};

use super::config::Timing;
use super::pace;
use super::role::Role;
use super::state_machine::Engine;
use super::types::{Peer, TypeConfig};

/// How long a non-voter, or a leader without followers, sleeps unless its role changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the replica stops or is dropped.
pub(super) async fn run(me: NodeId, raft: Engine, mut role: watch::Receiver<Role>, timing: Timing) {
    loop {
        let leads = role.borrow_and_update().am_leader;
        let quiet = if leads {
            if raft.trigger().heartbeat().await.is_err() {
                return;
            }
            let is_alone = role.borrow().members.len() == 1;
            Some(if is_alone {
                IDLE_INTERVAL
            } else {
                heartbeat_period(timing)
            })
        } else {
            let (reply, replied) = oneshot::channel();
            // If the replica has stopped, `reply` is dropped.
            let _ = raft
                .external_request(move |state| {
                    let _ = reply.send(quiet_time(Peer(me), state, timing));
                })
                .await;
            let Ok(quiet) = replied.await else { return };
            quiet
        };
        raft.runtime_config().tick(quiet.is_none());
        if let Ok(Err(_)) = timeout(quiet.unwrap_or(timing.heartbeat), role.changed()).await {
            return;
        }
    }
}

fn heartbeat_period(timing: Timing) -> Duration {
    match pace::factor() {
        // As in openraft, which sends on the first tick after the interval.
        1 => timing.heartbeat * 6 / 5,
        // Not slowed down: a follower with fast links, or of an older version, expects the usual rate.
        _ => timing.heartbeat,
    }
}

/// How long a replica that does not lead can do without ticks. `None` if it needs them now.
fn quiet_time(me: Peer, state: &RaftState<TypeConfig>, timing: Timing) -> Option<Duration> {
    let effective = state.membership_state.effective();
    let committed = state.membership_state.committed();
    // A voter may stand for election until its removal is committed.
    if !effective
        .voter_ids()
        .chain(committed.voter_ids())
        .any(|voter| voter == me)
    {
        return Some(IDLE_INTERVAL);
    }
    // A sole voter does not wait, and the timeout is shorter without a leader to follow.
    let vote = state.vote_ref();
    if effective.voter_ids().eq([me]) || !vote.committed || vote.leader_id.node_id == me {
        return None;
    }
    // Not paced: too early is harmless, and the pace may change meanwhile.
    let heard = state.vote_last_modified()?.into_std();
    let earliest = heard + timing.election_max + timing.election_min;
    let left = earliest.saturating_duration_since(Instant::now().into_std());
    (!left.is_zero()).then_some(left)
}
