//! Shares the blocks of a replica that has just arrived with those of its siblings, in the background (REP-35).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::siblings;
use godwit_proto::cluster::{
    Command, MigrationPhase, Pool, ReplicaChange, ReplicaCommand, ReplicaId, limits,
};
use godwit_proto::id::VolumeId;
use tokio::sync::oneshot;

use super::Replicas;
use crate::host::poll::next_poll;

const POLL: Duration = Duration::from_millis(500);
const HANDOVER_POLL: Duration = Duration::from_millis(20);
/// The pause before a replica is tried again. It doubles with each attempt.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const LONGEST_PAUSE: Duration = Duration::from_hours(1);

impl Replicas {
    /// Works through the replicas that the log lists, one at a time. Never returns.
    pub(crate) async fn share_blocks(self: Arc<Self>) {
        let mut attempts = BTreeMap::<(VolumeId, ReplicaId), (u32, Instant)>::new();
        let (mut pending, mut read_at) = (Vec::new(), None);
        loop {
            self.log.with_state(|state| {
                if read_at.replace(state.revision()) != Some(state.revision()) {
                    let own = state
                        .pending_sharing()
                        .filter(|(_, one, _)| one.node == self.me);
                    let own = own.filter_map(|(volume, replica, error)| {
                        let pool = state.pool(replica.pool)?.clone();
                        Some(((volume.id, replica.id), pool, error.map(String::from)))
                    });
                    pending = own.collect();
                }
            });
            attempts.retain(|key, _| pending.iter().any(|(other, ..)| other == key));
            let is_due = |key: &_| {
                attempts
                    .get(key)
                    .is_none_or(|(_, at)| *at <= Instant::now())
            };
            let Some((key, pool, known)) = pending.iter().find(|(key, ..)| is_due(key)) else {
                next_poll(POLL).await;
                continue;
            };
            let error = self.share_in_thread(pool, key.0).await.err().map(|error| {
                let text = error.to_string().replace(char::is_control, " ");
                text[..text.floor_char_boundary(limits::MAX_TEXT_BYTES)].to_owned()
            });
            if error.is_none() || error != *known {
                let command = Command::Replica(ReplicaCommand {
                    volume: key.0,
                    change: ReplicaChange::Shared(key.1, error),
                });
                if let Err(error) = self.log.propose_as_node(command).await {
                    tracing::debug!(%error, "cannot report on shared blocks; retrying");
                }
            }
            let count = attempts.get(key).map_or(0, |(count, _)| count + 1);
            let pause = (FIRST_PAUSE * (1 << count.min(16))).min(LONGEST_PAUSE);
            attempts.insert(*key, (count, Instant::now() + pause));
        }
    }

    /// Not a blocking task, for which the daemon would wait when it exits.
    async fn share_in_thread(self: &Arc<Self>, pool: &Pool, volume: VolumeId) -> io::Result<()> {
        let (node, pool, (sender, result)) = (self.clone(), pool.clone(), oneshot::channel());
        std::thread::Builder::new()
            .name("share-blocks".into())
            .spawn(move || drop(sender.send(share(&node, &pool, volume))))?;
        result.await.map_err(io::Error::other)?
    }
}

fn share(node: &Replicas, pool: &Pool, id: VolumeId) -> io::Result<()> {
    let mut result = Ok(());
    let candidates = |state: &State| {
        state
            .volume(id)
            .map_or_else(Vec::new, |volume| siblings(state, volume, node.me, pool.id))
    };
    for sibling in node.log.with_state(candidates) {
        let both = [id, sibling];
        let may_continue = || {
            // A step would add to the downtime.
            while node
                .log
                .with_state(|state| both.iter().any(|&id| is_in_handover(state, id)))
            {
                std::thread::sleep(HANDOVER_POLL);
            }
            // An open file would keep the space of a replica that has left.
            node.log.with_state(|state| {
                let replication = |id| {
                    state
                        .volume(id)
                        .filter(|volume| !volume.erasing)?
                        .replication
                        .as_ref()
                };
                both.iter()
                    .all(|&id| replication(id).is_some_and(|found| found.on(node.me).is_some()))
            })
        };
        match node
            .storage
            .share_equal_blocks(pool, id, sibling, &may_continue)
        {
            Ok(bytes) => {
                tracing::info!(volume = %id, %sibling, bytes, "a new replica shares blocks with a sibling");
            }
            Err(error) => {
                tracing::warn!(%error, volume = %id, %sibling, "a new replica cannot share blocks with a sibling");
                result = Err(error);
            }
        }
    }
    result
}

fn is_in_handover(state: &State, volume: VolumeId) -> bool {
    let vm = state
        .volume(volume)
        .and_then(|volume| state.guest(volume.attached?));
    vm.and_then(|vm| state.migration_of(vm))
        .is_some_and(|one| one.phase == MigrationPhase::WindowOpen)
}
