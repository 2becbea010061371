//! A vCPU of KVM or of the software processor.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use godwit_proto::cluster::ArchCapabilities;
use godwit_proto::state::vcpu::{CpuidEntry, VcpuState};

use super::{ProcessorError, Vm};
use crate::boot::BootRegisters;
use crate::kvm::{self, DirtyRing, Registers, TscAnchor};
use crate::memory::layout::Platform;
use crate::software;
use crate::vcpu::{CrashCause, Exit, Outside, exit};

/// How much the software processor lowers its priority (nice(2)).
const SOFTWARE_NICE: i32 = 10;

/// The moment for which a guest's clocks are saved or restored. Its vCPUs share it.
#[derive(Debug)]
pub(crate) struct Moment {
    clock_ns: u64,
    tsc: TscAnchor,
}

impl Moment {
    /// The moment at which kvmclock showed `clock_ns`.
    #[must_use]
    pub(crate) fn new(clock_ns: u64) -> Self {
        Self {
            clock_ns,
            tsc: TscAnchor::new(clock_ns),
        }
    }
}

/// A vCPU. It belongs to the thread that runs it.
pub(crate) enum Vcpu {
    /// A vCPU of KVM.
    Kvm(kvm::Vcpu),
    /// A vCPU of the software processor.
    Software(software::Vcpu),
}

impl Vcpu {
    /// The vCPU's number, which is also its APIC id.
    pub(crate) fn index(&self) -> u32 {
        match self {
            Self::Kvm(vcpu) => vcpu.index(),
            Self::Software(vcpu) => vcpu.index(),
        }
    }

    /// Takes the dirty ring, for the reader of the dirty log to harvest.
    pub(crate) fn take_dirty_ring(&mut self) -> Option<DirtyRing> {
        match self {
            Self::Kvm(vcpu) => vcpu.take_dirty_ring(),
            Self::Software(_) => None,
        }
    }

    /// Sets the CPUID table. Call it before the first run.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn set_cpuid(&mut self, entries: Vec<CpuidEntry>) -> Result<(), ProcessorError> {
        match self {
            Self::Kvm(vcpu) => Ok(vcpu.set_cpuid(entries)?),
            Self::Software(vcpu) => {
                vcpu.set_cpuid(entries);
                Ok(())
            }
        }
    }

    /// Sets the MSRs that depend on the VM, after the CPUID table. The emulator ignores memory types, and offers no
    /// capabilities.
    pub(crate) fn set_model_msrs(
        &self,
        platform: Platform,
        capabilities: Option<ArchCapabilities>,
    ) -> Result<(), ProcessorError> {
        match self {
            Self::Kvm(vcpu) => Ok(vcpu.set_model_msrs(platform, capabilities)?),
            Self::Software(_) => Ok(()),
        }
    }

    /// Makes the calling thread the vCPU's. The software processor uses all the CPU time that it gets, so it lowers
    /// its priority below the threads that migrate guests and renew leases.
    pub(crate) fn begin_thread(&self) {
        if let Self::Software(_) = self
            && let Err(error) = rustix::process::setpriority_process(None, SOFTWARE_NICE)
        {
            tracing::debug!(%error, "a vCPU has the priority of everything else");
        }
    }

    /// Runs the guest and serves its accesses to `outside`. Adds the number of exits to `exits`.
    pub(crate) fn run(&mut self, outside: &Arc<Outside>, exits: &AtomicU64) -> Exit {
        match self {
            Self::Kvm(vcpu) => run_kvm(vcpu, outside, exits),
            Self::Software(vcpu) => vcpu.run(outside, exits),
        }
    }

    /// Completes the access of the last exit, so that the registers are those after the instruction. The kick must be
    /// raised.
    pub(crate) fn complete_exit(&mut self, outside: &Outside) {
        let Self::Kvm(vcpu) = self else {
            return;
        };
        let deadline = Instant::now() + Duration::from_secs(1);
        // An access that KVM splits into several exits needs several rounds; each is served as usual (KVM API 5,
        // "KVM_EXIT_IO").
        while Instant::now() < deadline {
            match exit::serve_next(vcpu, outside) {
                Ok(_) => {}
                Err(errno) if errno.errno() == libc::EAGAIN => {}
                Err(_) => break,
            }
        }
    }

    /// Informs the guest's watchdogs that it was paused.
    pub(crate) fn mark_paused(&mut self) {
        match self {
            Self::Kvm(vcpu) => vcpu.mark_paused(),
            Self::Software(vcpu) => vcpu.mark_paused(),
        }
    }

    /// The complete state of the vCPU, with its TSC as of `moment`, or of now. The vCPU must not be running.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn save(
        &mut self,
        moment: Option<&Moment>,
        vm: &Vm,
    ) -> Result<VcpuState, ProcessorError> {
        Ok(match (self, vm, moment) {
            (Self::Kvm(vcpu), Vm::Kvm(vm, msrs), Some(moment)) => {
                vcpu.save_as_of(&moment.tsc, vm, msrs)?
            }
            (Self::Kvm(vcpu), Vm::Kvm(_, msrs), None) => vcpu.save(msrs)?,
            (Self::Software(vcpu), _, moment) => vcpu.save(moment.map(|moment| moment.clock_ns)),
            (Self::Kvm(_), Vm::Software(_), _) => panic!("a vCPU goes with its own machine"),
        })
    }

    /// Restores the state that [`Vcpu::save`] returned, on either kind of processor. With `moment`, the TSC in the
    /// state is of that moment, and kvmclock must have been restored already.
    ///
    /// # Errors
    /// [`ProcessorError`]; the vCPU is then unusable.
    pub(crate) fn restore(
        &mut self,
        state: &VcpuState,
        moment: Option<&Moment>,
        vm: &Vm,
    ) -> Result<(), ProcessorError> {
        match (self, vm, moment) {
            (Self::Kvm(vcpu), Vm::Kvm(vm, _), Some(moment)) => {
                vcpu.restore_as_of(&moment.tsc, vm, state)?;
            }
            (Self::Kvm(vcpu), ..) => vcpu.restore(state)?,
            (Self::Software(vcpu), _, moment) => {
                vcpu.restore(state, moment.map(|moment| moment.clock_ns))?;
            }
        }
        Ok(())
    }

    /// See [`kvm::Vcpu::sync_tsc`]. The emulator always has one clock for all vCPUs.
    pub(crate) fn sync_tsc(&self) -> Result<(), ProcessorError> {
        match self {
            Self::Kvm(vcpu) => Ok(vcpu.sync_tsc()?),
            Self::Software(_) => Ok(()),
        }
    }

    /// Sets the registers for a kernel's entry.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn boot(&mut self, registers: &BootRegisters) -> Result<(), ProcessorError> {
        match self {
            Self::Kvm(vcpu) => Ok(vcpu.boot(registers)?),
            Self::Software(vcpu) => {
                vcpu.boot(registers);
                Ok(())
            }
        }
    }

    /// The registers for the report about a crashed guest.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn registers(&self) -> Result<Registers, ProcessorError> {
        match self {
            Self::Kvm(vcpu) => Ok(vcpu.registers()?),
            Self::Software(vcpu) => {
                let (regs, sregs) = vcpu.registers();
                Ok(Registers::new(vcpu.index(), regs, sregs))
            }
        }
    }
}

#[inline]
fn run_kvm(vcpu: &mut kvm::Vcpu, outside: &Outside, exits: &AtomicU64) -> Exit {
    match exit::serve_next(vcpu, outside) {
        Ok(exit) => {
            exits.fetch_add(1, Ordering::Relaxed);
            exit
        }
        Err(errno) => match errno.errno() {
            libc::EINTR => Exit::Kicked,
            libc::EAGAIN => Exit::Served,
            // The lazy restore could not provide a page of guest memory.
            libc::EFAULT | libc::EHWPOISON => Exit::Stopped(CrashCause::Memory {
                error: errno.to_string(),
            }),
            _ => Exit::Stopped(CrashCause::RunFailed {
                error: errno.to_string(),
            }),
        },
    }
}

/// Makes a vCPU leave the guest, from any thread. The vCPU's thread must also get a signal.
pub(crate) enum Kicker {
    /// The kicker of a vCPU of KVM.
    Kvm(kvm::Kicker),
    /// The kicker of a vCPU of the software processor.
    Software(software::Kicker),
}

impl Kicker {
    /// Makes the next run return at once. To end the current one takes a signal as well.
    pub(crate) fn raise(&self) {
        match self {
            Self::Kvm(kicker) => kicker.raise(),
            Self::Software(kicker) => kicker.raise(),
        }
    }

    /// Allows the vCPU to enter the guest again.
    pub(crate) fn lower(&self) {
        match self {
            Self::Kvm(kicker) => kicker.lower(),
            Self::Software(kicker) => kicker.lower(),
        }
    }
}
