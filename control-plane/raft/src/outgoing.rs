//! Sends requests to other replicas.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::Stream;
use futures_util::future::{Either, select};
use godwit_proto::id::{ClusterId, NodeId};
use godwit_proto::raft::{
    self as record, AppendReply, AppendRequest, MAX_PIECE_BYTES, Member, RaftCall, RaftReply,
    RaftRequest, SnapshotPiece, SnapshotReply, TransferReply, TransferRequest, VoteRequest,
};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteResponse,
};
use tokio::sync::watch;

use super::link::{self, LinkError, MessageError, PeerLink};
use super::notices;
use super::pace::paced;
use super::role::Role;
use super::silence::Silence;
use super::state_machine::{Image, Snapshot};
use super::types::{
    self, Address, Peer, TypeConfig, Vote, log_id, log_id_record, stored_membership_record, vote,
    vote_record,
};

/// How long a follower may take to write entries to its disk. Heartbeats have less time.
const APPEND_WITHIN: Duration = Duration::from_secs(2);
/// How long a part of a snapshot may take. The last part is answered once the snapshot is
/// installed.
const PIECE_WITHIN: Duration = Duration::from_secs(60);

/// Creates the paths to other replicas.
#[derive(Clone)]
pub(super) struct Network {
    pub(super) link: Arc<dyn PeerLink>,
    pub(super) cluster: ClusterId,
    pub(super) me: NodeId,
    pub(super) stored: Stored,
    pub(super) silence: Silence,
    pub(super) role: watch::Receiver<Role>,
}

/// The last entry that each follower acknowledged as on disk, and to which leader.
///
/// A follower that lacks an entry it had acknowledged has lost its disk, and with it its vote.
/// openraft would take such an answer for a bug in this program. Here it is reported as an
/// unreachable follower, and the follower stays one until it joins again.
#[derive(Clone, Default)]
pub(super) struct Stored(Arc<Mutex<BTreeMap<NodeId, (record::Vote, u64)>>>);

impl Stored {
    fn note(&self, node: NodeId, leader: record::Vote, index: u64) {
        let mut stored = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let found = stored.entry(node).or_insert((leader, index));
        if found.0 != leader || found.1 < index {
            *found = (leader, index);
        }
    }

    /// Whether the follower has acknowledged this entry to this leader.
    fn has(&self, node: NodeId, leader: record::Vote, index: u64) -> bool {
        let stored = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let found = stored.get(&node);
        found.is_some_and(|(to, last)| *to == leader && index <= *last)
    }
}

/// The path to one replica.
pub(super) struct ReplicaClient {
    network: Network,
    to: Member,
    /// Whether to use only connections that this node opened.
    is_own: bool,
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Network").finish_non_exhaustive()
    }
}

impl Network {
    /// The path to `to` over any connection.
    pub(super) fn client(&self, to: Member) -> ReplicaClient {
        ReplicaClient {
            network: self.clone(),
            to,
            is_own: false,
        }
    }

    /// The path to `to` at the address that this node knows, never over a connection that `to`
    /// opened.
    pub(super) fn own_client(&self, to: Member) -> ReplicaClient {
        ReplicaClient {
            is_own: true,
            ..self.client(to)
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = ReplicaClient;

    async fn new_client(&mut self, target: Peer, address: &Address) -> ReplicaClient {
        self.client(Member {
            id: target.0,
            address: address.0.clone(),
        })
    }
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Message(#[from] MessageError),
    #[error("the response does not match the request")]
    Mismatch,
    /// The node lacks entries that it had acknowledged.
    #[error("the node has lost its log")]
    Lost,
    #[error("this leader has lost quorum and is letting the other nodes elect a new one")]
    HeldBack,
}

impl CallError {
    fn into_rpc(self) -> RPCError<TypeConfig> {
        match self {
            Self::Link(error @ LinkError::TimedOut(_)) => NetworkError::new(&error).into(),
            Self::Link(error) => Unreachable::new(&error).into(),
            Self::Message(error) => Unreachable::new(&error).into(),
            error @ (Self::Mismatch | Self::Lost | Self::HeldBack) => {
                Unreachable::new(&error).into()
            }
        }
    }
}

impl ReplicaClient {
    /// The peer at its current address. openraft keeps using a client when the address of its member changes.
    fn member_now(&self) -> Member {
        let listed = |role: &Role| {
            let listed = role.members.iter().find(|member| member.id == self.to.id);
            listed.filter(|_| role.am_leader).cloned()
        };
        listed(&self.network.role.borrow()).unwrap_or_else(|| self.to.clone())
    }

    pub(super) async fn call(
        &self,
        call: RaftCall,
        within: Duration,
    ) -> Result<RaftReply, CallError> {
        let request = RaftRequest {
            cluster: self.network.cluster,
            from: self.network.me,
            to: self.to.id,
            call,
        };
        let request = link::encode(&request).map_err(CallError::Message)?;
        let link = &self.network.link;
        let reply = match self.is_own {
            true => link.call_there(&self.to, request, within),
            false => link.call(&self.member_now(), request, within),
        };
        // The link knows the time limit. A link that exceeds it is cut off here.
        let reply = tokio::time::timeout(within, reply).await;
        let reply = reply.unwrap_or(Err(LinkError::TimedOut(within)));
        link::decode_reply(&reply.map_err(CallError::Link)?).map_err(CallError::Message)
    }

    async fn ask_for_vote(
        &self,
        request: openraft::raft::VoteRequest<TypeConfig>,
        wrap: fn(VoteRequest) -> RaftCall,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let call = wrap(VoteRequest {
            vote: vote_record(&request.vote),
            last: request.last_log_id.as_ref().map(log_id_record),
            transfer: request.leadership_transfer_from.is_some(),
        });
        match self.call(call, paced(option.hard_ttl())).await {
            Ok(RaftReply::Vote(reply)) => Ok(VoteResponse {
                vote: vote(reply.vote),
                vote_granted: reply.granted,
                last_log_id: reply.last.map(log_id),
            }),
            Ok(_) => Err(CallError::Mismatch.into_rpc()),
            Err(error) => Err(error.into_rpc()),
        }
    }

    /// Sends a snapshot in parts. Returns the receiver's vote once the snapshot is installed.
    async fn send_snapshot(&self, from: Vote, snapshot: Snapshot) -> Result<Vote, CallError> {
        let last = snapshot.meta.last_log_id.as_ref().map(log_id_record);
        let membership = stored_membership_record(&snapshot.meta.last_membership);
        let from = vote_record(&from);
        for piece in pieces(from, last, &membership, snapshot.snapshot.chunks()) {
            let next = piece.number + 1;
            let reply = self.call(RaftCall::Snapshot(piece), PIECE_WITHIN).await?;
            match reply {
                RaftReply::Snapshot(SnapshotReply::Done(found)) => return Ok(vote(found)),
                RaftReply::Snapshot(SnapshotReply::Taken { next: wanted }) if wanted == next => {}
                // The receiver lost the earlier parts; openraft starts over.
                _ => return Err(CallError::Mismatch),
            }
        }
        // A snapshot has at least one chunk, and the receiver answers its last part with `Done`.
        Err(CallError::Mismatch)
    }
}

/// Splits a snapshot into parts that fit into messages.
pub(super) fn pieces<'a>(
    vote: record::Vote,
    last: Option<record::LogId>,
    membership: &'a record::StoredMembership,
    chunks: &'a [Vec<u8>],
) -> impl Iterator<Item = SnapshotPiece> + 'a {
    let parts = chunks.iter().enumerate().flat_map(move |(at, chunk)| {
        let count = chunk.len().div_ceil(MAX_PIECE_BYTES).max(1);
        (0..count).map(move |part| {
            let begin = part * MAX_PIECE_BYTES;
            let end = chunk.len().min(begin + MAX_PIECE_BYTES);
            let ends_chunk = part + 1 == count;
            let ends = ends_chunk && at + 1 == chunks.len();
            (&chunk[begin..end], ends_chunk, ends)
        })
    });
    let numbered = (0..).zip(parts);
    numbered.map(move |(number, (bytes, ends_chunk, ends))| SnapshotPiece {
        vote,
        last,
        membership: membership.clone(),
        number,
        ends_chunk,
        ends,
        bytes: bytes.to_vec(),
    })
}

type Appended = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

impl RaftNetworkV2<TypeConfig> for ReplicaClient {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Appended {
        let within = match request.entries.is_empty() {
            true if self.network.silence.holds_back() => return Err(CallError::HeldBack.into_rpc()),
            true => paced(option.hard_ttl()),
            false => APPEND_WITHIN,
        };
        let leader = vote_record(&request.vote);
        let previous = request.prev_log_id.as_ref().map(log_id_record);
        let last = request.entries.last().map(|entry| entry.log_id);
        let last = last.or(request.prev_log_id);
        let call = RaftCall::Append(AppendRequest {
            vote: leader,
            previous,
            entries: link::entries(request.entries),
            committed: request.leader_commit.as_ref().map(log_id_record),
        });
        match self.call(call, within).await {
            Ok(RaftReply::Append(AppendReply::Conflict))
                if previous
                    .is_some_and(|id| self.network.stored.has(self.to.id, leader, id.index)) =>
            {
                tracing::error!(node = %self.to.id, "a member has lost its log and must join again as a new node");
                Err(CallError::Lost.into_rpc())
            }
            Ok(RaftReply::Append(AppendReply::Conflict))
                if let Some(log_id) = request.prev_log_id =>
            {
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            Ok(RaftReply::Append(AppendReply::Stored)) => {
                last.inspect(|last| self.network.stored.note(self.to.id, leader, last.index));
                Ok(Ok(last))
            }
            Ok(RaftReply::Append(AppendReply::StoredUpTo(upto)))
                if (request.prev_log_id..=last).contains(&upto.map(log_id)) =>
            {
                Ok(Ok(upto.map(log_id)))
            }
            Ok(RaftReply::Append(AppendReply::HigherVote(found))) => {
                Ok(Err(AppendError::HigherVote(vote(found))))
            }
            Ok(_) => Err(CallError::Mismatch.into_rpc()),
            Err(error) => Err(error.into_rpc()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let input = notices::merged(input, |request| request.entries.is_empty());
        stream_append_sequential(self, Box::pin(input), option)
    }

    async fn vote(
        &mut self,
        request: openraft::raft::VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_for_vote(request, RaftCall::Vote, &option).await
    }

    async fn pre_vote(
        &mut self,
        request: openraft::raft::VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_for_vote(request, RaftCall::PreVote, &option).await
    }

    async fn full_snapshot(
        &mut self,
        from: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sent = Box::pin(self.send_snapshot(from, snapshot));
        match select(Box::pin(cancel), sent).await {
            Either::Left((closed, _)) => Err(closed.into()),
            Either::Right((Ok(found), _)) => Ok(SnapshotResponse::new(found)),
            Either::Right((Err(error), _)) => Err(match error.into_rpc() {
                RPCError::Network(error) => error.into(),
                RPCError::Unreachable(error) => error.into(),
                RPCError::Timeout(error) => error.into(),
            }),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let call = RaftCall::Transfer(TransferRequest {
            vote: vote_record(request.from_leader()),
            to: request.to_node_id().0,
            last: request.last_log_id().map(log_id_record),
        });
        match self.call(call, paced(option.hard_ttl())).await {
            Ok(RaftReply::Transfer(reply)) => Ok(match reply {
                TransferReply::Begun => Ok(()),
                TransferReply::OtherVote { expected, found } => {
                    Err(TransferLeaderError::VoteChanged {
                        expected: types::vote(expected),
                        actual: types::vote(found),
                    })
                }
                TransferReply::Behind { expected, found } => {
                    Err(TransferLeaderError::LogNotFlushed {
                        expected: expected.map(log_id),
                        actual: found.map(log_id),
                    })
                }
            }),
            Ok(_) => Err(CallError::Mismatch.into_rpc()),
            Err(error) => Err(error.into_rpc()),
        }
    }
}
