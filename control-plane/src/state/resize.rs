//! Grows volumes (REP-13). [`before_growth`](crate::volumes::before_growth) has the rules for their files.
//!
//! `BeginGrowth` reserves the quota. The [node with the file](State::growth_node) then follows
//! [`growth_step`](crate::volumes::growth_step), and proposes `EndGrowth`. Below feature level 4 there is only `GrowVolume`.

use godwit_proto::cluster::{
    EventKind, Growth, GrowthPhase, GrowthReport, Guest, ObjectRef, OperationType, Owner, PoolKind,
    Replication, ResourceCommand, Volume,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::DiskSpec;
use godwit_proto::id::{NodeId, Revision, Timestamp, VolumeId};
use godwit_proto::replica_file::MAX_VOLUME_BYTES;

use super::hardware_change::begin_change;
use super::{Context, Refusal, State, VmAction, backup, may_be_created_blank, rbd, truncate_error};
use crate::volumes::growth_canceled;

/// How long a resize may delay other operations. Its sync includes whatever a running VM has not flushed.
const GROWTH_TIMEOUT_MS: u64 = 10 * 60 * 1000;

impl State {
    /// Checks whether a volume could grow now, before its file is extended.
    ///
    /// # Errors
    /// The refusal of [`ResourceCommand::GrowVolume`].
    pub fn check_growth(&self, volume: &Volume, size_bytes: u64) -> Result<(), Refusal> {
        if volume.backup.is_some() {
            return Err(Refusal::volume_state(
                volume,
                "presents a backup, which cannot grow",
                "",
            ));
        }
        let is_rbd = self.pools.want(volume.pool)?.kind == PoolKind::Rbd;
        check_size(volume, is_rbd, size_bytes)?;
        if volume
            .unsettled_growth()
            .is_some_and(|growth| growth.size_bytes != size_bytes)
        {
            let (found, fix) = match volume.growing() {
                Some(_) => (
                    "is already growing to another size",
                    "wait for that resize or cancel it; `godwit operation list` shows it",
                ),
                None => (
                    "may have grown in an earlier resize",
                    "make its pool accessible, so that its node can check the file, then try again",
                ),
            };
            return Err(Refusal::volume_state(volume, found, fix));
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
        let obstacle = obstacle(self, volume).or_else(|| fixed_size(guest?, volume.id));
        if let Some((found, fix)) = obstacle {
            return Err(Refusal::volume_state(volume, found, fix));
        }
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
        // If another node released the reservation, a blocked call on this one could still extend the file.
        if let Some(growth) = volume.unsettled_growth()
            && let GrowthPhase::Abandoned(Some(node)) = growth.phase
            && is_up(&node)
        {
            return Some(node);
        }
        // The host of a running VM may have cached the length of a shared file.
        let guest = volume.attached.and_then(|guest| self.guest(guest));
        let host = guest.and_then(|guest| guest.ownership.hosts().find(is_up));
        host.or_else(|| self.node_with_pool(volume.pool))
    }

    /// The volumes whose resize, in progress or abandoned, waits for `node`. This looks at every volume.
    pub fn growing_on(&self, node: NodeId) -> impl Iterator<Item = &Volume> {
        self.volumes().filter(move |volume| {
            volume.unsettled_growth().is_some() && self.growth_node(volume) == Some(node)
        })
    }

    /// Whether a resize in progress waits for `node`.
    #[must_use]
    pub fn has_resize_on(&self, node: NodeId) -> bool {
        self.open_resizes()
            .any(|(volume, _)| self.growth_node(volume) == Some(node))
    }

    /// The commands with which the leader ends the resizes that have timed out.
    #[must_use]
    pub fn overdue_resizes(&self, now: Timestamp) -> Vec<ResourceCommand> {
        self.open_resizes()
            .filter(|(_, deadline)| now >= *deadline)
            .filter_map(|(volume, _)| {
                Some(ResourceCommand::CancelGrowth {
                    id: volume.id,
                    began: volume.growing()?.began,
                })
            })
            .collect()
    }

    /// The volumes with a resize in progress, and its deadline.
    fn open_resizes(&self) -> impl Iterator<Item = (&Volume, Timestamp)> {
        self.open_records()
            .filter(|record| record.kind == OperationType::Resize)
            .filter_map(|record| {
                let volume = self.volume(record.subject.id_of::<Volume>()?)?;
                let deadline = record
                    .meta
                    .created
                    .as_millis()
                    .saturating_add(GROWTH_TIMEOUT_MS);
                Some((volume, Timestamp::from_millis(deadline)))
            })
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
        let growth = volume.growing().ok_or(Refusal::OperationEnded)?;
        let is_overdue = self
            .open_resizes()
            .any(|(other, deadline)| other.id == id && context.now >= deadline);
        let is_stalled = growth.error.is_some() || self.growth_node(&volume).is_none();
        if is_overdue && growth.phase == GrowthPhase::Extending {
            let cause = growth.error.clone().unwrap_or_else(|| {
                CodedError::new(
                    ErrorCode::TimedOut,
                    "the volume's node or pool does not respond",
                )
            });
            let summary = format!(
                "the resize timed out after {} minutes",
                GROWTH_TIMEOUT_MS / 60_000
            );
            let error = cause
                .causing(summary)
                .with_fix("check the volume's node and pool, then try again");
            self.abandon_growth(context, volume, error);
        } else if is_stalled || growth.phase == GrowthPhase::Canceling {
            self.abandon_growth(context, volume, growth_canceled());
        } else {
            self.put_growth(context, volume, size_bytes, GrowthPhase::Canceling);
        }
        Ok(ObjectRef::Volume(id))
    }

    /// Ends the operation without knowing the length of the file.
    fn abandon_growth(&mut self, context: &Context<'_>, mut volume: Volume, error: CodedError) {
        let (object, size_bytes) = (ObjectRef::Volume(volume.id), volume.reserved_bytes());
        let mut message = format!(
            "volume {} was not resized: {}",
            volume.meta.name, error.message
        );
        // A node that was removed will never report.
        let is_removed = volume.node.is_some_and(|node| self.node(node).is_none());
        let phase = if is_removed || grows_after_commit(&volume) {
            GrowthPhase::Failed(truncate_error(error))
        } else {
            message.push_str(
                "; its quota stays reserved until its node can check whether the file has grown",
            );
            if let Some(growth) = &mut volume.growth {
                growth.error = Some(truncate_error(error));
            }
            GrowthPhase::Abandoned(self.growth_node(&volume))
        };
        self.put_growth(context, volume, size_bytes, phase);
        self.updated(context, object, message);
    }

    /// The quota cannot reject this, because the file may have grown. A conflict only delays the commit of an abandoned resize.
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
                let growth = volume.growing().ok_or(Refusal::OperationEnded)?;
                if growth.phase == GrowthPhase::Canceling {
                    self.abandon_growth(context, volume, growth_canceled());
                } else {
                    self.note_growth_error(context, volume, truncate_error(error));
                }
                return Ok(object);
            }
            let message = format!("volume {} was not resized", volume.meta.name);
            self.put_growth(
                context,
                volume,
                size_bytes,
                GrowthPhase::Failed(truncate_error(error)),
            );
            self.updated(context, object, message);
        } else {
            if volume.growing().is_none()
                && let Some(guest) = volume.attached.and_then(|guest| self.guest(guest))
            {
                self.check_conflicts(guest, VmAction::ResizeDisk)?;
            }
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
        let growth = volume
            .unsettled_growth()
            .filter(|growth| growth.began == began);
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
        self.updated(context, object, message);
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
            .unsettled_growth()
            .filter(|_| phase != GrowthPhase::Extending)
            .map_or(context.revision, |growth| growth.began);
        let error = volume
            .growing()
            .filter(|_| matches!(phase, GrowthPhase::Abandoned(_)))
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
    } else if guest.template.hardware.pc.is_pc() && disk.id == DiskSpec::TPM_STATE {
        Some(("holds a VM's TPM state, which has a fixed size", ""))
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
fn obstacle(state: &State, volume: &Volume) -> Option<(&'static str, &'static str)> {
    Some(match volume.holder {
        _ if volume.erasing => ("is being deleted", ""),
        Some(ObjectRef::Job(_)) => ("is being written by a job", "wait for the job to finish"),
        Some(_) => (
            "belongs to a snapshot",
            "resize the VM's own volume instead",
        ),
        None if volume.node.is_some() && volume.replication.is_none() => (
            "has not been converted since the upgrade",
            state.conversion_fix("migrate or restart its VM once, and check that its node is up"),
        ),
        None if volume.mirrored().is_some_and(Replication::is_moving) => {
            ("is moving to another pool", "wait for the move to finish")
        }
        None => return None,
    })
}
