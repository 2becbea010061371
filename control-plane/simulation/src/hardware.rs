//! The hardware of a VM process, and a guest that gives it up late or never.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_control_plane::agent::Stage;
use godwit_proto::cluster::{GuestMachine, HardwareTarget};
use godwit_proto::id::{Generation, VolumeId};
use godwit_proto::process::HardwareStatus;

use super::handover::Move;
use super::host::Key;
use super::world::{Event, World};
use super::{Broken, Setup};

/// The memory that a guest takes or frees in one step.
const MEMORY_STEP_BYTES: u64 = 1 << 30;

/// A request of the daemon.
#[derive(Clone, Debug)]
pub(super) enum Request {
    Plug(Generation, String, Option<VolumeId>),
    Approach(Generation, HardwareTarget),
    /// Reject the requests of this generation from now on.
    Seal(Generation),
    Inspect,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestError {
    /// The generation is over.
    Outdated,
    /// The process is still ending a migration.
    Migrating,
    Failed,
    /// The request may still take effect.
    TimedOut,
}

#[derive(Clone, Debug)]
pub(super) struct Hardware {
    /// The open disks and NICs, with the volumes of the former.
    pub(super) devices: BTreeMap<String, Option<VolumeId>>,
    pub(super) vcpus: u32,
    plugged_bytes: u64,
    /// What the guest was last asked for.
    requested: HardwareTarget,
    ejected: BTreeSet<String>,
    ejected_vcpus: u32,
    /// When the guest takes its next step; `None` if it never does.
    next_step: Option<Duration>,
    oldest_accepted: Generation,
}

impl Hardware {
    pub(super) fn of(machine: &GuestMachine) -> Self {
        let disks = machine
            .disks
            .iter()
            .map(|disk| (disk.id.clone(), Some(disk.volume)));
        let nics = machine.nets.iter().map(|net| (net.id.clone(), None));
        Self {
            devices: disks.chain(nics).collect(),
            vcpus: machine.vcpus,
            plugged_bytes: machine.memory_bytes,
            requested: HardwareTarget {
                vcpus: machine.vcpus,
                memory_bytes: machine.memory_bytes,
                remove: Vec::new(),
            },
            ejected: BTreeSet::new(),
            ejected_vcpus: 0,
            next_step: None,
            oldest_accepted: Generation::new(0),
        }
    }

    /// The memory that the guest has or may take.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.plugged_bytes.max(self.requested.memory_bytes)
    }

    fn status(&self) -> HardwareStatus {
        HardwareStatus {
            devices: self.devices.keys().cloned().collect(),
            vcpus: self.vcpus,
            memory_bytes: self.memory_bytes(),
            plugged_memory_bytes: self.plugged_bytes,
            has_ejected: !self.ejected.is_empty() || self.ejected_vcpus > 0,
            ..HardwareStatus::default()
        }
    }

    /// Closes what the guest has ejected. Returns whether the guest is asked for something new.
    fn approach(&mut self, target: &HardwareTarget) -> bool {
        let ejected = std::mem::take(&mut self.ejected);
        self.devices.retain(|id, _| !ejected.contains(id));
        self.vcpus = (self.vcpus - std::mem::take(&mut self.ejected_vcpus)).max(target.vcpus);
        std::mem::replace(&mut self.requested, target.clone()) != *target
    }

    /// Returns whether the guest had something to do.
    fn step(&mut self) -> bool {
        let mut removed = self.requested.remove.iter();
        let device =
            removed.find(|id| self.devices.contains_key(*id) && !self.ejected.contains(*id));
        let (has, wanted) = (self.plugged_bytes, self.requested.memory_bytes);
        let has_spare_vcpu = self.vcpus - self.ejected_vcpus > self.requested.vcpus;
        self.plugged_bytes = wanted.clamp(
            has.saturating_sub(MEMORY_STEP_BYTES),
            has + MEMORY_STEP_BYTES,
        );
        self.ejected_vcpus += u32::from(has_spare_vcpu);
        self.ejected.extend(device.cloned());
        device.is_some() || has_spare_vcpu || has != wanted
    }
}

impl Setup {
    /// Whether users also pause, reboot and change VMs. The other runs draw no random number for that.
    pub(super) fn changes_hardware(&self) -> bool {
        match self.broken {
            Broken::Nothing => self.seed.is_multiple_of(4),
            Broken::NoSeal
            | Broken::UnadmittedGrowth
            | Broken::EarlyRemoval
            | Broken::SingleReport => true,
            _ => false,
        }
    }
}

impl World {
    /// Sends a request, which may be lost, or arrive after the daemon has stopped waiting.
    pub(super) fn request(
        &mut self,
        host: usize,
        key: Key,
        request: Request,
    ) -> Result<HardwareStatus, RequestError> {
        let process = self.process(host, key).ok_or(RequestError::TimedOut)?;
        let (birth, is_frozen) = (process.birth, process.stopped_until.is_some());
        if !is_frozen && (self.healing || !self.random.one_in(12)) {
            return self.serve(host, key, &request);
        }
        if self.random.one_in(2) {
            let delay = self.between(100, 8_000);
            self.after(delay, Event::Request(host, key, birth, request));
        }
        Err(RequestError::TimedOut)
    }

    pub(super) fn serve_late(&mut self, host: usize, key: Key, birth: u64, request: &Request) {
        let process = self.process(host, key);
        if process.is_some_and(|it| it.birth == birth && it.stopped_until.is_none())
            && self.serve(host, key, request) == Err(RequestError::Outdated)
        {
            self.count("hardware requests that came too late");
        }
    }

    fn serve(
        &mut self,
        host: usize,
        key: Key,
        request: &Request,
    ) -> Result<HardwareStatus, RequestError> {
        let (now, broken) = (self.now, self.setup.broken);
        let fails = !self.healing && self.random.one_in(6);
        let next_step = match self.random.below(10) {
            0 | 1 => None,
            2..5 => Some(now + self.between(2_000, 12_000)),
            _ => Some(now + self.between(0, 300)),
        };
        let process = self.process(host, key).ok_or(RequestError::TimedOut)?;
        let is_sending = |sending: &Move| !matches!(sending.stage, Stage::Kept(_));
        let is_migrating =
            process.receiving.is_some() || process.sending.as_ref().is_some_and(is_sending);
        let runs = process.runs();
        let hardware = &mut process.hardware;
        // Only requests can observe the guest, so it needs no timer.
        if runs && hardware.next_step.is_some_and(|at| at <= now) {
            let was_busy = hardware.step();
            hardware.next_step = next_step.filter(|_| was_busy);
        }
        if let Request::Plug(generation, ..) | Request::Approach(generation, _) = request {
            if *generation < hardware.oldest_accepted {
                return Err(RequestError::Outdated);
            }
            if is_migrating {
                return Err(RequestError::Migrating);
            }
            hardware.oldest_accepted = *generation;
        }
        match request {
            Request::Plug(..) if fails => return Err(RequestError::Failed),
            Request::Plug(_, id, volume) => {
                hardware.devices.entry(id.clone()).or_insert(*volume);
            }
            Request::Approach(_, target) => {
                if hardware.approach(target) {
                    hardware.next_step = next_step;
                }
            }
            Request::Seal(generation) if broken != Broken::NoSeal => {
                hardware.oldest_accepted = hardware.oldest_accepted.max(generation.next());
            }
            Request::Seal(_) | Request::Inspect => {}
        }
        let status = hardware.status();
        if !matches!(request, Request::Inspect) {
            self.note_process(host, key, format_args!("{request:?}: {status:?}"));
            self.check_hardware();
        }
        Ok(status)
    }

    /// Gives the target of a handover the state of the source's devices.
    pub(super) fn transfer_hardware(&mut self, source: (usize, Key), target: (usize, Key)) {
        let Some(process) = self.process(source.0, source.1) else {
            return;
        };
        let hardware = process.hardware.clone();
        let removals = &hardware.requested.remove;
        let is_broken = self.setup.broken == Broken::EarlyRemoval;
        if let Some(process) = self.process(target.0, target.1) {
            let mut built = std::mem::replace(&mut process.hardware, hardware.clone());
            built
                .devices
                .retain(|id, _| !is_broken || !removals.contains(id));
            self.check_same_hardware(source.1, &hardware, &built);
        }
        if removals.iter().any(|id| hardware.devices.contains_key(id)) {
            self.count("handovers with a pending removal");
        }
    }
}
