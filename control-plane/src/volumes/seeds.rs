//! Chooses the local file whose blocks a new replica starts with (REP-25).
//!
//! The resync compares all blocks of a new replica, so a poor choice costs only space and traffic.

use std::cmp::Reverse;

use godwit_proto::cluster::{
    Job, ObjectRef, VmSnapshot, Volume, VolumeOrigin, VolumeReplica, project_name,
};
use godwit_proto::id::{ImageId, NodeId, PoolId, VolumeId};

use crate::state::State;

/// For this many milliseconds, a volume is assumed to be nearly equal to its origin.
const FRESH_MS: u64 = 600_000;

/// A file that probably has most of a volume's blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seed {
    /// A complete copy of this volume, in the same pool.
    Volume(VolumeId),
    /// A disk image.
    Image {
        /// The image.
        id: ImageId,
        /// Whether it is worth fetching if the node or the pool lacks it.
        may_fetch: bool,
    },
}

/// The seeds for a replica of `volume` in `pool` on `node`, the best first.
#[must_use]
pub fn seeds(state: &State, volume: &Volume, node: NodeId, pool: PoolId) -> Vec<Seed> {
    let versions = chain(state, volume).unwrap_or_default();
    let is_eligible = |other: &&Volume| {
        replicas_of(other).any(|one| (one.node, one.pool) == (node, pool) && one.is_usable())
            && (workers_have(volume, other) || versions.iter().any(|one| one.id == other.id))
    };
    let seed = |other: &Volume| Seed::Volume(other.id);
    let near = relatives(state, volume).into_iter().filter(is_eligible);
    let mut found: Vec<_> = near.map(seed).collect();
    if let Some(origin) = volume.origin() {
        if let VolumeOrigin::Image(id) = origin
            && state.image(id).is_some()
        {
            // A migration must not wait for an image.
            let may_fetch =
                is_fresh(state, volume) && replicas_of(volume).all(|one| one.replaces.is_none());
            found.push(Seed::Image { id, may_fetch });
        }
        let siblings = state
            .volumes()
            .filter(|other| other.origin() == Some(origin) && may_share(volume, other));
        let youngest = siblings
            .filter(is_eligible)
            .max_by_key(|one| one.meta.created);
        found.extend(youngest.map(seed));
    }
    found
}

/// Whether `node` has reported that the files in `pool` can share blocks.
#[must_use]
pub fn shares_blocks(state: &State, node: NodeId, pool: PoolId) -> bool {
    state
        .node(node)
        .is_some_and(|node| node.pool_status(pool).shares_blocks)
}

/// The volume on `node` that a new replica can be expected to share most of its blocks with.
pub(crate) fn close_seed(state: &State, volume: &Volume, node: NodeId) -> Option<VolumeId> {
    let pool = volume.replication.as_ref()?.pool;
    if !shares_blocks(state, node, pool) || volume.holder.is_none() && !is_fresh(state, volume) {
        return None;
    }
    match seeds(state, volume, node, pool).first()? {
        Seed::Volume(id) => Some(*id),
        Seed::Image { .. } => None,
    }
}

/// The other versions of the volume and of its source, the nearest first.
pub(crate) fn relatives<'a>(state: &'a State, volume: &'a Volume) -> Vec<&'a Volume> {
    let mut found = Vec::new();
    for center in [volume].into_iter().chain(source_of(state, volume)) {
        let chain = chain(state, center).unwrap_or_else(|| vec![center]);
        let own = chain
            .iter()
            .position(|one| one.id == center.id)
            .unwrap_or(0);
        let mut chain: Vec<_> = chain.into_iter().enumerate().collect();
        chain.sort_by_key(|(index, _)| index.abs_diff(own));
        found.extend(chain.into_iter().map(|(_, one)| one));
    }
    found.retain(|other| may_share(volume, other));
    found
}

/// The later versions of a snapshot's disk. They are copied first, so that each copy differs from its seed by one step.
pub(crate) fn later_versions<'a>(
    state: &'a State,
    volume: &'a Volume,
) -> impl Iterator<Item = &'a Volume> {
    let chain = chain(state, volume).into_iter().flatten();
    chain.take_while(|one| one.id != volume.id)
}

pub(crate) fn replicas_of(volume: &Volume) -> impl Iterator<Item = &VolumeReplica> {
    volume.replication.iter().flat_map(|found| &found.replicas)
}

/// All versions of one disk of a VM: the disk, then its snapshots from the newest to the oldest.
fn chain<'a>(state: &'a State, volume: &Volume) -> Option<Vec<&'a Volume>> {
    let (guest, template) = match volume.holder {
        Some(ObjectRef::Snapshot(id)) => {
            let snapshot = state.object::<VmSnapshot>(id)?;
            (snapshot.guest, &snapshot.template)
        }
        _ => (volume.attached?, &state.guest(volume.attached?)?.template),
    };
    let own = template
        .volumes
        .iter()
        .find(|disk| disk.volume == volume.id)?;
    let mut snapshots: Vec<_> = state.snapshots_of(guest).collect();
    snapshots.sort_by_key(|one| Reverse((one.meta.created, one.id)));
    let current = state.guest(guest).map(|guest| &guest.template);
    let templates = current
        .into_iter()
        .chain(snapshots.iter().map(|one| &one.template));
    let disks = templates
        .flat_map(|one| &one.volumes)
        .filter(|disk| disk.id == own.id);
    Some(disks.filter_map(|disk| state.volume(disk.volume)).collect())
}

/// The volume that a job has copied into this one.
fn source_of<'a>(state: &'a State, volume: &Volume) -> Option<&'a Volume> {
    match (volume.holder, volume.origin()) {
        (Some(ObjectRef::Job(id)), _) => {
            let job = state.object::<Job>(id)?;
            let index = job.volumes.iter().position(|id| *id == volume.id)?;
            state.volumes_read_by(&job.task).get(index).copied()
        }
        (_, Some(VolumeOrigin::Volume(id))) => state.object_known_as(id),
        _ => None,
    }
}

/// A VM's process can read its new replicas, and it may be compromised.
fn may_share(volume: &Volume, other: &Volume) -> bool {
    other.id != volume.id
        && !other.erasing
        && project_name::project(&other.meta.name) == project_name::project(&volume.meta.name)
}

/// Whether each worker that has `volume` also has `other`. As the writer, it could read the seed from the new replica (WRK-03).
fn workers_have(volume: &Volume, other: &Volume) -> bool {
    replicas_of(volume)
        .filter(|own| own.node.is_worker())
        .all(|own| replicas_of(other).any(|one| one.node == own.node))
}

fn is_fresh(state: &State, volume: &Volume) -> bool {
    state
        .now()
        .as_millis()
        .saturating_sub(volume.meta.created.as_millis())
        < FRESH_MS
}
