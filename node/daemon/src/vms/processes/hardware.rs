//! Applies a hardware change to the process of a running VM (`docs/spec/hot-plug.md`).

use std::thread::sleep;
use std::time::{Duration, Instant};

use godwit_control_plane::agent::hardware::Change;
use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_network::tap_filter;
use godwit_proto::cluster::{Command, GuestMachine, MachineDisk, MachineNet};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::NetSpec;
use godwit_proto::process::{Control, HardwareStatus, NewDevice};
use godwit_storage::LocalCopy;
use godwit_vmm::guest::open_disk_file;
use tokio::runtime::Handle;

use super::control_group::Limits;
use super::controls::Subject;
use super::firewall::TapOwner;
use super::{Guests, net, spec};
use crate::storage::volumes::Volumes;

/// How long the guest has for its part, before the change counts as pending and no longer keeps migrations away.
const PATIENCE: Duration = Duration::from_secs(10);
/// The pause between two looks at the guest doubles from the first value to the second.
const POLL: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(40));

impl Guests {
    /// Does the node's part of a VM's change. Returns what the cluster must learn, if anything.
    ///
    /// # Errors
    /// The process has not said what it has, so nothing can be reported.
    pub(super) fn change_hardware(
        &self,
        subject: &Subject,
        volumes: &Volumes,
    ) -> Result<Option<Command>, CodedError> {
        let guest = &subject.guest;
        let Some(change) = Change::of(guest) else {
            return Ok(None);
        };
        let mut client = subject.connect()?;
        let status = match client.hardware(Control::Inspect) {
            // Without hot plug, a process has the hardware that it started with.
            Err(ClientError::Connection(_) | ClientError::Refused(_))
                if guest.machine.hardware.headroom.is_none() && guest.controls.is_changing =>
            {
                let failure = "its process is of an earlier version; run `godwit cluster upgrade` and repeat the change, or restart the VM";
                return Ok(Some(change.report(
                    self.node,
                    &unchanged(&guest.machine),
                    Some(failure.into()),
                )));
            }
            status => status.map_err(|error| error.coded())?,
        };
        if !guest.controls.is_changing {
            return Ok(change.progress(self.node, &status));
        }
        self.resize_group(subject, guest.machine.memory_bytes);
        let mut failures = Vec::new();
        // None after a failure, so that a later attempt cannot put the devices in another order than the template's.
        for id in change.missing(&status) {
            if !failures.is_empty() {
                break;
            }
            match self.plug(subject, volumes, id) {
                Err(error) if is_transient(&error) => return Err(error),
                Err(error) if error.code() != ErrorCode::Conflict => {
                    failures.push(format!("cannot add {id}: {error}"));
                }
                // An earlier attempt has sealed the change, and its report may still arrive.
                _ => {}
            }
        }
        failures.extend(self.approach(subject, change, &mut client)?);
        if !self.controls.is_current(guest) {
            return Ok(None);
        }
        let status = client
            .hardware(Control::Seal(guest.generation))
            .map_err(|error| error.coded())?;
        if status.memory_bytes < guest.machine.memory_bytes {
            self.resize_group(subject, status.memory_bytes);
        }
        // A compromised process could keep a tap that it says it has closed.
        for (spec, _) in nics(subject).filter(|(spec, _)| !status.devices.contains(&spec.id)) {
            tap_filter::delete(&spec.tap)
                .map_err(|error| CodedError::from_error(ErrorCode::Tap, &error))?;
        }
        if let Err(error) = refresh_filters(subject, &status) {
            failures.push(error.to_string());
        }
        let failure = (!failures.is_empty()).then(|| failures.join("; "));
        Ok(Some(change.report(self.node, &status, failure)))
    }

    /// Waits for the guest to do its part, while the cluster wants the change. Returns why the process has failed, if it has.
    fn approach(
        &self,
        subject: &Subject,
        change: Change<'_>,
        client: &mut Client,
    ) -> Result<Option<String>, CodedError> {
        let guest = &subject.guest;
        let disks = guest.machine.disks.iter();
        let request = Control::Approach {
            generation: guest.generation,
            target: change.target.clone(),
            disk_bytes: disks
                .map(|disk| (disk.id.clone(), disk.size_bytes))
                .collect(),
        };
        let (deadline, mut pause) = (Instant::now() + PATIENCE, POLL.0);
        while self.controls.is_current(guest) {
            let is_late = Instant::now() >= deadline;
            match client.hardware(request.clone()) {
                Ok(mut status) => {
                    let mounted = std::mem::take(&mut status.mounted);
                    status
                        .devices
                        .retain(|id| mounted.iter().all(|(disk, _)| disk != id));
                    if is_late || guest.controls.is_paused || change.awaited(&status).is_none() {
                        break;
                    }
                }
                Err(ClientError::Refused(error)) if error.code() == ErrorCode::Conflict => break,
                Err(ClientError::Refused(error)) if !is_transient(&error) => {
                    // The file of a volume that has just grown may still be short.
                    if is_late {
                        return Ok(Some(error.to_string()));
                    }
                }
                Err(error) => return Err(error.coded()),
            }
            sleep(pause);
            pause = (pause * 2).min(POLL.1);
        }
        Ok(None)
    }

    fn plug(&self, subject: &Subject, volumes: &Volumes, id: &str) -> Result<(), CodedError> {
        let (guest, machine) = (&subject.guest, &subject.guest.machine);
        let listed = spec::device(machine, id)
            .ok_or_else(|| CodedError::new(ErrorCode::ConfigInvalid, "it has no PCI slot"))?;
        let plug = |device, files: &[_]| {
            let request = Control::Plug {
                generation: guest.generation,
                slot: listed.slot,
                bus: listed.connection.bus,
                device,
            };
            let plugged = subject.connect()?.plug(request, files);
            plugged.map_err(|error| error.coded())
        };
        if let Some(disk) = machine.disks.iter().find(|disk| disk.id == id) {
            let (device, file) = self.open_disk(subject, volumes, disk)?;
            volumes.record_use(guest.id, guest.epoch, disk.volume)?;
            return plug(device, &[file]);
        }
        Handle::current().block_on(volumes.catch_up(subject.revision))?;
        let _nat = self.nat_activation.admit(guest.id, &machine.nets)?;
        let owner = TapOwner {
            firewall: &self.firewall,
            guest: guest.id,
            epoch: None,
            name: &guest.name,
        };
        nics(subject)
            .filter(|(spec, _)| spec.id == id)
            .try_for_each(|(spec, net)| {
                let queues = net::make_queues(&spec, net, &machine.nets, owner)?;
                let mtu = net::mtus(&machine.nets, &self.firewall)[id];
                plug(NewDevice::Nic { spec, mtu }, &queues)
            })
    }

    fn open_disk(
        &self,
        subject: &Subject,
        volumes: &Volumes,
        disk: &MachineDisk,
    ) -> Result<(NewDevice, std::fs::File), CodedError> {
        // The file stays usable once it is open.
        let (has_replicas, _attachment) = match disk.is_backup() {
            true => Handle::current().block_on(async {
                volumes.catch_up(subject.revision).await?;
                Ok::<_, CodedError>((
                    false,
                    Some(volumes.present(disk, &subject.dir, true).await?),
                ))
            })?,
            false => (
                volumes.prepare_plug(subject.revision, disk.volume, subject.guest.epoch)?,
                None,
            ),
        };
        let mut spec = spec::disk(disk, &subject.dir, &self.storage, LocalCopy::Current)?;
        spec.set_queue_count(spec::queues(&subject.guest.machine));
        let file = open_disk_file(&spec).map_err(|error| {
            let text = format!("cannot open {}: {error}", spec.path);
            CodedError::new(ErrorCode::Disk, text)
        })?;
        let device = NewDevice::Disk {
            spec,
            local: (!disk.shared).then_some((disk.volume, has_replicas)),
            direct_io: volumes.uses_direct_io(disk.volume),
        };
        Ok((device, file))
    }

    /// The guest can write to blocks that it has not plugged, so only this limit keeps it to its size.
    fn resize_group(&self, Subject { guest, dir, .. }: &Subject, memory_bytes: u64) {
        let Some(groups) = &self.groups else {
            return;
        };
        let disks = guest.machine.disks.iter();
        let files =
            disks.filter_map(|disk| spec::disk(disk, dir, &self.storage, LocalCopy::Current).ok());
        let machine = GuestMachine {
            memory_bytes,
            ..guest.machine.clone()
        };
        let limits = Limits::of_machine(
            &machine,
            &files.collect::<Vec<_>>(),
            self.program.processor,
            self.swap.is_allowed(),
        );
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        if let Err(error) = groups.resize(&name, limits) {
            tracing::warn!(%error, dir = %dir.display(), "cannot change the memory and thread limits of a VM process");
        }
    }
}

/// Whether the same request can succeed later: the node lacks its lease or the current state, or the process is busy.
fn is_transient(error: &CodedError) -> bool {
    matches!(
        error.code(),
        ErrorCode::NoLease | ErrorCode::NoQuorum | ErrorCode::WrongState
    )
}

fn nics(subject: &Subject) -> impl Iterator<Item = (NetSpec, &MachineNet)> {
    let guest = &subject.guest;
    let queue_pairs = spec::queues(&guest.machine);
    let specs = net::specs(guest.id, subject.first_epoch, &guest.machine).into_iter();
    specs
        .map(move |spec| NetSpec {
            queue_pairs,
            ..spec
        })
        .zip(&guest.machine.nets)
}

/// Each NIC on a NAT network may use the addresses of the VM's others, and that of a removed one goes to another VM.
fn refresh_filters(subject: &Subject, status: &HardwareStatus) -> Result<(), CodedError> {
    let machine = &subject.guest.machine;
    let has =
        |net: &&MachineNet| machine.hardware.headroom.is_some() && status.devices.contains(&net.id);
    let all: Vec<_> = machine.nets.iter().filter(has).cloned().collect();
    nics(subject)
        .filter(|(_, net)| has(net) && net.filter.anti_spoofing)
        .try_for_each(|(spec, net)| net::filter(&spec.tap, net, &all))
}

fn unchanged(machine: &GuestMachine) -> HardwareStatus {
    let disks = machine.disks.iter().map(|disk| disk.id.clone());
    HardwareStatus {
        devices: disks
            .chain(machine.nets.iter().map(|net| net.id.clone()))
            .collect(),
        vcpus: machine.vcpus,
        memory_bytes: machine.memory_bytes,
        plugged_memory_bytes: machine.memory_bytes,
        ..HardwareStatus::default()
    }
}
