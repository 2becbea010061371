//! The cluster's state as openraft's state machine.
//!
//! The state is kept in memory only. A replica starts from the store's snapshot, and openraft
//! applies the log entries after it.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};

use futures_util::{Stream, TryStreamExt};
use godwit_control_plane::state::{Frozen, Restore, RestoreError, State};
use godwit_proto::id::Revision;
use godwit_proto::raft::Member;
use godwit_proto::record::RecordError;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::log::io_error;
use super::types::{
    BadMembership, EntryPayload, LogId, Outcome, SnapshotMeta, StoredMembership, TypeConfig,
    log_id, log_id_record, stored_membership, stored_membership_record,
};
use crate::store::{Logged, Payload, Store, StoreError};

/// Why the lock is never poisoned.
const NO_PANIC: &str = "neither applying nor reading panics";

/// openraft with this module's types.
pub(super) type Engine = openraft::Raft<TypeConfig, ReplicatedState>;
/// An [`Image`] with openraft's metadata.
pub(super) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, Image>;

/// An encoded state, and the decoded one if it is known already.
#[derive(Debug)]
pub(super) struct Image {
    chunks: Arc<Vec<Vec<u8>>>,
    state: Option<Box<State>>,
}

impl Image {
    /// Decodes the state in `chunks`, which are untrusted.
    pub(super) async fn restore(chunks: Vec<Vec<u8>>) -> Result<Self, RestoreError> {
        let chunks = Arc::new(chunks);
        let state = restore(Arc::clone(&chunks)).await?;
        Ok(Self {
            chunks,
            state: Some(state),
        })
    }

    pub(super) fn chunks(&self) -> &[Vec<u8>] {
        &self.chunks
    }
}

async fn restore(chunks: Arc<Vec<Vec<u8>>>) -> Result<Box<State>, RestoreError> {
    let restored = spawn_blocking(move || {
        let mut restore = Restore::new();
        for chunk in chunks.iter() {
            restore.push(chunk)?;
        }
        restore.finish().map(Box::new)
    });
    restored.await.expect("restoring a state does not panic")
}

/// The applied state, shared with all readers.
#[derive(Debug)]
pub(super) struct Shared {
    applied: RwLock<Applied>,
    changes: watch::Sender<Revision>,
    /// The size of the commands applied since the last snapshot was started.
    unsaved_bytes: AtomicUsize,
}

#[derive(Clone, Debug)]
struct Applied {
    state: State,
    last: Option<LogId>,
    membership: StoredMembership,
    /// A later state that readers see instead, with its last entry.
    ahead: Option<(State, godwit_proto::raft::LogId)>,
}

impl Applied {
    fn visible(&self) -> Option<godwit_proto::raft::LogId> {
        let ahead = self.ahead.as_ref().map(|(_, last)| *last);
        ahead.or_else(|| self.last.as_ref().map(log_id_record))
    }

    fn set_last(&mut self, last: Option<LogId>) {
        self.last = last;
        self.ahead
            .take_if(|(_, ahead)| Some(ahead.index) <= last.map(|id| id.index));
    }
}

/// The cluster's state as openraft's state machine.
#[derive(Clone, Debug)]
pub(super) struct ReplicatedState {
    shared: Arc<Shared>,
    store: Store,
}

/// A frozen state that is to be saved as a snapshot.
#[derive(Debug)]
pub(super) struct Builder {
    store: Store,
    state: Option<Frozen>,
    last: Option<LogId>,
    membership: StoredMembership,
}

/// Why the state cannot be loaded from the store.
#[derive(Debug, thiserror::Error)]
pub(super) enum StateMachineError {
    #[error(transparent)]
    Store(#[from] Arc<StoreError>),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error(transparent)]
    Membership(#[from] BadMembership),
}

impl Shared {
    pub(super) fn with_state<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        self.read(|applied| match &applied.ahead {
            Some((state, _)) => read(state),
            None => read(&applied.state),
        })
    }

    /// The last entry of the state that readers see.
    pub(super) fn visible(&self) -> Option<godwit_proto::raft::LogId> {
        self.read(Applied::visible)
    }

    /// Shows readers these consecutive committed entries, although the store may lack them.
    pub(super) fn apply_ahead(&self, entries: &[Logged]) {
        for entry in entries {
            self.write(|applied| {
                // openraft may have applied it meanwhile.
                if applied.visible().map_or(0, |id| id.index + 1) != entry.id.index {
                    return;
                }
                let own = &applied.state;
                let (state, last) = applied.ahead.get_or_insert_with(|| (own.clone(), entry.id));
                *last = entry.id;
                if let Payload::Command(command) = &entry.payload {
                    let _response = state.apply(command.entry());
                }
            });
        }
        self.tell();
    }

    pub(super) fn changes(&self) -> watch::Receiver<Revision> {
        self.changes.subscribe()
    }

    /// The id of the last applied entry.
    pub(super) fn applied(&self) -> Option<godwit_proto::raft::LogId> {
        self.read(|applied| applied.last.as_ref().map(log_id_record))
    }

    /// The voters in the last applied membership.
    pub(super) fn voters(&self) -> Vec<Member> {
        self.read(|applied| {
            let membership = applied.membership.membership();
            let voters = membership.voter_ids();
            let known = voters.map(|peer| Member {
                id: peer.0,
                address: membership.get_node(&peer).cloned().unwrap_or_default().0,
            });
            known.collect()
        })
    }

    pub(super) fn unsaved_bytes(&self) -> usize {
        self.unsaved_bytes.load(Ordering::Relaxed)
    }

    fn read<R>(&self, read: impl FnOnce(&Applied) -> R) -> R {
        read(&self.applied.read().expect(NO_PANIC))
    }

    fn write<R>(&self, change: impl FnOnce(&mut Applied) -> R) -> R {
        change(&mut self.applied.write().expect(NO_PANIC))
    }

    fn tell(&self) {
        let revision = self.with_state(State::revision);
        self.changes.send_if_modified(|told| {
            // Two tasks may call this at once.
            let is_new = *told < revision;
            *told = revision.max(*told);
            is_new
        });
    }
}

impl ReplicatedState {
    /// Loads the state from the store's snapshot, or starts with an empty one.
    pub(super) async fn open(store: Store) -> Result<Self, StateMachineError> {
        let applied = match store.snapshot().await? {
            None => Applied {
                state: State::new(""),
                last: None,
                membership: StoredMembership::default(),
                ahead: None,
            },
            Some(snapshot) => Applied {
                state: *restore(Arc::new(snapshot.chunks)).await?,
                last: snapshot.head.last.map(log_id),
                membership: stored_membership(&snapshot.head.membership)?,
                ahead: None,
            },
        };
        let (changes, _) = watch::channel(applied.state.revision());
        let shared = Arc::new(Shared {
            applied: RwLock::new(applied),
            changes,
            unsaved_bytes: AtomicUsize::new(0),
        });
        Ok(Self { shared, store })
    }

    pub(super) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    fn apply_entry(&self, id: LogId, payload: &EntryPayload) -> Outcome {
        self.shared.write(|applied| {
            applied.set_last(Some(id));
            let response = match payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(command) => {
                    let bytes = command.bytes().len();
                    self.shared
                        .unsaved_bytes
                        .fetch_add(bytes, Ordering::Relaxed);
                    Some(applied.state.apply(command.entry()))
                }
                EntryPayload::Membership(membership) => {
                    applied.membership = StoredMembership::new(Some(id), membership.clone());
                    None
                }
            };
            Outcome {
                revision: applied.state.revision(),
                response,
            }
        })
    }
}

impl RaftStateMachine<TypeConfig> for ReplicatedState {
    type SnapshotData = Image;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok(self
            .shared
            .read(|applied| (applied.last, applied.membership.clone())))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcome = self.apply_entry(entry.log_id, &entry.payload);
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        self.shared.tell();
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.shared.unsaved_bytes.store(0, Ordering::Relaxed);
        let store = self.store.clone();
        // openraft applies nothing during this call, so the state matches `last`.
        self.shared.read(|applied| Builder {
            store,
            state: Some(applied.state.freeze()),
            last: applied.last,
            membership: applied.membership.clone(),
        })
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, image: Image) -> io::Result<()> {
        let Image { chunks, state } = image;
        let state = match state {
            Some(state) => state,
            None => restore(Arc::clone(&chunks))
                .await
                .map_err(io::Error::other)?,
        };
        save(&self.store, meta, &chunks).await?;
        self.shared.write(|applied| {
            applied.state = *state;
            applied.set_last(meta.last_log_id);
            applied.membership = meta.last_membership.clone();
        });
        self.shared.tell();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let Some(stored) = self.store.snapshot().await.map_err(io_error)? else {
            return Ok(None);
        };
        let last_membership = stored_membership(&stored.head.membership);
        Ok(Some(Snapshot {
            meta: SnapshotMeta {
                last_log_id: stored.head.last.map(log_id),
                last_membership: last_membership.map_err(io::Error::other)?,
            },
            snapshot: Image {
                chunks: Arc::new(stored.chunks),
                state: None,
            },
        }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Image;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let state = self.state.take();
        let state = state.ok_or_else(|| io::Error::other("a snapshot is built once"))?;
        let encoded = spawn_blocking(move || {
            let chunks: Result<_, RecordError> = state.snapshot();
            chunks
        });
        let chunks = encoded.await.map_err(io::Error::other)?;
        let chunks = Arc::new(chunks.map_err(io::Error::other)?);
        let meta = SnapshotMeta {
            last_log_id: self.last,
            last_membership: self.membership.clone(),
        };
        save(&self.store, &meta, &chunks).await?;
        Ok(Snapshot {
            meta,
            snapshot: Image {
                chunks,
                state: None,
            },
        })
    }
}

async fn save(store: &Store, meta: &SnapshotMeta, chunks: &[Vec<u8>]) -> io::Result<()> {
    let last = meta.last_log_id.as_ref().map(log_id_record);
    let membership = stored_membership_record(&meta.last_membership);
    let saved = store.save_snapshot(last, membership, chunks).await;
    saved.map_err(io_error)
}
