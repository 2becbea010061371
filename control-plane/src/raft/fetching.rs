//! Catch-up of replicas outside of the Raft group.
//!
//! The leader replicates to the voters and to a few learners that could become voters. Every other
//! replica fetches what it lacks from one of them and handles it as if the leader had sent it:
//! committed entries, or the snapshot if those entries were purged.

use std::sync::{Arc, Weak};
use std::time::Duration;

use godwit_proto::raft::{
    AppendReply, AppendRequest, FetchReply, FetchRequest, Member, RaftCall, RaftReply,
    SnapshotPiece, SnapshotReply,
};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::Engine;
use super::error::{HandleError, Stopped};
use super::incoming::{self, ArrivingSlot};
use super::link::{self, MessageError};
use super::log::READ_BYTES;
use super::outgoing::{CallError, Network, pieces};
use super::state_machine::Shared;
use crate::store::{Logged, Store, StoreError, StoredSnapshot};

/// The longest time that one reply may take.
const WITHIN: Duration = Duration::from_secs(10);
/// How long a snapshot that is not requested any more stays in memory.
const KEPT: Duration = Duration::from_secs(30);

/// Why a replica could not catch up.
#[derive(Debug, thiserror::Error)]
#[error("cannot replicate from node {from}: {why}")]
pub struct FetchError {
    from: godwit_proto::id::NodeId,
    why: String,
}

impl FetchError {
    pub(super) fn of(from: godwit_proto::id::NodeId, why: String) -> Self {
        Self { from, why }
    }
}

/// Answers fetch requests of other replicas.
#[derive(Debug)]
pub(super) struct Served {
    store: Store,
    shared: Arc<Shared>,
    /// The snapshot that is being fetched, and when a part of it was last requested.
    snapshot: Arc<Mutex<Kept>>,
}

type Kept = Option<(Instant, Arc<StoredSnapshot>)>;

impl Served {
    pub(super) fn new(store: Store, shared: Arc<Shared>) -> Self {
        Self {
            store,
            shared,
            snapshot: Arc::default(),
        }
    }

    /// Returns the entries after those that the requesting replica has, or a part of the snapshot.
    pub(super) async fn answer(&self, request: FetchRequest) -> Result<FetchReply, HandleError> {
        let store = &self.store;
        let Some(vote) = store.vote().filter(|vote| vote.committed) else {
            return Ok(FetchReply::Leaderless);
        };
        let next = request.after.map_or(0, |id| id.index.saturating_add(1));
        let purged = store.ends().purged;
        if request.piece == 0 && purged.is_none_or(|purged| purged.index < next) {
            let committed = self.shared.applied();
            let end = committed.map_or(0, |id| id.index.saturating_add(1));
            let entries = match next < end {
                true => store
                    .entries(next..end, READ_BYTES)
                    .await
                    .map_err(|error| failed(&error))?,
                false => Vec::new(),
            };
            // The first entries may have been purged in the meantime. With an empty reply the
            // replica asks again.
            let entries = match entries.first() {
                Some(first) if first.id.index != next => Vec::new(),
                _ => entries,
            };
            return Ok(FetchReply::Entries(AppendRequest {
                vote,
                previous: request.after,
                entries: entries.iter().map(Logged::to_record).collect(),
                committed,
            }));
        }
        let snapshot = self.newest_snapshot().await?;
        let piece = snapshot.as_ref().and_then(|snapshot| {
            let head = &snapshot.head;
            let mut pieces = pieces(vote, head.last, &head.membership, &snapshot.chunks);
            pieces.nth(request.piece as usize)
        });
        Ok(piece.map_or(FetchReply::Leaderless, FetchReply::Snapshot))
    }

    /// The newest snapshot, read once for all its parts.
    async fn newest_snapshot(&self) -> Result<Option<Arc<StoredSnapshot>>, HandleError> {
        let mut kept = self.snapshot.lock().await;
        let newest = self.store.snapshot_head();
        if let Some((used, snapshot)) = &mut *kept
            && Some(&snapshot.head) == newest.as_ref()
        {
            *used = Instant::now();
            return Ok(Some(snapshot.clone()));
        }
        let read = self
            .store
            .snapshot()
            .await
            .map_err(|error| failed(&error))?
            .map(Arc::new);
        if kept.is_none() {
            tokio::spawn(forget(Arc::downgrade(&self.snapshot)));
        }
        *kept = read.clone().map(|snapshot| (Instant::now(), snapshot));
        Ok(read)
    }
}

/// Frees the memory of a snapshot that is not requested any more.
async fn forget(snapshot: Weak<Mutex<Kept>>) {
    loop {
        sleep(KEPT).await;
        let Some(snapshot) = snapshot.upgrade() else {
            return;
        };
        let mut kept = snapshot.lock().await;
        if kept.as_ref().is_none_or(|(used, _)| used.elapsed() >= KEPT) {
            *kept = None;
            return;
        }
    }
}

fn failed(error: &StoreError) -> HandleError {
    Stopped::Failed(error.to_string()).into()
}

/// Fetches everything from `from` that was committed there at the time of this call.
pub(super) async fn catch_up(
    raft: &Engine,
    shared: &Shared,
    network: &Network,
    from: &Member,
) -> Result<(), FetchError> {
    let error = |why: String| FetchError { from: from.id, why };
    let client = network.client(from.clone());
    // Separate from the slot of the leader, which may send a snapshot at the same time if this node
    // is to become a member.
    let arriving = ArrivingSlot::default();
    let mut request = FetchRequest {
        after: shared.applied(),
        piece: 0,
    };
    loop {
        let reply = client.call(RaftCall::Fetch(request), WITHIN).await;
        let reply = match reply.map_err(|failure: CallError| error(failure.to_string()))? {
            RaftReply::Fetch(reply) => *reply,
            _ => return Err(error(CallError::Mismatch.to_string())),
        };
        let taken = match reply {
            FetchReply::Leaderless => return Err(error("it has no leader".into())),
            FetchReply::Entries(entries) => take_entries(raft, request, entries).await,
            FetchReply::Snapshot(piece) => take_piece(raft, &arriving, from, request, piece).await,
        };
        match taken.map_err(|failure| error(failure.to_string()))? {
            Some(next) => request = next,
            None => return Ok(()),
        }
    }
}

/// Stores fetched entries. Returns the next request, if there may be more entries.
async fn take_entries(
    raft: &Engine,
    request: FetchRequest,
    entries: AppendRequest,
) -> Result<Option<FetchRequest>, HandleError> {
    link::check_append(&entries)?;
    if entries.previous != request.after {
        return Err(MessageError::Content("the entries do not match the request".into()).into());
    }
    let last = entries.entries.last().map(|entry| entry.id);
    // Entries that are committed in the meantime are left to the next call: otherwise constant
    // writes would keep all other replicas fetching without a pause.
    let is_all = entries.committed.map(|id| id.index) <= last.map(|id| id.index);
    match incoming::append(raft, entries).await? {
        AppendReply::Stored if !is_all => Ok(last.map(|last| FetchRequest {
            after: Some(last),
            piece: 0,
        })),
        // Or this node knows of another leader, or its log is being changed: a later call tries
        // again.
        _ => Ok(None),
    }
}

async fn take_piece(
    raft: &Engine,
    arriving: &ArrivingSlot,
    from: &Member,
    request: FetchRequest,
    piece: SnapshotPiece,
) -> Result<Option<FetchRequest>, HandleError> {
    link::check_piece(&piece)?;
    let last = piece.last;
    Ok(Some(
        match incoming::take_piece(raft, arriving, from.id, piece).await? {
            // The part continues nothing that came before. Fail, so that the restart from the first
            // part happens later and not in a tight loop.
            SnapshotReply::Taken { next: 0 } => {
                let text = "a snapshot chunk does not follow the previous one";
                return Err(MessageError::Content(text.into()).into());
            }
            SnapshotReply::Taken { next } => FetchRequest {
                piece: next,
                ..request
            },
            SnapshotReply::Done(_) => FetchRequest {
                after: last,
                piece: 0,
            },
        },
    ))
}
