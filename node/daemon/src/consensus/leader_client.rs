//! Finds the leader and sends requests to it.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{FusedFuture, FutureExt};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{LeaderRequest, Peer, PeerRequest, PeerResponse, Relayed};
use godwit_raft::{Member, Replica, Role};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::consensus::backoff::Backoff;
use crate::rpc::peer::{member, peer};
use crate::threads::locked;
use godwit_peers::peers::{PeerError, Peers};

/// How long to wait for the answer to a heartbeat.
pub(super) const HEARTBEAT_TIME: Duration = Duration::from_millis(900);
/// The shortest pause between two attempts to find a leader: an election takes a moment.
const PAUSE: Duration = Duration::from_millis(30);
/// How often the leader that Raft names is asked again, before the other nodes are.
const NEW_LEADER_RETRIES: u32 = 5;
/// How long a leader may still answer after its successor is known. A dead one's connection would time out only when
/// the request has too.
const REPLACED_GRACE: Duration = Duration::from_millis(400);
/// How long the leader may take to answer a heartbeat before it is also sent through a voter.
const RELAY_AFTER: Duration = Duration::from_millis(400);
/// The same if the last heartbeat was relayed. The direct link gets a head start, so that it is used again once it works.
const RELAY_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// Finds the leader. Public for the simulated agents of the scale benchmark.
pub struct LeaderClient {
    me: NodeId,
    peers: Peers,
    role: watch::Receiver<Role>,
    backoff: Box<dyn Fn() -> Backoff + Send + Sync>,
    /// The node that another node last named as the leader.
    hint: Mutex<Option<Peer>>,
    /// The leader that the role named last. A new one replaces the hint.
    elected: Mutex<Option<NodeId>>,
    relays: Mutex<Relays>,
    /// Counts failed heartbeats. One that is only late must not select another voter: each connection is kept alive for good,
    /// so a brief overload would leave every node connected to every voter.
    relay_turn: AtomicUsize,
    /// The nodes that were named when this node joined. It knows no others until it has a state.
    first: Vec<Peer>,
}

/// The supposed leader.
pub(crate) enum Leader {
    Me,
    Other(Peer),
}

/// What heartbeats have shown about the route to the leader.
#[derive(Default)]
struct Relays {
    /// The voter that relayed the last heartbeat, if the leader did not answer directly.
    current: Option<Peer>,
    /// The voter that relayed heartbeats until it lost its leader. Requests still use it, because the same leader may
    /// win the election. Heartbeats try the voters in turn, because this one may be partitioned.
    during_election: Option<Peer>,
}

impl Relays {
    fn heartbeat_answered(&mut self, relay: Option<Peer>) {
        (self.current, self.during_election) = (relay, None);
    }

    /// `knows_no_leader` is whether the voter that was asked has responded that it cannot reach a leader.
    fn heartbeat_failed(&mut self, knows_no_leader: bool) {
        if let Some(voter) = self.current.take() {
            self.during_election = knows_no_leader.then_some(voter);
        }
    }
}

/// Whether the attempts of one request go through a relay. One attempt on a broken direct link uses up the deadline, so a
/// request keeps its relay for as long as that responds.
struct Route {
    may_relay: bool,
}

impl Route {
    fn of(request: &LeaderRequest) -> Self {
        // A heartbeat tries both routes by itself.
        let may_relay = !matches!(request, LeaderRequest::Heartbeat(_));
        Self { may_relay }
    }

    fn relay(&self, relays: &Relays) -> Option<Peer> {
        let voter = relays.current.as_ref().or(relays.during_election.as_ref());
        voter.filter(|_| self.may_relay).cloned()
    }

    /// Records the result of an attempt through the relay.
    fn record<E>(&mut self, result: &Result<PeerResponse, E>) {
        self.may_relay = result.is_ok();
    }
}

impl LeaderClient {
    pub(crate) fn of_replica(me: NodeId, peers: Peers, replica: Replica, first: Vec<Peer>) -> Self {
        let role = replica.role();
        let backoff = move || {
            replica.with_state(|state| {
                let lease = state
                    .lease(me)
                    .map_or(state.settings().lease, |lease| lease.profile);
                Backoff::new(state.nodes().len(), lease)
            })
        };
        Self::new(me, peers, role, Box::new(backoff), first)
    }

    /// `role` is what this node knows of the Raft group, and `first` are the nodes that were named when it joined.
    #[must_use]
    pub fn new(
        me: NodeId,
        peers: Peers,
        role: watch::Receiver<Role>,
        backoff: Box<dyn Fn() -> Backoff + Send + Sync>,
        first: Vec<Peer>,
    ) -> Self {
        Self {
            me,
            peers,
            role,
            backoff,
            hint: Mutex::default(),
            elected: Mutex::default(),
            relays: Mutex::default(),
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
        let (mut next, mut pauses, mut was_redirected) = (0, 0, false);
        let direct = request.clone().into();
        let mut route = Route::of(request);
        loop {
            let now = Instant::now();
            if now >= deadline {
                return Err(reason);
            }
            let within = deadline - now + overtime;
            let next_leader = self.next_leader();
            let is_replaced = async {
                next_leader.await;
                tokio::time::sleep(REPLACED_GRACE).await;
                Instant::now() < deadline
            };
            let relay = route.relay(&locked(&self.relays));
            let response = match (self.candidate(&mut next), relay) {
                (Some(Leader::Me), _) => Ok(answer_here().await),
                (_, Some(voter)) => {
                    let asked = self.ask_through(&voter, request, within).await;
                    route.record(&asked);
                    asked
                }
                (Some(Leader::Other(peer)), None) => {
                    let asked = tokio::select! {
                        asked = self.peers.call(&peer, &direct, within) => asked,
                        true = is_replaced, if !once => {
                            next = 0;
                            continue;
                        }
                    };
                    asked.inspect_err(|_| self.forget(&peer))
                }
                (None, None) => Ok(PeerResponse::NotLeader(None)),
            };
            match response {
                Ok(PeerResponse::NotLeader(leader)) => {
                    *self.hint() = leader.filter(|leader| leader.id != self.me);
                    // A new leader declines until it has taken over, and the next node in turn may be its dead predecessor.
                    if next == 1
                        && pauses < NEW_LEADER_RETRIES
                        && self.role.borrow().leader.is_some()
                    {
                        next = 0;
                    }
                    // During an election, two nodes may name each other.
                    let is_named = self.hint().is_some();
                    if std::mem::replace(&mut was_redirected, is_named) || !is_named {
                        self.pause(&mut pauses, deadline).await;
                    }
                }
                // The leader that was asked has no majority. Another node may lead in a moment.
                Ok(PeerResponse::Error(error)) if error.code() == ErrorCode::NoQuorum && !once => {
                    *self.hint() = None;
                    reason = error;
                    self.pause(&mut pauses, deadline).await;
                }
                Ok(response) => return Ok(response),
                Err(error) if error.unsent || !once => {
                    reason = no_leader(&error.to_string());
                    self.pause(&mut pauses, deadline).await;
                }
                Err(error) => return Err(outcome_unknown(&error)),
            }
        }
    }

    /// Sends a heartbeat to the leader, and also through a voter if the leader is slow to answer. If the voter's answer is
    /// first, other requests take that route too, until the next heartbeat or, in an election, the next successful one.
    ///
    /// # Errors
    /// No leader answers in time.
    pub async fn heartbeat<F: Future<Output = PeerResponse>>(
        &self,
        request: &LeaderRequest,
        answer_here: impl Fn() -> F,
    ) -> Result<PeerResponse, CodedError> {
        let backoff = self.backoff();
        let within = HEARTBEAT_TIME + backoff.window();
        let (deadline, before) = (Instant::now() + within, self.relay());
        let direct = self.ask(request, false, deadline, Duration::ZERO, answer_here);
        let knows_no_leader = AtomicBool::new(false);
        let relayed = async {
            let delay = match before {
                // A relayed response would cancel the handshake with a new leader, which is busy with those of all other nodes.
                Some(_) => RELAY_AGAIN_AFTER + backoff.window(),
                None => RELAY_AFTER + backoff.jitter(random()),
            };
            tokio::time::sleep(delay).await;
            let voter = before.clone().or_else(|| self.next_relay())?;
            let response = self.ask_through(&voter, request, within).await.ok()?;
            let is_declined = matches!(response, PeerResponse::NotLeader(_));
            knows_no_leader.store(is_declined, Ordering::Relaxed);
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
        if response.is_err() {
            self.relay_turn.fetch_add(1, Ordering::Relaxed);
        }
        // This node may have been elected while it waited for its predecessor.
        let relay = relay.filter(|_| !self.role.borrow().am_leader);
        if let Some(voter) = &relay {
            // The node that did not answer may not be the leader any more.
            *self.hint() = None;
            if before.is_none() {
                tracing::warn!(voter = %voter.address, "the leader does not respond to this node; using a voter as a relay");
            }
        }
        if response.is_ok() {
            locked(&self.relays).heartbeat_answered(relay);
        } else {
            locked(&self.relays).heartbeat_failed(knows_no_leader.load(Ordering::Relaxed));
        }
        response
    }

    /// Voters are few and already connected to each other, so they do not back off.
    fn backoff(&self) -> Backoff {
        let votes = self.role.borrow().voters.contains(&self.me);
        if votes {
            Backoff::default()
        } else {
            (self.backoff)()
        }
    }

    async fn pause(&self, pauses: &mut u32, deadline: Instant) {
        let pause = PAUSE + self.backoff().retry(*pauses, random());
        *pauses += 1;
        tokio::time::sleep_until(deadline.min(Instant::now() + pause)).await;
    }

    /// The voter through which this node reaches the leader, if it cannot reach it directly.
    pub(crate) fn relay(&self) -> Option<Peer> {
        locked(&self.relays).current.clone()
    }

    /// The voters in turn, except for this node and the supposed leader.
    fn next_relay(&self) -> Option<Peer> {
        let role = self.role.borrow().clone();
        let mut voters = voters_for(self.me, &role);
        voters.retain(|voter| Some(voter.id) != leader_id(&role));
        let turn = self.relay_turn.load(Ordering::Relaxed);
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
        let role = self.role.borrow().clone();
        if role.am_leader {
            return Some(Leader::Me);
        }
        if let Some(leader) = leader_id(&role)
            && locked(&self.elected).replace(leader) != Some(leader)
        {
            *self.hint() = None;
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
        let learners = role
            .members
            .iter()
            .filter(|member| !role.voters.contains(&member.id));
        let mut voters = voters_for(self.me, &role);
        if leader_id(&role).is_some_and(|id| voters.last().is_some_and(|last| last.id == id)) {
            // The leader has had the first turn.
            voters.rotate_right(1);
        }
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
    pub fn replica_to_ask(&self, leader: bool, turn: usize) -> Option<Member> {
        if let Some(voter) = self.relay() {
            return Some(member(&voter));
        }
        let role = self.role.borrow().clone();
        let hint = self.hint().as_ref().map(member);
        if leader && let Some(leader) = hint.or_else(|| role.leader.clone()) {
            return Some(leader);
        }
        let mut known: Vec<Member> = voters_for(self.me, &role).into_iter().cloned().collect();
        if known.is_empty() {
            known = self.first.iter().map(member).collect();
        }
        let index = turn.checked_rem(known.len())?;
        Some(known.swap_remove(index))
    }

    /// Waits until this node learns of another leader than the one that it knows now.
    pub(crate) fn next_leader(&self) -> impl Future<Output = ()> + use<> {
        let mut role = self.role.clone();
        let known = leader_id(&role.borrow());
        async move {
            let is_new = |role: &Role| role.leader.is_some() && leader_id(role) != known;
            if role.wait_for(is_new).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    fn forget(&self, peer: &Peer) {
        self.hint().take_if(|hint| *hint == *peer);
    }

    fn hint(&self) -> std::sync::MutexGuard<'_, Option<Peer>> {
        locked(&self.hint)
    }
}

/// The other voters in the order in which `me` asks them, with the supposed leader last. The order differs between nodes,
/// to spread them evenly, but is the same for all requests of a node, so that these share a connection.
fn voters_for(me: NodeId, role: &Role) -> Vec<&Member> {
    let leader = role.leader.as_ref().map(|leader| leader.id);
    let voters = role
        .members
        .iter()
        .filter(|member| role.voters.contains(&member.id) && member.id != me);
    let (leader, mut voters): (Vec<_>, Vec<_>) = voters.partition(|voter| Some(voter.id) == leader);
    let first = usize::from(me.as_bytes()[0]) % voters.len().max(1);
    voters.rotate_left(first);
    voters.extend(leader);
    voters
}

fn leader_id(role: &Role) -> Option<NodeId> {
    role.leader.as_ref().map(|leader| leader.id)
}

/// Without random bytes, only the jitter is lost.
fn random() -> u16 {
    godwit_system::random::bytes().map_or(0, u16::from_ne_bytes)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// A node whose last heartbeat was relayed, and the voter that did so.
    fn relayed() -> (Relays, Option<Peer>) {
        let voter = Some(Peer {
            id: NodeId::from_bytes([1; 16]),
            address: String::new(),
        });
        let mut relays = Relays::default();
        relays.heartbeat_answered(voter.clone());
        (relays, voter)
    }

    #[test]
    fn a_request_keeps_its_relay_while_that_responds() {
        let (relays, voter) = relayed();
        let mut route = Route::of(&LeaderRequest::ReadRevision);
        assert_eq!(route.relay(&relays), voter);
        route.record::<()>(&Ok(PeerResponse::NotLeader(None)));
        assert_eq!(route.relay(&relays), voter);
        route.record(&Err(()));
        assert_eq!(route.relay(&relays), None);

        let heartbeat = Route::of(&LeaderRequest::Heartbeat(Vec::new()));
        assert_eq!(heartbeat.relay(&relays), None);
    }

    #[test]
    fn requests_keep_their_relay_when_heartbeats_fail_in_an_election() {
        let route = Route::of(&LeaderRequest::ReadRevision);
        let (mut relays, voter) = relayed();
        // The second heartbeat tries another voter, which is unreachable.
        for knows_no_leader in [true, false] {
            relays.heartbeat_failed(knows_no_leader);
            assert_eq!(route.relay(&relays), voter);
            assert_eq!(relays.current, None);
        }
        relays.heartbeat_answered(None);
        assert_eq!(route.relay(&relays), None);

        // A relay that does not respond is dropped.
        let (mut relays, _) = relayed();
        relays.heartbeat_failed(false);
        assert_eq!(route.relay(&relays), None);
    }

    #[test]
    fn nodes_that_lose_their_leader_spread_evenly_over_the_voters() {
        let id = |number| NodeId::from_bytes([number; 16]);
        let member = |number| Member {
            id: id(number),
            address: String::new(),
        };
        let role = Role {
            leader: Some(member(2)),
            voters: (0..5).map(id).collect(),
            members: (0..7).map(member).collect(),
            ..Role::default()
        };
        let mut asked_first = [0; 5];
        for node in 100..200 {
            let order = voters_for(id(node), &role);
            assert_eq!(order[4..], [&member(2)]);
            asked_first[usize::from(order[0].id.as_bytes()[0])] += 1;
        }
        assert_eq!(asked_first, [25, 25, 0, 25, 25]);
        assert!(voters_for(id(0), &Role::default()).is_empty());
    }
}
