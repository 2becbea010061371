//! The steps that change the hardware of a running canary, and the check of the volumes that they plug.

use std::time::{Duration, Instant};

use godwit_client::{Client, Outcome};
use godwit_lab::SHARED_POOL;
use godwit_proto::api::{
    CreateGuest, CreateVolume, Guest, NewDisk, PendingStatus, ResizeVolume, SetSize, Volume,
};
use godwit_proto::codes::CodedError;

use crate::copies::export_one;
use crate::journal::Check;
use crate::scenario::{DiskKind, HardwareChange};
use crate::workload::{CANARY_MEMORY_BYTES, Failure, Target, Workload, require, retry};
use crate::{data_disks, host};

/// Makes the canary use its spare disks again after a restart, and keeps its vCPUs removable.
const ADOPTS: &str = "hot-plug=adopt:on";
/// One section. By default, a VM as small as a canary has no room to grow.
const ADDED_MEMORY_BYTES: u64 = 128 << 20;
const SPARE_BYTES: u64 = 2 << 20;
const GROWTH_BYTES: u64 = 1 << 20;
/// The guest uses no more added disks at a time, and this many blocks of each (`vmm/payload/README.md`).
const MAX_PLUGGED: usize = 4;
pub(crate) const SPARE_BLOCKS: u64 = 64;

/// A volume that one canary plugs and unplugs.
pub(crate) struct Spare {
    /// The name of the volume, and the ID of the disk.
    name: String,
    /// The ID of the VM.
    vm: String,
    kind: DiskKind,
    /// A request to plug it has an unknown outcome, and may take effect at any later time.
    is_in_doubt: bool,
    /// Its content was checked after it was last plugged.
    is_verified: bool,
}

/// Prepares a new canary for hot plug.
pub(crate) fn enable(guest: &mut CreateGuest, cmdline: &mut String) {
    guest.hardware.hot_plug = Some(true);
    guest.hardware.max_memory_bytes = Some(CANARY_MEMORY_BYTES + ADDED_MEMORY_BYTES);
    *cmdline += &format!(" {ADOPTS}");
}

/// Whether the canary's disks come and go.
pub(crate) fn has_spares(vm: &Guest) -> bool {
    is_enabled(vm) && data_disks::permanent(vm).len() == 1
}

fn is_enabled(vm: &Guest) -> bool {
    let cmdline = vm.boot.cmdline.as_ref();
    cmdline.is_some_and(|line| line.contains(ADOPTS))
}

/// Fails while the VM's node is applying a change.
pub(crate) fn require_settled(vm: &Guest) -> Result<(), Failure> {
    match &vm.pending {
        Some(pending) if pending.status == PendingStatus::Applying => Err(Failure::Step(format!(
            "VM {} is still applying a change: {}",
            vm.name,
            pending.changes.join(", ")
        ))),
        _ => Ok(()),
    }
}

impl Workload {
    pub(crate) fn change_hardware(
        &mut self,
        target: &mut impl Target,
        name: &str,
        change: HardwareChange,
        waits: bool,
    ) -> Result<String, Failure> {
        let api = target.api();
        let vm = self.show_hardware(&api, name)?;
        require(is_enabled(&vm) && !vm.disks.is_empty(), || {
            "the VM must be created with a disk and hot-plug=yes".into()
        })?;
        let changes_disks = matches!(change, HardwareChange::Plug(_) | HardwareChange::Unplug);
        require(!changes_disks || has_spares(&vm), || {
            "a VM with disks=N keeps its disks".into()
        })?;
        let leaving = vm
            .pending
            .as_ref()
            .map_or(&[][..], |found| &found.remove[..]);
        let mut plugged = vm
            .disks
            .iter()
            .skip(1)
            .filter(|disk| !leaving.contains(&disk.id));
        let none = || Failure::Step("the VM has no plugged disk".into());
        let detail = match change {
            HardwareChange::Plug(kind) => self.plug(&api, &vm, kind)?,
            HardwareChange::Unplug => {
                let disk = plugged.next().ok_or_else(none)?;
                api.remove_guest_device(name, &disk.id).wait()?;
                disk.id.clone()
            }
            HardwareChange::Grow => {
                let disk = plugged.next().ok_or_else(none)?;
                let size_bytes =
                    api.show::<Volume>(&disk.volume.id).wait()?.size_bytes + GROWTH_BYTES;
                api.resize_volume(&disk.volume.id, &ResizeVolume { size_bytes })
                    .wait()?;
                format!("{} to {size_bytes} bytes", disk.id)
            }
            HardwareChange::Resize {
                vcpus,
                memory_bytes,
            } => {
                let size = SetSize {
                    vcpus,
                    memory_bytes,
                    ..SetSize::default()
                };
                api.set_guest_size(name, &size).wait()?;
                String::new()
            }
        };
        if !waits {
            return Ok(detail);
        }
        let pending = retry(target, self.timeout, |target| {
            let vm = self.show_hardware(&target.api(), name)?;
            require_settled(&vm).map(|()| vm.pending)
        })?;
        match pending {
            None => Ok(detail),
            Some(pending) if pending.status == PendingStatus::Failed => {
                Err(Failure::Step(pending.reason))
            }
            Some(pending) => Ok(format!("pending: {}", pending.reason)),
        }
    }

    /// Reads the spare volumes that no guest writes to. If it `is_final`, stops the VMs first, so that those are all of them.
    pub(crate) fn check_spares(
        &mut self,
        target: &mut impl Target,
        timeout: Duration,
        is_final: bool,
    ) -> Result<(), CodedError> {
        if self.spares.is_empty() || self.journal.has_violations() {
            return Ok(());
        }
        let (start, mut count) = (self.journal.seconds(), 0_u64);
        let checked = retry(target, timeout, |target| {
            let api = target.api();
            for vm in self.vms(target)?.iter().filter(|vm| has_spares(vm)) {
                if is_final {
                    self.stop(target, &vm.name)?;
                }
                let vm = self.show_hardware(&api, &vm.name)?;
                for index in 0..self.spares.len() {
                    let spare = &self.spares[index];
                    let is_idle = is_final || !(spare.is_in_doubt || has(&vm, &spare.name));
                    if spare.vm == vm.id && !spare.is_verified && is_idle {
                        self.verify(&api, spare)?;
                        self.spares[index].is_verified = true;
                        count += 1;
                    }
                }
            }
            Ok(())
        });
        if self.judge(checked, Check::Recovery, timeout)?.is_some() && count > 0 {
            let detail = format!("{count} read");
            self.journal.checked(start, "read plugged disks", &detail);
        }
        Ok(())
    }

    /// Reads a VM, and tells the observer which of its spare disks the cluster calls detached.
    fn show_hardware(&self, api: &Client, name: &str) -> Result<Guest, Failure> {
        let vm: Guest = api.show(name).wait()?;
        for spare in &self.spares {
            if spare.vm == vm.id
                && !spare.is_in_doubt
                && !has(&vm, &spare.name)
                && let Some(epoch) = vm.epoch
            {
                self.canaries.with_spare(&vm.id, &spare.name, |disk| {
                    disk.detached.get_or_insert((Instant::now(), epoch));
                });
            }
        }
        Ok(vm)
    }

    fn plug(&mut self, api: &Client, vm: &Guest, kind: DiskKind) -> Result<String, Failure> {
        require(vm.disks.len() <= MAX_PLUGGED, || {
            format!("the VM already has {MAX_PLUGGED} plugged disks")
        })?;
        let index = match self.reusable_spare(api, vm, kind)? {
            Some(index) => index,
            None => self.create_spare(api, vm, kind)?,
        };
        let spare = &mut self.spares[index];
        spare.is_verified = false;
        self.canaries
            .with_spare(&vm.id, &spare.name, |disk| disk.detached = None);
        let request = NewDisk {
            id: Some(spare.name.clone()),
            bus: vm.disks.first().and_then(|disk| disk.bus),
            ..NewDisk::new(&spare.name)
        };
        let added = api.add_guest_disk(&vm.id, &request).wait();
        spare.is_in_doubt = added
            .as_ref()
            .is_err_and(|error| error.outcome() == Outcome::Unknown);
        added?;
        Ok(spare.name.clone())
    }

    /// A spare that the VM had before, so that the guest verifies it. Deletes the verified ones that the VM has left behind on
    /// other nodes, whose disks are small.
    fn reusable_spare(
        &mut self,
        api: &Client,
        vm: &Guest,
        kind: DiskKind,
    ) -> Result<Option<usize>, Failure> {
        for index in (0..self.spares.len()).rev() {
            let spare = &self.spares[index];
            if spare.vm != vm.id || spare.kind != kind || spare.is_in_doubt || has(vm, &spare.name)
            {
                continue;
            }
            let volume: Volume = api.show(&spare.name).wait()?;
            if volume
                .node
                .as_ref()
                .is_none_or(|node| node.name == host(vm))
            {
                return Ok(Some(index));
            }
            if spare.is_verified {
                self.spares.remove(index);
                api.delete::<Volume>(&volume.id).wait()?;
            }
        }
        Ok(None)
    }

    fn create_spare(&mut self, api: &Client, vm: &Guest, kind: DiskKind) -> Result<usize, Failure> {
        let name = format!("spare{}", self.volumes.len() + 1);
        let mut request = CreateVolume::new(&name, SHARED_POOL, SPARE_BYTES);
        if kind != DiskKind::Shared {
            let node = vm.node.as_ref();
            let node = node.ok_or_else(|| Failure::Step("the VM is not running".into()))?;
            (request.pool, request.node) = ("default".into(), Some(node.name.clone()));
        }
        if let DiskKind::Replicated(count) = kind {
            request.replicas = Some(count);
        }
        self.volumes.push(name.clone());
        api.create(&request).wait()?;
        self.spares.push(Spare {
            name,
            vm: vm.id.clone(),
            kind,
            is_in_doubt: false,
            is_verified: true,
        });
        Ok(self.spares.len() - 1)
    }

    fn verify(&self, api: &Client, spare: &Spare) -> Result<(), Failure> {
        let Spare { name, vm, .. } = spare;
        let flushed = self
            .canaries
            .with_spare(vm, name, |disk| disk.flushed_writes());
        let disk = export_one(api, name)?;
        let complete = disk.complete(SPARE_BLOCKS);
        if complete < flushed || disk.torn > 0 {
            let what = format!(
                "flushed {flushed} writes to volume {name}, which has those up to {complete}, and {} torn blocks",
                disk.torn
            );
            self.canaries.violation(vm, Check::DurableWrites, &what);
        }
        Ok(())
    }
}

fn has(vm: &Guest, disk: &str) -> bool {
    vm.disks.iter().any(|found| found.id == disk)
}
