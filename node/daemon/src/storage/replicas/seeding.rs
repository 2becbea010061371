//! Clones a relative for each new replica of one volume, in a task that the supervisor does not wait for (REP-25).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::{ReplicaAction, Seed, seeds, shares_blocks};
use godwit_proto::cluster::{
    ObjectRef, Pool, ReplicaId, ReplicaProblem, Replication, SyncState, Volume, VolumeReplica,
};
use godwit_proto::id::NodeId;
use godwit_storage::SeededFile;
use tokio::runtime::Handle;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Replicas;

/// How long this node's state may lag behind its desired state.
const LEARN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long cloning may take. The resync copies the rest.
const TIME_LIMIT: Duration = Duration::from_mins(5);
/// The same while a job or a migration waits. A job fails after 45 s without a resync (BAK-20).
const AWAITED_TIME_LIMIT: Duration = Duration::from_secs(30);
const CLONE_INTERVAL: Duration = Duration::from_millis(20);
/// How often the free space is checked during a first resync.
const SPACE_INTERVAL: Duration = Duration::from_millis(200);

/// The clones in progress. Dropping a receiver stops its task.
#[derive(Default)]
pub(super) struct Seeding {
    clones: BTreeMap<ReplicaId, oneshot::Receiver<SeededFile>>,
}

impl Seeding {
    /// Stops the clones that are no longer needed.
    pub(super) fn follow(&mut self, replication: &Replication) {
        self.clones
            .retain(|id, _| replication.replica(*id).is_some_and(|one| !one.is_created));
    }

    /// As [`godwit_storage::Storage::check_replica`], but a new replica waits for its seed. Lowers `pause` to the time of the next check.
    pub(super) fn check_replica(
        &mut self,
        node: &Arc<Replicas>,
        (pool, volume, replica): (&Pool, &Volume, &VolumeReplica),
        pause: &mut Duration,
    ) -> Result<ReplicaAction, ReplicaProblem> {
        let storage = &node.storage;
        if replica.sync != SyncState::New {
            return storage.check_replica(pool, volume, replica);
        }
        let (shares, has_seeds) = node.log.with_state(|state| {
            let shares = shares_blocks(state, node.me, pool.id);
            (
                shares,
                shares || !usable_seeds(state, volume, node.me, pool).is_empty(),
            )
        });
        // A migration has its own guard.
        if shares && !is_migrating(node, volume, replica) {
            *pause = SPACE_INTERVAL.min(*pause);
            storage.check_resync_space(pool, volume, replica)?;
        }
        let mut seeded = None;
        if has_seeds && !replica.is_created && storage.can_seed(pool, volume, replica) {
            let result = self.clones.entry(replica.id).or_insert_with(|| {
                let (sender, receiver) = oneshot::channel();
                let (node, pool) = (node.clone(), pool.clone());
                let (volume, replica) = (volume.clone(), replica.clone());
                spawn_blocking(move || clone_best(&node, (&pool, &volume, &replica), sender));
                receiver
            });
            seeded = match result.try_recv() {
                Err(TryRecvError::Empty) => {
                    *pause = CLONE_INTERVAL.min(*pause);
                    return Ok(ReplicaAction::Wait);
                }
                result => result.ok(),
            };
        }
        storage.check_seeded_replica(pool, volume, replica, seeded.as_ref())
    }
}

/// The space that a new or prepared replica must give back to the VMs of its pool (POOL-09). A migration has its own guard.
pub(super) fn bytes_to_yield(
    node: &Replicas,
    (pool, volume, replica): (&Pool, &Volume, &VolumeReplica),
    pause: &mut Duration,
) -> Option<u64> {
    let is_copying = replica.sync == SyncState::New
        && replica.is_created
        && !is_migrating(node, volume, replica);
    let may_yield = node.log.with_state(|state| {
        is_copying && state.has_level_5() || state.is_prepared_replica(volume, replica)
    });
    may_yield.then_some(())?;
    if is_copying {
        *pause = SPACE_INTERVAL.min(*pause);
    }
    node.storage.bytes_to_yield(pool, volume)
}

/// Whether a migration waits for this replica. That of a prepared drain yields like any other.
fn is_migrating(node: &Replicas, volume: &Volume, replica: &VolumeReplica) -> bool {
    replica.replaces.is_some()
        && !node
            .log
            .with_state(|state| state.is_prepared_replica(volume, replica))
}

/// Where blocks cannot be shared, only an image that the node already has is worth copying.
fn usable_seeds(state: &State, volume: &Volume, node: NodeId, pool: &Pool) -> Vec<Seed> {
    let all = seeds(state, volume, node, pool.id);
    if shares_blocks(state, node, pool.id) {
        return all;
    }
    let images = all.into_iter().filter_map(|seed| match seed {
        Seed::Image { id, .. } => Some(Seed::Image {
            id,
            may_fetch: false,
        }),
        Seed::Volume(_) => None,
    });
    images.collect()
}

/// Sends a clone of the first seed that works, if any does.
fn clone_best(
    node: &Replicas,
    (pool, volume, replica): (&Pool, &Volume, &VolumeReplica),
    mut result: oneshot::Sender<SeededFile>,
) {
    let (runtime, name) = (Handle::current(), &volume.meta.name);
    runtime.block_on(node.log.learn(LEARN_TIMEOUT, |state| {
        state.revision() >= volume.meta.revision
    }));
    let is_awaited =
        is_migrating(node, volume, replica) || matches!(volume.holder, Some(ObjectRef::Job(_)));
    let limit = if is_awaited {
        AWAITED_TIME_LIMIT
    } else {
        TIME_LIMIT
    };
    let deadline = Instant::now() + limit;
    let eligible = || {
        node.log
            .with_state(|state| usable_seeds(state, volume, node.me, pool))
    };
    let shares = node
        .log
        .with_state(|state| shares_blocks(state, node.me, pool.id));
    // A worker that has lost its replica of the seed meanwhile must not get the later writes.
    let is_still_eligible = |seed| {
        matches!(seed, Seed::Image { .. })
            || !volume.node.is_some_and(NodeId::is_worker)
            || runtime.block_on(node.log.linearize()).is_ok() && eligible().contains(&seed)
    };
    for seed in eligible() {
        if let Seed::Image {
            id,
            may_fetch: true,
        } = seed
        {
            let fetched = runtime.block_on(async {
                tokio::select! {
                    fetched = timeout(limit / 2, node.images.ensure_image(id)) => Some(fetched),
                    () = result.closed() => None,
                }
            });
            match fetched {
                None => return,
                Some(Ok(Ok(()))) => {}
                Some(error) => tracing::warn!(
                    ?error,
                    volume = name,
                    "cannot fetch the image of a new replica"
                ),
            }
        }
        let should_stop = || result.is_closed() || Instant::now() >= deadline;
        match node
            .storage
            .clone_seed(pool, volume, (seed, shares), &should_stop)
        {
            Ok(Some(file)) if is_still_eligible(seed) => {
                let is_partial = should_stop();
                tracing::info!(
                    volume = name,
                    ?seed,
                    is_partial,
                    "a new replica starts with local blocks"
                );
                // The replica may have been removed meanwhile.
                let _ = result.send(file);
                return;
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, volume = name, ?seed, "a new replica cannot share blocks with a relative");
            }
        }
    }
}
