//! Decides whether a request that the leader turned away is tried again.

use std::time::Duration;

use godwit_proto::id::NodeId;
use godwit_proto::raft::Member;
use openraft::errors::{ForwardReason, ForwardToLeader};
use tokio::time::{Instant, sleep};

use super::types::TypeConfig;

/// The delay before a retry when the obstacle is short-lived.
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(5);

/// How long to retry when an obstacle is short-lived.
pub(super) struct Patience {
    pub(super) me: NodeId,
    pub(super) until: Instant,
}

/// Whether to retry.
pub(super) enum Again {
    Yes,
    NoQuorum,
    NotLeader(Option<Member>),
}

impl Patience {
    /// Retries two short-lived obstacles: right after an election the leader has not heard from a
    /// majority yet, and during a leadership transfer it accepts nothing.
    pub(super) async fn again(&mut self, forward: &ForwardToLeader<TypeConfig>) -> Again {
        let leader = forward.leader_id.map(|peer| Member {
            id: peer.0,
            address: forward.leader_node.clone().unwrap_or_default().0,
        });
        let leads_itself = leader.as_ref().is_some_and(|leader| leader.id == self.me);
        let passes = match forward.reason {
            ForwardReason::LeaseExpired | ForwardReason::LeadershipTransfer => true,
            ForwardReason::NotLeader => leads_itself,
        };
        if passes && Instant::now() < self.until {
            sleep(RETRY_AFTER).await;
            return Again::Yes;
        }
        match forward.reason {
            ForwardReason::LeaseExpired => Again::NoQuorum,
            _ => Again::NotLeader(leader.filter(|_| !leads_itself)),
        }
    }
}
