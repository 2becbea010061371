//! CPU features, which the control plane compares by name.
//!
//! The names are those of Linux (`avx512f`). `vmm::cpu` reads CPUID and makes the list; for each
//! component of the XSAVE area it adds the features that need that component. So the common
//! features of several processors can be computed here without knowing what any name means.

use std::collections::BTreeSet;

use rkyv::{Archive, Deserialize, Serialize};

use super::ArchCapabilities;
use crate::field::{self, Required};
use crate::id::BaselineId;
use crate::record;
use crate::record::Kind;

/// CPU features that a guest can be shown on every processor that has them.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CpuFeatures {
    /// The vendor string of twelve letters (Intel SDM vol. 2, CPUID, leaf 0).
    pub vendor: String,
    /// Family, model and stepping as in leaf 1, EAX.
    pub signature: u32,
    /// Physical address bits (leaf 0x8000_0008).
    pub physical_bits: u8,
    /// Names of the features, sorted.
    pub features: Vec<String>,
    /// Components of the XSAVE area, by number.
    pub components: Vec<XsaveComponent>,
}

/// A component of the XSAVE area (Intel SDM vol. 1, 13.1).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct XsaveComponent {
    /// Its number, from 2.
    pub number: u8,
    /// Length in bytes.
    pub size: u32,
    /// Offset in the standard format, in bytes.
    pub offset: u32,
    /// ECX of its subleaf (leaf 0xd).
    pub flags: u32,
    /// Features that need this component.
    pub needed_by: Vec<String>,
}

/// Levels of the x86-64 psABI (section 3.1.1).
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash,
)]
pub enum CpuLevel {
    /// `x86-64-v2`.
    V2,
    /// `x86-64-v3`.
    V3,
    /// `x86-64-v4`.
    V4,
}

impl CpuLevel {
    /// The physical address bits of a VM with a level, unless the host that boots it has fewer.
    pub const PHYSICAL_BITS: u8 = 40;

    /// The level's psABI name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::V2 => "x86-64-v2",
            Self::V3 => "x86-64-v3",
            Self::V4 => "x86-64-v4",
        }
    }
}

/// What runs the vCPUs of a node's guests.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeProcessor {
    /// KVM, on the host's own processors.
    Kvm,
    /// Godwit's software processor, many times slower.
    Software {
        /// The most vCPUs of a guest.
        max_vcpus: u32,
    },
}

/// The processors of a node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NodeCpu {
    /// All features that a guest can be shown on this node.
    pub features: CpuFeatures,
    /// The highest level that a guest can be shown on this node.
    pub level: Option<CpuLevel>,
    /// What runs the vCPUs of the node's guests.
    pub processor: NodeProcessor,
    /// `None` below feature level 3.
    #[rkyv(with = Required<{ field::name("node.cpu_details") }, 3>)]
    pub details: Option<CpuDetails>,
    /// Whether the node is a witness, which offers no CPU to VMs. The other fields then have no meaning.
    #[rkyv(with = Required<{ field::name("node.witness") }, 3>)]
    pub witness: bool,
    /// The optional hardware that the node can provide. None below feature level 4.
    #[rkyv(with = Required<{ field::name("node.pc") }, 4>)]
    pub pc: crate::pc::PcSupport,
}

impl NodeCpu {
    /// What a witness reports, whatever its hardware.
    #[must_use]
    pub fn of_witness() -> Self {
        Self {
            features: CpuFeatures {
                vendor: "none".into(),
                signature: 0,
                physical_bits: 0,
                features: Vec::new(),
                components: Vec::new(),
            },
            level: None,
            processor: NodeProcessor::Software { max_vcpus: 0 },
            details: None,
            witness: true,
            pc: Default::default(),
        }
    }
}

/// Properties of a node's CPU that restrict migrations, but neither membership nor the start of a VM.
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord,
)]
pub struct CpuDetails {
    /// The time stamp counter.
    pub tsc: HostTsc,
    /// `None` except with KVM on Intel.
    pub arch_capabilities: Option<ArchCapabilities>,
}

/// The time stamp counter (TSC) of a host.
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord,
)]
pub struct HostTsc {
    /// The frequency that a VM gets when it boots here, in kHz; 0 if it is unknown.
    pub khz: u32,
    /// The lowest frequency of a VM that can migrate here, in kHz; 0 with TSC scaling.
    pub min_khz: u32,
}

/// CPU properties that a VM gets when it starts and keeps until it is stopped, in addition to its features.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootCpu {
    /// The TSC frequency in kHz; 0 if it is unknown.
    pub tsc_khz: u32,
    /// The physical address bits of a VM with a level. Other VMs have those of their baseline.
    pub physical_bits: Option<u8>,
    /// `None` if the MSR is hidden.
    pub arch_capabilities: Option<ArchCapabilities>,
}

/// A set of CPU features that guests were promised: a guest runs only on nodes that have all of
/// them.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CpuBaseline {
    /// The id by which guests refer to the baseline.
    pub id: BaselineId,
    /// The features.
    pub features: CpuFeatures,
}
record!(CpuBaseline, Kind::CpuBaseline, version = 1);

keywords! {
    /// Which hosts of a CPU vendor share a baseline.
    #[derive(Default)]
    pub enum CpuGrouping {
        /// Each x86-64 level has its own. A running VM can migrate to newer hosts, but not to older ones.
        #[default]
        Generation = "generation",
        /// All share one, so the oldest host limits the features of all VMs.
        Vendor = "vendor",
    }
}

impl CpuFeatures {
    /// The features that both have; `None` if the vendors differ.
    ///
    /// Associative and commutative, so the members' baseline does not depend on their order.
    #[must_use]
    pub fn common(&self, other: &Self) -> Option<Self> {
        if self.vendor != other.vendor {
            return None;
        }
        let theirs: BTreeSet<_> = other.features.iter().collect();
        let both = self.features.iter().filter(|name| theirs.contains(name));
        let mut features: BTreeSet<String> = both.cloned().collect();
        // Components with the same number but another size or offset are incompatible.
        let mut components = self.components.clone();
        components.retain(|component| other.components.contains(component));
        let lost = [&self.components, &other.components].into_iter().flatten();
        for component in lost.filter(|component| !components.contains(component)) {
            for name in &component.needed_by {
                features.remove(name);
            }
        }
        components.retain(|component| {
            component.needed_by.is_empty()
                || component
                    .needed_by
                    .iter()
                    .any(|name| features.contains(name))
        });
        Some(Self {
            vendor: self.vendor.clone(),
            signature: older(self.signature, other.signature),
            physical_bits: self.physical_bits.min(other.physical_bits),
            features: features.into_iter().collect(),
            components,
        })
    }

    /// The features in `self` that `host` lacks; empty if `host` can show a guest all of them.
    #[must_use]
    pub fn missing_in(&self, host: &Self) -> Vec<String> {
        if self.vendor != host.vendor {
            return vec![format!("vendor {}", self.vendor)];
        }
        let theirs: BTreeSet<_> = host.features.iter().collect();
        let absent = self.features.iter().filter(|name| !theirs.contains(name));
        let mut missing: Vec<String> = absent.cloned().collect();
        if host.physical_bits < self.physical_bits {
            missing.push(format!("{} physical address bits", self.physical_bits));
        }
        for component in &self.components {
            if !host.components.contains(component) {
                missing.push(format!(
                    "XSAVE component {} of {} bytes at {}",
                    component.number, component.size, component.offset
                ));
            }
        }
        missing
    }
}

/// The signature with the lower family, then model, then stepping (Intel SDM vol. 2, CPUID, leaf
/// 1).
fn older(a: u32, b: u32) -> u32 {
    let key = |signature: u32| {
        let family = match signature >> 8 & 0xf {
            0xf => 0xf + (signature >> 20 & 0xff),
            family => family,
        };
        let model = signature >> 12 & 0xf0 | signature >> 4 & 0xf;
        (family, model, signature)
    };
    if key(a) <= key(b) { a } else { b }
}
