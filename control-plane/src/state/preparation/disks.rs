//! The replicas that a preparation adds. They are like those of a migration, which finds them in sync.

use godwit_proto::cluster::{Guest, Migration, ObjectRef, Replication, Volume, VolumeReplica};
use godwit_proto::id::NodeId;

use crate::plan::replica_fault;
use crate::state::replication::add;
use crate::state::{Context, State, VmAction};

impl State {
    /// The node that a VM's drain is prepared for.
    #[must_use]
    pub fn prepared_target(&self, guest: &Guest) -> Option<NodeId> {
        self.prepared_vm(guest)?.target
    }

    /// Whether a replica exists only for a preparation, and no migration depends on it yet.
    #[must_use]
    pub fn is_prepared_replica(&self, volume: &Volume, replica: &VolumeReplica) -> bool {
        replica.replaces.is_some()
            && volume
                .attached
                .and_then(|guest| self.guest(guest))
                .filter(|guest| self.migration_of(guest).is_none_or(Migration::is_in_place))
                .is_some_and(|guest| self.prepared_target(guest) == Some(replica.node))
    }

    /// Whether a VM has such a replica.
    pub(crate) fn has_prepared_replica(&self, guest: &Guest) -> bool {
        self.replicated_volumes(guest).any(|(volume, found)| {
            let mut replicas = found.replicas.iter();
            replicas.any(|one| self.is_prepared_replica(volume, one))
        })
    }

    /// The bandwidth limit for a volume that a preparation is copying.
    pub(crate) fn prepared_copy_rate(&self, volume: &Volume) -> Option<u64> {
        let mut replicas = volume.mirrored()?.replicas.iter();
        replicas.find(|one| !one.is_in_sync() && self.is_prepared_replica(volume, one))?;
        let node = volume.node?;
        let copies = self.disk_copies(node).count().max(1) as u64;
        Some(self.preparation(node)?.bandwidth.div_ceil(copies))
    }

    /// The replicas that the preparation of `node` is copying now.
    pub(super) fn disk_copies(&self, node: NodeId) -> impl Iterator<Item = &VolumeReplica> {
        self.with_targets(node).flat_map(move |(guest, target)| {
            let replicas = self.replicated_volumes(guest);
            let replicas = replicas.filter_map(move |(_, found)| found.on(target));
            replicas.filter(|one| {
                one.replaces.is_some() && !one.is_in_sync() && replica_fault(self, one).is_none()
            })
        })
    }

    /// The VMs of a node's preparation that were not given up.
    pub(super) fn with_targets(&self, node: NodeId) -> impl Iterator<Item = (&Guest, NodeId)> {
        let vms = self.preparation(node).into_iter().flat_map(|one| &one.vms);
        vms.filter_map(|vm| Some((self.guest(vm.guest)?, vm.target?)))
    }

    /// Adds the replicas of one VM at a time, so that a drain that comes early finds some VMs complete.
    pub(super) fn begin_disk_copy(&mut self, context: &Context<'_>, node: NodeId) {
        if self.drain_of(node).is_some() || self.disk_copies(node).next().is_some() {
            return;
        }
        let next = self.with_targets(node).find(|&(guest, target)| {
            let mut volumes = self.replicated_volumes(guest);
            volumes.any(|(_, found)| found.on(target).is_none())
                && self.why_disks_wait(guest, target).is_none()
        });
        let Some((guest, target)) = next else {
            return;
        };
        let lacking = self
            .replicated_volumes(guest)
            .filter_map(|(volume, found)| {
                let mut found = Some(found).filter(|it| it.on(target).is_none())?.clone();
                let primary = found.writer.replica;
                add(self, &mut found, target, context.now).replaces = Some(primary);
                Some((volume.id, found))
            });
        for (volume, replication) in Vec::from_iter(lacking) {
            self.put_replication(context, volume, replication);
        }
    }

    /// Retires the copies of the disks that have left their VM in this entry.
    pub(super) fn release_detached(&mut self, context: &Context<'_>) {
        let changed = self.journal.changed_at(context.revision);
        let detached = changed.filter_map(|object| {
            let ObjectRef::Volume(id) = object else {
                return None;
            };
            let found = self
                .volume(id)
                .filter(|it| it.attached.is_none())?
                .mirrored()?;
            let has_copy = found.replicas.iter().any(|one| one.replaces.is_some());
            has_copy.then(|| (id, found.clone()))
        });
        for (volume, replication) in Vec::from_iter(detached) {
            self.put_replication(context, volume, replication);
        }
    }

    /// Why a VM cannot get its replicas on `target` for now.
    pub(super) fn why_disks_wait(&self, guest: &Guest, target: NodeId) -> Option<String> {
        let mut ends = self.home_of(guest).into_iter().chain([target]);
        if let Some(down) = ends.find(|node| !self.holds_lease(*node)) {
            return Some(format!("{} is down", self.name_of(down)));
        }
        let allowed = self
            .check_conflicts(guest, VmAction::Migrate)
            .and_then(|()| self.check_replicas_can_migrate(guest, target));
        if let Err(refusal) = allowed {
            return Some(refusal.to_string());
        }
        let mut volumes = self.replicated_volumes(guest);
        volumes.find_map(|(volume, found)| self.needed_repair(volume, found))
    }

    /// Why the copies of a VM on `target` must be given up.
    pub(super) fn obstacle(&self, guest: &Guest, target: NodeId) -> Option<String> {
        let Some(node) = self.node(target) else {
            return Some("its target was removed".into());
        };
        let name = &node.meta.name;
        if self.is_drained(target) {
            return Some(format!("its target {name} was drained"));
        }
        let migration = self.migration_of(guest).filter(|it| !it.is_in_place());
        if let Some(migration) = migration {
            let other = self.name_of(migration.target);
            return (migration.target != target).then(|| format!("it began to migrate to {other}"));
        }
        let has_copy = self
            .replicated_volumes(guest)
            .any(|(_, found)| found.on(target).is_some_and(|one| one.replaces.is_some()));
        self.replicated_volumes(guest).find_map(|(volume, found)| {
            if !node.pools.contains(&found.pool) {
                return Some(format!("its target {name} lacks the pool of a disk"));
            }
            // The planner leaves a VM with such copies alone, and its repairs matter more.
            self.needed_repair(volume, found).filter(|_| has_copy)
        })
    }

    /// Why the planner has to change the replicas of a volume, if it has.
    fn needed_repair(&self, volume: &Volume, found: &Replication) -> Option<String> {
        let own = || found.replicas.iter().filter(|one| one.replaces.is_none());
        let is_damaged = |one: &VolumeReplica| {
            one.is_discarded || one.problem.as_ref().is_some_and(|problem| problem.is_lost)
        };
        let is_leaving = |one: &VolumeReplica| {
            one.id != found.writer.replica
                && (one.is_retiring
                    || replica_fault(self, one).is_some()
                    || self.drain_moving_replicas(one.node).is_some())
        };
        let needs_planner = found.is_moving()
            || own().count() != usize::from(found.wanted)
            || own().any(is_leaving)
            || found.replicas.iter().any(is_damaged);
        let name = &volume.meta.name;
        needs_planner
            .then(|| format!("the replicas of volume {name} must be repaired or moved first"))
    }
}
