//! Pauses the VM for its user, and changes its hardware while it runs (`docs/spec/hot-plug.md`).

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use godwit_proto::cluster::HardwareTarget;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::DiskBus;
use godwit_proto::device::{Device, DeviceKind};
use godwit_proto::guest::DiskSpec;
use godwit_proto::id::Generation;
use godwit_proto::process::{Control, HardwareStatus, MandateState, NewDevice, Response};
use godwit_vmm::devices::virtio::net::MAX_QUEUE_PAIRS;
use godwit_vmm::guest::Guest;

use super::{GuestSlot, json};
use crate::guest_process::assignment::LocalDisk;
use crate::locked;

/// How long the replicas of a disk may take to confirm its last writes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Controls {
    is_held: Mutex<bool>,
    attempt: Mutex<Attempt>,
}

#[derive(Default)]
struct Attempt {
    /// The newest generation that has asked for a change.
    generation: Generation,
    /// Whether the guest has been asked for its part. It is asked once for each generation.
    has_asked: bool,
    /// Whether the result has been read for a report, after which nothing may change.
    is_sealed: bool,
    /// Why the last step has failed, for a daemon that comes again after the seal.
    failure: Option<CodedError>,
    /// Linux reports a failed flush only once, so a second one would succeed.
    flush_failure: Option<CodedError>,
    mounted: Vec<(String, String)>,
}

impl Attempt {
    /// Moves on to `generation` if that is newer.
    fn advance(&mut self, generation: Generation) {
        if generation <= self.generation {
            return;
        }
        // Any edit of the VM, even of a label, begins a generation. Only a sealed attempt has put its failure in a report.
        let flush_failure = match self.is_sealed {
            true => None,
            false => self.flush_failure.take(),
        };
        *self = Self {
            generation,
            flush_failure,
            mounted: std::mem::take(&mut self.mounted),
            ..Self::default()
        };
    }
}

fn find_disk(guest: &Guest, is_wanted: impl Fn(&DiskSpec) -> bool) -> Option<DiskSpec> {
    let spec = guest.spec();
    spec.disks.iter().find(|disk| is_wanted(disk)).cloned()
}

fn outdated() -> CodedError {
    CodedError::new(ErrorCode::Conflict, "this change of the VM has ended")
}

impl GuestSlot {
    /// Serves a request. `receive` gets a number of files from the client.
    pub fn control(
        &self,
        control: Control,
        receive: impl FnOnce(usize) -> io::Result<Vec<File>>,
    ) -> Result<Response, CodedError> {
        let status = |status: HardwareStatus| Response::Json(json(&status));
        match control {
            Control::Hold(is_held) => self.hold(is_held),
            // The files come under the lock, so a request that its sender has given up on cannot take effect after a later one.
            Control::Plug {
                generation,
                slot,
                bus,
                device,
            } => self.change_in(generation, |guest| {
                self.plug(guest, (slot, bus), device, receive)
            })?,
            Control::Approach {
                generation,
                target,
                disk_bytes,
            } => {
                return self
                    .change_in(generation, |guest| {
                        self.approach(guest, &target, &disk_bytes)
                    })
                    .map(status);
            }
            Control::Seal(generation) => return self.seal(generation).map(status),
            Control::Inspect => return Ok(status(self.hardware_status(&*self.lease()?))),
            Control::Balloon(bytes) => self.lease()?.request_balloon(bytes),
            Control::Reported {
                panics,
                watchdog_resets,
            } => self.lease()?.forget_reported(panics, watchdog_resets),
        }
        Ok(Response::Ok)
    }

    pub(super) fn hold(&self, is_held: bool) {
        *locked(&self.controls.is_held) = is_held;
        self.apply_hold();
    }

    pub(super) fn apply_hold(&self) {
        let is_held = locked(&self.controls.is_held);
        if let Ok(guest) = self.lease() {
            guest.hold(*is_held);
        }
    }

    /// Resets the guest for a client. A reset runs it, which only a process with the right to do so may.
    pub(super) fn reset_on_request(&self) -> Result<(), CodedError> {
        self.change_as(|guest| {
            self.options
                .mirrors
                .check_kernel(&guest.spec().boot.kernel)?;
            self.drop_standby()?;
            self.check_may_run()?;
            guest.reset().map_err(|error| error.coded())
        })
    }

    fn check_may_run(&self) -> Result<(), CodedError> {
        match self.holder().standing() {
            None | Some((_, MandateState::Running, _)) => Ok(()),
            Some(_) => Err(CodedError::new(
                ErrorCode::NoLease,
                "the VM is suspended, because its node has no lease for it",
            )
            .with_fix("try again when it is running")),
        }
    }

    fn change_in<T>(
        &self,
        generation: Generation,
        change: impl FnOnce(&Guest) -> Result<T, CodedError>,
    ) -> Result<T, CodedError> {
        self.change_as(|guest| {
            self.check_may_run()?;
            let attempt = self.attempt(generation)?;
            if attempt.is_sealed {
                return Err(attempt.failure.clone().unwrap_or_else(outdated));
            }
            drop(attempt);
            self.drop_standby()?;
            let changed = change(guest);
            locked(&self.controls.attempt).failure = changed.as_ref().err().cloned();
            changed
        })
    }

    fn seal(&self, generation: Generation) -> Result<HardwareStatus, CodedError> {
        self.change_as(|guest| {
            self.attempt(generation)?.is_sealed = true;
            Ok(self.hardware_status(guest))
        })
    }

    fn attempt(&self, generation: Generation) -> Result<MutexGuard<'_, Attempt>, CodedError> {
        let mut attempt = locked(&self.controls.attempt);
        attempt.advance(generation);
        if generation < attempt.generation {
            Err(outdated())
        } else {
            Ok(attempt)
        }
    }

    fn plug(
        &self,
        guest: &Guest,
        (slot, bus): (u8, DiskBus),
        device: NewDevice,
        receive: impl FnOnce(usize) -> io::Result<Vec<File>>,
    ) -> Result<(), CodedError> {
        let failed = |error| CodedError::from_error(ErrorCode::Other, &error as &io::Error);
        match device {
            NewDevice::Nic { spec, mtu } => {
                let queues =
                    receive(spec.queue_pairs.min(MAX_QUEUE_PAIRS).into()).map_err(failed)?;
                guest
                    .plug_nic(slot, spec, mtu, queues)
                    .map_err(|error| error.coded())
            }
            NewDevice::Disk {
                spec,
                local,
                direct_io,
            } => {
                let local = local.map(|(volume, has_replicas)| LocalDisk {
                    volume,
                    has_replicas,
                    direct_io,
                });
                let file = receive(1).map_err(failed)?.remove(0);
                // What follows would replace and close the file of the disk that is there.
                if find_disk(guest, |disk| disk.id == spec.id || disk.path == spec.path).is_some() {
                    return Err(CodedError::new(
                        ErrorCode::AlreadyExists,
                        format!("the VM already has disk {}", spec.id),
                    ));
                }
                self.options.files.add(spec.path.as_ref(), Ok(file));
                self.plug_disk(guest, (slot, bus), &spec, local)
                    .inspect_err(|_| self.close_disk(&spec))
            }
        }
    }

    fn plug_disk(
        &self,
        guest: &Guest,
        (slot, bus): (u8, DiskBus),
        spec: &DiskSpec,
        local: Option<LocalDisk>,
    ) -> Result<(), CodedError> {
        let mirror = local
            .map(|local| self.options.mirrors.open(spec, local, &self.options.files))
            .transpose()?;
        guest
            .plug_disk((slot, bus), spec.clone(), mirror)
            .map_err(|error| error.coded())
    }

    /// Whether there is a VM, and it does not have this disk.
    pub(crate) fn runs_without_disk(&self, id: &str) -> bool {
        self.lease()
            .is_ok_and(|guest| guest.disk_content(id).is_none())
    }

    fn close_disk(&self, disk: &DiskSpec) {
        self.options.mirrors.remove(&disk.id);
        self.options.files.remove(Path::new(&disk.path));
    }

    fn approach(
        &self,
        guest: &Guest,
        target: &HardwareTarget,
        disk_bytes: &[(String, u64)],
    ) -> Result<HardwareStatus, CodedError> {
        if !locked(&self.controls.attempt).has_asked {
            let mounted = self.ask(guest, target)?;
            let mut attempt = locked(&self.controls.attempt);
            (attempt.has_asked, attempt.mounted) = (true, mounted);
        }
        let flush_failure = locked(&self.controls.attempt).flush_failure.clone();
        flush_failure.map_or(Ok(()), Err)?;
        for id in target.remove.iter().filter(|id| guest.has_ejected(id)) {
            self.unplug(guest, id).inspect_err(|error| {
                locked(&self.controls.attempt).flush_failure = Some(error.clone());
            })?;
        }
        guest
            .remove_ejected_vcpus()
            .map_err(|error| error.coded())?;
        for (id, bytes) in disk_bytes {
            let content = guest.disk_content(id);
            if content.is_some_and(|disk| disk.bytes() < *bytes)
                && find_disk(guest, |disk| disk.id == *id && !disk.read_only).is_some()
            {
                self.options.mirrors.wait_size(id, *bytes)?;
                guest.grow_disk(id, *bytes).map_err(|error| error.coded())?;
            }
        }
        Ok(self.hardware_status(guest))
    }

    /// Asks the guest for its part. Returns the disks that it was not asked to eject, because Linux would do so even while it
    /// has them mounted.
    fn ask(
        &self,
        guest: &Guest,
        target: &HardwareTarget,
    ) -> Result<Vec<(String, String)>, CodedError> {
        let mounted = self.mounted(guest, target);
        for id in guest.hardware_status().devices {
            guest.request_removal(
                &id,
                target.remove.contains(&id) && mounted.iter().all(|(disk, _)| *disk != id),
            );
        }
        guest.request_memory(target.memory_bytes);
        guest
            .request_vcpus(target.vcpus)
            .map_err(|error| error.coded())?;
        Ok(mounted)
    }

    /// The disks to be removed that are mounted, with their mount points; an empty one if the guest agent has not said.
    fn mounted(&self, guest: &Guest, target: &HardwareTarget) -> Vec<(String, String)> {
        let mut disks = guest.spec().devices().unwrap_or_default().to_vec();
        disks.retain(|disk| {
            matches!(disk.kind, DeviceKind::Disk | DeviceKind::Cdrom)
                && target.remove.contains(&disk.id)
                && !guest.has_ejected(&disk.id)
        });
        if disks.is_empty() {
            return Vec::new();
        }
        let mounts = self.mounts(guest);
        let before = &locked(&self.controls.attempt).mounted;
        let path = |disk: &Device| match &mounts {
            Some(Ok(mounts)) => mounts
                .iter()
                .find(|(slot, _)| *slot == disk.slot)
                .map(|(_, path)| path.clone()),
            Some(Err(_)) => Some(String::new()),
            // The agent may be restarting.
            None => before
                .iter()
                .any(|(id, _)| *id == disk.id)
                .then(String::new),
        };
        disks
            .iter()
            .filter_map(|disk| Some((disk.id.clone(), path(disk)?)))
            .collect()
    }

    /// Whoever gets a volume next must find every write of this guest, on every replica.
    fn unplug(&self, guest: &Guest, id: &str) -> Result<(), CodedError> {
        let disk = find_disk(guest, |disk| disk.id == id);
        if let Some(content) = guest
            .disk_content(id)
            .filter(|_| disk.as_ref().is_some_and(|disk| !disk.read_only))
        {
            self.flush_disk(id, &content, Instant::now() + FLUSH_TIMEOUT)?;
        }
        guest.unplug(id).map_err(|error| error.coded())?;
        match disk {
            Some(disk) => self.close_disk(&disk),
            None => self.taps.remove(id),
        }
        Ok(())
    }

    fn hardware_status(&self, guest: &Guest) -> HardwareStatus {
        HardwareStatus {
            mounted: locked(&self.controls.attempt).mounted.clone(),
            ..guest.hardware_status()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_flush_outlasts_new_generations_until_it_is_sealed_for_a_report() {
        let failure = CodedError::new(ErrorCode::DiskIo, "cannot flush disk data");
        let mut attempt = Attempt {
            generation: Generation::new(5),
            has_asked: true,
            flush_failure: Some(failure.clone()),
            ..Attempt::default()
        };
        attempt.advance(Generation::new(6));
        assert_eq!(attempt.flush_failure, Some(failure));
        assert!(!attempt.has_asked);

        attempt.is_sealed = true;
        attempt.advance(Generation::new(6));
        assert!(attempt.is_sealed);
        attempt.advance(Generation::new(7));
        assert!(!attempt.is_sealed && attempt.flush_failure.is_none());
    }
}
