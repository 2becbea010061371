//! Sends the leader's heartbeats. On slow links, `pace` would delay those of openraft's own timer.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use super::config::Timing;
use super::pace;
use super::role::Role;
use super::state_machine::Engine;

/// The interval of a leader without followers.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the replica stops or is dropped.
pub(super) async fn run(raft: Engine, mut role: watch::Receiver<Role>, timing: Timing) {
    loop {
        let Ok(is_alone) = role
            .wait_for(|role| role.am_leader || role.stopped.is_some())
            .await
            .map(|role| role.members.len() == 1)
        else {
            return;
        };
        if raft.trigger().heartbeat().await.is_err() {
            return;
        }
        let interval = match pace::factor() {
            _ if is_alone => IDLE_INTERVAL,
            // The interval that released versions use.
            1 => timing.heartbeat * 6 / 5,
            // Not slowed down: a follower with fast links, or of an older version, expects the usual rate.
            _ => timing.heartbeat,
        };
        if let Ok(Err(_)) = timeout(interval, role.changed()).await {
            return;
        }
    }
}
