//! Free space in local pools, as a constraint on migrations that copy volumes.
//!
//! Space changes all the time, so it is not in the log: nodes are asked for it, and the result is added to a copy of the
//! [`Inventory`]. The state's own inventory has none, so applying a command never depends on it. What was not measured
//! constrains nothing; the target node checks again before and while it receives data.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use godwit_proto::api::{HostUsage, PoolSpace};
use godwit_proto::cluster::{Guest, Migration, MigrationPhase, SyncState, Volume};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{ImageId, NodeId, PoolId, Revision, VolumeId};

use super::filter::Rejection;
use super::inventory::Inventory;
use crate::state::{Refusal, State};
use crate::volumes::{close_seed, image_of};

const MIB: u64 = 1 << 20;

/// Measurements of local pools and their volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// The revision of the state before the nodes were asked.
    revision: Revision,
    pools: BTreeMap<(NodeId, PoolId), PoolSpace>,
    allocated: BTreeMap<(NodeId, VolumeId), u64>,
    /// The bytes of the images that each node has.
    images: BTreeMap<(NodeId, ImageId), u64>,
    /// The bytes of each volume that equal its image, where they were estimated.
    image_bytes: BTreeMap<VolumeId, u64>,
    /// The bytes that migrations have yet to write, by node and file system.
    incoming: BTreeMap<(NodeId, u64), u64>,
    /// The new replicas that `incoming` includes.
    reserved: BTreeSet<(NodeId, VolumeId)>,
    /// The nodes on which sharing was about to free space when the measurement began.
    freeing: BTreeSet<NodeId>,
}

/// A volume that a migration copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalVolume {
    /// The volume.
    pub id: VolumeId,
    /// Its pool.
    pub pool: PoolId,
    /// The node that has it.
    pub node: NodeId,
    /// The nodes with a replica, and whether it is in sync.
    replicas: Vec<(NodeId, bool)>,
    /// The volume on the target that the copy will start from.
    seed: Option<VolumeId>,
    /// See [`Replication::copy_bytes`](godwit_proto::cluster::Replication::copy_bytes).
    copy_bytes: u64,
}

impl LocalVolume {
    /// `None` for a volume that is not in a local pool.
    pub(crate) fn of(volume: &Volume) -> Option<Self> {
        let replicas = volume
            .mirrored()
            .into_iter()
            .flat_map(|found| &found.replicas);
        Some(Self {
            id: volume.id,
            pool: volume.mirrored().map_or(volume.pool, |found| found.pool),
            node: volume.node?,
            seed: None,
            copy_bytes: volume.mirrored().map_or(0, |found| found.copy_bytes),
            replicas: replicas
                .map(|replica| (replica.node, replica.is_usable()))
                .collect(),
        })
    }

    /// As [`Self::of`], for a new replica on `target`.
    pub(crate) fn seeded(state: &State, volume: &Volume, target: NodeId) -> Option<Self> {
        Some(Self {
            seed: close_seed(state, volume, target),
            ..Self::of(volume)?
        })
    }

    fn is_in_sync_on(&self, node: NodeId) -> bool {
        self.replicas.contains(&(node, true))
    }
}

/// The volumes of a VM that are in local pools.
pub fn local_volumes(state: &State, guest: &Guest) -> impl Iterator<Item = LocalVolume> {
    guest
        .template
        .volumes
        .iter()
        .filter_map(|attachment| LocalVolume::of(state.volume(attachment.volume)?))
}

/// Whether a migration of the VM copies volumes.
#[must_use]
pub fn has_local_volumes(state: &State, guest: &Guest) -> bool {
    local_volumes(state, guest).next().is_some()
}

/// The figures of a file system that is too full for a VM's volumes, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// What the VM's volumes need there.
    pub needed: u64,
    /// What is free, including the next two.
    pub free: u64,
    /// What migrations must leave free.
    pub reserve: u64,
    /// What other migrations have yet to write.
    pub incoming: u64,
}

impl Shortage {
    const fn missing(&self) -> u64 {
        let taken = self.reserve.saturating_add(self.incoming);
        self.needed.saturating_add(taken).saturating_sub(self.free)
    }

    /// How much has to be freed, in MiB.
    #[must_use]
    pub const fn missing_mib(&self) -> u64 {
        self.missing().div_ceil(MIB)
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the VM's disks need {} MiB; {} MiB are free, of which {} MiB are reserved",
            self.needed.div_ceil(MIB),
            self.free / MIB,
            self.reserve.div_ceil(MIB)
        )?;
        match self.incoming.div_ceil(MIB) {
            0 => Ok(()),
            incoming => write!(f, " and {incoming} MiB are needed by other migrations"),
        }
    }
}

impl Space {
    /// No measurements yet. `revision` is that of the state before any node is asked.
    #[must_use]
    pub fn at(revision: Revision) -> Self {
        Self {
            revision,
            ..Self::default()
        }
    }

    /// Adds the measurements of a node.
    pub fn add(&mut self, node: NodeId, usage: &HostUsage) {
        let Some(space) = &usage.space else {
            // Older releases report only what is free.
            for (file_system, room) in (0..).zip(&usage.node.pools) {
                if let (Ok(pool), 1..) = (room.pool.parse(), room.total_bytes) {
                    let space = PoolSpace {
                        file_system,
                        free_bytes: room.free_bytes,
                        reserve_bytes: 0,
                    };
                    self.pools.insert((node, pool), space);
                }
            }
            return;
        };
        let pools = space.pools.iter();
        let pools = pools.filter_map(|(id, space)| Some(((node, id.parse().ok()?), *space)));
        self.pools.extend(pools);
        let volumes = space.volumes.iter();
        let volumes = volumes.filter_map(|(id, bytes)| Some(((node, id.parse().ok()?), *bytes)));
        self.allocated.extend(volumes);
        let images = space.images.iter();
        let images = images.filter_map(|(id, bytes)| Some(((node, id.parse().ok()?), *bytes)));
        self.images.extend(images);
    }

    /// Adds a node's estimates of how many bytes of each volume equal its image.
    pub fn add_image_bytes(&mut self, estimates: &BTreeMap<String, u64>) {
        let estimates = estimates.iter();
        self.image_bytes.extend(
            estimates.filter_map(|(id, bytes)| Some((id.parse::<VolumeId>().ok()?, *bytes))),
        );
    }

    /// The part of [`Space::bytes_to_copy`] that `target` would take from its own copy of an image (REP-25).
    #[must_use]
    pub fn bytes_from_images(&self, state: &State, guest: &Guest, target: NodeId) -> u64 {
        let from_image = |volume: LocalVolume| {
            let image = image_of(state, state.volume(volume.id)?)?;
            let pool = self.pools.get(&(target, volume.pool))?;
            let spare = pool.free_bytes.saturating_sub(pool.reserve_bytes);
            let is_seeded = spare / 2 > *self.images.get(&(target, image))?
                && volume.replicas.iter().all(|(node, _)| *node != target);
            let equal = self.image_bytes.get(&volume.id).filter(|_| is_seeded)?;
            Some(self.allocated(volume.node, volume.id).min(*equal))
        };
        local_volumes(state, guest)
            .filter_map(from_image)
            .fold(0, u64::saturating_add)
    }

    /// As [`Space::at`], for measurements that are compared with later states.
    #[must_use]
    pub fn before(state: &State) -> Self {
        Self {
            freeing: state.freeing_space().map(|(node, _)| node).collect(),
            ..Self::at(state.revision())
        }
    }

    /// These measurements without the nodes on which sharing is about to free space (REP-35), where a lack of it is no
    /// reason to give up yet. `None` if there are no such nodes.
    pub(crate) fn after_sharing(&self, state: &State) -> Option<Self> {
        let mut freeing = self.freeing.clone();
        freeing.extend(state.freeing_space().map(|(node, _)| node));
        (!freeing.is_empty()).then(|| {
            let mut space = self.clone();
            space.pools.retain(|(node, _), _| !freeing.contains(node));
            space
        })
    }

    /// The state's inventory with these measurements, less what migrations in progress still need.
    #[must_use]
    pub fn inventory(&self, state: &State) -> Inventory {
        let mut inventory = state.inventory().clone();
        if !self.pools.is_empty() {
            inventory.space = self.with_copies(state);
        }
        inventory
    }

    /// The data that a migration of a VM to `target` would copy. A stale replica counts as absent.
    #[must_use]
    pub fn bytes_to_copy(&self, state: &State, guest: &Guest, target: NodeId) -> u64 {
        local_volumes(state, guest)
            .filter(|volume| !volume.is_in_sync_on(target))
            .map(|volume| self.allocated(volume.node, volume.id))
            .fold(0, u64::saturating_add)
    }

    /// Checks whether `target` has space for the volumes of a VM.
    ///
    /// # Errors
    /// The pools that are too full, with the figures and the fix.
    pub fn check(&self, state: &State, guest: &Guest, target: NodeId) -> Result<(), CodedError> {
        let volumes: Vec<_> = local_volumes(state, guest).collect();
        let space = self.with_copies(state);
        verdict(state, guest, target, space.shortages(&volumes, target))
    }

    /// Checks whether the rest of a migration fits on its target, after those other migrations for which `precedes`
    /// is true.
    ///
    /// # Errors
    /// As [`Space::check`].
    pub fn check_rest(
        &self,
        state: &State,
        migration: &Migration,
        precedes: impl Fn(&Migration) -> bool,
    ) -> Result<(), CodedError> {
        let Some(guest) = state.guest(migration.guest) else {
            return Ok(());
        };
        let space =
            self.with_migrations(state, |other| other.id != migration.id && precedes(other));
        let shortages = space.lacks(migration.target, self.rest(state, migration));
        verdict(state, guest, migration.target, shortages)
    }

    /// These measurements, less what migrations and new replicas still need.
    pub(crate) fn with_copies(&self, state: &State) -> Self {
        let mut space = self.with_migrations(state, |_| true);
        for volume in state.volumes().filter(|_| self.is_measured()) {
            let (Some(replication), Some(source)) = (volume.mirrored(), volume.node) else {
                continue;
            };
            let guest = volume.attached.and_then(|guest| state.guest(guest));
            let counted = guest
                .and_then(|guest| state.migration_of(guest))
                .map(|found| found.target);
            for replica in replication
                .replicas
                .iter()
                .filter(|one| Some(one.node) != counted)
            {
                // A short copy may have started and finished since the measurement.
                let is_unmeasured = volume.meta.revision > self.revision
                    && !self.allocated.contains_key(&(replica.node, volume.id));
                if replica.sync == SyncState::New || is_unmeasured {
                    let seed = close_seed(state, volume, replica.node);
                    let present = self
                        .allocated(replica.node, volume.id)
                        .max(self.shared(replica.node, seed));
                    let rest = self.allocated(source, volume.id).saturating_sub(present);
                    space.take(replica.node, vec![(replica.pool, rest)]);
                    space.reserved.insert((replica.node, volume.id));
                }
            }
        }
        space
    }

    /// Why `target` has too little space for these volumes.
    pub(crate) fn rejections(
        &self,
        state: &State,
        volumes: &[LocalVolume],
        target: NodeId,
    ) -> impl Iterator<Item = Rejection> {
        self.shortages(volumes, target)
            .into_iter()
            .map(|one| rejection(state, one))
    }

    fn with_migrations(&self, state: &State, counts: impl Fn(&Migration) -> bool) -> Self {
        let mut space = self.clone();
        for migration in state.migrations() {
            let was_writing = match migration.phase {
                MigrationPhase::Prepared | MigrationPhase::WindowOpen => true,
                // It may have written its data after the measurement.
                MigrationPhase::Completed { .. } => migration.meta.revision > self.revision,
                MigrationPhase::Aborted { .. } => false,
            };
            if was_writing && !migration.is_in_place() && counts(migration) {
                space.take(migration.target, self.rest(state, migration));
            }
        }
        space
    }

    fn allocated(&self, node: NodeId, volume: VolumeId) -> u64 {
        self.allocated.get(&(node, volume)).copied().unwrap_or(0)
    }

    /// The most bytes that a copy can share with its seed. Only the resync finds out how many differ, so its node watches the
    /// free space (REP-25).
    fn shared(&self, node: NodeId, seed: Option<VolumeId>) -> u64 {
        let Some(seed) = seed else {
            return 0;
        };
        // A seed that has arrived since the measurement is counted as incoming.
        self.allocated
            .get(&(node, seed))
            .copied()
            .unwrap_or(u64::MAX)
    }

    /// The bytes that a migration has yet to write for each volume.
    fn rest(&self, state: &State, migration: &Migration) -> Vec<(PoolId, u64)> {
        let guest = state.guest(migration.guest).into_iter();
        let volumes = guest.flat_map(|guest| local_volumes(state, guest));
        let volumes = volumes.filter(|volume| {
            migration.phase.is_finished() || !volume.is_in_sync_on(migration.target)
        });
        let rest = volumes.map(|volume| {
            let all = self.allocated(migration.source, volume.id);
            let copied = self.allocated(migration.target, volume.id);
            (volume.pool, all.saturating_sub(copied))
        });
        rest.collect()
    }

    /// The bytes that a new migration to `target` would write for each volume.
    fn needs(&self, volumes: &[LocalVolume], target: NodeId) -> Vec<(PoolId, u64)> {
        let copied = volumes.iter().filter(|volume| {
            volume.node != target
                && !volume.is_in_sync_on(target)
                && !self.reserved.contains(&(target, volume.id))
        });
        let needs = copied.map(|volume| {
            // A stale replica is updated in place.
            let present = match volume.replicas.contains(&(target, false)) {
                true => self.allocated(target, volume.id),
                false => self.shared(target, volume.seed),
            };
            let all = self.allocated(volume.node, volume.id);
            (
                volume.pool,
                all.saturating_sub(present).max(volume.copy_bytes.min(all)),
            )
        });
        needs.collect()
    }

    fn take(&mut self, target: NodeId, needs: Vec<(PoolId, u64)>) {
        for (pool, bytes) in needs {
            if let Some(pool) = self.pools.get(&(target, pool)) {
                let incoming = self.incoming.entry((target, pool.file_system)).or_default();
                *incoming = incoming.saturating_add(bytes);
            }
        }
    }

    /// Counts a planned migration of these volumes.
    pub(crate) fn plan(&mut self, volumes: &[LocalVolume], target: NodeId) {
        self.take(target, self.needs(volumes, target));
    }

    /// Whether any pool was measured.
    pub(super) fn is_measured(&self) -> bool {
        !self.pools.is_empty()
    }

    /// The file systems of `target` that are too full for these volumes, each by one of its pools.
    pub(super) fn shortages(
        &self,
        volumes: &[LocalVolume],
        target: NodeId,
    ) -> Vec<(PoolId, Shortage)> {
        self.lacks(target, self.needs(volumes, target))
    }

    fn lacks(&self, target: NodeId, needs: Vec<(PoolId, u64)>) -> Vec<(PoolId, Shortage)> {
        let mut file_systems = BTreeMap::new();
        for (pool, bytes) in needs {
            let Some(space) = self.pools.get(&(target, pool)) else {
                continue;
            };
            let incoming = self.incoming.get(&(target, space.file_system));
            let empty = Shortage {
                needed: 0,
                free: space.free_bytes,
                reserve: space.reserve_bytes,
                incoming: incoming.copied().unwrap_or(0),
            };
            let (_, sum) = file_systems
                .entry(space.file_system)
                .or_insert((pool, empty));
            sum.needed = sum.needed.saturating_add(bytes);
        }
        let all = file_systems.into_values();
        all.filter(|(_, sum)| sum.missing() > 0).collect()
    }
}

fn rejection(state: &State, (pool, shortage): (PoolId, Shortage)) -> Rejection {
    let name = state.pool(pool).map(|pool| pool.meta.name.clone());
    Rejection::PoolSpace {
        pool: name.unwrap_or_else(|| pool.to_string()),
        shortage,
    }
}

fn verdict(
    state: &State,
    guest: &Guest,
    target: NodeId,
    shortages: Vec<(PoolId, Shortage)>,
) -> Result<(), CodedError> {
    let Some(node) = state.node(target).filter(|_| !shortages.is_empty()) else {
        return Ok(());
    };
    let rejections = shortages.into_iter().map(|one| rejection(state, one));
    let refusal = Refusal::DoesNotFit {
        guest: guest.meta.name.clone(),
        node: node.meta.name.clone(),
        rejections: rejections.collect(),
    };
    Err(refusal.to_coded_error())
}
