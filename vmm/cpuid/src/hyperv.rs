//! The CPUID leaves of the Hyper-V enlightenments (Hypervisor Top-Level Functional Specification 6.0, section 2.4).
//!
//! They are the same on every host, so that a VM can migrate to any host that supports them. They replace KVM's leaves.

use godwit_proto::state::vcpu::CpuidEntry;

use super::table::Table;

const VENDOR: u32 = 0x4000_0000;
const INTERFACE: u32 = 0x4000_0001;
const VERSION: u32 = 0x4000_0002;
const FEATURES: u32 = 0x4000_0003;
const RECOMMENDATIONS: u32 = 0x4000_0004;
const LIMITS: u32 = 0x4000_0005;
/// The last leaf that is reserved for a hypervisor.
const LAST: u32 = 0x4fff_ffff;

const SIGNATURE: u32 = u32::from_le_bytes(*b"Hv#1");
/// The build and version of Windows Server 2016.
const SERVER_2016: [u32; 4] = [14393, 10 << 16, 0, 0];
const PRIVILEGES: u32 = 1 << 1 // reference counter
    | 1 << 2 // SynIC
    | 1 << 3 // synthetic timers
    | 1 << 4 // APIC MSRs and the assist page
    | 1 << 5 // hypercall page
    | 1 << 6 // VP index
    | 1 << 9 // reference TSC page
    | 1 << 11; // frequency MSRs
const AVAILABLE: u32 = 1 << 3 // dynamic partitioning, without which Windows ignores added vCPUs
    | 1 << 8 // timer frequencies
    | 1 << 19; // synthetic timers that interrupt without a message
const RECOMMENDED: u32 = 1 << 2 // hypercalls for remote TLB flushes
    | 1 << 3 // APIC MSRs
    | 1 << 5 // relaxed timing
    | 1 << 9 // no AutoEOI, whose use makes KVM turn off APICv and AVIC
    | 1 << 10 // hypercalls for IPIs
    | 1 << 11; // sets of more than 64 vCPUs
/// For spinlock retries and for the number of vCPUs.
const UNLIMITED: u32 = u32::MAX;

/// Whether a guest with this CPUID table has the Hyper-V enlightenments.
pub fn has_hyperv(entries: &[CpuidEntry]) -> bool {
    entries.iter().any(is_signature)
}

pub(super) fn write(table: &mut Table) {
    remove_hypervisor(table);
    let [ebx, ecx, edx] = [*b"Micr", *b"osof", *b"t Hv"].map(u32::from_le_bytes);
    table.set(VENDOR, [LIMITS, ebx, ecx, edx]);
    table.set(INTERFACE, [SIGNATURE, 0, 0, 0]);
    table.set(VERSION, SERVER_2016);
    table.set(FEATURES, [PRIVILEGES, 0, 0, AVAILABLE]);
    table.set(RECOMMENDATIONS, [RECOMMENDED, UNLIMITED, 0, 0]);
    table.set(LIMITS, [UNLIMITED, 0, 0, 0]);
}

/// Removes the leaves, if present, so that the signature is not mistaken for KVM's feature bits.
pub(super) fn remove(table: &mut Table) {
    if table.get(INTERFACE, 0).is_some_and(is_signature) {
        remove_hypervisor(table);
    }
}

fn is_signature(entry: &CpuidEntry) -> bool {
    entry.function == INTERFACE && entry.eax == SIGNATURE
}

fn remove_hypervisor(table: &mut Table) {
    table.retain(|entry| !(VENDOR..=LAST).contains(&entry.function));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CpuProfile, HostCpu, Level, Options, with_apic_id};

    #[test]
    fn a_guest_is_told_not_to_use_auto_eoi() {
        let options = Options {
            hyperv: true,
            ..Options::default()
        };
        let cpu = CpuProfile::Host.apply(&HostCpu::in_software(), 1, options);
        let table = cpu.unwrap().for_vcpu(0);
        let hints = table.iter().find(|entry| entry.function == RECOMMENDATIONS);
        assert_ne!(hints.unwrap().eax & 1 << 9, 0);
    }

    #[test]
    fn hyperv_changes_only_the_hypervisor_leaves_and_requires_no_kvm_features() {
        let host = HostCpu::in_software();
        for profile in [CpuProfile::Host, CpuProfile::Level(Level::V2)] {
            let [mut plain, mut enlightened] = [false, true].map(|hyperv| {
                let options = Options {
                    hyperv,
                    ..Options::default()
                };
                profile.apply(&host, 2, options).unwrap().for_vcpu(0)
            });
            assert!(!has_hyperv(&plain) && has_hyperv(&enlightened));
            assert!(has_hyperv(&with_apic_id(&enlightened, 1)));
            let offered = HostCpu::new(enlightened.clone(), false);
            assert_eq!(offered.missing_in(&host), Ok(Vec::new()));
            for table in [&mut plain, &mut enlightened] {
                table.retain(|entry| !(VENDOR..=LIMITS).contains(&entry.function));
            }
            assert_eq!(plain, enlightened);
        }
    }
}
