//! Decides which peers this node trusts, by what this node knows and not by what a peer says of itself (CLU-24).
//!
//! The transport proves the id of a peer. Its certificate shows that the peer was admitted once, not that it is a
//! member now.

use std::sync::Arc;

use godwit_control_plane::state::State;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_raft::{Replica, Role};
use tokio::sync::Semaphore;

use crate::consensus::cluster_log::ClusterLog;

/// The most unknown peers that are looked up in the latest state at once.
const MAX_DOUBTS: usize = 8;

/// Knows the members of the cluster.
pub(crate) struct PeerTrust {
    replica: Replica,
    log: Arc<ClusterLog>,
    /// Permits for looking up unknown peers in the latest state.
    doubts: Semaphore,
}

impl PeerTrust {
    pub(crate) fn new(replica: Replica, log: Arc<ClusterLog>) -> Self {
        Self {
            replica,
            log,
            doubts: Semaphore::new(MAX_DOUBTS),
        }
    }

    /// Whether `peer` is a member, according to this node's state.
    pub(crate) fn counts(&self, peer: NodeId) -> bool {
        self.replica.with_state(|state| state.node(peer).is_some())
    }

    /// Whether this node's state or its log names `peer`.
    pub(crate) fn knows(&self, peer: NodeId) -> bool {
        let is_named = |role: &Role| role.members.iter().any(|member| member.id == peer);
        self.counts(peer) || is_named(&self.replica.role().borrow())
    }

    /// Whether `peer` may be the leader, according to this node. A node that has just joined knows no
    /// members, and accepts any.
    pub(crate) fn may_lead(&self, peer: NodeId) -> bool {
        if self.was_removed(peer) {
            return false;
        }
        let may_lead = |role: &Role| {
            role.members.is_empty() || role.members.iter().any(|member| member.id == peer)
        };
        may_lead(&self.replica.role().borrow())
    }

    /// Checks whether `peer` may send the authority's key. A node that leaves passes the key on after it was
    /// removed.
    pub(crate) async fn may_give_the_key(&self, peer: NodeId) -> Result<(), CodedError> {
        match self.was_removed(peer) {
            true => Ok(()),
            false => self.check_member(peer).await,
        }
    }

    /// Checks that `peer` is a member, in the latest state if it is unknown in this node's own.
    ///
    /// # Errors
    /// The peer is not a member, or the latest state cannot be read.
    pub(crate) async fn check_member(&self, peer: NodeId) -> Result<(), CodedError> {
        if self.counts(peer) {
            return Ok(());
        }
        if self.was_removed(peer) {
            return Err(no_member(peer));
        }
        let busy = || {
            let text = "this node is verifying too many unknown peers concurrently";
            CodedError::new(ErrorCode::Busy, text).with_fix("try again in a moment")
        };
        let _place = self.doubts.try_acquire().map_err(|_| busy())?;
        self.log.linearize().await?;
        match self.counts(peer) {
            true => Ok(()),
            false => Err(no_member(peer)),
        }
    }

    fn was_removed(&self, peer: NodeId) -> bool {
        let was_removed = |state: &State| state.former_node(peer).is_some();
        self.replica.with_state(was_removed)
    }
}

/// The refusal for a peer that is not a member.
pub(crate) fn no_member(peer: NodeId) -> CodedError {
    let text = format!("node {peer} is not a cluster member");
    CodedError::new(ErrorCode::NotMember, text)
        .with_fix("run `godwit cluster status` on that host to see why; if it was removed, join it as a new node with \
         `godwit cluster join`")
}
