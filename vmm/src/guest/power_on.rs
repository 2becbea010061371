//! The state to which a reset returns, and the CPU model, which a guest keeps until it is stopped.

use godwit_proto::cluster::ArchCapabilities;
use godwit_proto::state::irqchip::IrqchipState;
use godwit_proto::state::vcpu::{CpuidEntry, Msr, VcpuState};

use super::Guest;
use super::time::MSR_TSC;
use crate::cpu::{CpuError, HostCpu};

/// `MSR_PLATFORM_INFO` (Intel SDM, volume 4).
const MSR_PLATFORM_INFO: u32 = 0xce;
/// `IA32_PERF_CAPABILITIES`.
const MSR_PERF_CAPABILITIES: u32 = 0x345;
/// `IA32_VMX_BASIC` to `IA32_VMX_VMFUNC`.
const MSRS_VMX: std::ops::RangeInclusive<u32> = 0x480..=0x491;
/// `IA32_PERF_GLOBAL_CTRL`, and AMD's `PerfCntGlobalCtl`.
const MSRS_PERF_GLOBAL_CTRL: [u32; 2] = [0x38f, 0xc000_0301];

/// The state of the vCPUs and the interrupt controllers at power-on.
#[derive(Clone)]
pub(super) struct PowerOn {
    /// `None` in the emulator, which handles any address width and vendor, and checks the features itself.
    pub(super) host: Option<HostCpu>,
    pub(super) irqchip: IrqchipState,
    pub(super) vcpus: Vec<VcpuState>,
}

impl PowerOn {
    /// Records a vCPU that was just created, and gives it the CPU model of the first one.
    pub(super) fn add_vcpu(&mut self, mut state: VcpuState) {
        let model = VcpuState {
            cpuid: state.cpuid.clone(),
            ..self.vcpus[0].clone()
        };
        adopt(&mut state, &model);
        // Unless a reset gives all vCPUs the same TSC, KVM disables the clocks that a guest can read without an exit.
        let tsc = state.msrs.iter_mut().find(|msr| msr.index == MSR_TSC);
        if let Some((tsc, first)) = tsc.zip(model.msrs.iter().find(|msr| msr.index == MSR_TSC)) {
            *tsc = *first;
        }
        self.vcpus.truncate(state.index as usize);
        self.vcpus.push(state);
    }

    /// Checks that the guest that was saved in `restored` could migrate to this host.
    pub(super) fn check_cpu_model(&self, restored: &[VcpuState]) -> Result<(), CpuError> {
        let Some((host, vcpu)) = self.host.as_ref().zip(restored.first()) else {
            return Ok(());
        };
        // Without `IA32_ARCH_CAPABILITIES`, so that snapshots outlive microcode updates.
        let seen = HostCpu::new(vcpu.cpuid.iter().copied(), false);
        // `adopt_cpu_model` has a better message for that.
        if seen.physical_bits() > host.physical_bits() {
            return Ok(());
        }
        match seen.missing_in(host) {
            Ok(features) if !features.is_empty() => Err(CpuError::MissingForResume { features }),
            // A CPU of another vendor than Intel and AMD cannot be compared.
            _ => Ok(()),
        }
    }

    /// Takes over the CPU model of `restored`, which may have started on another host. Once a vCPU has run, KVM refuses
    /// any change of its CPUID table and of the MSRs that list its features.
    pub(super) fn adopt_cpu_model(&mut self, restored: &[VcpuState]) -> Result<(), CpuError> {
        for (power_on, restored) in self.vcpus.iter_mut().zip(restored) {
            // KVM accepts a wider table, and the guest would fail when it uses a high address.
            let needed = HostCpu::new(restored.cpuid.iter().copied(), false).physical_bits();
            if let Some(here) = self.host.as_ref().map(HostCpu::physical_bits)
                && here < needed
            {
                return Err(CpuError::AddressBits { needed, here });
            }
            adopt(power_on, restored);
        }
        Ok(())
    }
}

impl Guest {
    /// The CPUID table that the first vCPU shows; the others differ in their topology ids.
    pub fn cpuid(&self) -> Vec<CpuidEntry> {
        self.machine.power_on().vcpus[0].cpuid.clone()
    }

    /// The value of `IA32_ARCH_CAPABILITIES`, if the guest can read it.
    pub fn arch_capabilities(&self) -> Option<ArchCapabilities> {
        let cpu = HostCpu::new(self.cpuid(), false);
        let power_on = self.machine.power_on();
        let msr = power_on.vcpus[0]
            .msrs
            .iter()
            .find(|msr| msr.index == ArchCapabilities::MSR);
        cpu.with_arch_capabilities(msr.map(|msr| ArchCapabilities(msr.value)))
            .arch_capabilities()
    }

    /// The frequency of the guest's TSC in kHz; 0 if it is unknown.
    pub fn tsc_khz(&self) -> u32 {
        self.machine.power_on().vcpus[0].tsc_khz
    }
}

fn adopt(power_on: &mut VcpuState, restored: &VcpuState) {
    if restored.tsc_khz != 0 {
        power_on.tsc_khz = restored.tsc_khz;
    }
    if power_on.cpuid != restored.cpuid {
        power_on.cpuid.clone_from(&restored.cpuid);
        // These have a bit for each performance counter of this host. KVM refuses bits for counters that the guest lacks.
        for msr in &mut power_on.msrs {
            if MSRS_PERF_GLOBAL_CTRL.contains(&msr.index) {
                msr.value = 0;
            }
        }
    }
    let features = restored.msrs.iter().filter(|msr| lists_features(msr));
    let others = power_on.msrs.iter().filter(|msr| !lists_features(msr));
    power_on.msrs = features.chain(others).copied().collect();
}

fn lists_features(msr: &Msr) -> bool {
    let single = [
        MSR_PLATFORM_INFO,
        ArchCapabilities::MSR,
        MSR_PERF_CAPABILITIES,
    ];
    single.contains(&msr.index) || MSRS_VMX.contains(&msr.index)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Leaf 1 EAX of a Skylake server and of Sapphire Rapids, and the latter's `IA32_ARCH_CAPABILITIES` under Linux 6.1
    /// (Firecracker, tests/data/cpu_template_helper).
    const SKYLAKE: u32 = 0x0005_0654;
    const SAPPHIRE_RAPIDS: u32 = 0x0008_06f8;
    const CAPABILITIES: u64 = 0x4000_0000_0c08_e0eb;

    pub(crate) fn vcpu(signature: u32, tsc_khz: u32, msrs: &[(u32, u64)]) -> VcpuState {
        let msr = |&(index, value): &(u32, u64)| Msr { index, value };
        VcpuState {
            index: 0,
            mp_state: 0,
            regs: [0; 144],
            sregs: [0; 312],
            xcrs: Vec::new(),
            xsave: Vec::new(),
            debug_regs: [0; 128],
            lapic: [0; 1024],
            msrs: msrs.iter().map(msr).collect(),
            events: [0; 64],
            tsc_khz,
            cpuid: vec![CpuidEntry {
                function: 1,
                index: 0,
                flags: 0,
                eax: signature,
                ebx: 0,
                ecx: 0,
                edx: 0,
            }],
        }
    }

    #[test]
    fn a_reset_takes_the_cpu_model_from_the_restored_state_and_nothing_else() {
        let here = [(0x10, 1), (0x10a, CAPABILITIES), (0x38f, 0xff), (0x6e0, 0)];
        let mut power_on = vcpu(SAPPHIRE_RAPIDS, 2_400_000, &here);
        let running = [(0x10, 99), (0x10a, 0x4c), (0x38f, 0xf), (0x6e0, 100)];
        let mut restored = vcpu(SKYLAKE, 2_500_000, &running);
        restored.regs = [7; 144];
        adopt(&mut power_on, &restored);
        let expected = [(0x10a, 0x4c), (0x10, 1), (0x38f, 0), (0x6e0, 0)];
        assert_eq!(power_on, vcpu(SKYLAKE, 2_500_000, &expected));
    }

    #[test]
    fn the_same_model_keeps_its_counters_and_an_unknown_frequency_is_not_adopted() {
        let here = [(0x10a, CAPABILITIES), (0x38f, 0xff)];
        let mut power_on = vcpu(SAPPHIRE_RAPIDS, 2_400_000, &here);
        let running = [(0x10a, CAPABILITIES), (0x38f, 1)];
        adopt(&mut power_on, &vcpu(SAPPHIRE_RAPIDS, 0, &running));
        assert_eq!(power_on, vcpu(SAPPHIRE_RAPIDS, 2_400_000, &here));
    }
}
