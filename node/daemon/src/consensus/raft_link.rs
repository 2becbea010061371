//! The transport of Raft messages.

use std::time::Duration;

use godwit_peers::peers::{PeerError, Peers};
use godwit_proto::peer::{PeerRequest, PeerResponse};
use godwit_raft::{BoxFuture, LinkError, Member, PeerLink};

use crate::rpc::peer::peer;

/// Carries the Raft messages of the replica over the connections between nodes.
pub(crate) struct RaftLink(pub(crate) Peers);

impl RaftLink {
    /// `there`: use only a connection that this node made to the member's address.
    fn send(
        &self,
        to: &Member,
        request: Vec<u8>,
        within: Duration,
        there: bool,
    ) -> BoxFuture<'static, Result<Vec<u8>, LinkError>> {
        let (peers, to) = (self.0.clone(), peer(to));
        Box::pin(async move {
            let request = PeerRequest::Raft(request);
            let answer = match there {
                true => peers.call_there(&to, &request, within).await,
                false => peers.call(&to, &request, within).await,
            };
            replied(answer, within)
        })
    }
}

impl PeerLink for RaftLink {
    fn call(
        &self,
        to: &Member,
        request: Vec<u8>,
        within: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, LinkError>> {
        self.send(to, request, within, false)
    }

    fn call_there(
        &self,
        to: &Member,
        request: Vec<u8>,
        within: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, LinkError>> {
        self.send(to, request, within, true)
    }
}

fn replied(
    answer: Result<PeerResponse, PeerError>,
    within: Duration,
) -> Result<Vec<u8>, LinkError> {
    match answer {
        Ok(PeerResponse::Raft(bytes)) => Ok(bytes),
        Ok(PeerResponse::Error(error)) => Err(LinkError::Refused(error.to_string())),
        Ok(_) => Err(LinkError::Refused(
            "unexpected response from the node".into(),
        )),
        Err(error) if error.unsent => Err(LinkError::Unreachable(error.to_string())),
        Err(_) => Err(LinkError::TimedOut(within)),
    }
}
