//! The replicas that have yet to share their blocks with related disks (REP-35).

use godwit_proto::cluster::{
    ObjectRef, PendingSharing, ReplicaId, Replication, SyncState, Volume, VolumeReplica,
};
use godwit_proto::id::NodeId;

use super::{Context, Refusal, State, check};
use crate::volumes::{shares_blocks, siblings};

impl State {
    /// The replicas that are to share their blocks, each with the error of its last attempt.
    pub fn pending_sharing(&self) -> impl Iterator<Item = (&Volume, &VolumeReplica, Option<&str>)> {
        self.volumes().flat_map(|volume| {
            volume.sharing.iter().filter_map(move |one| {
                let replica = volume.mirrored()?.replica(one.replica)?;
                Some((volume, replica, one.error.as_deref()))
            })
        })
    }

    /// The nodes on which sharing is about to free space, each with the volume: it has arrived, or is migrating there.
    pub(crate) fn freeing_space(&self) -> impl Iterator<Item = (NodeId, &Volume)> {
        let arrived = self
            .pending_sharing()
            .filter(|(_, replica, error)| error.is_none() && self.is_replica_working(replica))
            .map(|(volume, replica, _)| (replica.node, volume));
        let migrations = self.migrations().filter(|one| !one.phase.is_finished());
        let arriving = migrations.flat_map(|migration| {
            let guest = self.guest(migration.guest).into_iter();
            let volumes = guest.flat_map(|guest| self.replicated_volumes(guest));
            volumes.filter_map(|(volume, found)| {
                let is_related = |node| !siblings(self, volume, node, found.pool).is_empty();
                let is_copied = found.on(migration.target)?.replaces.is_some();
                (is_copied
                    && shares_blocks(self, migration.target, found.pool)
                    && (is_related(migration.source) || is_related(migration.target)))
                .then_some((migration.target, volume))
            })
        });
        arrived.chain(arriving)
    }

    /// Updates the list of `volume`, whose replicas change from `before` to `next`.
    pub(super) fn list_sharing(
        &self,
        volume: &mut Volume,
        before: Option<&Replication>,
        next: &Replication,
    ) {
        volume
            .sharing
            .retain(|one| next.replica(one.replica).is_some());
        for replica in next.in_sync().filter(|_| self.has_level_5()) {
            let was = before.and_then(|before| before.replica(replica.id));
            if was.is_some_and(|was| was.sync == SyncState::New)
                && shares_blocks(self, replica.node, replica.pool)
                && !siblings(self, volume, replica.node, replica.pool).is_empty()
            {
                volume.sharing.push(PendingSharing {
                    replica: replica.id,
                    error: None,
                });
            }
        }
    }

    pub(super) fn end_sharing(
        &mut self,
        context: &Context<'_>,
        mut volume: Volume,
        id: ReplicaId,
        error: Option<&str>,
    ) -> Result<ObjectRef, Refusal> {
        error.map_or(Ok(()), |error| check::text("error", error))?;
        let object = ObjectRef::Volume(volume.id);
        let node = volume
            .mirrored()
            .and_then(|found| Some(found.replica(id)?.node));
        let index = volume.sharing.iter().position(|one| one.replica == id);
        let (Some(node), Some(index)) = (node, index) else {
            return Err(Refusal::volume_state(&volume, "has no blocks to share", ""));
        };
        match error {
            None => drop(volume.sharing.remove(index)),
            Some(error) => {
                volume.sharing[index].error = Some(error.into());
                let (name, node) = (&volume.meta.name, self.name_of(node));
                let message = format!(
                    "volume {name} takes its full space on {node}, because it cannot share blocks with related disks: {error}"
                );
                self.updated(context, object, message);
            }
        }
        volume.meta.revision = context.revision;
        self.volumes.put(volume);
        self.changed(context, object);
        Ok(object)
    }
}
