//! Offline migrations, which move the local volumes of a VM that has no owner.
//!
//! No node gets an epoch, so none can run the VM, and the volumes cannot change while they are copied. The commit of
//! `Complete` is therefore the whole handover, and the migration can be aborted at any time before it.

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    AbortCause, EventKind, FeatureLevel, Guest, Migration, MigrationPhase, ObjectRef, Owner,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId, NodeId};

use super::migration::check_error;
use super::{Context, Refusal, State};
use crate::scheduler::local_volumes;

impl State {
    /// Whether the feature level allows offline migrations.
    #[must_use]
    pub fn supports_offline_migration(&self) -> bool {
        self.feature_level >= FeatureLevel::COMMITTED
    }

    /// The offline migrations in progress.
    pub fn offline_migrations(&self) -> impl Iterator<Item = &Migration> {
        self.index
            .offline
            .values()
            .filter_map(|id| self.migration(*id))
    }

    /// The offline migration with this ID, if it is in progress.
    #[must_use]
    pub fn offline_migration(&self, id: MigrationId) -> Option<&Migration> {
        self.migration(id)
            .filter(|found| found.offline && !found.phase.is_finished())
    }

    /// The offline migration of a VM, if one is in progress.
    #[must_use]
    pub fn offline_migration_of(&self, guest: GuestId) -> Option<&Migration> {
        self.migration(*self.index.offline.get(&guest)?)
    }

    /// The node that has the local volumes of a VM.
    #[must_use]
    pub fn volume_node(&self, guest: &Guest) -> Option<NodeId> {
        local_volumes(self, guest).next().map(|volume| volume.node)
    }

    /// The node that a VM runs on, or else the one that has its local volumes.
    pub(super) fn home_of(&self, guest: &Guest) -> Option<NodeId> {
        let host = guest.ownership.hosts().next();
        host.or_else(|| self.volume_node(guest))
    }

    /// The VMs that have no owner and a local volume on `node`, by ID.
    #[must_use]
    pub fn stopped_on(&self, node: NodeId) -> Vec<&Guest> {
        let ids: BTreeSet<GuestId> = self.volume_users(node).collect();
        let guests = ids.into_iter().filter_map(|id| self.guest(id));
        guests
            .filter(|guest| guest.ownership.owner == Owner::Nobody)
            .collect()
    }

    /// The stopped VMs that the drain of `node` has yet to migrate.
    #[must_use]
    pub fn stopped_to_drain(&self, node: NodeId) -> Vec<&Guest> {
        match self.drains_stopped_vms(node) {
            true => self
                .stopped_on(node)
                .into_iter()
                .filter(|vm| !self.leaves_disks(node, vm.id))
                .collect(),
            false => Vec::new(),
        }
    }

    /// Whether the drain of `node` waits for volumes that are there or are arriving.
    pub(crate) fn drain_awaits_volumes(&self, node: NodeId) -> bool {
        self.drains_stopped_vms(node)
            && (self
                .volume_users(node)
                .any(|vm| !self.leaves_disks(node, vm))
                || self.offline_migrations().any(|found| found.target == node))
            || self.drain_awaits_replicas(node)
            || self.drain_of(node).is_some()
                && self
                    .volumes()
                    .any(|volume| self.is_left_behind(volume, node))
    }

    fn drains_stopped_vms(&self, node: NodeId) -> bool {
        self.drain_of(node).is_some_and(|drain| drain.stopped_vms)
    }

    pub(super) fn volume_users(&self, node: NodeId) -> impl Iterator<Item = GuestId> {
        let local = self
            .volumes()
            .filter(move |volume| volume.node == Some(node));
        local.filter_map(|volume| volume.attached)
    }

    /// The source of a new offline migration.
    pub(super) fn offline_source(&self, guest: &Guest) -> Result<NodeId, Refusal> {
        let (found, fix) = match (guest.ownership.owner, self.volume_node(guest)) {
            (Owner::Nobody, Some(node)) => return Ok(node),
            (Owner::Nobody, None) => ("has no local disks", "start it on the target node"),
            _ => ("has been started", "try again"),
        };
        Err(Refusal::guest_state(guest, found, fix))
    }

    pub(super) fn complete_offline(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
        epoch: Epoch,
    ) -> Result<ObjectRef, Refusal> {
        let mut migration = self.migrations.want(id)?.clone();
        let guest = self.guests.want(migration.guest)?.clone();
        if migration.token.take().is_none()
            || epoch != migration.successor
            || self.is_copying_disks(&migration)
        {
            return Err(Refusal::migration_phase(&migration));
        }
        migration.phase = MigrationPhase::Completed { at: context.now };
        let (object, target) = (ObjectRef::Migration(id), migration.target);
        let message = format!(
            "migrated stopped VM {} to {}",
            guest.meta.name,
            self.name_of(target)
        );
        self.put_migration(context, migration);
        self.happened(context, object, EventKind::MigrationCompleted, message);
        self.settle_volumes(context, &guest, target);
        self.put_guest(context, guest);
        Ok(object)
    }

    pub(super) fn abort_offline(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
        cause: AbortCause,
        error: &CodedError,
    ) -> Result<ObjectRef, Refusal> {
        if cause != AbortCause::NotOpened {
            return Err(Refusal::MigrationPhase {
                phase: MigrationPhase::Prepared,
            });
        }
        check_error(error)?;
        let target = self.migrations.want(id)?.target;
        self.abort_migration(context, id, error.clone());
        self.end_drains(context, &[target]);
        Ok(ObjectRef::Migration(id))
    }

    /// Aborts the offline migrations from and to a node that is being removed.
    pub(super) fn abort_offline_of_node(&mut self, context: &Context<'_>, node: NodeId) {
        let affected = self
            .offline_migrations()
            .filter(|found| [found.source, found.target].contains(&node));
        let affected: Vec<_> = affected.map(|found| (found.id, found.target)).collect();
        for (id, target) in affected {
            let error = CodedError::new(ErrorCode::NodeNotReady, "the node was removed");
            self.abort_migration(context, id, error);
            self.end_drains(context, &[target]);
        }
    }
}
