//! Chooses the local file whose blocks a new replica starts with (REP-25).
//!
//! The resync compares all blocks of a new replica, so a poor choice costs only space and traffic. But the writer can read
//! the seed, or have the replica admitted with the seed's content. So a seed has nothing that the writer may not read.

use std::cmp::Reverse;

use godwit_proto::cluster::{
    Job, Object, ObjectRef, Replication, VmSnapshot, Volume, VolumeOrigin, VolumeReplica,
    project_name,
};
use godwit_proto::id::{ImageId, NodeId, PoolId, VolumeId};

use crate::state::{State, millis_between};

/// For this many milliseconds, a volume is assumed to be nearly equal to its origin.
const FRESH_MS: u64 = 600_000;
/// How many clones of clones are followed back to their image.
const MAX_ANCESTORS: usize = 8;
/// Each one costs a pass over the blocks that are not shared yet.
const MAX_SIBLINGS: usize = 2;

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
    let is_eligible = |other: &&Volume| {
        replicas_of(other).any(|one| (one.node, one.pool) == (node, pool) && one.is_usable())
            && volume.node.is_some_and(|writer| may_read(writer, other))
    };
    let near = relatives(state, volume).into_iter().filter(is_eligible);
    let image = image_of(state, volume).map(|id| Seed::Image {
        id,
        // A migration must not wait for an image.
        may_fetch: volume.origin() == Some(VolumeOrigin::Image(id))
            && is_fresh(state, volume)
            && replicas_of(volume).all(|one| one.replaces.is_none()),
    });
    near.map(|other| Seed::Volume(other.id))
        .chain(image)
        .collect()
}

/// The disks in `pool` on `node` that descend from the same image or disk as that of a VM, the oldest first (REP-35).
#[must_use]
pub fn siblings(state: &State, volume: &Volume, node: NodeId, pool: PoolId) -> Vec<VolumeId> {
    let family = family_of(state, volume);
    let is_sibling = |other: &&Volume| {
        may_share(volume, other)
            && !is_closed_to_vms(other)
            && other.damage().is_none()
            && replicas_of(other).any(|one| (one.node, one.pool) == (node, pool) && one.is_usable())
            && family_of(state, other) == family
    };
    let mut found = Vec::from_iter(
        state
            .volumes_on(node)
            .filter(|_| !is_closed_to_vms(volume))
            .filter(is_sibling),
    );
    found.sort_by_key(|one| (one.meta.created, one.id));
    found
        .into_iter()
        .map(|one| one.id)
        .take(MAX_SIBLINGS)
        .collect()
}

/// The earliest known ancestor, which may have been deleted.
fn family_of(state: &State, volume: &Volume) -> VolumeOrigin {
    let ancestors = std::iter::successors(Some(volume), |one| source_of(state, one));
    let first = ancestors.take(MAX_ANCESTORS).last().unwrap_or(volume);
    first
        .origin()
        .unwrap_or(VolumeOrigin::Volume(first.public_id()))
}

/// Whether the next state of `volume` gives it a writer that its seeds were not chosen for.
pub(crate) fn exposes_seeds(volume: &Volume, next: &Replication) -> bool {
    is_closed_to_vms(volume)
        && next
            .primary()
            .is_some_and(|one| one.node.is_worker() && Some(one.node) != volume.node)
}

/// Whether a worker needs this replica of a snapshot's disk to send the next older one as a difference.
pub(crate) fn is_needed_as_base(state: &State, volume: &Volume, replica: &VolumeReplica) -> bool {
    replica.node.is_worker()
        && replica.is_in_sync()
        && is_closed_to_vms(volume)
        && replicas_of(volume)
            .any(|one| one.id != replica.id && shares_blocks(state, one.node, one.pool))
        && chain(state, volume).is_some_and(|all| {
            all.windows(2)
                .any(|pair| pair[0].id == volume.id && pair[1].node == Some(replica.node))
        })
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
    if !shares_blocks(state, node, pool) {
        return None;
    }
    match seeds(state, volume, node, pool).first()? {
        Seed::Volume(id) => Some(*id),
        Seed::Image { .. } => None,
    }
}

/// The other versions of the volume and of its source, the nearest first. A volume that a VM can use has none.
pub(crate) fn relatives<'a>(state: &'a State, volume: &'a Volume) -> Vec<&'a Volume> {
    let mut found = Vec::new();
    if !is_closed_to_vms(volume) {
        return found;
    }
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

/// The image that the volume was created from, or the disk that it is a clone of.
#[must_use]
pub fn image_of<'a>(state: &'a State, volume: &'a Volume) -> Option<ImageId> {
    let ancestors = std::iter::successors(Some(volume), |one| source_of(state, one));
    ancestors
        .take(MAX_ANCESTORS)
        .find_map(|one| match one.origin()? {
            VolumeOrigin::Image(id) => state.image(id).map(|_| id),
            VolumeOrigin::Volume(_) => None,
        })
}

/// Whether the writer is always a server. A VM's process may be compromised, and must not even read its own snapshots.
const fn is_closed_to_vms(volume: &Volume) -> bool {
    matches!(
        volume.holder,
        Some(ObjectRef::Snapshot(_) | ObjectRef::Job(_))
    )
}

fn may_share(volume: &Volume, other: &Volume) -> bool {
    other.id != volume.id
        && !other.erasing
        && project_name::project(&other.meta.name) == project_name::project(&volume.meta.name)
}

/// A worker may read only what it has (WRK-03).
fn may_read(node: NodeId, volume: &Volume) -> bool {
    !node.is_worker() || replicas_of(volume).any(|one| one.node == node && one.is_in_sync())
}

fn is_fresh(state: &State, volume: &Volume) -> bool {
    millis_between(volume.meta.created, state.now()) < FRESH_MS
}
