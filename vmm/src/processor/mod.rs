//! Runs a guest's vCPUs on KVM, or on [`crate::software`] where there is no KVM.
//!
//! The processor is chosen once for each guest. All other code uses `Vm`, `Vcpu` and `Kicker`, which work
//! the same with both.

mod choice;
mod vcpu;
mod vm;

use std::time::Duration;

use godwit_proto::cluster::{HostTsc, NodeProcessor};
use godwit_proto::pc::PcOptions;

use crate::config::MAX_VCPUS;
use crate::cpu::{HostCpu, Options};
use crate::kvm::{self, KvmError};
use crate::memory::GuestRam;
use crate::software::{self, SoftwareError};

pub use choice::{Processor, ProcessorChoice};
pub(crate) use vcpu::{Kicker, Moment, Vcpu};
pub use vm::DirtyTracking;
pub(crate) use vm::{Interrupts, Vm};

/// Why a processor cannot do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum ProcessorError {
    /// KVM failed.
    #[error(transparent)]
    Kvm(#[from] KvmError),
    /// The software processor failed.
    #[error(transparent)]
    Software(#[from] SoftwareError),
    /// The VM has Hyper-V enlightenments, and the processor does not.
    #[error(
        "{processor} does not support Hyper-V enlightenments; use KVM on a host whose kernel has CONFIG_KVM_HYPERV, or \
         start the VM with --hyperv off"
    )]
    NoHyperv {
        /// The processor's name.
        processor: &'static str,
    },
}

/// Creates machines on this host.
pub enum Hypervisor {
    /// With KVM.
    Kvm(kvm::Hypervisor),
    /// With the software processor.
    Software {
        /// Why KVM is not available; `None` if the user chose software.
        reason: Option<String>,
    },
}

impl Hypervisor {
    /// Opens the processor of `choice`: [`ProcessorChoice::Auto`] takes software where KVM is not available.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`] when KVM was chosen and is not available. Also when it exists but this user has no
    /// permission: a missing group must not make guests a hundred times slower without notice.
    pub fn open(choice: ProcessorChoice) -> Result<Self, ProcessorError> {
        match choice {
            ProcessorChoice::Software => Ok(Self::Software { reason: None }),
            ProcessorChoice::Kvm => Ok(Self::Kvm(kvm::Hypervisor::open()?)),
            ProcessorChoice::Auto => Self::of_kvm(kvm::Hypervisor::open()),
        }
    }

    fn of_kvm(opened: Result<kvm::Hypervisor, KvmError>) -> Result<Self, ProcessorError> {
        match opened {
            Ok(kvm) => Ok(Self::Kvm(kvm)),
            Err(error @ KvmError::Permission { .. }) => Err(error.into()),
            Err(error) => Ok(Self::Software {
                reason: Some(error.to_string()),
            }),
        }
    }

    /// The kind of processor.
    pub fn processor(&self) -> Processor {
        match self {
            Self::Kvm(_) => Processor::Kvm,
            Self::Software { .. } => Processor::Software,
        }
    }

    /// The kind of processor, as the members of a cluster report it to each other.
    pub fn node_processor(&self) -> NodeProcessor {
        match self {
            Self::Kvm(_) => NodeProcessor::Kvm,
            Self::Software { .. } => NodeProcessor::Software {
                max_vcpus: self.max_vcpus(),
            },
        }
    }

    /// A notice for users who have the software processor without having chosen it.
    pub fn notice(&self) -> Option<String> {
        match self {
            Self::Software {
                reason: Some(reason),
            } => Some(format!(
                "VMs run in the emulator, which is much slower than KVM: {reason}"
            )),
            _ => None,
        }
    }

    /// The most vCPUs that a guest can have on this host.
    pub fn max_vcpus(&self) -> u32 {
        let most = match self {
            Self::Kvm(kvm) => u32::try_from(kvm.max_vcpus()).unwrap_or(u32::MAX),
            Self::Software { .. } => software::MAX_VCPUS,
        };
        most.min(MAX_VCPUS)
    }

    /// The CPU features that this host can offer to a guest.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub fn host_cpu(&self) -> Result<HostCpu, ProcessorError> {
        match self {
            Self::Kvm(kvm) => Ok(kvm.host_cpu()?),
            Self::Software { .. } => Ok(HostCpu::in_software()),
        }
    }

    /// Checks that VMs can have Hyper-V enlightenments.
    ///
    /// # Errors
    /// [`ProcessorError::NoHyperv`].
    pub fn check_hyperv(&self) -> Result<(), ProcessorError> {
        let processor = match self {
            Self::Kvm(kvm) if kvm.supports_hyperv() => return Ok(()),
            Self::Kvm(_) => "this host's KVM",
            Self::Software { .. } => "the emulator",
        };
        Err(ProcessorError::NoHyperv { processor })
    }

    /// The CPUID options of a VM with `pc`, if this host supports them.
    pub(crate) fn cpu_options(&self, pc: PcOptions) -> Result<Options, ProcessorError> {
        if pc.hyperv {
            self.check_hyperv()?;
        }
        Ok(Options {
            hyperv: pc.hyperv,
            ..Options::default()
        })
    }

    /// This host's TSC. The emulator reports no frequency, and accepts any.
    ///
    /// # Errors
    /// [`KvmError::Ioctl`].
    pub fn tsc(&self) -> Result<HostTsc, ProcessorError> {
        match self {
            Self::Kvm(kvm) => Ok(kvm.tsc()?),
            Self::Software { .. } => Ok(HostTsc::default()),
        }
    }

    /// The frequency of this host's TSC in kHz, if it is too fast for a guest whose TSC runs at `guest_khz`. The software
    /// processor scales to any frequency.
    pub fn too_fast_tsc_khz(&self, guest_khz: u32) -> Option<u32> {
        match self {
            Self::Kvm(kvm) => kvm.too_fast_tsc_khz(guest_khz),
            Self::Software { .. } => None,
        }
    }

    /// Creates a machine for `vcpus` vCPUs with the memory `ram` and its interrupt controllers.
    ///
    /// # Errors
    /// [`ProcessorError`].
    pub(crate) fn create_vm(
        &self,
        vcpus: u32,
        ram: &GuestRam,
        tracking: DirtyTracking,
    ) -> Result<Vm, ProcessorError> {
        match self {
            Self::Kvm(kvm) => {
                let mut vm = kvm.create_vm()?;
                vm::track_dirty_pages(kvm, &mut vm, tracking)?;
                let vm = Vm::Kvm(vm, kvm.msr_indices()?);
                // Add memory before the interrupt controllers. They replace in-kernel devices, and adding a memory
                // slot waits some milliseconds for the kernel to free the old list of these.
                vm.attach(ram, false, Duration::ZERO)?;
                vm.create_irqchip(ram.platform())?;
                Ok(vm)
            }
            Self::Software { .. } => {
                let tells_writers = tracking == DirtyTracking::Ring;
                let vm = software::Vm::new(vcpus, ram, tells_writers)?;
                Ok(Vm::Software(vm))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::path::Path;

    use super::*;
    use crate::memory::HugePages;
    use crate::memory::layout::Platform;

    fn opened(kind: io::ErrorKind) -> Result<Hypervisor, ProcessorError> {
        let path = Path::new("/dev/kvm").into();
        let source = kind.into();
        Hypervisor::of_kvm(Err(match kind {
            io::ErrorKind::PermissionDenied => KvmError::Permission { path, source },
            _ => KvmError::Missing { path, source },
        }))
    }

    #[test]
    fn a_large_vm_uses_the_dirty_bitmap_too() {
        if !godwit_testkit::has_kvm_or_skip() {
            return;
        }
        let hypervisor = Hypervisor::open(ProcessorChoice::Kvm).unwrap();
        let [small, large] = [1 << 30, 65 << 30].map(|bytes| {
            let ram = GuestRam::for_platform(Platform::Direct, bytes, HugePages::None).unwrap();
            match hypervisor.create_vm(1, &ram, DirtyTracking::Auto).unwrap() {
                Vm::Kvm(vm, _) => vm.ring_entries(),
                Vm::Software(_) => unreachable!("KVM was chosen"),
            }
        });
        assert_eq!(large, small);
    }

    #[test]
    fn without_kvm_guests_run_in_software_and_are_told_why() {
        let hypervisor = opened(io::ErrorKind::NotFound).unwrap();
        assert_eq!(hypervisor.processor(), Processor::Software);
        let notice = hypervisor.notice().unwrap();
        assert!(
            notice.contains("emulator") && notice.contains("/dev/kvm"),
            "{notice}"
        );
    }

    #[test]
    fn a_device_that_is_not_permitted_is_an_error_and_not_a_slow_guest() {
        let Err(error) = opened(io::ErrorKind::PermissionDenied) else {
            panic!("a hundred times slower, and nobody knows why");
        };
        assert!(error.to_string().contains("group"), "{error}");
    }
}
