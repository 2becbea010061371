//! A cluster for tests whose VM has hot plug, and the parts of its user and its node.

use godwit_proto::cluster::{
    ChangeStatus, Command, DesiredGuest, GuestControl, GuestTemplate, HardwareTarget,
    NetworkAttachment, ObservedState, VolumeAttachment,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, NetworkId, PoolId};
use godwit_proto::process::HardwareStatus;

use super::commands;
use super::replicated::{Cluster, VM, node, volume};
use crate::agent::hardware::Change;
use crate::controller::desired;
use crate::state::Refusal;

pub(super) const GIB: u64 = 1 << 30;

type Outcome = Result<(), Refusal>;

pub(super) fn disk(number: u8) -> VolumeAttachment {
    VolumeAttachment {
        id: format!("disk{number}"),
        volume: volume(number),
        read_only: false,
    }
}

pub(super) fn nic(number: u8) -> NetworkAttachment {
    NetworkAttachment {
        id: format!("net{number}"),
        network: NetworkId::from_bytes([0; 16]),
        mac: [0x52, 0x54, 0, 0, 1, number],
        filter: Default::default(),
    }
}

#[track_caller]
pub(super) fn assert_rejected(outcome: Outcome, expected: &str) {
    let message = outcome.unwrap_err().to_coded_error().to_string();
    assert!(message.contains(expected), "{message}");
}

impl Cluster {
    /// Three nodes of 16 GiB. The VM runs on node 1 with 1 vCPU, 1 GiB and volume 1. Volumes 1 and 2 are on nodes 1 and 2.
    pub(super) fn with_local_disks() -> Self {
        let mut this = Self::with_small_nodes();
        this.create_volume(1, &[1, 2]);
        this.create_volume(2, &[1, 2]);
        this.boot_with_hot_plug()
    }

    /// The same with volumes 1 and 2 in one shared pool, and volume 3 in another.
    pub(super) fn with_shared_disks() -> Self {
        let mut this = Self::with_small_nodes();
        for (number, pool) in [(1, 0), (2, 0), (3, 1)] {
            this.create_shared(number, PoolId::from_bytes([pool; 16]));
        }
        this.boot_with_hot_plug()
    }

    fn with_small_nodes() -> Self {
        let mut this = Self::new(3);
        for number in 1..=3 {
            this.join(number, |report| {
                (report.capacity.memory_bytes, report.capacity.reserved_bytes) = (16 * GIB, 0);
                let shared = [0, 1].map(|pool| PoolId::from_bytes([pool; 16]));
                report.pools.splice(..0, shared);
            });
        }
        this
    }

    fn boot_with_hot_plug(mut self) -> Self {
        self.create_vm(&[1]);
        self.update(|vm| (vm.vcpus, vm.memory_bytes, vm.hardware.hot_plug) = (1, GIB, true))
            .unwrap();
        self.start(1).unwrap();
        self.sync();
        self
    }

    pub(crate) fn create_shared(&mut self, number: u8, pool: PoolId) {
        let create =
            commands::create_volume(volume(number), &format!("v{number}"), pool, None, GIB);
        self.apply(create).unwrap();
    }

    /// Starts another VM of this size on a node.
    pub(super) fn fill(&mut self, on: u8, memory_bytes: u64) {
        let mut new = self.workload.guest();
        (new.id, new.template) = (
            GuestId::from_bytes(self.new_id()),
            self.vm().template.clone(),
        );
        new.template.volumes.clear();
        (new.template.memory_bytes, new.template.slots) = (memory_bytes, Default::default());
        let start = commands::start(new.id, node(on));
        self.workload.make(new);
        self.apply(start).unwrap();
    }

    /// Edits the stopped VM.
    pub(super) fn update(&mut self, edit: impl FnOnce(&mut GuestTemplate)) -> Outcome {
        let mut template = self.vm().template.clone();
        edit(&mut template);
        self.apply(commands::update(VM, template))
    }

    pub(crate) fn control(&mut self, control: GuestControl) -> Outcome {
        self.apply(commands::control(VM, control))
    }

    /// Edits the running VM.
    pub(super) fn want(&mut self, edit: impl FnOnce(&mut GuestTemplate)) -> Outcome {
        self.control(crate::workload::change_of(self.vm(), edit))
    }

    pub(super) fn add_disk(&mut self, number: u8) -> Outcome {
        self.want(|vm| vm.volumes.push(disk(number)))
    }

    pub(super) fn remove_disk(&mut self, number: u8) -> Outcome {
        self.want(|vm| vm.volumes.retain(|found| *found != disk(number)))
    }

    pub(super) fn stop(&mut self) -> Outcome {
        self.apply(commands::stop(VM))
    }

    pub(super) fn crash(&mut self) -> Outcome {
        let error = CodedError::new(ErrorCode::GuestCrashed, "killed");
        self.observe(ObservedState::Failed(error))
    }

    /// What the VM's owner is told.
    pub(super) fn desired_vm(&self) -> DesiredGuest {
        let owner = self.vm().ownership.hosts().next().unwrap();
        let mut guests = desired(self.state(), owner).guests.into_iter();
        guests.find(|guest| guest.id == VM).unwrap()
    }

    pub(super) fn target(&self) -> HardwareTarget {
        self.desired_vm().controls.target.unwrap()
    }

    /// The owner's report of a process that has reached its target, except for `edit`.
    pub(super) fn hardware_report(&self, edit: impl FnOnce(&mut HardwareStatus)) -> Command {
        let (guest, target) = (self.desired_vm(), self.target());
        let change = Change::of(&guest).unwrap();
        let none = HardwareStatus::default();
        let mut status = HardwareStatus {
            devices: change.missing(&none).map(Into::into).collect(),
            vcpus: target.vcpus,
            memory_bytes: target.memory_bytes,
            plugged_memory_bytes: target.memory_bytes,
            ..HardwareStatus::default()
        };
        edit(&mut status);
        change.report(self.vm().ownership.hosts().next().unwrap(), &status, None)
    }

    pub(super) fn reach_target(&mut self) {
        self.apply(self.hardware_report(|_| {})).unwrap();
    }

    /// Adds a disk, and asks for its removal, which the guest ignores.
    pub(super) fn await_removal(&mut self, number: u8) {
        self.add_disk(number).unwrap();
        self.reach_target();
        self.sync();
        self.remove_disk(number).unwrap();
        self.apply(self.hardware_report(|status| status.devices.push(disk(number).id)))
            .unwrap();
    }

    pub(super) fn status(&self) -> Option<ChangeStatus> {
        Some(self.vm().controls.change.as_ref()?.status.clone())
    }

    pub(super) fn size(&self) -> (u32, u64) {
        (self.vm().template.vcpus, self.vm().template.memory_bytes)
    }

    pub(super) fn is_attached(&self, number: u8) -> bool {
        self.volume(volume(number)).attached == Some(VM)
    }

    pub(super) fn is_on(&self, number: u8) -> bool {
        self.vm().ownership.hosts().eq([node(number)])
    }
}
