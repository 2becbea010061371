//! Grows volumes (REP-13). [`before_growth`](crate::volumes::before_growth) has the rules for their files.

use godwit_proto::cluster::{EventKind, Guest, ObjectRef, Owner, PoolKind, Replication, Volume};
use godwit_proto::guest::DiskSpec;
use godwit_proto::id::{NodeId, VolumeId};
use godwit_proto::replica_file::MAX_VOLUME_BYTES;

use super::hardware_change::begin_change;
use super::{Context, Refusal, State, VmAction, backup, may_be_created_blank, rbd};

impl State {
    /// Checks whether a volume could grow now, before its file is extended.
    ///
    /// # Errors
    /// The refusal of [`GrowVolume`](godwit_proto::cluster::ResourceCommand::GrowVolume).
    pub fn check_growth(&self, volume: &Volume, size_bytes: u64) -> Result<(), Refusal> {
        let is_rbd = self.pools.want(volume.pool)?.kind == PoolKind::Rbd;
        check_size(volume, is_rbd, size_bytes)?;
        let more = size_bytes.saturating_sub(volume.size_bytes);
        self.check_quota(
            &volume.meta.name,
            godwit_proto::cluster::Resources::disk(more),
        )?;
        let guest = volume.attached.and_then(|guest| self.guest(guest));
        // An RBD image grows only when it is attached.
        if let Some(guest) = guest.filter(|guest| is_rbd && guest.ownership.owner != Owner::Nobody)
        {
            return Err(Refusal::invalid(
                "volume",
                format!("cannot be resized until VM {} is stopped", guest.meta.name),
            ));
        }
        let obstacle = obstacle(volume).or_else(|| fixed_size(guest?, volume.id));
        obstacle.map_or(Ok(()), |(found, fix)| {
            Err(Refusal::VolumeState {
                name: volume.meta.name.clone(),
                found,
                fix,
            })
        })?;
        guest.map_or(Ok(()), |guest| {
            self.check_conflicts(guest, VmAction::ResizeDisk)
        })
    }

    /// Whether a volume has never had data, so that its file may be missing or too short.
    #[must_use]
    pub fn is_blank(&self, volume: &Volume) -> bool {
        let guest = volume.attached.and_then(|guest| self.guest(guest));
        let highest = guest.map(|guest| guest.ownership.highest);
        may_be_created_blank(volume, highest.unwrap_or_default().next())
    }

    pub(super) fn grow_volume(
        &mut self,
        context: &Context<'_>,
        id: VolumeId,
        size_bytes: u64,
    ) -> Result<ObjectRef, Refusal> {
        let mut volume = self.volumes.want(id)?.clone();
        self.check_growth(&volume, size_bytes)?;
        let object = ObjectRef::Volume(id);
        let guest = volume.attached.and_then(|guest| self.guest(guest)).cloned();
        // The same size again repeats a growth that the VM's node could not apply.
        let is_pending = |guest: &Guest| guest.controls.change.is_some();
        if size_bytes == volume.size_bytes && !guest.as_ref().is_some_and(is_pending) {
            return Ok(object);
        }
        volume.size_bytes = size_bytes;
        volume.meta.revision = context.revision;
        volume.meta.generation = volume.meta.generation.next();
        let message = format!("resized volume {} to {size_bytes} bytes", volume.meta.name);
        let replicas = volume
            .mirrored()
            .into_iter()
            .flat_map(|found| &found.replicas);
        let nodes: Vec<NodeId> = replicas
            .map(|replica| replica.node)
            .filter(|node| self.node(*node).is_some())
            .collect();
        self.volumes.put(volume);
        self.changed(context, object);
        self.happened(context, object, EventKind::Updated, message);
        for node in nodes {
            self.index.tell(node, context.revision);
        }
        if let Some(mut guest) = guest {
            backup::end_tracking(&mut guest);
            if guest.ownership.owner != Owner::Nobody {
                begin_change(&mut guest);
                guest.meta.generation = guest.meta.generation.next();
            }
            self.put_guest(context, guest);
        }
        Ok(object)
    }
}

/// Why a disk of `guest` has a fixed size, and the fix.
fn fixed_size(guest: &Guest, volume: VolumeId) -> Option<(&'static str, &'static str)> {
    let disk = guest
        .template
        .volumes
        .iter()
        .find(|disk| disk.volume == volume)?;
    if disk.id == DiskSpec::UEFI_VARIABLES {
        Some(("holds a VM's UEFI variables, which have a fixed size", ""))
    } else {
        disk.read_only.then_some((
            "is attached read-only or as a CD-ROM",
            "detach it from its VM first",
        ))
    }
}

fn check_size(volume: &Volume, is_rbd: bool, size_bytes: u64) -> Result<(), Refusal> {
    let problem = if size_bytes < volume.size_bytes {
        format!(
            "must be at least the current {} bytes: shrinking would cut off the guest's data; create a smaller volume, \
             and copy the data in the guest",
            volume.size_bytes
        )
    } else if is_rbd {
        return rbd::check_size(size_bytes);
    } else if !size_bytes.is_multiple_of(512) {
        "must be a multiple of 512 bytes".into()
    } else if size_bytes > MAX_VOLUME_BYTES && volume.node.is_some() {
        format!(
            "must be at most {} TiB in a local pool; use a shared pool",
            MAX_VOLUME_BYTES >> 40
        )
    } else {
        return Ok(());
    };
    Err(Refusal::invalid("size", problem))
}

/// Why a volume cannot grow, and the fix.
fn obstacle(volume: &Volume) -> Option<(&'static str, &'static str)> {
    Some(match volume.holder {
        _ if volume.erasing => ("is being deleted", ""),
        Some(ObjectRef::Job(_)) => ("is being written by a job", "wait for the job to finish"),
        Some(_) => (
            "belongs to a snapshot",
            "resize the VM's own volume instead",
        ),
        None if volume.node.is_some() && volume.replication.is_none() => (
            "has not been converted since the upgrade",
            "migrate or restart its VM once, and check that its node is up",
        ),
        None if volume.mirrored().is_some_and(Replication::is_moving) => {
            ("is moving to another pool", "wait for the move to finish")
        }
        None => return None,
    })
}
