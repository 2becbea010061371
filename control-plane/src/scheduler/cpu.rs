//! The CPU properties that a VM gets when it starts, and the nodes to which it can migrate with them.

use godwit_proto::cluster::{BootCpu, CpuChoice, CpuDetails, CpuLevel, Node};
use godwit_proto::pc::PcSupport;

use super::cpu_groups::cpu_peers;
use super::filter::Rejection;
use crate::state::State;

/// The properties of a VM that starts on `node`. `None` below feature level 3, where nodes report no details, so that
/// replicas of every version get the same result from the log.
///
/// The capabilities are not stored in the baseline: a microcode update often withdraws one, which must not count as a loss
/// of CPU features.
pub(crate) fn boot_cpu(state: &State, choice: CpuChoice, node: &Node) -> Option<BootCpu> {
    let details = node.cpu.details?;
    let (physical_bits, arch_capabilities) = match choice {
        CpuChoice::Level(_) => (
            Some(node.cpu.features.physical_bits.min(CpuLevel::PHYSICAL_BITS)),
            None,
        ),
        CpuChoice::Host => (None, details.arch_capabilities),
        CpuChoice::Cluster => {
            let peers = match state.has_level_5() {
                true => cpu_peers(state, node),
                false => state.hosts().collect(),
            };
            let common = details.arch_capabilities.and_then(|own| {
                peers.iter().try_fold(own, |common, other| {
                    Some(common.common(other.cpu.details?.arch_capabilities?))
                })
            });
            (None, common)
        }
    };
    Some(BootCpu {
        tsc_khz: details.tsc.khz,
        physical_bits,
        arch_capabilities,
    })
}

/// The properties of a node with which a [`BootCpu`] and a VM's optional hardware are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TargetCpu {
    physical_bits: u8,
    details: CpuDetails,
    pc: PcSupport,
}

impl TargetCpu {
    pub(super) fn of(node: &Node) -> Self {
        Self {
            physical_bits: node.cpu.features.physical_bits,
            details: node.cpu.details.unwrap_or_default(),
            pc: node.cpu.pc,
        }
    }

    /// What the node cannot provide of the `needed` hardware.
    pub(super) fn lacks(&self, needed: PcSupport) -> impl Iterator<Item = Rejection> {
        let missing = [
            (needed.tpm && !self.pc.tpm).then_some(Rejection::NoTpm),
            (needed.secure_boot && !self.pc.secure_boot).then_some(Rejection::NoSecureBoot),
            (needed.hyperv && !self.pc.hyperv).then_some(Rejection::NoHyperv),
        ];
        missing.into_iter().flatten()
    }

    /// Why a running VM cannot migrate here, if it cannot.
    pub(super) fn check(&self, vm: &BootCpu) -> Option<Rejection> {
        let CpuDetails {
            tsc,
            arch_capabilities,
        } = self.details;
        let mut missing = Vec::new();
        if (1..tsc.min_khz).contains(&vm.tsc_khz) {
            missing.push(format!(
                "TSC scaling from {} kHz to {} kHz",
                tsc.khz, vm.tsc_khz
            ));
        }
        if let Some(bits) = vm.physical_bits.filter(|bits| *bits > self.physical_bits) {
            missing.push(format!("{bits} physical address bits"));
        }
        if let Some(seen) = vm.arch_capabilities {
            missing.extend(seen.missing_in(arch_capabilities));
        }
        (!missing.is_empty()).then_some(Rejection::BootCpu { missing })
    }
}
