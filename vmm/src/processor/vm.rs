//! A machine of KVM or of the software processor: memory and its dirty log, interrupt controllers, clock.

use std::sync::Arc;
use std::time::Duration;

use godwit_proto::state::clock::ClockState;
use godwit_proto::state::irqchip::IrqchipState;

use super::{Kicker, ProcessorError, Vcpu};
use crate::devices::pci::IntxLines;
use crate::interrupt::{Doorbells, InterruptError, IrqLine, LevelLine, MsiController};
use crate::kvm::{self, RING_MAX_ENTRIES};
use crate::memory::layout::Platform;
use crate::memory::{BitmapParts, GuestRam, MemorySlot};
use crate::software;

/// How written pages are reported to a migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DirtyTracking {
    /// The bitmap if it can be cleared in chunks, else rings, else the plain bitmap.
    #[default]
    Auto,
    /// The bitmap.
    Bitmap,
    /// A ring per vCPU, which tells which vCPU wrote; an error if the kernel has no rings.
    Ring,
}

/// Chooses how KVM reports written pages.
pub(super) fn track_dirty_pages(
    hypervisor: &kvm::Hypervisor,
    vm: &mut kvm::Vm,
    tracking: DirtyTracking,
) -> Result<(), ProcessorError> {
    let support = hypervisor.dirty_log();
    let ring = match tracking {
        DirtyTracking::Ring => true,
        DirtyTracking::Bitmap => false,
        // A full ring protects its pages again, so a guest with a larger working set would fault on every write.
        DirtyTracking::Auto => support.ring_max_entries > 0 && !support.manual_protect,
    };
    match ring {
        true => vm.enable_dirty_ring(RING_MAX_ENTRIES)?,
        false => vm.enable_manual_dirty_log()?,
    }
    Ok(())
}

/// A machine.
pub enum Vm {
    /// A machine of KVM, and the MSRs that make up a vCPU's state there.
    Kvm(kvm::Vm, Vec<u32>),
    /// A machine of the software processor.
    Software(software::Vm),
}

/// A machine's interrupt controllers and doorbells, as devices see them.
#[derive(Clone)]
pub(crate) struct Interrupts {
    ports: Ports,
    /// The lines of the PCI slots.
    pub intx: IntxLines,
    /// Hands out message-signalled interrupts.
    pub messages: Arc<dyn MsiController>,
    /// Signals eventfds when the guest writes to their addresses.
    pub doorbells: Arc<dyn Doorbells>,
}

#[derive(Clone)]
enum Ports {
    Kvm(Arc<kvm::IrqRouter>),
    Software(software::InterruptPorts),
}

impl Interrupts {
    /// The level-triggered line of I/O APIC pin `gsi`, for one device. Its level must be set again after a restore.
    pub(crate) fn level_line(&self, gsi: u32) -> Arc<dyn LevelLine> {
        match &self.ports {
            Ports::Kvm(router) => router.level_line(gsi),
            Ports::Software(ports) => ports.level_line(gsi),
        }
    }

    /// The line of I/O APIC pin `gsi`.
    ///
    /// # Errors
    /// [`InterruptError::Kernel`].
    pub(crate) fn line(&self, gsi: u32) -> Result<Arc<dyn IrqLine>, InterruptError> {
        match &self.ports {
            Ports::Kvm(router) => router.line(gsi),
            Ports::Software(ports) => Ok(ports.line(gsi)),
        }
    }
}

impl Vm {
    /// The interrupt controllers and doorbells, for devices.
    ///
    /// # Errors
    /// [`InterruptError::Kernel`].
    pub(crate) fn interrupts(&self) -> Result<Interrupts, InterruptError> {
        Ok(match self {
            Self::Kvm(vm, _) => {
                let router = vm.irq_router()?;
                Interrupts {
                    messages: Arc::new(kvm::MsiRouter(router.clone())),
                    doorbells: router.clone(),
                    intx: IntxLines::new(|gsi| router.level_line(gsi)),
                    ports: Ports::Kvm(router),
                }
            }
            Self::Software(vm) => {
                let ports = vm.interrupts();
                Interrupts {
                    messages: Arc::new(ports.clone()),
                    doorbells: Arc::new(ports.clone()),
                    intx: IntxLines::new(|gsi| ports.level_line(gsi)),
                    ports: Ports::Software(ports),
                }
            }
        })
    }

    /// Creates KVM's interrupt controllers; the software processor has them from the start.
    pub(super) fn create_irqchip(&self, platform: Platform) -> Result<(), ProcessorError> {
        match self {
            Self::Kvm(vm, _) => Ok(vm.create_irqchip(platform.kvm_pages())?),
            Self::Software(_) => Ok(()),
        }
    }

    /// See [`kvm::Vm::configure_timer`].
    pub(crate) fn configure_timer(&self, in_background: bool) -> Result<(), ProcessorError> {
        match self {
            Self::Kvm(vm, _) => Ok(vm.configure_timer(in_background)?),
            Self::Software(_) => Ok(()),
        }
    }

    /// The slots in which this machine maps `ram` and logs writes to it.
    pub(crate) fn slots(&self, ram: &GuestRam) -> Vec<MemorySlot> {
        match self {
            Self::Kvm(..) => kvm::slots::split(ram.slots()),
            Self::Software(_) => ram.slots().to_vec(),
        }
    }

    /// Maps `ram` into the guest, or changes whether writes to it are logged. Sleeps for `pause` after each full slot.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    #[allow(unsafe_code)]
    pub(crate) fn attach(
        &self,
        ram: &GuestRam,
        log_writes: bool,
        pause: Duration,
    ) -> Result<(), ProcessorError> {
        for slot in self.slots(ram) {
            match self {
                // SAFETY: the slot is inside a mapping of `ram`, which the guest keeps until its `Vm` is gone;
                // all access goes through vm-memory's volatile slices, never a reference.
                Self::Kvm(vm, _) => unsafe { vm.set_memory(&slot, log_writes) }?,
                Self::Software(vm) => vm.set_logging(log_writes),
            }
            if slot.len == kvm::slots::MAX_SLOT_BYTES {
                std::thread::sleep(pause);
            }
        }
        Ok(())
    }

    /// Makes video memory appear at `address`, where there is no other RAM.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn move_video_memory(&self, address: u64) -> Result<(), ProcessorError> {
        match self {
            Self::Kvm(vm, _) => vm.move_video_memory(address)?,
            Self::Software(vm) => vm.move_video_memory(address),
        }
        Ok(())
    }

    /// Entries of each vCPU's dirty ring; 0 when a bitmap is in use.
    pub(crate) fn ring_entries(&self) -> u32 {
        match self {
            Self::Kvm(vm, _) => vm.ring_entries(),
            Self::Software(_) => 0,
        }
    }

    /// The number of pages that each vCPU was the first to write, if the software processor tracks that.
    pub fn written_by_vcpu(&self) -> Option<Vec<u64>> {
        match self {
            Self::Kvm(..) => None,
            Self::Software(vm) => vm.written_by_vcpu(),
        }
    }

    /// Whether writes to pages are logged again when the log is cleared, rather than when it is read.
    pub(crate) fn clears_manually(&self) -> bool {
        match self {
            Self::Kvm(vm, _) => vm.clears_manually(),
            Self::Software(_) => false,
        }
    }

    /// The pages of the slot that vCPUs have written, one bit per page.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn dirty_bitmap(&self, slot: &MemorySlot) -> Result<Vec<u64>, ProcessorError> {
        match self {
            Self::Kvm(vm, _) => Ok(vm.dirty_bitmap(slot)?),
            Self::Software(vm) => Ok(vm.take_written(slot.guest_address, slot.len)),
        }
    }

    /// Reads the log of the pages that devices wrote in the slot, through `take`.
    pub(crate) fn take_device_log(
        &self,
        slot: &MemorySlot,
        take: impl FnOnce() -> BitmapParts,
    ) -> BitmapParts {
        match self {
            Self::Kvm(..) => take(),
            Self::Software(vm) => vm.take_device_log(slot.guest_address, take),
        }
    }

    /// Logs writes again to the pages whose bit is set in `bitmap`, which begins with page `first_page`.
    /// For machines where [`Vm::clears_manually`] is true.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn clear_dirty(
        &self,
        slot: &MemorySlot,
        first_page: u64,
        pages: u32,
        bitmap: &[u64],
    ) -> Result<(), ProcessorError> {
        match self {
            Self::Kvm(vm, _) => Ok(vm.clear_dirty(slot, first_page, pages, bitmap)?),
            Self::Software(_) => Ok(()),
        }
    }

    /// Logs writes again to pages that were harvested from rings. Returns their number, which may be less
    /// than all.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn reset_dirty_rings(&self) -> Result<u32, ProcessorError> {
        match self {
            Self::Kvm(vm, _) => Ok(vm.reset_dirty_rings()?),
            // The software processor has no rings.
            Self::Software(_) => Ok(0),
        }
    }

    /// Says that only the first `vcpus` vCPUs exist. None may be running.
    pub(crate) fn set_vcpus(&self, vcpus: u32) {
        if let Self::Software(vm) = self {
            vm.set_vcpus(vcpus);
        }
    }

    /// Adds the PICs and the PIT, which KVM always has.
    pub(crate) fn add_pc_chips(&self) {
        if let Self::Software(vm) = self {
            vm.add_pc_chips();
        }
    }

    /// Creates vCPU `index`.
    ///
    /// # Errors
    /// [`ProcessorError`].
    pub(crate) fn create_vcpu(&self, index: u32) -> Result<(Vcpu, Kicker), ProcessorError> {
        Ok(match self {
            Self::Kvm(vm, _) => {
                let (vcpu, kicker) = vm.create_vcpu(index)?;
                (Vcpu::Kvm(vcpu), Kicker::Kvm(kicker))
            }
            Self::Software(vm) => {
                let (vcpu, kicker) = vm.create_vcpu(index)?;
                (Vcpu::Software(vcpu), Kicker::Software(kicker))
            }
        })
    }

    /// The state of the interrupt controllers and the legacy timer. vCPUs must not run.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn save_irqchip(&self) -> Result<IrqchipState, ProcessorError> {
        match self {
            Self::Kvm(vm, _) => Ok(vm.save_irqchip()?),
            Self::Software(vm) => Ok(vm.save_irqchip()),
        }
    }

    /// Restores the state that [`Vm::save_irqchip`] returned, on either kind of machine.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn restore_irqchip(&self, state: &IrqchipState) -> Result<(), ProcessorError> {
        match self {
            Self::Kvm(vm, _) => Ok(vm.restore_irqchip(state)?),
            Self::Software(vm) => {
                vm.restore_irqchip(state);
                Ok(())
            }
        }
    }

    /// The current state of kvmclock.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn save_clock(&self) -> Result<ClockState, ProcessorError> {
        match self {
            Self::Kvm(vm, _) => Ok(vm.save_clock()?),
            Self::Software(vm) => Ok(vm.save_clock()),
        }
    }

    /// Sets kvmclock to `state` and lets it continue from there. The time since the state was saved is
    /// not added.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn restore_clock(&self, state: &ClockState) -> Result<(), ProcessorError> {
        match self {
            Self::Kvm(vm, _) => Ok(vm.restore_clock(state)?),
            Self::Software(vm) => {
                vm.restore_clock(state);
                Ok(())
            }
        }
    }
}
