//! Converts a host's CPU features for the comparison between members of a cluster, and back.
//! `godwit_proto::cluster` compares features by name and does not know their meaning.

use godwit_proto::cluster::{
    CpuDetails, CpuFeatures, CpuLevel, HostTsc, NodeCpu, NodeProcessor, XsaveComponent,
};

use super::CpuError;
use super::baseline::{Baseline, Features, MAX_COMPONENT, PHYSICAL_BITS};
use super::features::{self, WORD_COUNT};
use super::host::HostCpu;
use super::level::Level;
use super::text::invalid;
use super::xstate::{Component, OWNERS};

/// The CPU features that `host` can offer to guests whose vCPUs run on `processor`.
///
/// # Errors
/// [`CpuError::UnknownVendor`] or [`CpuError::NoLeaf`] for a host that can have no baseline.
pub fn node_cpu(host: &HostCpu, processor: NodeProcessor) -> Result<NodeCpu, CpuError> {
    let levels = [
        (Level::V2, CpuLevel::V2),
        (Level::V3, CpuLevel::V3),
        (Level::V4, CpuLevel::V4),
    ];
    let mut highest = None;
    for (level, name) in levels {
        if level.on(host)?.missing_features(host)?.is_empty() {
            highest = Some(name);
        }
    }
    Ok(NodeCpu {
        features: Baseline::of(&[host])?.to_features(),
        level: highest,
        processor,
        details: None,
        witness: false,
        pc: Default::default(),
    })
}

/// The properties of `host` that a node reports from feature level 3.
pub fn cpu_details(host: &HostCpu, tsc: HostTsc) -> CpuDetails {
    let baseline = Baseline::of(&[host]).ok();
    CpuDetails {
        tsc,
        arch_capabilities: baseline.and_then(|baseline| baseline.arch_capabilities),
    }
}

impl Baseline {
    /// The baseline's features by name.
    #[must_use]
    pub fn to_features(&self) -> CpuFeatures {
        let mut names: Vec<String> = (0..WORD_COUNT)
            .flat_map(|index| features::names(index, self.features.0[index]))
            .collect();
        names.sort();
        let components = self.components.iter().map(|component| XsaveComponent {
            number: component.number,
            size: component.size,
            offset: component.offset,
            flags: component.flags,
            needed_by: needed_by(component.number),
        });
        CpuFeatures {
            vendor: self.vendor.to_string(),
            signature: self.signature,
            physical_bits: self.physical_bits,
            features: names,
            components: components.collect(),
        }
    }

    /// The baseline with the features of these names.
    ///
    /// # Errors
    /// [`CpuError::Parse`]: this build does not know a name, so a guest would have fewer features
    /// here than on other nodes.
    pub fn from_features(features: &CpuFeatures) -> Result<Self, CpuError> {
        let unknown = features
            .features
            .iter()
            .find(|name| features::find(name).is_none());
        if let Some(name) = unknown {
            return Err(invalid(name, "the feature is unknown to this version"));
        }
        if !PHYSICAL_BITS.contains(&features.physical_bits) {
            return Err(invalid(
                "physical address bits",
                "must be between 32 and 52",
            ));
        }
        let components = features.components.iter().map(|component| Component {
            number: component.number,
            size: component.size.min(MAX_COMPONENT),
            offset: component.offset,
            flags: component.flags,
        });
        let vendor = features.vendor.parse();
        let mut baseline = Self {
            vendor: vendor.map_err(|_| invalid(&features.vendor, "unknown vendor"))?,
            signature: features.signature,
            physical_bits: features.physical_bits,
            features: Features::named(features.features.iter().map(String::as_str)),
            components: components.collect(),
            arch_capabilities: None,
        };
        // The names were compared without knowledge of their dependencies; every node drops the same
        // features here.
        baseline.settle();
        Ok(baseline)
    }
}

/// The names of the features that require component `number`.
fn needed_by(number: u8) -> Vec<String> {
    let owners = OWNERS
        .iter()
        .filter(|owner| owner.components.contains(&number));
    let names = owners.flat_map(|owner| owner.keys.iter().chain(owner.dependents));
    let mut names: Vec<String> = names.map(ToString::to_string).collect();
    names.sort();
    names.dedup();
    names
}
