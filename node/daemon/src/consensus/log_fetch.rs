//! Keeps the replica of a node outside the Raft group up to date: fetches committed entries from
//! other nodes.

use std::sync::Arc;
use std::time::Duration;

use godwit_proto::id::NodeId;
use godwit_raft::{Replica, Role};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::consensus::leader_client::LeaderClient;
use crate::membership::status::Membership;

/// How often the log is fetched: the greatest age of a state that is read here without asking the
/// leader.
const EVERY: Duration = Duration::from_secs(2);
/// The same while the store hangs or has failed. The node's VMs are about to leave.
const STALLED_INTERVAL: Duration = Duration::from_millis(250);
/// How long catching up may take, including a whole snapshot.
const LONGEST: Duration = Duration::from_secs(120);

/// Fetches the log while this node is not a member of the Raft group, is cut off from the leader, or cannot write its store.
pub(crate) struct Following {
    me: NodeId,
    replica: Replica,
    leader_client: Arc<LeaderClient>,
    membership: Arc<Membership>,
    /// A reader waits for entries that this replica does not have yet.
    wanted: Notify,
}

impl Following {
    pub(crate) fn new(
        me: NodeId,
        replica: Replica,
        leader_client: Arc<LeaderClient>,
        membership: Arc<Membership>,
    ) -> Arc<Self> {
        Arc::new(Self {
            me,
            replica,
            leader_client,
            membership,
            wanted: Notify::new(),
        })
    }

    /// Has missing entries fetched now, for a reader that waits for them.
    pub(crate) fn fetch_now(&self) {
        self.wanted.notify_one();
    }

    /// Fetches entries as long as the daemon runs.
    pub(crate) async fn run(self: Arc<Self>) {
        let (mut turn, mut has_failed, mut is_stalled) = (0_usize, false, false);
        loop {
            let interval = if is_stalled { STALLED_INTERVAL } else { EVERY };
            let _ = timeout(interval, self.wanted.notified()).await;
            let is_member = |role: &Role| role.members.iter().any(|member| member.id == self.me);
            let gets_log =
                is_member(&self.replica.role().borrow()) && self.leader_client.relay().is_none();
            is_stalled = self.replica.is_store_stalled();
            if gets_log && !is_stalled || self.membership.was_removed() {
                continue;
            }
            let from = self.leader_client.replica_to_ask(!has_failed, turn);
            turn = turn.wrapping_add(has_failed.into());
            let Some(from) = from.filter(|from| from.id != self.me) else {
                has_failed = true;
                continue;
            };
            let caught_up = timeout(LONGEST, self.replica.catch_up(&from)).await;
            has_failed = !matches!(caught_up, Ok(Ok(())));
            match caught_up {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::debug!(%error, "cannot fetch the cluster's log from another node; trying again");
                }
                Err(_) => {
                    tracing::warn!(node = %from.id, "timed out fetching the cluster log from another node; retrying");
                }
            }
        }
    }
}
