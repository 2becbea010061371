//! Reads the state out of a store, and starts a new Raft group from a state, while no replica runs (CLU-67).

use std::collections::BTreeSet;
use std::path::Path;

use godwit_control_plane::state::{Restore, State};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::raft::{LogId, Member, Membership, StoreIdentity, StoredMembership, Vote};

use crate::store::{DEFAULT_WINDOW_BYTES, Payload, Store, StoreConfig};

fn open(directory: &Path, identity: StoreIdentity) -> Result<Store, CodedError> {
    let config = StoreConfig {
        directory: directory.into(),
        identity,
        window_bytes: DEFAULT_WINDOW_BYTES,
    };
    Store::open(&config).map_err(|error| error.to_coded_error())
}

fn failed(error: impl std::error::Error) -> CodedError {
    CodedError::from_error(ErrorCode::Store, &error)
}

/// The state in the chunks of a snapshot.
///
/// # Errors
/// They are damaged, or from a later version.
pub fn decode(chunks: &[Vec<u8>]) -> Result<State, CodedError> {
    let mut restore = Restore::new();
    chunks
        .iter()
        .try_for_each(|chunk| restore.push(chunk))
        .map_err(failed)?;
    restore.finish().map_err(failed)
}

/// The state after the last entry of a store, and its voters. Every entry counts, because any may have been committed.
///
/// # Errors
/// The store is in use or damaged.
pub async fn read(
    directory: &Path,
    identity: StoreIdentity,
) -> Result<(State, BTreeSet<NodeId>), CodedError> {
    let store = open(directory, identity)?;
    let replayed = replay(&store).await;
    store.close().await;
    replayed
}

async fn replay(store: &Store) -> Result<(State, BTreeSet<NodeId>), CodedError> {
    let (mut state, mut configs, mut next) = match store.snapshot().await.map_err(failed)? {
        Some(found) => (
            decode(&found.chunks)?,
            found.head.membership.membership.configs,
            found.head.last.map_or(0, |last| last.index + 1),
        ),
        None => (State::new(""), Vec::new(), 0),
    };
    loop {
        let entries = store
            .entries(next..u64::MAX, DEFAULT_WINDOW_BYTES)
            .await
            .map_err(failed)?;
        let Some(last) = entries.last() else {
            return Ok((state, configs.into_iter().flatten().collect()));
        };
        next = last.id.index + 1;
        for entry in entries {
            match entry.payload {
                Payload::Blank => {}
                Payload::Command(command) => drop(state.apply(command.entry())),
                Payload::Membership(membership) => configs.clone_from(&membership.configs),
            }
        }
    }
}

/// Creates a store whose only voter is `me`, from a state that [`State::recover`] has changed.
///
/// # Errors
/// The store cannot be written.
pub async fn write(
    directory: &Path,
    identity: StoreIdentity,
    state: &State,
    me: Member,
) -> Result<(), CodedError> {
    let chunks = state.snapshot().map_err(failed)?;
    decode(&chunks)?;
    // The revision has skipped far ahead of every term and index in use, so the other survivors take this snapshot.
    let position = state.revision().get();
    let last = LogId {
        term: position,
        leader: me.id,
        index: position,
    };
    let vote = Vote {
        term: position,
        node: me.id,
        committed: false,
    };
    let membership = StoredMembership {
        log: Some(last),
        membership: Membership {
            configs: vec![vec![me.id]],
            members: vec![me],
        },
    };
    let store = open(directory, identity)?;
    let written = async {
        store.save_snapshot(Some(last), membership, &chunks).await?;
        store.purge(last, drop).await?;
        store.save_committed(Some(last));
        store.save_vote(vote).await
    };
    let written = written.await;
    store.close().await;
    written.map_err(failed)
}
