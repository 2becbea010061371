//! Shares the blocks of a replica that has just arrived with those of its siblings, in the background (REP-35).

use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::siblings;
use godwit_proto::cluster::{MigrationPhase, Pool};
use godwit_proto::id::VolumeId;

use super::Replicas;

const HANDOVER_POLL: Duration = Duration::from_millis(20);

/// One volume at a time, so that two that arrive together find each other. A restart of the daemon only costs the space.
pub(super) fn start(node: &Arc<Replicas>, pool: &Pool, volume: VolumeId) {
    let (node, pool, pending) = (node.clone(), pool.clone(), node.storage.expect_sharing());
    tokio::spawn(async move {
        let turn = node.sharing.clone().lock_owned().await;
        // Not a blocking task, for which the daemon would wait when it exits.
        let spawned = std::thread::Builder::new()
            .name("share-blocks".into())
            .spawn(move || {
                share(&node, &pool, volume);
                drop((turn, pending));
            });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot start to share the blocks of a new replica");
        }
    });
}

fn share(node: &Replicas, pool: &Pool, id: VolumeId) {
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
            }
        }
    }
}

fn is_in_handover(state: &State, volume: VolumeId) -> bool {
    let vm = state
        .volume(volume)
        .and_then(|volume| state.guest(volume.attached?));
    vm.and_then(|vm| state.migration_of(vm))
        .is_some_and(|one| one.phase == MigrationPhase::WindowOpen)
}
