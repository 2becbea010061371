//! A voter passes on the requests of a member that cannot reach the leader, so that one broken link costs no lease.
//!
//! The leader takes the voter's word for who sent a request. A voter holds the CA key, and could pose as any node anyway.

use std::time::Duration;

use godwit_peers::peers::Peers;
use godwit_proto::peer::{PeerRequest, PeerResponse, Relayed};
use godwit_raft::Replica;

use crate::rpc::peer::peer;

/// Longer than any sender waits. A request is dropped as soon as its sender gives up.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a member's request to the leader that this voter follows, and returns the response.
pub(crate) async fn forward(
    replica: &Replica,
    peers: &Peers,
    relayed: Box<Relayed>,
) -> PeerResponse {
    let leader = replica.role().borrow().leader.as_ref().map(peer);
    let Some(leader) = leader else {
        return PeerResponse::NotLeader(None);
    };
    match peers
        .call(&leader, &PeerRequest::Relay(relayed), TIMEOUT)
        .await
    {
        Ok(response) => response,
        Err(error) if error.unsent => PeerResponse::NotLeader(None),
        Err(error) => PeerResponse::Error(super::leader_client::outcome_unknown(&error)),
    }
}
