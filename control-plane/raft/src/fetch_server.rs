//! Serves committed entries and snapshots to replicas outside of the Raft group.

use std::sync::{Arc, Weak};
use std::time::Duration;

use godwit_proto::raft::{AppendRequest, FetchReply, FetchRequest};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::error::{HandleError, Stopped};
use super::log::READ_BYTES;
use super::outgoing::pieces;
use super::state_machine::Shared;
use crate::store::{Logged, Store, StoreError, StoredSnapshot};

/// How long a snapshot that is not requested any more stays in memory.
const KEPT: Duration = Duration::from_secs(30);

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
