//! Finds the leader and sends requests to it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::{FusedFuture, FutureExt};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{LeaderRequest, Peer, PeerRequest, PeerResponse, Relayed};
use godwit_raft::{Member, Replica};
use tokio::time::Instant;

use crate::rpc::peer::{member, peer};
use godwit_peers::peers::{PeerError, Peers};

/// The pause between two attempts to find a leader: an election takes a moment.
const PAUSE: Duration = Duration::from_millis(30);
/// How long the leader may take to answer a heartbeat before it is also sent through a voter.
const RELAY_AFTER: Duration = Duration::from_millis(400);
/// The same if the last heartbeat was relayed. The direct link gets a head start, so that it is used again once it works.
const RELAY_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// Finds the leader.
pub(crate) struct LeaderClient {
    me: NodeId,
    peers: Peers,
    replica: Replica,
    /// The node that another node last named as the leader.
    hint: Mutex<Option<Peer>>,
    /// The voter that relayed the last heartbeat, if the leader did not answer directly.
    relay: Mutex<Option<Peer>>,
    /// Counts the attempts to find such a voter.
    relay_turn: AtomicUsize,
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
            relay: Mutex::default(),
            relay_turn: AtomicUsize::new(0),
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
        request: &LeaderRequest,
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
        let direct = request.clone().into();
        // A heartbeat tries both routes by itself.
        let mut relay = self
            .relay()
            .filter(|_| !matches!(request, LeaderRequest::Heartbeat(_)));
        loop {
            let now = Instant::now();
            if now >= deadline {
                return Err(reason);
            }
            let within = deadline - now + overtime;
            let response = match (self.candidate(&mut next), relay.take()) {
                (Some(Leader::Me), _) => Ok(answer_here().await),
                (_, Some(voter)) => self.ask_through(&voter, request, within).await,
                (Some(Leader::Other(peer)), None) => {
                    let asked = self.peers.call(&peer, &direct, within).await;
                    asked.inspect_err(|_| self.forget(&peer))
                }
                (None, None) => Ok(PeerResponse::NotLeader(None)),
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
                Err(error) => return Err(outcome_unknown(&error)),
            }
        }
    }

    /// Sends a heartbeat to the leader, and also through a voter if the leader is slow to answer. If the voter's answer is
    /// first, other requests take that route too, until the next heartbeat.
    ///
    /// # Errors
    /// No leader answers within `within`.
    pub(crate) async fn heartbeat<F: Future<Output = PeerResponse>>(
        &self,
        request: &LeaderRequest,
        within: Duration,
        answer_here: impl Fn() -> F,
    ) -> Result<PeerResponse, CodedError> {
        let (deadline, before) = (Instant::now() + within, self.relay());
        let direct = self.ask(request, false, deadline, Duration::ZERO, answer_here);
        let relayed = async {
            let delay = before.as_ref().map_or(RELAY_AFTER, |_| RELAY_AGAIN_AFTER);
            tokio::time::sleep(delay).await;
            let voter = before.clone().or_else(|| self.next_relay())?;
            let response = self.ask_through(&voter, request, within).await.ok()?;
            matches!(response, PeerResponse::Heartbeat(_)).then_some((voter, response))
        };
        let mut relayed = std::pin::pin!(relayed.fuse());
        let (relay, response) = tokio::select! {
            response = direct => match response {
                // On slow links the detour takes longer than the direct attempt lasts.
                Err(error) if !relayed.is_terminated() => match relayed.await {
                    Some((voter, response)) => (Some(voter), Ok(response)),
                    None => (None, Err(error)),
                },
                response => (None, response),
            },
            Some((voter, response)) = &mut relayed => (Some(voter), Ok(response)),
        };
        // This node may have been elected while it waited for its predecessor.
        let relay = relay.filter(|_| !self.replica.role().borrow().am_leader);
        if let Some(voter) = &relay {
            // The node that did not answer may not be the leader any more.
            *self.hint() = None;
            if before.is_none() {
                tracing::warn!(voter = %voter.address, "the leader does not respond to this node; using a voter as a relay");
            }
        }
        *self.relay.lock().unwrap_or_else(PoisonError::into_inner) = relay;
        response
    }

    /// The voter through which this node reaches the leader, if it cannot reach it directly.
    pub(crate) fn relay(&self) -> Option<Peer> {
        let relay = self.relay.lock();
        relay.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The voters in turn, except for this node and the supposed leader.
    fn next_relay(&self) -> Option<Peer> {
        let role = self.replica.role().borrow().clone();
        let leader = role.leader.as_ref().map(|leader| leader.id);
        let may_relay = |id| role.voters.contains(&id) && id != self.me && Some(id) != leader;
        let members = role.members.iter();
        let voters: Vec<&Member> = members.filter(|member| may_relay(member.id)).collect();
        let turn = self.relay_turn.fetch_add(1, Ordering::Relaxed);
        Some(peer(voters[turn.checked_rem(voters.len())?]))
    }

    async fn ask_through(
        &self,
        voter: &Peer,
        request: &LeaderRequest,
        within: Duration,
    ) -> Result<PeerResponse, PeerError> {
        let relayed = PeerRequest::Relay(Box::new(Relayed {
            origin: self.me,
            request: request.clone(),
        }));
        self.peers.call(voter, &relayed, within).await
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
        if let Some(voter) = self.relay() {
            return Some(member(&voter));
        }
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

pub(crate) fn outcome_unknown(error: &PeerError) -> CodedError {
    let text = format!(
        "the leader did not respond, so the change may or may not have been applied: {error}"
    );
    CodedError::new(ErrorCode::NoQuorum, text).with_fix(
        "check whether the change was applied before retrying; a request with an Idempotency-Key is safe to retry",
    )
}

fn no_leader(reason: &str) -> CodedError {
    let text = format!("this node cannot reach a cluster leader ({reason})");
    CodedError::new(ErrorCode::NoQuorum, text)
        .with_fix("start the voters, or check the network between them")
}
