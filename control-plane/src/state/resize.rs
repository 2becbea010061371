//! Grows volumes (REP-13). [`before_growth`](crate::volumes::before_growth) has the rules for their files.
//!
//! `BeginGrowth` reserves the quota. The [node with the file](State::growth_node) then follows
//! [`growth_step`](crate::volumes::growth_step), and proposes `EndGrowth`. Below feature level 4 there is only `GrowVolume`.

use godwit_proto::cluster::{
    EventKind, Growth, GrowthPhase, GrowthReport, Guest, ObjectRef, OperationType, Owner, PoolKind,
    Replication, Volume,
};
use godwit_proto::codes::CodedError;
use godwit_proto::guest::DiskSpec;
use godwit_proto::id::{NodeId, Revision, VolumeId};
use godwit_proto::replica_file::MAX_VOLUME_BYTES;

use super::hardware_change::begin_change;
use super::{Context, Refusal, State, VmAction, backup, may_be_created_blank, rbd, truncate_error};
use crate::volumes::growth_canceled;

impl State {
    /// Checks whether a volume could grow now, before its file is extended.
    ///
    /// # Errors
    /// The refusal of [`GrowVolume`](godwit_proto::cluster::ResourceCommand::GrowVolume).
    pub fn check_growth(&self, volume: &Volume, size_bytes: u64) -> Result<(), Refusal> {
        let is_rbd = self.pools.want(volume.pool)?.kind == PoolKind::Rbd;
        check_size(volume, is_rbd, size_bytes)?;
        if volume
            .growing()
            .is_some_and(|growth| growth.size_bytes != size_bytes)
        {
            return Err(Refusal::VolumeState {
                name: volume.meta.name.clone(),
                found: "is already growing to another size",
                fix: "wait for that resize or cancel it; `godwit operation list` shows it",
            });
        }
        let more = size_bytes.saturating_sub(volume.reserved_bytes());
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

    /// The only node that may change the length of a volume's own file. `None` if it is down.
    #[must_use]
    pub fn growth_node(&self, volume: &Volume) -> Option<NodeId> {
        let is_up = |node: &NodeId| self.holds_lease(*node);
        if volume.node.is_some() {
            return volume.node.filter(is_up);
        }
        // The host of a running VM may have cached the length of a shared file.
        let guest = volume.attached.and_then(|guest| self.guest(guest));
        let host = guest.and_then(|guest| guest.ownership.hosts().find(is_up));
        host.or_else(|| self.node_with_pool(volume.pool))
    }

    /// The volumes whose resize waits for `node`.
    pub fn growing_on(&self, node: NodeId) -> impl Iterator<Item = &Volume> {
        self.open_records()
            .filter(|record| record.kind == OperationType::Resize)
            .filter_map(|record| self.volume(record.subject.id_of::<Volume>()?))
            .filter(move |volume| self.growth_node(volume) == Some(node))
    }

    /// The report of a `node` that cannot access or sync a volume's file. `None` if the log already has this error.
    #[must_use]
    pub fn stalled_growth(
        &self,
        node: NodeId,
        id: VolumeId,
        error: &CodedError,
    ) -> Option<GrowthReport> {
        let growth = self.volume(id)?.growing()?;
        let error = Some(truncate_error(error.clone()));
        (growth.error != error).then_some(GrowthReport {
            volume: id,
            began: growth.began,
            node,
            error,
            may_have_grown: true,
        })
    }

    pub(super) fn begin_growth(
        &mut self,
        context: &Context<'_>,
        id: VolumeId,
        size_bytes: u64,
    ) -> Result<ObjectRef, Refusal> {
        let volume = self.volumes.want(id)?.clone();
        if !self.has_level_4() {
            return Err(Refusal::invalid("command", "requires feature level 4"));
        }
        // No file has to change first.
        if size_bytes == volume.size_bytes || self.pools.want(volume.pool)?.kind == PoolKind::Rbd {
            return self.grow_volume(context, id, size_bytes);
        }
        self.check_growth(&volume, size_bytes)?;
        if volume.growing().is_none() {
            self.put_growth(context, volume, size_bytes, GrowthPhase::Extending);
        }
        Ok(ObjectRef::Volume(id))
    }

    pub(super) fn cancel_growth(
        &mut self,
        context: &Context<'_>,
        id: VolumeId,
        began: Revision,
    ) -> Result<ObjectRef, Refusal> {
        let (volume, size_bytes) = self.want_growing(id, began)?;
        // A node that was removed will never report.
        let phase = match volume.node.is_some_and(|node| self.node(node).is_none()) {
            true => GrowthPhase::Failed(growth_canceled()),
            false => GrowthPhase::Canceling,
        };
        self.put_growth(context, volume, size_bytes, phase);
        Ok(ObjectRef::Volume(id))
    }

    /// Neither the quota nor a conflict can reject this, because the file may have grown.
    pub(super) fn end_growth(
        &mut self,
        context: &Context<'_>,
        report: &GrowthReport,
    ) -> Result<ObjectRef, Refusal> {
        let (volume, size_bytes) = self.want_growing(report.volume, report.began)?;
        if self.growth_node(&volume) != Some(report.node) {
            return Err(Refusal::invalid(
                "node",
                "is no longer responsible for the volume's file",
            ));
        }
        let object = ObjectRef::Volume(volume.id);
        if let Some(error) = report.error.clone() {
            // Without the reservation, a VM might not start from a file that has grown.
            if report.may_have_grown && !grows_after_commit(&volume) {
                self.note_growth_error(context, volume, truncate_error(error));
                return Ok(object);
            }
            let message = format!("volume {} was not resized", volume.meta.name);
            self.put_growth(
                context,
                volume,
                size_bytes,
                GrowthPhase::Failed(truncate_error(error)),
            );
            self.happened(context, object, EventKind::Updated, message);
        } else {
            self.set_volume_size(context, volume, size_bytes);
        }
        Ok(object)
    }

    fn note_growth_error(&mut self, context: &Context<'_>, mut volume: Volume, error: CodedError) {
        let object = ObjectRef::Volume(volume.id);
        let message = format!(
            "the resize of volume {} is stalled: {}",
            volume.meta.name, error.message
        );
        if let Some(growth) = &mut volume.growth
            && growth.error.replace(error).is_none()
        {
            self.happened(context, object, EventKind::Failed, message);
        }
        volume.meta.revision = context.revision;
        self.volumes.put(volume);
        self.changed(context, object);
    }

    pub(super) fn grow_volume(
        &mut self,
        context: &Context<'_>,
        id: VolumeId,
        size_bytes: u64,
    ) -> Result<ObjectRef, Refusal> {
        let volume = self.volumes.want(id)?.clone();
        self.check_growth(&volume, size_bytes)?;
        let guest = volume.attached.and_then(|guest| self.guest(guest));
        // The same size again repeats a growth that the VM's node could not apply.
        if size_bytes != volume.size_bytes
            || guest.is_some_and(|guest| guest.controls.change.is_some())
        {
            self.set_volume_size(context, volume, size_bytes);
        }
        Ok(ObjectRef::Volume(id))
    }

    /// A volume, and the size to which it is growing.
    fn want_growing(&self, id: VolumeId, began: Revision) -> Result<(Volume, u64), Refusal> {
        let volume = self.volumes.want(id)?;
        let growth = volume.growing().filter(|growth| growth.began == began);
        Ok((
            volume.clone(),
            growth.ok_or(Refusal::OperationEnded)?.size_bytes,
        ))
    }

    fn set_volume_size(&mut self, context: &Context<'_>, mut volume: Volume, size_bytes: u64) {
        let object = ObjectRef::Volume(volume.id);
        let guest = volume.attached.and_then(|guest| self.guest(guest)).cloned();
        volume.size_bytes = size_bytes;
        volume.meta.generation = volume.meta.generation.next();
        let message = format!("resized volume {} to {size_bytes} bytes", volume.meta.name);
        self.put_growth(
            context,
            volume,
            size_bytes,
            GrowthPhase::Done(context.revision),
        );
        self.happened(context, object, EventKind::Updated, message);
        if let Some(mut guest) = guest {
            backup::end_tracking(&mut guest);
            if guest.ownership.owner != Owner::Nobody {
                begin_change(&mut guest);
                guest.meta.generation = guest.meta.generation.next();
            }
            self.put_guest(context, guest);
        }
    }

    fn put_growth(
        &mut self,
        context: &Context<'_>,
        mut volume: Volume,
        size_bytes: u64,
        phase: GrowthPhase,
    ) {
        let began = volume
            .growing()
            .map_or(context.revision, |growth| growth.began);
        let error = volume
            .growing()
            .filter(|_| phase == GrowthPhase::Canceling)
            .and_then(|growth| growth.error.clone());
        volume.growth = self.has_level_4().then(|| {
            Box::new(Growth {
                size_bytes,
                began,
                phase,
                error,
            })
        });
        volume.meta.revision = context.revision;
        for replica in volume
            .mirrored()
            .into_iter()
            .flat_map(|found| &found.replicas)
        {
            if self.node(replica.node).is_some() {
                self.index.tell(replica.node, context.revision);
            }
        }
        let object = ObjectRef::Volume(volume.id);
        self.volumes.put(volume);
        self.changed(context, object);
    }
}

/// No replica is created during a resize. A second in-sync one thus shows that the files had their metadata before it began (REP-14).
fn grows_after_commit(volume: &Volume) -> bool {
    volume
        .mirrored()
        .is_some_and(|found| found.in_sync().count() > 1)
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
