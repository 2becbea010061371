//! Changes the vCPUs and the memory of a running guest, and the size of its balloon.

use std::sync::Arc;

use godwit_proto::device::DeviceKind;

use super::time::MSR_TSC;
use super::{Guest, GuestError, Phase};
use crate::cpu;
use crate::devices::hot_plug::Item;
use crate::devices::virtio::memory::MemoryHandle;
use crate::locked;
use crate::processor::{Moment, ProcessorError, Vm};
use crate::software::{self, SoftwareError};
use crate::vcpu::VcpuHandle;

impl Guest {
    /// Adds vCPUs, or asks the guest to eject the last ones, so that it has `vcpus`.
    ///
    /// # Errors
    /// That is more than its headroom, or a vCPU cannot be created. Those that were added until then stay.
    pub fn request_vcpus(&self, vcpus: u32) -> Result<(), GuestError> {
        let _turn = self.turn_to_change()?;
        let before = self.spec().vcpus;
        if vcpus == before && self.controller().is_err() {
            return Ok(());
        }
        let controller = self.controller()?;
        self.changed(&[], |spec| spec.vcpus = vcpus)?;
        if matches!(*self.machine.vm, Vm::Software(_)) && vcpus > software::MAX_VCPUS {
            return Err(ProcessorError::from(SoftwareError::Vcpus { vcpus }).into());
        }
        for index in 1..before {
            match index < vcpus {
                true => controller.cancel_removal(Item::Vcpu(index)),
                false => controller.request_removal(Item::Vcpu(index)),
            }
        }
        if vcpus <= before {
            return Ok(());
        }
        self.between_runs(|| {
            (before..vcpus).try_for_each(|index| {
                self.add_vcpu(index)?;
                controller.insert(Item::Vcpu(index));
                Ok(())
            })
        })
    }

    /// Removes the last vCPUs, as far as the guest has ejected them.
    ///
    /// # Errors
    /// The guest is neither running nor paused.
    pub fn remove_ejected_vcpus(&self) -> Result<(), GuestError> {
        let _turn = self.turn_to_change()?;
        if !self.has_ejected_last_vcpu() {
            return Ok(());
        }
        self.between_runs(|| {
            while self.has_ejected_last_vcpu() {
                let index = self.spec().vcpus - 1;
                let (spec, config) = self.changed(&[], |spec| spec.vcpus = index)?;
                let vcpu = locked(&self.machine.vcpus).pop();
                if let Vm::Kvm(..) = *self.machine.vm {
                    locked(&self.machine.spare_vcpus).extend(vcpu);
                } else {
                    drop(vcpu);
                }
                self.machine.vm.set_vcpus(index);
                self.dirty_log().set_vcpus(index as usize, None);
                self.controller()?.remove(Item::Vcpu(index));
                self.commit(spec, config);
            }
            Ok(())
        })
    }

    pub(super) fn has_ejected_last_vcpu(&self) -> bool {
        self.controller()
            .is_ok_and(|controller| controller.is_ejected(Item::Vcpu(self.spec().vcpus - 1)))
    }

    fn between_runs(
        &self,
        change: impl FnOnce() -> Result<(), GuestError>,
    ) -> Result<(), GuestError> {
        // It holds the vCPUs that there were when it started.
        drop(locked(&self.throttle).take());
        if self.current() != Phase::Running {
            return change();
        }
        let hold = self.drain_disks()?;
        self.pause_in_turn()?;
        drop(hold);
        let changed = change();
        self.resume_in_turn().and(changed)
    }

    /// The new vCPU waits for the guest to start it, with the CPU model and the TSC of the first one.
    fn add_vcpu(&self, index: u32) -> Result<(), GuestError> {
        let machine = &self.machine;
        let (spec, config) = self.changed(&[], |spec| spec.vcpus = index + 1)?;
        let spare = locked(&machine.spare_vcpus).pop();
        let vcpu = spare.map_or_else(|| self.create_vcpu(index), Ok)?;
        let prepare = || -> Result<(), GuestError> {
            let moment = Arc::new(Moment::new(machine.vm.save_clock()?.clock_ns));
            let first = machine.vcpus()[0].save(moment.clone())?.wait_done()?;
            let mut state = machine.power_on().vcpus[index as usize].clone();
            state.msrs.retain(|msr| msr.index != MSR_TSC);
            state
                .msrs
                .extend(first.msrs.iter().filter(|msr| msr.index == MSR_TSC));
            vcpu.restore(state, Some(moment))?.wait_done()?;
            for other in machine.created_vcpus() {
                other.sync_tsc()?;
            }
            Ok(())
        };
        if let Err(error) = prepare() {
            locked(&machine.spare_vcpus).push(vcpu);
            return Err(error);
        }
        locked(&machine.vcpus).push(vcpu);
        machine.vm.set_vcpus(index + 1);
        self.dirty_log().set_vcpus(index as usize + 1, None);
        self.commit(spec, config);
        Ok(())
    }

    fn create_vcpu(&self, index: u32) -> Result<Arc<VcpuHandle>, GuestError> {
        let machine = &self.machine;
        let (mut vcpu, kicker) = machine.vm.create_vcpu(index)?;
        self.dirty_log()
            .set_vcpus(index as usize, vcpu.take_dirty_ring());
        vcpu.set_cpuid(cpu::with_apic_id(&self.cpuid(), index))?;
        vcpu.set_model_msrs(self.ram().platform(), self.arch_capabilities())?;
        let state = vcpu.save(None, &machine.vm)?;
        machine.power_on().add_vcpu(state);
        let handle = VcpuHandle::spawn(vcpu, kicker, machine.shared.clone())?;
        Ok(Arc::new(handle))
    }

    /// Asks the guest to have `bytes` of memory, as far as that is within its headroom.
    pub fn request_memory(&self, bytes: u64) {
        let memory = self.machine.handles().memory.clone();
        if let Some(memory) = memory {
            memory.request(bytes.saturating_sub(self.ram().boot_bytes()));
            self.notify(DeviceKind::Memory);
        }
    }

    /// The added memory that the guest has, and that which it has or may take.
    pub(super) fn added_memory(&self) -> (u64, u64) {
        let memory = &self.machine.handles().memory;
        memory.as_ref().map_or((0, 0), MemoryHandle::bytes)
    }

    /// Asks the guest to leave `bytes` in its balloon, if it has one.
    pub fn request_balloon(&self, bytes: u64) {
        if bytes > 0 {
            self.ram().stop_huge_pages();
        }
        let balloon = self.machine.handles().balloon.clone();
        if balloon.is_some_and(|balloon| balloon.request(bytes)) {
            self.notify(DeviceKind::Balloon);
        }
    }

    fn notify(&self, kind: DeviceKind) {
        let handles = self.machine.handles();
        handles
            .functions
            .iter()
            .filter(|(device, _)| device.kind == kind)
            .for_each(|(_, function)| function.notify_config());
    }
}
