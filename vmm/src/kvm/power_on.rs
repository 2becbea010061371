//! MSR values that a real CPU has at power-on and that KVM leaves to the VMM.

use godwit_proto::cluster::ArchCapabilities;
use godwit_proto::state::vcpu::Msr;

use super::{KvmError, Vcpu};
use crate::memory::layout::Platform;

/// `IA32_MISC_ENABLE` (Intel SDM, volume 4).
const MSR_MISC_ENABLE: u32 = 0x1a0;
/// Its bit for fast string operations. Without it Linux disables ERMS but not FSRM, a combination for which the
/// `memmove` of Linux 6.1 is broken: the guest crashes at boot on Ice Lake and newer.
const FAST_STRINGS: u64 = 1;
/// `IA32_MTRR_DEF_TYPE`, and its value for enabled MTRRs with write-back as the default.
const MSR_MTRR_DEF_TYPE: u32 = 0x2ff;
const MTRR_WRITE_BACK: u64 = 1 << 11 | 6;

impl Vcpu {
    /// Sets the MSRs that depend on the VM. Call it after the CPUID table is set, and before the first run.
    pub(crate) fn set_model_msrs(
        &self,
        platform: Platform,
        capabilities: Option<ArchCapabilities>,
    ) -> Result<(), KvmError> {
        // Firmware enables the MTRRs itself.
        let mtrr = (platform == Platform::Direct).then_some((MSR_MTRR_DEF_TYPE, MTRR_WRITE_BACK));
        let capabilities = capabilities.map(|value| (ArchCapabilities::MSR, value.0));
        let msrs = mtrr.into_iter().chain(capabilities);
        let msrs: Vec<_> = msrs.map(|(index, value)| Msr { index, value }).collect();
        self.restore_msrs(&msrs)
    }

    /// Sets the MSRs of a new vCPU. A reset restores the state that is saved after this.
    pub(super) fn set_power_on_msrs(&self) -> Result<(), KvmError> {
        let mut msrs = self.save_msrs(&[MSR_MISC_ENABLE])?;
        for msr in &mut msrs {
            msr.value |= FAST_STRINGS;
        }
        self.restore_msrs(&msrs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kvm::Hypervisor;

    #[test]
    fn fast_strings_are_enabled_at_power_on_and_after_a_reset() {
        if !godwit_testkit::has_kvm_or_skip() {
            return;
        }
        let hypervisor = Hypervisor::open().unwrap();
        let vm = hypervisor.create_vm().unwrap();
        vm.create_irqchip(Platform::Direct.kvm_pages()).unwrap();
        let (mut vcpu, _kicker) = vm.create_vcpu(0).unwrap();
        let read = |vcpu: &Vcpu| vcpu.save_msrs(&[MSR_MISC_ENABLE]).unwrap()[0].value;
        let initial = read(&vcpu);
        assert_eq!(initial & FAST_STRINGS, FAST_STRINGS);
        let cleared = [Msr {
            index: MSR_MISC_ENABLE,
            value: initial & !FAST_STRINGS,
        }];

        // Some kernels set the bit themselves; this is the state in which the others create a vCPU.
        vcpu.restore_msrs(&cleared).unwrap();
        vcpu.set_power_on_msrs().unwrap();
        assert_eq!(read(&vcpu), initial);

        let power_on = vcpu.save(&hypervisor.msr_indices().unwrap()).unwrap();
        vcpu.restore_msrs(&cleared).unwrap();
        vcpu.restore(&power_on).unwrap();
        assert_eq!(read(&vcpu), initial);
    }
}
