//! Finds the leader and sends requests to it.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use godwit_control_plane::raft::{BoxFuture, LinkError, Member, PeerLink, Replica};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{Peer, PeerRequest, PeerResponse};
use tokio::time::Instant;

use crate::rpc::peer::{member, peer};
use godwit_peers::peers::{PeerError, Peers};

/// The pause between two attempts to find a leader: an election takes a moment.
const PAUSE: Duration = Duration::from_millis(30);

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

/// Finds the leader.
pub(crate) struct LeaderClient {
    me: NodeId,
    peers: Peers,
    replica: Replica,
    /// The node that another node last named as the leader.
    hint: Mutex<Option<Peer>>,
    /// The nodes that were named when this node joined. It knows no others until it has a state.
    first: Vec<Peer>,
}

/// The supposed leader.
pub(crate) enum Leader {
    Me,
    Other(Peer),
}

impl LeaderClient {
    pub(crate) fn new(me: NodeId, peers: Peers, replica: Replica, first: Vec<Peer>) -> Self {
        Self {
            me,
            peers,
            replica,
            hint: Mutex::default(),
            first,
        }
    }

    /// Sends `request` to the leader, and looks for one until `deadline`. A leader that was asked before the deadline
    /// may take `overtime` to answer. With `once`, a request that may have arrived is not sent again: the call then
    /// fails, and it also fails when the leader has no majority.
    ///
    /// # Errors
    /// No leader is known, or none can be reached.
    pub(crate) async fn ask<'a, F>(
        &self,
        request: &PeerRequest,
        once: bool,
        deadline: Instant,
        overtime: Duration,
        answer_here: impl Fn() -> F,
    ) -> Result<PeerResponse, CodedError>
    where
        F: Future<Output = PeerResponse> + 'a,
    {
        let mut reason = no_leader("no known leader");
        let mut next = 0;
        loop {
            let now = Instant::now();
            if now >= deadline {
                return Err(reason);
            }
            let response = match self.candidate(&mut next) {
                Some(Leader::Me) => Ok(answer_here().await),
                Some(Leader::Other(peer)) => {
                    let within = deadline - now + overtime;
                    let asked = self.peers.call(&peer, request, within).await;
                    asked.inspect_err(|_| self.forget(&peer))
                }
                None => Ok(PeerResponse::NotLeader(None)),
            };
            match response {
                Ok(PeerResponse::NotLeader(leader)) => {
                    *self.hint() = leader.filter(|leader| leader.id != self.me);
                    if self.hint().is_none() {
                        tokio::time::sleep(PAUSE).await;
                    }
                }
                // The leader that was asked has no majority. Another node may lead in a moment.
                Ok(PeerResponse::Error(error)) if error.code() == ErrorCode::NoQuorum && !once => {
                    *self.hint() = None;
                    reason = error;
                    tokio::time::sleep(PAUSE).await;
                }
                Ok(response) => return Ok(response),
                Err(error) if error.unsent || !once => {
                    reason = no_leader(&error.to_string());
                    tokio::time::sleep(PAUSE).await;
                }
                Err(error) => {
                    let text = format!(
                        "the leader did not respond, so the change may or may not have been applied: {error}"
                    );
                    return Err(CodedError::new(ErrorCode::NoQuorum, text).with_fix(
                        "check whether the change was applied before retrying; a request with an Idempotency-Key is \
                         safe to retry",
                    ));
                }
            }
        }
    }

    /// Chooses the node to ask: this node if it leads, else the node that was last named as the leader, then the leader
    /// that the replica knows, then all nodes in turn, voters first.
    fn candidate(&self, next: &mut usize) -> Option<Leader> {
        let role = self.replica.role().borrow().clone();
        if role.am_leader {
            return Some(Leader::Me);
        }
        if let Some(hint) = self.hint().clone() {
            return Some(Leader::Other(hint));
        }
        if *next == 0
            && let Some(leader) = &role.leader
            && leader.id != self.me
            && !leader.address.is_empty()
        {
            *next = 1;
            return Some(Leader::Other(peer(leader)));
        }
        let (voters, learners): (Vec<&Member>, Vec<&Member>) =
            (role.members.iter()).partition(|member| role.voters.contains(&member.id));
        let members = voters.into_iter().chain(learners).map(peer);
        let mut others: Vec<Peer> = members.chain(self.first.iter().cloned()).collect();
        others.retain(|other| other.id != self.me);
        others.dedup_by_key(|other| other.id);
        *next += 1;
        let index = (*next - 1).checked_rem(others.len())?;
        Some(Leader::Other(others.swap_remove(index)))
    }

    /// Chooses the node to fetch the log from. With `leader` that is the leader, which this node talks to anyway; if
    /// that has failed, the voters in turn. A voter could lead, so its log is trusted as much. A node that knows no
    /// voter yet asks the nodes that were named when it joined.
    pub(crate) fn replica_to_ask(&self, leader: bool, turn: usize) -> Option<Member> {
        let role = self.replica.role().borrow().clone();
        let hint = self.hint().as_ref().map(member);
        if leader && let Some(leader) = hint.or(role.leader) {
            return Some(leader);
        }
        let votes = |member: &Member| role.voters.contains(&member.id);
        let mut known: Vec<Member> = role.members.into_iter().filter(votes).collect();
        if known.is_empty() {
            known = self.first.iter().map(member).collect();
        }
        let index = turn.checked_rem(known.len())?;
        Some(known.swap_remove(index))
    }

    fn forget(&self, peer: &Peer) {
        let mut hint = self.hint();
        if hint.as_ref() == Some(peer) {
            *hint = None;
        }
    }

    fn hint(&self) -> std::sync::MutexGuard<'_, Option<Peer>> {
        self.hint.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn no_leader(reason: &str) -> CodedError {
    let text = format!("this node cannot reach a cluster leader ({reason})");
    CodedError::new(ErrorCode::NoQuorum, text)
        .with_fix("start the voters, or check the network between them")
}
