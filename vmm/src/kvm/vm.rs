//! One virtual machine: memory slots, interrupt controller, clock, dirty log.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use godwit_proto::state::clock::ClockState;
use godwit_proto::state::irqchip::IrqchipState;
use kvm_bindings::{
    KVM_CAP_DIRTY_LOG_RING_ACQ_REL, KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2, KVM_CLOCK_HOST_TSC,
    KVM_CLOCK_REALTIME, KVM_DIRTY_LOG_INITIALLY_SET, KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE,
    KVM_IRQCHIP_IOAPIC, KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, KVM_MEM_LOG_DIRTY_PAGES,
    KVM_MEM_READONLY, KVM_PIT_SPEAKER_DUMMY, kvm_clock_data, kvm_enable_cap, kvm_irqchip,
    kvm_pit_config, kvm_pit_state2, kvm_userspace_memory_region,
};
use kvm_ioctls::VmFd;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::dirty;
use super::{DirtyLogSupport, IrqRouter, Kicker, KvmError, Vcpu, attempt};
use crate::interrupt::InterruptError;
use crate::memory::MemorySlot;
use crate::memory::layout::{PAGE_SIZE, VIDEO_START};

/// A virtual machine.
pub struct Vm {
    fd: Arc<VmFd>,
    support: DirtyLogSupport,
    ring_entries: u32,
    xsave_bytes: usize,
    /// The current slot of video memory, which the guest can move.
    video: Mutex<Option<kvm_userspace_memory_region>>,
    timer_setup: OnceLock<super::pit::InBackground>,
}

impl Vm {
    pub(super) fn new(fd: VmFd, support: DirtyLogSupport, xsave_bytes: usize) -> Self {
        Self {
            fd: Arc::new(fd),
            support,
            ring_entries: 0,
            xsave_bytes,
            video: Mutex::default(),
            timer_setup: OnceLock::new(),
        }
    }

    /// Creates the in-kernel interrupt controllers and timer. Call it before any vCPU is created. KVM gets the four
    /// pages at guest address `own_pages`, where no RAM may be, for its identity map and TSS.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn create_irqchip(&self, own_pages: u64) -> Result<(), KvmError> {
        self.fd
            .set_identity_map_address(own_pages)
            .map_err(KvmError::ioctl("place the identity map"))?;
        self.fd
            .set_tss_address((own_pages + PAGE_SIZE) as usize)
            .map_err(KvmError::ioctl("place the TSS"))?;
        self.fd
            .create_irq_chip()
            .map_err(KvmError::ioctl("create the interrupt controllers"))?;
        let config = kvm_pit_config {
            flags: KVM_PIT_SPEAKER_DUMMY,
            ..Default::default()
        };
        attempt("create the timer", self.fd.create_pit2(config))
    }

    /// Makes the timer drop missed ticks. That takes longer than the rest of a start, so it can run `in_background`.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn configure_timer(&self, in_background: bool) -> Result<(), KvmError> {
        if in_background && let Ok(setup) = super::pit::InBackground::start(self.fd.clone()) {
            self.timer_setup.get_or_init(|| setup);
            return Ok(());
        }
        super::pit::drop_missed_ticks(&self.fd)
    }

    /// The machine's interrupt routes and doorbells. The interrupt controllers must exist.
    ///
    /// # Errors
    /// [`InterruptError::Kernel`].
    pub(crate) fn irq_router(&self) -> Result<Arc<IrqRouter>, InterruptError> {
        IrqRouter::new(self.fd.clone())
    }

    /// Reports written pages through per-vCPU rings of `entries` instead of a bitmap. Call it
    /// before any vCPU is created; it cannot be undone.
    ///
    /// # Errors
    /// [`KvmError::Capability`] when the kernel has no rings, else [`KvmError::Ioctl`].
    pub(crate) fn enable_dirty_ring(&mut self, entries: u32) -> Result<(), KvmError> {
        if self.support.ring_max_entries == 0 {
            return Err(KvmError::Capability {
                name: "KVM_CAP_DIRTY_LOG_RING_ACQ_REL".into(),
                purpose: "dirty ring tracking",
            });
        }
        let entries = entries.min(self.support.ring_max_entries);
        let (cap, bytes) = (KVM_CAP_DIRTY_LOG_RING_ACQ_REL, dirty::ring_bytes(entries));
        self.enable("enable the dirty ring", cap, bytes)?;
        self.ring_entries = entries;
        Ok(())
    }

    /// Makes reading the bitmap cheap, as far as the kernel can: pages are write-protected in
    /// chunks when they are cleared, and logging starts with all pages reported and none protected.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn enable_manual_dirty_log(&mut self) -> Result<(), KvmError> {
        if !self.support.manual_protect {
            return Ok(());
        }
        let mut flags = KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE;
        if self.support.initially_set {
            flags |= KVM_DIRTY_LOG_INITIALLY_SET;
        }
        let cap = KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2;
        self.enable("enable the manual dirty log", cap, flags.into())
    }

    fn enable(&self, operation: &'static str, cap: u32, argument: u64) -> Result<(), KvmError> {
        let cap = kvm_enable_cap {
            cap,
            args: [argument, 0, 0, 0],
            ..Default::default()
        };
        self.fd.enable_cap(&cap).map_err(KvmError::ioctl(operation))
    }

    /// Whether pages are protected when the bitmap is cleared rather than when it is read.
    pub(crate) fn clears_manually(&self) -> bool {
        self.support.manual_protect && self.ring_entries == 0
    }

    /// Entries of each vCPU's ring; 0 when the bitmap is in use.
    pub(crate) fn ring_entries(&self) -> u32 {
        self.ring_entries
    }

    /// Maps `slot` into the guest, or changes whether writes to it are logged.
    ///
    /// # Safety
    /// `[host_address, host_address + len)` must be memory that is mapped until the machine is
    /// gone, and that no Rust reference covers: the guest writes it at any time.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) unsafe fn set_memory(
        &self,
        slot: &MemorySlot,
        log_writes: bool,
    ) -> Result<(), KvmError> {
        let mut region = kvm_userspace_memory_region {
            slot: slot.slot,
            flags: match (slot.is_logged(), log_writes) {
                (true, true) => KVM_MEM_LOG_DIRTY_PAGES,
                (true, false) => 0,
                (false, _) => KVM_MEM_READONLY,
            },
            guest_phys_addr: slot.guest_address + slot.device_bytes,
            memory_size: slot.len - slot.device_bytes,
            userspace_addr: slot.host_address + slot.device_bytes,
        };
        let mut video = self.video.lock().unwrap_or_else(PoisonError::into_inner);
        if slot.guest_address == VIDEO_START {
            region.guest_phys_addr = video.unwrap_or(region).guest_phys_addr;
            *video = Some(region);
        }
        // SAFETY: the caller promises that the range stays mapped and unreferenced.
        unsafe { self.fd.set_user_memory_region(region) }
            .map_err(KvmError::ioctl("map guest memory"))
    }

    /// Moves the slot of video memory, which keeps its dirty log.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn move_video_memory(&self, address: u64) -> Result<(), KvmError> {
        let mut video = self.video.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(mut region) = video.filter(|region| region.guest_phys_addr != address) {
            region.guest_phys_addr = address;
            // SAFETY: the host range is the one that the caller of `set_memory` keeps mapped and unreferenced.
            unsafe { self.fd.set_user_memory_region(region) }
                .map_err(KvmError::ioctl("move video memory"))?;
            *video = Some(region);
        }
        Ok(())
    }

    /// The slot's bitmap, one bit per page. Without manual clearing, reading it also protects the
    /// pages.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn dirty_bitmap(&self, slot: &MemorySlot) -> Result<Vec<u64>, KvmError> {
        if !slot.is_logged() {
            return Ok(Vec::new());
        }
        self.fd
            .get_dirty_log(slot.slot, slot.len as usize)
            .map_err(KvmError::ioctl("read the dirty bitmap"))
    }

    /// Write-protects the pages whose bit is set in `bitmap`, which begins with page `first_page`.
    ///
    /// `first_page` is a multiple of 64; so is `pages`, unless it ends the slot.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn clear_dirty(
        &self,
        slot: &MemorySlot,
        first_page: u64,
        pages: u32,
        bitmap: &[u64],
    ) -> Result<(), KvmError> {
        if !slot.is_logged() {
            return Ok(());
        }
        assert!(
            first_page + u64::from(pages) <= slot.len / PAGE_SIZE,
            "the pages are in the slot"
        );
        dirty::clear_dirty_log(&*self.fd, slot.slot, first_page, pages, bitmap)
            .map_err(KvmError::ioctl("clear the dirty bitmap"))
    }

    /// Protects again every page that was harvested from a ring. Returns their number.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn reset_dirty_rings(&self) -> Result<u32, KvmError> {
        dirty::reset_rings(&*self.fd).map_err(KvmError::ioctl("reset the dirty rings"))
    }

    /// Creates vCPU `index`.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn create_vcpu(&self, index: u32) -> Result<(Vcpu, Kicker), KvmError> {
        let fd = attempt("create a vCPU", self.fd.create_vcpu(u64::from(index)))?;
        let kicker = Kicker::map(&fd, self.fd.run_size()).map_err(KvmError::ioctl("map a vCPU"))?;
        let ring = match self.ring_entries {
            0 => None,
            entries => Some(
                dirty::DirtyRing::map(&fd, entries)
                    .map_err(KvmError::ioctl("map a vCPU's dirty ring"))?,
            ),
        };
        let vcpu = Vcpu::new(index, fd, ring, self.xsave_bytes);
        vcpu.set_power_on_msrs()?;
        Ok((vcpu, kicker))
    }

    /// The state of the interrupt controllers and the timer. vCPUs must not run.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn save_irqchip(&self) -> Result<IrqchipState, KvmError> {
        let chip = |chip_id: u32| {
            let mut chip = kvm_irqchip {
                chip_id,
                ..Default::default()
            };
            self.fd
                .get_irqchip(&mut chip)
                .map_err(KvmError::ioctl("save an interrupt controller"))?;
            Ok(image(&chip.chip))
        };
        let pit = attempt("save the timer", self.fd.get_pit2())?;
        Ok(IrqchipState {
            pic_master: chip(KVM_IRQCHIP_PIC_MASTER)?,
            pic_slave: chip(KVM_IRQCHIP_PIC_SLAVE)?,
            ioapic: chip(KVM_IRQCHIP_IOAPIC)?,
            pit2: Some(image(&pit)),
        })
    }

    /// Restores the state that [`Vm::save_irqchip`] returned.
    ///
    /// # Errors
    /// [`KvmError::StateSize`] or [`KvmError::Ioctl`].
    pub(crate) fn restore_irqchip(&self, state: &IrqchipState) -> Result<(), KvmError> {
        let ioapic = super::irq::without_pci_levels(state.ioapic);
        for (chip_id, bytes) in [
            (KVM_IRQCHIP_PIC_MASTER, &state.pic_master),
            (KVM_IRQCHIP_PIC_SLAVE, &state.pic_slave),
            (KVM_IRQCHIP_IOAPIC, &ioapic),
        ] {
            let chip = from_image("interrupt controller", bytes)?;
            let chip = kvm_irqchip {
                chip_id,
                chip,
                ..Default::default()
            };
            self.fd
                .set_irqchip(&chip)
                .map_err(KvmError::ioctl("restore an interrupt controller"))?;
        }
        if let Some(pit2) = &state.pit2 {
            let pit: kvm_pit_state2 = from_image("timer", pit2)?;
            attempt("restore the timer", self.fd.set_pit2(&pit))?;
        }
        Ok(())
    }

    /// The current state of kvmclock.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn save_clock(&self) -> Result<ClockState, KvmError> {
        let clock = attempt("read kvmclock", self.fd.get_clock())?;
        let valid = |flag: u32, value: u64| if clock.flags & flag != 0 { value } else { 0 };
        Ok(ClockState {
            clock_ns: clock.clock,
            flags: clock.flags,
            realtime_ns: valid(KVM_CLOCK_REALTIME, clock.realtime),
            host_tsc: valid(KVM_CLOCK_HOST_TSC, clock.host_tsc),
        })
    }

    /// The current value of kvmclock, in nanoseconds.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub fn clock_ns(&self) -> Result<u64, KvmError> {
        Ok(self.save_clock()?.clock_ns)
    }

    /// Sets kvmclock to `state` and lets it continue from there. The time since the state was saved
    /// is not added.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub(crate) fn restore_clock(&self, state: &ClockState) -> Result<(), KvmError> {
        let clock = kvm_clock_data {
            clock: state.clock_ns,
            ..Default::default()
        };
        attempt("set kvmclock", self.fd.set_clock(&clock))
    }
}

/// The bytes of a kernel structure, in an array of exactly its size.
pub(super) fn image<const N: usize>(value: &(impl IntoBytes + Immutable)) -> [u8; N] {
    value
        .as_bytes()
        .try_into()
        .expect("saved-state records have the sizes of the kernel's ABI")
}

/// Reads a kernel structure from saved bytes of exactly its size.
pub(super) fn from_image<T: FromBytes>(part: &'static str, bytes: &[u8]) -> Result<T, KvmError> {
    T::read_from_bytes(bytes).map_err(|_| KvmError::StateSize {
        part,
        found: bytes.len(),
        expected: size_of::<T>(),
    })
}
