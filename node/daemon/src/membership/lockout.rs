//! Takes this node out of service if a recovery has removed it (CLU-68). The nodes that were removed together could
//! otherwise form a majority again, and run the same VMs as the recovered cluster.

use std::fs::{self, File};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use godwit_control_plane::state::{JOIN_ANEW, State};
use godwit_peers::peers::Peers;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{Peer, PeerRequest, PeerResponse};
use godwit_raft::Replica;

use crate::config::DataDir;
use crate::consensus::cluster_log::ClusterLog;
use crate::host::poll::next_poll;
use crate::rpc::peer::{ask, peer};
use crate::vms::processes::Guests;

/// Shorter than the time for which a new leader waits before it restarts VMs.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Responds to [`PeerRequest::WasRecovered`].
pub(crate) fn respond(state: &State, me: NodeId, from: NodeId) -> PeerResponse {
    let was_removed = state
        .former_node(from)
        .is_some_and(|former| former.by_recovery);
    PeerResponse::Text(
        state
            .node(me)
            .filter(|_| was_removed)
            .map(|node| node.meta.name.clone()),
    )
}

/// Fails if an earlier daemon was locked out.
pub(crate) fn check(data: &DataDir) -> Result<(), CodedError> {
    fs::read_to_string(data.lockout()).map_or(Ok(()), |by| Err(locked_out(&by)))
}

fn locked_out(by: &str) -> CodedError {
    let text = format!(
        "this node was removed when the cluster was recovered without it, as node {} reports",
        by.trim()
    );
    CodedError::new(ErrorCode::NotMember, text).with_fix(JOIN_ANEW)
}

/// Returns once a node reports a recovery, and this node's VMs are off.
pub(crate) async fn watch(
    me: NodeId,
    data: &DataDir,
    (replica, log): (&Replica, &ClusterLog),
    peers: &Peers,
    guests: &Arc<Guests>,
) -> CodedError {
    let mut is_first = true;
    let by = loop {
        // The recovered nodes no longer talk to this one, so they look lost, or there is no majority.
        let is_suspect = |id: NodeId| {
            is_first || !log.sees_majority() || !replica.with_state(|state| state.holds_lease(id))
        };
        let role = replica.role().borrow().clone();
        // Voters ask every node, because a recovery runs on another one if all voters are lost.
        let voters = role.members.iter().filter(|member| {
            member.id != me
                && [me, member.id].iter().any(|id| role.voters.contains(id))
                && is_suspect(member.id)
        });
        let voters: Vec<Peer> = voters.map(peer).collect();
        let responses = join_all(
            voters
                .iter()
                .map(|voter| ask(peers, voter, &PeerRequest::WasRecovered, RESPONSE_TIMEOUT)),
        )
        .await;
        if let Some(PeerResponse::Text(Some(name))) = responses
            .into_iter()
            .flatten()
            .find(|response| matches!(response, PeerResponse::Text(Some(_))))
        {
            break name
                .chars()
                .filter(char::is_ascii_graphic)
                .take(64)
                .collect::<String>();
        }
        is_first = false;
        next_poll(POLL_INTERVAL).await;
    };
    replica.retire();
    if let Err(error) =
        fs::write(data.lockout(), &by).and_then(|()| File::open(data.lockout())?.sync_all())
    {
        tracing::error!(%error, "cannot record that this node is locked out");
    }
    for process in guests.found() {
        guests.destroy(process.guest, process.epoch);
    }
    locked_out(&by)
}
