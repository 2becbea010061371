//! Deletes snapshots, and keeps those in local pools with their VM (BAK-06).

use godwit_proto::cluster::{Guest, ObjectRef, Replication, VmSnapshot, Volume, limits};
use godwit_proto::id::{GuestId, NodeId, SnapshotId, VolumeId};

use crate::state::{Context, Refusal, State, check};

impl State {
    /// The snapshots of a VM.
    pub fn snapshots_of(&self, guest: GuestId) -> impl Iterator<Item = &VmSnapshot> {
        self.objects::<VmSnapshot>()
            .filter(move |snapshot| snapshot.guest == guest)
    }

    /// Returns the full name of the new snapshot.
    pub(super) fn check_new_snapshot(&self, guest: &Guest, name: &str) -> Result<String, Refusal> {
        check::name("snapshot name", name)?;
        let full = format!("{}.{name}", guest.meta.name);
        if let Some(taken) = self.table::<VmSnapshot>().by_name(&full) {
            return Err(Refusal::NameTaken {
                name: name.into(),
                object: ObjectRef::Snapshot(taken.id),
            });
        }
        let count = self.snapshots_of(guest.id).count();
        check::below(count, limits::MAX_GUEST_SNAPSHOTS, "snapshots of this VM")?;
        Ok(full)
    }

    pub(super) fn delete_snapshot(
        &mut self,
        context: &Context<'_>,
        id: SnapshotId,
    ) -> Result<ObjectRef, Refusal> {
        let volumes: Vec<_> = self.table::<VmSnapshot>().want(id)?.volumes().collect();
        if let Some(job) = self
            .unfinished_jobs()
            .find(|job| job.task.snapshot() == Some(id))
        {
            return Err(self.in_use(ObjectRef::Snapshot(id), format!("job {}", job.meta.name)));
        }
        let nodes: Vec<NodeId> = volumes
            .iter()
            .filter_map(|id| self.volume(*id)?.node)
            .collect();
        let object = self.delete_object::<VmSnapshot>(context, id)?;
        volumes
            .into_iter()
            .for_each(|volume| self.discard_volume(context, volume));
        self.end_drains(context, &nodes);
        Ok(object)
    }

    /// The nodes that have the VM's own disks, if enough of them are up and can store the snapshot.
    #[must_use]
    pub fn snapshot_homes(&self, snapshot: &VmSnapshot) -> Option<Vec<NodeId>> {
        self.homes_beside(snapshot.guest, &snapshot.volumes().collect::<Vec<_>>())
    }

    pub(super) fn homes_beside(&self, guest: GuestId, volumes: &[VolumeId]) -> Option<Vec<NodeId>> {
        let guest = self
            .guest(guest)
            .filter(|guest| self.migration_of(guest).is_none())?;
        let copies = || {
            volumes
                .iter()
                .filter_map(|id| self.volume(*id)?.replication.as_deref())
        };
        let (_, own) = self
            .replicated_volumes(guest)
            .max_by_key(|(_, found)| found.wanted)?;
        let lasting = own
            .in_sync()
            .filter(|replica| !replica.is_retiring && replica.replaces.is_none())
            .filter(|replica| self.is_replica_working(replica));
        let can_store = |node: &NodeId| {
            self.node(*node)
                .is_some_and(|node| copies().all(|copy| node.pools.contains(&copy.pool)))
        };
        let homes: Vec<NodeId> = lasting
            .map(|replica| replica.node)
            .filter(can_store)
            .collect();
        copies()
            .all(|copy| usize::from(copy.wanted) <= homes.len())
            .then_some(homes)
    }

    /// Whether `volume` belongs to a snapshot that only `node` has, although its VM has moved to a node that could store it.
    pub(crate) fn is_left_behind(&self, volume: &Volume, node: NodeId) -> bool {
        let (Some(ObjectRef::Snapshot(id)), Some(replication)) =
            (volume.holder, &volume.replication)
        else {
            return false;
        };
        let Some((snapshot, guest)) = self
            .object::<VmSnapshot>(id)
            .and_then(|snapshot| Some((snapshot, self.guest(snapshot.guest)?)))
        else {
            return false;
        };
        let home = self.volume_node(guest).and_then(|home| self.node(home));
        volume.node == Some(node)
            && replication.wanted == 1
            && home.is_some_and(|home| home.id != node && home.pools.contains(&replication.pool))
            && self.snapshot_homes(snapshot).map_or_else(
                || self.migration_of(guest).is_some(),
                |homes| !homes.contains(&node),
            )
    }

    /// Gives the snapshots of a VM's disk at least as many replicas as `volume` now has, so that they survive what it does.
    pub(in crate::state) fn replicate_snapshots(
        &mut self,
        context: &Context<'_>,
        volume: VolumeId,
        wanted: u8,
    ) {
        let Some(guest) = self
            .volume(volume)
            .and_then(|volume| self.guest(volume.attached?))
        else {
            return;
        };
        let disk = guest
            .template
            .volumes
            .iter()
            .find(|disk| disk.volume == volume)
            .map(|disk| &disk.id);
        let mut copies = Vec::new();
        for snapshot in self.snapshots_of(guest.id) {
            if let Some(index) = snapshot
                .template
                .volumes
                .iter()
                .position(|found| Some(&found.id) == disk)
            {
                copies.push(snapshot.template.volumes[index].volume);
                copies.extend(snapshot.memory.filter(|_| index == 0));
            }
        }
        for job in self.unfinished_jobs().filter(|job| job.is_written) {
            let same = self.counterparts(job).filter(|(_, own)| own.id == volume);
            copies.extend(same.map(|(copy, _)| copy.id));
        }
        copies
            .into_iter()
            .for_each(|copy| self.raise_replica_count(context, copy, wanted));
    }

    /// The replicas that the volume of a snapshot needs to survive what its VM survives, if it has fewer. This is for the volumes
    /// that follow no local disk of the VM: those of disks that it no longer has, and the memory.
    pub(crate) fn replicas_for_lost_disk(&self, volume: &Volume) -> Option<u8> {
        let (Some(ObjectRef::Snapshot(id)), Some(own)) = (volume.holder, &volume.replication)
        else {
            return None;
        };
        let snapshot = self.object::<VmSnapshot>(id)?;
        let guest = self.guest(snapshot.guest)?;
        let saved = snapshot
            .template
            .volumes
            .iter()
            .find(|disk| disk.volume == volume.id);
        let local = guest.template.volumes.iter().filter_map(|disk| {
            Some((
                &disk.id,
                self.volume(disk.volume)?.replication.as_ref()?.wanted,
            ))
        });
        if local
            .clone()
            .any(|(id, _)| saved.is_some_and(|disk| disk.id == *id))
        {
            return None;
        }
        // A VM without local disks survives the loss of any node.
        let needed = local.map(|(_, wanted)| wanted).min().unwrap_or(2);
        (own.wanted + 1..=needed).rfind(|count| self.check_replica_count(own.pool, *count).is_ok())
    }

    /// Does nothing unless the volume is in a local pool.
    pub(in crate::state) fn raise_replica_count(
        &mut self,
        context: &Context<'_>,
        volume: VolumeId,
        wanted: u8,
    ) {
        if let Some(found) = self
            .volume(volume)
            .and_then(|volume| volume.replication.as_deref())
        {
            self.put_replication(
                context,
                volume,
                Replication {
                    wanted: wanted.max(found.wanted),
                    ..found.clone()
                },
            );
        }
    }
}
