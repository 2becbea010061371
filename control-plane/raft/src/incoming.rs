//! Handles requests of other replicas.

use std::pin::pin;
use std::time::Duration;

use godwit_proto::id::NodeId;
use godwit_proto::raft::{
    AppendReply, AppendRequest, RaftCall, RaftReply, SnapshotPiece, SnapshotReply, TransferReply,
    TransferRequest, VoteReply, VoteRequest,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest, VoteResponse,
};
use tokio::sync::{Mutex, oneshot};
use tokio::time::timeout;

use super::error::HandleError;
use super::fetch_server::Served;
use super::higher_vote::Reported;
use super::link::MessageError;
use super::state_machine::{Engine, Image, Snapshot};
use super::types::{
    self, BadMembership, SnapshotMeta, TypeConfig, log_id, log_id_record, stored_membership, vote,
    vote_record,
};
use crate::store::{Logged, Store};

/// The largest snapshot that is accepted, in bytes.
const MAX_SNAPSHOT_BYTES: usize = 1 << 30;
/// The most chunks in a snapshot that is accepted.
const MAX_SNAPSHOT_CHUNKS: usize = 1 << 16;

/// How long openraft may take to answer a heartbeat. It answers once everything written so far is
/// on disk, which takes almost no time on an idle disk.
const DISK_PATIENCE: Duration = Duration::from_millis(20);

/// Answers requests of other replicas.
#[derive(Debug)]
pub(super) struct Incoming {
    store: Store,
    arriving: ArrivingSlot,
    served: Served,
    reported: Reported,
}

/// The snapshot that is being received over one path, if any.
pub(super) type ArrivingSlot = Mutex<Option<Arriving>>;

/// A snapshot that has been received in part.
#[derive(Debug)]
pub(super) struct Arriving {
    from: NodeId,
    /// The first part, without its bytes. The other parts must carry the same metadata.
    first: SnapshotPiece,
    next: u32,
    chunks: Vec<Vec<u8>>,
    open_chunk: Vec<u8>,
    bytes: usize,
}

impl Incoming {
    pub(super) fn new(store: Store, served: Served) -> Self {
        Self {
            store,
            arriving: Mutex::new(None),
            served,
            reported: Reported::default(),
        }
    }

    /// Answers a request that was already checked.
    pub(super) async fn answer(
        &self,
        raft: &Engine,
        from: NodeId,
        call: RaftCall,
    ) -> Result<RaftReply, HandleError> {
        Ok(match call {
            RaftCall::Append(request) => {
                RaftReply::Append(match self.reported.against(request.vote) {
                    Some(higher) => AppendReply::HigherVote(higher),
                    None if request.entries.is_empty() => self.hear(raft, request).await?,
                    None => append(raft, request).await?,
                })
            }
            RaftCall::Vote(request) => {
                let response = raft.vote(self.vote_request(&request)).await?;
                RaftReply::Vote(vote_reply(&response))
            }
            RaftCall::PreVote(request) => {
                self.reported.note(&request, self.store.vote());
                let response = raft.pre_vote(self.vote_request(&request)).await?;
                RaftReply::Vote(vote_reply(&response))
            }
            RaftCall::Snapshot(piece) => {
                RaftReply::Snapshot(take_piece(raft, &self.arriving, from, piece).await?)
            }
            RaftCall::Transfer(request) => RaftReply::Transfer(transfer(raft, &request).await?),
            RaftCall::Fetch(request) => {
                RaftReply::Fetch(Box::new(self.served.answer(request).await?))
            }
        })
    }

    fn vote_request(&self, request: &VoteRequest) -> openraft::raft::VoteRequest<TypeConfig> {
        // The message does not name the leader that requested the transfer, so assume that it is this replica's leader.
        // At worst, that ends the leader's lease early, and no read relies on that lease.
        let transfer_from = self.store.vote().filter(|_| request.transfer);
        openraft::raft::VoteRequest {
            vote: vote(request.vote),
            last_log_id: request.last.map(log_id),
            leadership_transfer_from: transfer_from.map(vote),
        }
    }

    /// Answers a heartbeat. A leader that hears from no follower steps back, and a disk that is
    /// busy for a while must not cause that: the leader's entry is acknowledged if it is on disk,
    /// without waiting for later writes.
    async fn hear(
        &self,
        raft: &Engine,
        request: AppendRequest,
    ) -> Result<AppendReply, HandleError> {
        let (leader, previous) = (request.vote, request.previous);
        let mut answer = pin!(append(raft, request));
        if let Ok(answer) = timeout(DISK_PATIENCE, &mut answer).await {
            return answer;
        }
        // openraft handles requests in order, so it has seen this one by now. If it refused the
        // leader, its vote differs.
        let (told, follows) = oneshot::channel();
        raft.external_request(move |state| {
            // Nobody may wait for it any more: the leader has given up on its call.
            let _ = told.send(vote_record(state.vote_ref()) == leader);
        })
        .await?;
        match follows.await.unwrap_or(false) && self.store.is_on_disk(leader, previous) {
            true => Ok(AppendReply::Stored),
            false => answer.await,
        }
    }
}

/// Stores a part of a snapshot, and installs the snapshot after the last part.
pub(super) async fn take_piece(
    raft: &Engine,
    slot: &ArrivingSlot,
    from: NodeId,
    piece: SnapshotPiece,
) -> Result<SnapshotReply, HandleError> {
    let mut arriving = slot.lock().await;
    if piece.number == 0 {
        *arriving = Some(Arriving::begin(from, &piece));
    }
    let Some(current) = arriving
        .as_mut()
        .filter(|a| a.is_continued_by(from, &piece))
    else {
        return Ok(SnapshotReply::Taken { next: 0 });
    };
    let ends = piece.ends;
    let next = match current.add(piece) {
        Ok(next) => next,
        Err(error) => {
            *arriving = None;
            return Err(error.into());
        }
    };
    if !ends {
        return Ok(SnapshotReply::Taken { next });
    }
    let whole = arriving.take().expect("a part was just added");
    drop(arriving);
    let bad = |error: BadMembership| MessageError::Content(error.to_string());
    let meta = SnapshotMeta {
        last_log_id: whole.first.last.map(log_id),
        last_membership: stored_membership(&whole.first.membership).map_err(bad)?,
    };
    // The snapshot is decoded before Raft sees it: an invalid one is then refused instead of being
    // fatal.
    let snapshot = Image::restore(whole.chunks).await?;
    let snapshot = Snapshot { meta, snapshot };
    let leader = vote(whole.first.vote);
    let response = raft.install_full_snapshot(leader, snapshot).await?;
    Ok(SnapshotReply::Done(vote_record(&response.vote)))
}

impl Arriving {
    fn begin(from: NodeId, piece: &SnapshotPiece) -> Self {
        Self {
            from,
            first: SnapshotPiece {
                membership: piece.membership.clone(),
                bytes: Vec::new(),
                ..*piece
            },
            next: 0,
            chunks: Vec::new(),
            open_chunk: Vec::new(),
            bytes: 0,
        }
    }

    fn is_continued_by(&self, from: NodeId, piece: &SnapshotPiece) -> bool {
        let first = &self.first;
        (self.from, self.next) == (from, piece.number)
            && (first.vote, first.last) == (piece.vote, piece.last)
            && first.membership == piece.membership
    }

    fn add(&mut self, piece: SnapshotPiece) -> Result<u32, MessageError> {
        self.bytes += piece.bytes.len();
        if self.bytes > MAX_SNAPSHOT_BYTES || self.chunks.len() == MAX_SNAPSHOT_CHUNKS {
            return Err(MessageError::Content("the snapshot is too large".into()));
        }
        match self.open_chunk.is_empty() {
            true => self.open_chunk = piece.bytes,
            false => self.open_chunk.extend_from_slice(&piece.bytes),
        }
        if piece.ends_chunk {
            self.chunks.push(std::mem::take(&mut self.open_chunk));
        }
        self.next = self.next.saturating_add(1);
        Ok(self.next)
    }
}

pub(super) async fn append(
    raft: &Engine,
    request: AppendRequest,
) -> Result<AppendReply, HandleError> {
    let mut entries = Vec::with_capacity(request.entries.len());
    for record in request.entries {
        let index = record.id.index;
        let unreadable = |error: String| MessageError::Content(format!("entry {index}: {error}"));
        let logged = Logged::from_record(record).map_err(|error| unreadable(error.to_string()))?;
        let entry = types::entry(logged).map_err(|error| unreadable(error.to_string()))?;
        entries.push(entry);
    }
    let last = entries.last().map(|entry| entry.log_id);
    let last = last.or(request.previous.map(log_id));
    let response = raft
        .append_entries(AppendEntriesRequest {
            vote: vote(request.vote),
            prev_log_id: request.previous.map(log_id),
            entries,
            leader_commit: request.committed.map(log_id),
        })
        .await?;
    Ok(match response {
        Ok(stored) if stored == last => AppendReply::Stored,
        Ok(stored) => AppendReply::StoredUpTo(stored.as_ref().map(log_id_record)),
        Err(AppendError::Conflict { log_id: _, hint: _ }) => AppendReply::Conflict,
        Err(AppendError::HigherVote(found)) => AppendReply::HigherVote(vote_record(&found)),
    })
}

fn vote_reply(response: &VoteResponse<TypeConfig>) -> VoteReply {
    VoteReply {
        vote: vote_record(&response.vote),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(log_id_record),
    }
}

async fn transfer(raft: &Engine, request: &TransferRequest) -> Result<TransferReply, HandleError> {
    let request = TransferLeaderRequest::new(
        vote(request.vote),
        types::Peer(request.to),
        request.last.map(log_id),
    );
    Ok(match raft.handle_transfer_leader(request).await? {
        Ok(()) => TransferReply::Begun,
        Err(TransferLeaderError::VoteChanged { expected, actual }) => TransferReply::OtherVote {
            expected: vote_record(&expected),
            found: vote_record(&actual),
        },
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => TransferReply::Behind {
            expected: expected.as_ref().map(log_id_record),
            found: actual.as_ref().map(log_id_record),
        },
    })
}
