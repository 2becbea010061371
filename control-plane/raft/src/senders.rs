//! Checks which peers may lead, get this replica's vote, or read its log.
//!
//! A certificate only proves that a peer was admitted once, and its claim to lead proves nothing.
//! What a peer may do follows from what this replica knows:
//!
//! - The voters in this replica's log may lead and stand for election. So may the node that this
//!   replica follows, or voted for, in the same term.
//! - This replica may have missed a change of voters. For any other node it therefore asks the
//!   voters that it knows which node they follow, and which voters their logs name. With an empty
//!   log it asks the node that admitted it.
//! - If none of these can be reached for a while, this replica asks other nodes of the cluster, and
//!   accepts any member of the Raft group as leader: a learner may have become a voter. Otherwise
//!   the loss of a voter right after a change of voters could make an election impossible, and a
//!   node that was away for a long time could not return.
//! - Members of the cluster may read the log.
//!
//! Inquiries are bounded: one at a time, each with a few short requests, whatever triggers them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use godwit_proto::id::NodeId;
use godwit_proto::raft::{
    AppendReply, FetchReply, FetchRequest, LogId, LogPayload, Member, Membership, RaftCall,
    RaftReply, Vote, VoteReply,
};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::error::HandleError;
use super::link::LinkError;
use super::outgoing::{CallError, Network};
use super::pace::paced;
use super::state_machine::{Engine, Shared};
use crate::store::Store;

/// How long one node may take to answer, and how long a request waits for the result of an inquiry.
const ASK_WITHIN: Duration = Duration::from_millis(500);
/// The minimum time between the starts of two inquiries.
const ASK_AGAIN: Duration = Duration::from_millis(50);
/// How long answers are valid.
const BELIEVED: Duration = Duration::from_secs(3);
/// The most nodes that are asked at once.
const MAX_ASKED: usize = 16;
/// The most rounds of one inquiry. Each round asks the voters that the previous one named.
const ROUNDS: usize = 3;
/// The most replies that are read from one node's log to find its members.
const MAX_PARTS: usize = 64;

/// Checks which peers may send which requests.
#[derive(Debug)]
pub(super) struct Senders {
    me: NodeId,
    raft: Engine,
    store: Store,
    shared: Arc<Shared>,
    network: Network,
    /// The nodes that were named when this node joined, the one that admitted it first.
    first: Vec<Member>,
    heard: watch::Sender<Heard>,
}

/// The Raft group, as this replica's log names it.
struct Group {
    voters: BTreeSet<NodeId>,
    members: Vec<Member>,
}

/// The results of inquiries.
#[derive(Clone, Debug, Default)]
struct Heard {
    /// Answers by the node that gave them.
    words: BTreeMap<NodeId, (Instant, Word)>,
    begun: Option<Instant>,
    is_asking: bool,
    /// When one of the preferred nodes was last reachable.
    reached: Option<Instant>,
    /// When an inquiry last ended without a preferred node having been reachable for [`BELIEVED`].
    silent: Option<Instant>,
}

/// The answer of one node.
#[derive(Clone, Debug, Default)]
struct Word {
    leader: Option<NodeId>,
    voters: Vec<Member>,
}

impl Group {
    fn has(&self, node: NodeId) -> bool {
        self.members.iter().any(|member| member.id == node)
    }
}

impl Word {
    fn read(&mut self, membership: &Membership) {
        let votes = |member: &Member| {
            membership
                .configs
                .iter()
                .flatten()
                .any(|id| *id == member.id)
        };
        self.voters = membership
            .members
            .iter()
            .filter(|member| votes(member))
            .cloned()
            .collect();
    }

    fn names(&self, node: NodeId) -> bool {
        self.leader == Some(node) || self.voters.iter().any(|voter| voter.id == node)
    }
}

impl Heard {
    /// Whether an asked node considers `node` a voter. If no preferred node was reachable, it is
    /// enough that this replica's log names `node` as a member (`is_named`).
    fn speaks_for(&self, node: NodeId, is_named: bool) -> bool {
        let is_new = |at: &Instant| at.elapsed() < BELIEVED;
        let mut words = self.words.values().filter(|(at, _)| is_new(at));
        words.any(|(_, word)| word.names(node))
            || (is_named && self.silent.as_ref().is_some_and(is_new))
    }

    /// The voters that these nodes named.
    fn named_by(&self, asked: &[Member]) -> Vec<Member> {
        let words = asked.iter().filter_map(|member| self.words.get(&member.id));
        words
            .flat_map(|(_, word)| word.voters.iter().cloned())
            .collect()
    }
}

impl Senders {
    pub(super) fn new(
        raft: Engine,
        store: Store,
        shared: Arc<Shared>,
        network: Network,
        first: Vec<Member>,
    ) -> Arc<Self> {
        Arc::new(Self {
            me: network.me,
            raft,
            store,
            shared,
            network,
            first,
            heard: watch::Sender::new(Heard {
                // Only a silence that starts now counts.
                reached: Some(Instant::now()),
                ..Heard::default()
            }),
        })
    }

    /// Checks whether `from` may send this request. Returns a reply if the request is answered
    /// here: a deposed leader or candidate must learn that another node leads.
    ///
    /// # Errors
    /// `from` may not send this request.
    pub(super) async fn check(
        self: &Arc<Self>,
        from: NodeId,
        call: &RaftCall,
    ) -> Result<Option<RaftReply>, HandleError> {
        let group = self.group();
        let was_removed = self
            .shared
            .with_state(|state| state.former_node(from).is_some());
        // A removed node may have to lead until it has lost its vote.
        if was_removed && !group.voters.contains(&from) {
            return self
                .deposition(call)
                .map(Some)
                .ok_or(HandleError::NotMember(from));
        }
        let is_member =
            group.has(from) || self.shared.with_state(|state| state.node(from).is_some());
        let vote = match call {
            RaftCall::Fetch(_) => {
                return match is_member {
                    true => Ok(None),
                    false => Err(HandleError::NotMember(from)),
                };
            }
            RaftCall::Append(append) => append.vote,
            RaftCall::Vote(vote) | RaftCall::PreVote(vote) => vote.vote,
            RaftCall::Snapshot(piece) => piece.vote,
            RaftCall::Transfer(transfer) => transfer.vote,
        };
        if !from.is_worker() && (self.is_chosen(vote) || self.votes(from, &group).await) {
            return Ok(None);
        }
        match is_member {
            true => self
                .denial(call)
                .map(Some)
                .ok_or(HandleError::NotVoter(from)),
            false => Err(HandleError::NotMember(from)),
        }
    }

    /// Whether this replica may follow `from`: `from` is a voter, or this replica's log is empty
    /// and `from` was named when it joined.
    pub(super) async fn may_be_followed(self: &Arc<Self>, from: NodeId) -> bool {
        let group = self.group();
        let is_first = group.members.is_empty() && self.first.iter().any(|first| first.id == from);
        is_first || self.votes(from, &group).await
    }

    /// Whether this replica follows the node of this vote, or voted for it, in the same term.
    fn is_chosen(&self, vote: Vote) -> bool {
        let chosen = self.store.vote();
        chosen.is_some_and(|chosen| (chosen.term, chosen.node) == (vote.term, vote.node))
    }

    /// Whether `node` is a voter, according to this replica's log or to the voters that it can ask.
    async fn votes(self: &Arc<Self>, node: NodeId, group: &Group) -> bool {
        if group.voters.contains(&node) {
            return true;
        }
        // If this node is the only voter, no other node can have become one without it.
        if group.voters.len() == 1 && group.voters.contains(&self.me) {
            return false;
        }
        let is_named = group.has(node);
        let mut heard = self.heard.subscribe();
        self.inquire(group);
        let speak = |heard: &Heard| heard.speaks_for(node, is_named);
        let told = heard.wait_for(|heard| speak(heard) || !heard.is_asking);
        let told = timeout(paced(ASK_WITHIN), told).await;
        matches!(told, Ok(Ok(heard)) if speak(&heard))
    }

    /// The Raft group according to the last membership entry, committed or not.
    fn group(&self) -> Group {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        Group {
            voters: membership.voter_ids().map(|peer| peer.0).collect(),
            members: membership
                .nodes()
                .map(|(peer, address)| Member {
                    id: peer.0,
                    address: address.0.clone(),
                })
                .collect(),
        }
    }

    /// The reply to a deposed leader that has not noticed yet. Only a higher vote makes it step
    /// down, and until then it asks no other node for its status.
    fn deposition(&self, call: &RaftCall) -> Option<RaftReply> {
        let RaftCall::Append(request) = call else {
            return None;
        };
        let higher = self.store.vote().filter(|vote| *vote > request.vote)?;
        Some(RaftReply::Append(AppendReply::HigherVote(higher)))
    }

    /// The reply to a member that does not vote, as far as this replica knows. The member may have
    /// been a voter and may not know that another node leads. The reply changes no state here.
    fn denial(&self, call: &RaftCall) -> Option<RaftReply> {
        match call {
            RaftCall::Vote(_) | RaftCall::PreVote(_) => Some(RaftReply::Vote(VoteReply {
                vote: self.store.vote()?,
                granted: false,
                last: self.store.ends().last,
            })),
            call => self.deposition(call),
        }
    }

    /// Starts an inquiry, unless one is running or was started a moment ago.
    fn inquire(self: &Arc<Self>, group: &Group) {
        let begins = self.heard.send_if_modified(|heard| {
            let is_early = heard.begun.is_some_and(|begun| begun.elapsed() < ASK_AGAIN);
            let begins = !heard.is_asking && !is_early;
            if begins {
                heard.is_asking = true;
                heard.begun = Some(Instant::now());
                heard.words.retain(|_, (at, _)| at.elapsed() < BELIEVED);
            }
            begins
        });
        if !begins {
            return;
        }
        let (voters, others): (Vec<Member>, Vec<Member>) =
            (group.members.iter().cloned()).partition(|member| group.voters.contains(&member.id));
        let mut first = self.first.iter().cloned();
        let groups = match voters.is_empty() {
            // The node that admitted this one is preferred to the nodes that it named.
            true => [first.next().into_iter().collect(), first.collect()],
            false => {
                let nodes = self.shared.with_state(|state| {
                    let nodes = state.nodes().take(MAX_ASKED).map(|node| Member {
                        id: node.id,
                        address: node.address.clone(),
                    });
                    nodes.collect::<Vec<_>>()
                });
                [
                    voters,
                    others.into_iter().chain(first).chain(nodes).collect(),
                ]
            }
        };
        // A separate task: the caller may stop waiting, and the next caller then finds the answer.
        tokio::spawn(Arc::clone(self).ask(groups));
    }

    /// Asks the preferred nodes, and the others if none of the preferred can be reached.
    async fn ask(self: Arc<Self>, [best, others]: [Vec<Member>; 2]) {
        let is_silent = !self.ask_all(best).await;
        if is_silent {
            self.ask_all(others).await;
        }
        self.heard.send_modify(|heard| {
            let now = Instant::now();
            heard.is_asking = false;
            heard.reached = if is_silent { heard.reached } else { Some(now) };
            // A node that is slow for a moment does not count as unreachable.
            let was_there = heard.reached.is_some_and(|at| at.elapsed() < BELIEVED);
            heard.silent = (!was_there).then_some(now);
        });
    }

    /// Asks these nodes, and then the voters that they name. Returns whether any of them was
    /// reachable.
    async fn ask_all(&self, mut next: Vec<Member>) -> bool {
        let mut asked = BTreeSet::from([self.me]);
        let mut is_there = false;
        for _ in 0..ROUNDS {
            next.retain(|member| asked.insert(member.id));
            next.truncate(MAX_ASKED);
            if next.is_empty() {
                break;
            }
            let answers = join_all(next.iter().map(|member| self.ask_one(member))).await;
            is_there |= answers.contains(&true);
            next = self.heard.borrow().named_by(&next);
        }
        is_there
    }

    /// Asks one node and records its answers as they arrive. Returns whether the node was
    /// reachable.
    async fn ask_one(&self, member: &Member) -> bool {
        let mut is_there = false;
        let _ = timeout(paced(ASK_WITHIN), self.hear(member, &mut is_there)).await;
        is_there
    }

    /// Reads the entries that `member` has committed beyond this replica's log, only for the
    /// membership that they name. They are not applied. Nodes of every version answer such a
    /// request.
    async fn hear(&self, member: &Member, is_there: &mut bool) {
        let client = self.network.own_client(member.clone());
        // A node with an empty log does not vote, so it only needs to know which node the others
        // follow.
        let beyond = LogId {
            term: 0,
            leader: self.me,
            index: u64::MAX - 1,
        };
        let mut after = self.shared.applied().unwrap_or(beyond);
        let mut word = Word::default();
        for _ in 0..MAX_PARTS {
            let call = RaftCall::Fetch(FetchRequest {
                after: Some(after),
                piece: 0,
            });
            let reply = client.call(call, paced(ASK_WITHIN)).await;
            *is_there |= !matches!(
                reply,
                Err(CallError::Link(
                    LinkError::Unreachable(_) | LinkError::TimedOut(_)
                ))
            );
            let Ok(RaftReply::Fetch(reply)) = reply else {
                return;
            };
            let next = match *reply {
                FetchReply::Leaderless => return,
                FetchReply::Entries(part) => {
                    word.leader = Some(part.vote.node);
                    let last = part.entries.last().map(|entry| entry.id);
                    for entry in part.entries {
                        if let LogPayload::Membership(membership) = entry.payload {
                            word.read(&membership);
                        }
                    }
                    last.filter(|last| part.committed.is_some_and(|end| end.index > last.index))
                }
                FetchReply::Snapshot(piece) => {
                    word.leader = Some(piece.vote.node);
                    word.read(&piece.membership.membership);
                    piece.last
                }
            };
            let said = (Instant::now(), word.clone());
            self.heard.send_modify(|heard| {
                heard.words.insert(member.id, said);
            });
            match next {
                Some(next) if next.index > after.index => after = next,
                _ => return,
            }
        }
    }
}
