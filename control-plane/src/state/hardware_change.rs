//! Changes the hardware of running VMs (`docs/spec/hot-plug.md`).
//!
//! A VM's template always has at least what its process has: additions enter it before the node learns of them, and removals
//! leave it when the node reports them. So no volume is free while a process may write to it, no node is fuller than the
//! scheduler knows, and a failover starts the VM with every disk that it may have used.

use godwit_proto::cluster::{
    ChangeStatus, Guest, GuestTemplate, HardwareChange, HardwareReport, HardwareTarget,
    NodeProcessor, Owner, PoolKind, VolumeAttachment, limits,
};
use godwit_proto::device::{Device, DeviceError};
use godwit_proto::hardware::{Headroom, MEMORY_BLOCK_BYTES};
use godwit_proto::id::{Epoch, NodeId, VolumeId};

use super::guest::check_gone;
use super::guest_control::{check_not_lingering, want_running};
use super::{Context, Refusal, State, VmAction, backup, check};
use crate::scheduler::{Amount, Demand, Purpose, Rejection};

impl State {
    pub(super) fn change_hardware(
        &mut self,
        context: &Context<'_>,
        guest: &mut Guest,
        wanted: &GuestTemplate,
    ) -> Result<(), Refusal> {
        let (template, wanted) = self.plan_change(guest, wanted)?;
        let added = template
            .volumes
            .iter()
            .filter(|disk| !guest.template.volumes.contains(disk));
        for disk in added.collect::<Vec<_>>() {
            self.set_attached(context, disk.volume, Some(guest.id));
            backup::end_tracking(guest);
        }
        let target = self.target_of(&template, &wanted);
        // The process may be anywhere on its way to an earlier target.
        let is_unsettled = guest
            .controls
            .change
            .as_ref()
            .is_some_and(|change| change.status != ChangeStatus::NeedsRestart);
        let before = &guest.template;
        let has_work = is_unsettled
            || template.volumes != before.volumes
            || template.networks != before.networks
            || (target.vcpus, target.memory_bytes) != (before.vcpus, before.memory_bytes)
            || !target.remove.is_empty();
        let status = if has_work {
            ChangeStatus::Applying
        } else {
            ChangeStatus::NeedsRestart
        };
        guest.controls.change = (has_work || !is_in_effect(&wanted, &template))
            .then(|| Box::new(HardwareChange { wanted, status }));
        guest.template = template;
        Ok(())
    }

    /// Checks a change of a running VM. Returns its template from then on, and `wanted` as it is stored.
    ///
    /// # Errors
    /// Why the change is not possible now.
    pub fn plan_change(
        &self,
        guest: &Guest,
        wanted: &GuestTemplate,
    ) -> Result<(GuestTemplate, GuestTemplate), Refusal> {
        let node = self.check_can_change(guest)?;
        let (mut template, mut wanted) = (guest.template.clone(), wanted.clone());
        let proposed = std::mem::take(&mut wanted.slots);
        wanted.hardware.headroom = None;
        self.check_template(guest.id, &wanted, guest.failover)?;
        self.check_new_nat_addresses(&template, &wanted)?;
        let in_use = |id: &str| {
            Refusal::invalid(
                "device name",
                format!("{id} is in use until the guest has released the device"),
            )
        };
        for disk in &wanted.volumes {
            match guest.template.volumes.iter().find(|old| old.id == disk.id) {
                Some(old) if old == disk => {}
                Some(_) => return Err(in_use(&disk.id)),
                None => {
                    self.check_new_disk(guest, disk)?;
                    template.volumes.push(disk.clone());
                }
            }
        }
        for nic in &wanted.networks {
            match guest.template.networks.iter().find(|old| old.id == nic.id) {
                Some(old) if (old.network, old.mac) == (nic.network, nic.mac) => {}
                Some(_) => return Err(in_use(&nic.id)),
                None => {
                    check_hot_plug(guest)?;
                    template.networks.push(nic.clone());
                }
            }
        }
        // The process may have closed it, and would need a new term to write to its replicas again.
        let closing = self
            .hardware_target(guest)
            .filter(|_| guest.controls.is_changing())
            .map(|target| target.remove)
            .unwrap_or_default();
        let mut ids = wanted
            .volumes
            .iter()
            .map(|disk| &disk.id)
            .chain(wanted.networks.iter().map(|nic| &nic.id));
        if let Some(id) = ids.find(|id| closing.contains(id)) {
            return Err(Refusal::guest_state(
                guest,
                &format!("is removing {id}"),
                "try again in a few seconds",
            ));
        }
        // The order of the disks is the boot order, which a reset must not change.
        wanted.volumes.sort_by_key(|disk| {
            template
                .volumes
                .iter()
                .position(|other| other.id == disk.id)
        });
        wanted.networks.sort_by_key(|nic| {
            template
                .networks
                .iter()
                .position(|other| other.id == nic.id)
        });
        place_new_devices(guest, &mut template, proposed.stored())?;
        keep_slots(&mut wanted, &devices(&template)?)?;
        let target = self.target_of(&template, &wanted);
        template.vcpus = template.vcpus.max(target.vcpus);
        template.memory_bytes = template.memory_bytes.max(target.memory_bytes);
        apply_minimum(&mut template, &wanted);
        // Only the scheduler uses the selector. If it waited, canceling the change would discard it.
        if self.has_level_5() && template.node_selector != wanted.node_selector {
            template.adopt_selector(&wanted);
        }
        self.check_template(guest.id, &template, guest.failover)?;
        self.check_admission(guest, &wanted, node)?;
        Ok((template, wanted))
    }

    /// Checks that nothing else depends on the VM's hardware now. Returns its node.
    pub(super) fn check_can_change(&self, guest: &Guest) -> Result<NodeId, Refusal> {
        let action = match self.is_resize_due(guest.id) {
            true => VmAction::ResizeMigrated,
            false => VmAction::ChangeHardware,
        };
        self.check_conflicts(guest, action)?;
        let (node, _) = want_running(guest)?;
        self.want_ready(node)?;
        check_not_lingering(guest)?;
        self.check_not_test_vm(guest.id)?;
        Ok(node)
    }

    fn check_new_disk(&self, guest: &Guest, disk: &VolumeAttachment) -> Result<(), Refusal> {
        check_hot_plug(guest)?;
        let volume = self.volumes.want(disk.volume)?;
        let found = match self.pools.want(volume.pool)?.kind {
            _ if volume.backup.is_some() => return Ok(()),
            PoolKind::Rbd => "is in an RBD pool, so it cannot be added to a running VM",
            PoolKind::Local if volume.replication.is_none() => {
                "has not been converted since the upgrade"
            }
            // The lease on the first shared disk is taken before the VM starts.
            PoolKind::Shared if !self.has_disk_lease(guest) => {
                "would be the VM's first disk in a shared pool"
            }
            PoolKind::Local | PoolKind::Shared => return Ok(()),
        };
        Err(Refusal::volume_state(
            volume,
            found,
            "stop the VM, add the volume, and start the VM",
        ))
    }

    /// Checks that the VM's node has what `wanted` adds. Cordons and placement rules concern only VMs that are not there yet.
    fn check_admission(
        &self,
        guest: &Guest,
        wanted: &GuestTemplate,
        node: NodeId,
    ) -> Result<(), Refusal> {
        let mut rejections = self.growth_rejections(&guest.template, wanted, node);
        let mut additions = Guest {
            template: wanted.clone(),
            ..guest.clone()
        };
        additions
            .template
            .volumes
            .retain(|disk| !guest.template.volumes.contains(disk));
        additions
            .template
            .networks
            .retain(|nic| guest.template.networks.iter().all(|old| old.id != nic.id));
        let node = self.nodes.want(node)?;
        let demand = Demand::new(self, self.inventory(), &additions, Purpose::Start);
        let found = crate::scheduler::check(self, self.inventory(), &demand, node).into_iter();
        rejections.extend(found.filter(|rejection| {
            matches!(
                rejection,
                Rejection::SoftwareVcpus { .. }
                    | Rejection::NoTpm
                    | Rejection::NoSecureBoot
                    | Rejection::NoHyperv
                    | Rejection::PoolUnreachable { .. }
                    | Rejection::VolumeElsewhere { .. }
                    | Rejection::NoReplica { .. }
                    | Rejection::OnlyStaleReplicas { .. }
                    | Rejection::ReplicaFailed { .. }
                    | Rejection::NoNetwork { .. }
            )
        }));
        Refusal::unless_fitting(guest, node, rejections)
    }

    /// What `node` lacks to let one of its VMs grow from `held` to `needed`. A node that is too full still lets it shrink.
    pub(super) fn growth_rejections(
        &self,
        held: &GuestTemplate,
        needed: &GuestTemplate,
        node: NodeId,
    ) -> Vec<Rejection> {
        let (needed, held) = (Amount::of_guest(needed), Amount::of_guest(held));
        let free = self.inventory().free(node).unwrap_or_default().plus(held);
        let mut rejections = Vec::new();
        if needed.memory_mib > free.memory_mib.max(held.memory_mib) {
            rejections.push(Rejection::Memory {
                needed_mib: needed.memory_mib,
                free_mib: free.memory_mib,
            });
        }
        if needed.cpu_milli > free.cpu_milli.max(held.cpu_milli) {
            rejections.push(Rejection::Cpu {
                needed_milli: needed.cpu_milli,
                free_milli: free.cpu_milli,
            });
        }
        rejections
    }

    /// The part of a VM's pending change that is possible while it runs.
    #[must_use]
    pub fn hardware_target(&self, guest: &Guest) -> Option<HardwareTarget> {
        let change = guest.controls.change.as_ref()?;
        let mut target = self.target_of(&guest.template, &change.wanted);
        // The headroom may have grown with a restart. Only what was admitted, and so is in the template, may be added.
        target.vcpus = target.vcpus.min(guest.template.vcpus);
        target.memory_bytes = target.memory_bytes.min(guest.template.memory_bytes);
        Some(target)
    }

    fn target_of(&self, template: &GuestTemplate, wanted: &GuestTemplate) -> HardwareTarget {
        let mut target = HardwareTarget {
            vcpus: template.vcpus,
            memory_bytes: template.memory_bytes,
            remove: Vec::new(),
        };
        let Some(headroom) = template.hardware.headroom else {
            return target;
        };
        if wanted.vcpus <= headroom.max_vcpus {
            target.vcpus = wanted.vcpus;
        }
        let added = wanted
            .memory_bytes
            .saturating_sub(headroom.boot_memory_bytes)
            .min(headroom.added_memory_bytes);
        target.memory_bytes =
            headroom.boot_memory_bytes + added / MEMORY_BLOCK_BYTES * MEMORY_BLOCK_BYTES;
        // A guest releases disks in any order, and an addition may fail, so no other disk can stand in for this one.
        let lease_disk = self.lease_disk(template);
        let disks = template.volumes.iter().filter(|disk| {
            !wanted.volumes.contains(disk)
                && Some(*disk) != lease_disk
                && self
                    .pool_kind(disk)
                    .is_some_and(|kind| kind != PoolKind::Rbd)
        });
        let nics = template
            .networks
            .iter()
            .map(|nic| &nic.id)
            .filter(|id| wanted.networks.iter().all(|nic| nic.id != **id));
        let is_removable = |id: &&String| {
            template.devices().is_ok_and(|list| {
                list.disk_or_nic(id)
                    .is_some_and(|device| device.connection.is_hot_pluggable())
            })
        };
        target.remove = disks
            .map(|disk| &disk.id)
            .chain(nics)
            .filter(is_removable)
            .cloned()
            .collect();
        target
    }

    fn pool_kind(&self, disk: &VolumeAttachment) -> Option<PoolKind> {
        let volume = self.volume(disk.volume)?;
        // Like a local disk, that of a backup can be removed from a running VM, and has no lease.
        let kind = self.pool(volume.pool)?.kind;
        Some(volume.backup.as_ref().map_or(kind, |_| PoolKind::Local))
    }

    /// The disk whose pool has the VM's disk lease. That pool must be the same for its process and for the next one.
    pub(super) fn lease_disk<'a>(
        &self,
        template: &'a GuestTemplate,
    ) -> Option<&'a VolumeAttachment> {
        let mut disks = template.volumes.iter();
        disks.find(|disk| self.pool_kind(disk) == Some(PoolKind::Shared))
    }

    /// Applies the owner's report. Returns the text of the event.
    pub(super) fn finish_change(
        &mut self,
        context: &Context<'_>,
        guest: &mut Guest,
        report: &HardwareReport,
    ) -> Result<String, Refusal> {
        check_owner(guest, (report.node, report.epoch))?;
        check_gone(guest)?;
        let is_current = guest.controls.is_changing() && report.generation == guest.meta.generation;
        let Some(mut change) = guest.controls.change.clone().filter(|_| is_current) else {
            return Err(Refusal::guest_state(guest, "was changed again", ""));
        };
        let problem = match &report.problem {
            None => None,
            Some(ChangeStatus::AwaitsGuest(text) | ChangeStatus::Failed(text)) => {
                Some(check::text("problem", text).map(|()| text)?)
            }
            Some(_) => {
                return Err(Refusal::invalid(
                    "problem",
                    "is not one that a node can report",
                ));
            }
        };
        let mut template = guest.template.clone();
        let least = template
            .hardware
            .headroom
            .map_or(template.memory_bytes, |headroom| headroom.boot_memory_bytes);
        if !(1..=template.vcpus).contains(&report.vcpus)
            || !(least..=template.memory_bytes).contains(&report.memory_bytes)
        {
            return Err(Refusal::invalid(
                "size",
                "is not one that the VM was allowed to have",
            ));
        }
        (template.vcpus, template.memory_bytes) = (report.vcpus, report.memory_bytes);
        apply_minimum(&mut template, &change.wanted);
        for template in [&mut template, &mut change.wanted] {
            let before = devices(template)?;
            template
                .volumes
                .retain(|disk| report.devices.contains(&disk.id));
            template
                .networks
                .retain(|nic| report.devices.contains(&nic.id));
            keep_slots(template, &before)?;
        }
        check::template(&template)?;
        if self.lease_disk(&template) != self.lease_disk(&guest.template) {
            return Err(Refusal::invalid(
                "devices",
                "must include the disk with the VM's lease",
            ));
        }
        let name = &guest.meta.name;
        let is_done = problem.is_none() && is_in_effect(&change.wanted, &template);
        let message = match problem {
            Some(problem) => format!("VM {name} was not changed completely: {problem}"),
            None if is_done => format!("changed the hardware of VM {name}"),
            None => format!("VM {name} has changes that take effect at its next start"),
        };
        change.status = report.problem.clone().unwrap_or(ChangeStatus::NeedsRestart);
        guest.controls.change = (!is_done).then_some(change);
        self.replace_template(context, guest, template);
        self.note_volumes_used(guest);
        Ok(message)
    }

    /// Records that a volume may have data. The report comes too late for that, because the VM may crash before it.
    pub(super) fn use_volume(
        &mut self,
        guest: &Guest,
        reporter: (NodeId, Epoch),
        id: VolumeId,
    ) -> Result<(), Refusal> {
        check_owner(guest, reporter)?;
        if self.volumes.want(id)?.attached != Some(guest.id) {
            return Err(Refusal::invalid("volume", "is not attached to the VM"));
        }
        if self.has_level_4() {
            self.note_volume_used(id);
        }
        Ok(())
    }

    pub(super) fn continue_change(
        &self,
        guest: &mut Guest,
        reporter: (NodeId, Epoch),
    ) -> Result<(), Refusal> {
        check_owner(guest, reporter)?;
        self.check_can_change(guest)?;
        match guest
            .controls
            .change
            .as_mut()
            .filter(|change| matches!(change.status, ChangeStatus::AwaitsGuest(_)))
        {
            Some(change) => {
                change.status = ChangeStatus::Applying;
                Ok(())
            }
            None => Err(Refusal::guest_state(
                guest,
                "has no change that waits for its guest",
                "",
            )),
        }
    }

    /// Frees the volumes that `template` lacks.
    pub(super) fn replace_template(
        &mut self,
        context: &Context<'_>,
        guest: &mut Guest,
        template: GuestTemplate,
    ) {
        let before = std::mem::replace(&mut guest.template, template);
        for disk in before
            .volumes
            .iter()
            .filter(|disk| !guest.template.volumes.contains(disk))
            .collect::<Vec<_>>()
        {
            self.set_attached(context, disk.volume, None);
            if let Some(replication) = self
                .volume(disk.volume)
                .and_then(|volume| volume.replication.clone())
            {
                self.put_replication(context, disk.volume, *replication);
            }
            backup::end_tracking(guest);
        }
    }

    /// The headroom of a VM that starts on `node`. One that resumes from a snapshot has it already.
    pub(super) fn headroom_on(&self, template: &GuestTemplate, node: NodeId) -> Option<Headroom> {
        let most = match self.node(node).map(|node| node.cpu.processor) {
            Some(NodeProcessor::Software { max_vcpus }) if template.hardware.headroom.is_none() => {
                max_vcpus
            }
            _ => limits::MAX_GUEST_VCPUS,
        };
        let headroom = template.headroom()?;
        Some(Headroom {
            max_vcpus: headroom.max_vcpus.min(most).max(template.vcpus),
            ..headroom
        })
    }
}

/// Makes the VM's node compare its process with its template and its volumes, which keeps migrations and jobs away meanwhile.
pub(super) fn begin_change(guest: &mut Guest) {
    let mut wanted = guest.template.clone();
    wanted.hardware.headroom = None;
    let pending = guest.controls.change.take().map(|change| change.wanted);
    guest.controls.change = Some(Box::new(HardwareChange {
        wanted: pending.unwrap_or(wanted),
        status: ChangeStatus::Applying,
    }));
}

/// Only the VM's node uses the minimum, so it needs no restart.
fn apply_minimum(template: &mut GuestTemplate, wanted: &GuestTemplate) {
    if template.hardware.balloon {
        template.hardware.min_memory_bytes =
            wanted.hardware.min_memory_bytes.min(template.memory_bytes);
    }
}

fn is_in_effect(wanted: &GuestTemplate, template: &GuestTemplate) -> bool {
    let mut template = template.clone();
    template.hardware.headroom = None;
    template == *wanted
}

fn check_hot_plug(guest: &Guest) -> Result<(), Refusal> {
    match guest.template.hardware.headroom {
        Some(_) => Ok(()),
        None => Err(Refusal::guest_state(
            guest,
            "was started without hot plug",
            "stop it for this change, or run `godwit vm set --hot-plug on` and `godwit vm reboot` first",
        )),
    }
}

fn check_owner(guest: &Guest, (node, epoch): (NodeId, Epoch)) -> Result<(), Refusal> {
    match guest.ownership.owner == (Owner::Node { node, epoch }) {
        true => Ok(()),
        false => Err(Refusal::StaleEpoch {
            name: guest.meta.name.clone(),
            current: guest.ownership.highest,
            found: epoch,
        }),
    }
}

fn devices(template: &GuestTemplate) -> Result<Vec<Device>, Refusal> {
    template
        .devices()
        .map(|list| list.to_vec())
        .map_err(|error| no_slot(&error))
}

/// New devices get the lowest free slots, and the `proposed` connections.
fn place_new_devices(
    guest: &Guest,
    template: &mut GuestTemplate,
    proposed: &[Device],
) -> Result<(), Refusal> {
    let before = guest.template.devices().map_err(|error| no_slot(&error))?;
    let new = proposed
        .iter()
        .filter(|device| before.disk_or_nic(&device.id).is_none());
    let new = Vec::from_iter(new.map(Device::in_any_slot));
    if !new
        .iter()
        .all(|device| device.connection.is_hot_pluggable())
    {
        return Err(Refusal::guest_state(
            guest,
            "is running",
            "stop it to add a SATA drive or a NIC with an interface name, or use --bus virtio for a drive",
        ));
    }
    template.slots = template
        .device_set()
        .change(&before, &new)
        .map_err(|error| no_slot(&error))?;
    Ok(())
}

fn keep_slots(template: &mut GuestTemplate, before: &[Device]) -> Result<(), Refusal> {
    template.slots = template
        .device_set()
        .keep(before)
        .map_err(|error| no_slot(&error))?;
    Ok(())
}

fn no_slot(error: &DeviceError) -> Refusal {
    let problem = match error {
        DeviceError::TooMany { .. } => format!("are exhausted: {error}; remove a device first"),
        _ => format!("are invalid: {error}"),
    };
    Refusal::invalid("PCI slots", problem)
}
