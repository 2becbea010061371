//! The addresses of other nodes, and requests to them.

use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{Peer, PeerRequest, PeerResponse};
use godwit_raft::Member;
use serde::de::DeserializeOwned;

use godwit_peers::peers::Peers;

/// Sends a request to another node. An answer that is an error is returned as one.
///
/// # Errors
/// The node does not answer within `within`, or refuses the request.
pub(crate) async fn ask(
    peers: &Peers,
    node: &Peer,
    request: &PeerRequest,
    within: Duration,
) -> Result<PeerResponse, CodedError> {
    match peers.call(node, request, within).await {
        Ok(PeerResponse::Error(error)) => Err(error),
        Ok(response) => Ok(response),
        Err(error) => Err(error.coded()),
    }
}

/// As [`ask`], for a request that is answered with a JSON document.
pub(crate) async fn ask_for_document<T: DeserializeOwned>(
    peers: &Peers,
    node: &Peer,
    request: &PeerRequest,
    within: Duration,
) -> Result<T, CodedError> {
    parse_document(ask(peers, node, request, within).await?)
}

/// The JSON document in a response.
pub(crate) fn parse_document<T: DeserializeOwned>(response: PeerResponse) -> Result<T, CodedError> {
    match response {
        PeerResponse::Text(Some(text)) => serde_json::from_str(&text).map_err(|_| wrong_answer()),
        _ => Err(wrong_answer()),
    }
}

/// Finds the address of a node.
///
/// # Errors
/// The state does not have the node.
pub(crate) fn peer_of(state: &State, id: NodeId) -> Result<Peer, CodedError> {
    let address = state.node(id).map(|node| node.address.clone());
    let address = address.ok_or_else(|| {
        let text = format!("node {id} not found");
        CodedError::new(ErrorCode::NotFound, text)
    })?;
    Ok(Peer { id, address })
}

/// The error for an answer of a peer to another request.
pub(crate) fn wrong_answer() -> CodedError {
    CodedError::new(ErrorCode::PeerProtocol, "unexpected response from the node")
}

/// Converts a peer to a member of the Raft group.
pub(crate) fn member(peer: &Peer) -> Member {
    Member {
        id: peer.id,
        address: peer.address.clone(),
    }
}

/// Converts a member of the Raft group to a peer.
pub(crate) fn peer(member: &Member) -> Peer {
    Peer {
        id: member.id,
        address: member.address.clone(),
    }
}
