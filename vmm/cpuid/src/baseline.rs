//! The CPU features that several hosts have in common. [`super::text`] writes them as text.

use godwit_proto::cluster::ArchCapabilities;

use super::features::{self, WORD_COUNT, WORDS};
use super::host::HostCpu;
use super::table::{Register, Table, leaf};
use super::vendor::Vendor;
use super::xstate::{self, Component};
use super::{CpuError, level};

/// Largest size of an XSAVE component that is accepted, bytes; the largest real one is 8 KiB.
pub(super) const MAX_COMPONENT: u32 = 1 << 20;
/// Physical address widths that a processor in long mode can have (Intel SDM vol. 3, 4.1.4).
pub(super) const PHYSICAL_BITS: std::ops::RangeInclusive<u8> = 32..=52;

/// The bits of all feature words.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Features(pub(super) [u32; WORD_COUNT]);

impl Features {
    /// The known features of a table.
    pub(super) fn of(table: &Table) -> Self {
        Self(std::array::from_fn(|index| {
            let word = &WORDS[index];
            table.value(word.leaf, word.subleaf, word.register) & word.known()
        }))
    }

    /// The features with these names.
    pub(super) fn named<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let mut features = Self::default();
        for (index, bit) in names.into_iter().filter_map(features::find) {
            features.0[index] |= 1 << bit;
        }
        features
    }

    pub(super) fn has(&self, name: &str) -> bool {
        features::find(name).is_some_and(|(index, bit)| self.0[index] & 1 << bit != 0)
    }

    pub(super) fn clear(&mut self, name: &str) {
        if let Some((index, bit)) = features::find(name) {
            self.0[index] &= !(1 << bit);
        }
    }

    /// The known features in a register; 0 if the register has none.
    pub(super) fn word(&self, leaf: u32, subleaf: u32, register: Register) -> u32 {
        WORDS
            .iter()
            .zip(self.0)
            .find(|(word, _)| (word.leaf, word.subleaf, word.register) == (leaf, subleaf, register))
            .map_or(0, |(_, bits)| bits)
    }

    fn and(self, other: Self) -> Self {
        Self(std::array::from_fn(|index| self.0[index] & other.0[index]))
    }

    /// The names of the features that `self` has and `other` lacks.
    pub(super) fn missing_in(self, other: Self) -> impl Iterator<Item = String> {
        (0..WORD_COUNT)
            .flat_map(move |index| features::names(index, self.0[index] & !other.0[index]))
    }
}

/// A set of features that a guest can have on every host that supports them.
///
/// Invariant: features and XSAVE components fit together (`xstate::settle` changes nothing).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Baseline {
    pub(super) vendor: Vendor,
    /// Family, model and stepping as in leaf 1 EAX.
    pub(super) signature: u32,
    /// Physical address bits.
    pub(super) physical_bits: u8,
    pub(super) features: Features,
    pub(super) components: Vec<Component>,
    /// `None` hides the MSR.
    pub(super) arch_capabilities: Option<ArchCapabilities>,
}

impl Baseline {
    /// The features that all of `hosts` have.
    ///
    /// # Errors
    /// [`CpuError::NoHosts`], [`CpuError::MixedVendors`], [`CpuError::UnknownVendor`].
    pub fn of(hosts: &[&HostCpu]) -> Result<Self, CpuError> {
        let (first, rest) = hosts.split_first().ok_or(CpuError::NoHosts)?;
        rest.iter().try_fold(Self::of_host(first)?, |common, host| {
            common.and(&Self::of_host(host)?)
        })
    }

    /// All features of one host that can be part of a baseline.
    fn of_host(host: &HostCpu) -> Result<Self, CpuError> {
        let table = host.table();
        let physical = table.physical_bits();
        let vendor = Vendor::of(table)?;
        // AMD processors have no such MSR, although KVM can emulate it.
        let capabilities = host.arch_capabilities().filter(|_| vendor == Vendor::Intel);
        let mut baseline = Self {
            vendor,
            signature: table.value(leaf::FEATURES, 0, Register::Eax),
            physical_bits: physical.clamp(*PHYSICAL_BITS.start(), *PHYSICAL_BITS.end()),
            features: Features::of(table),
            components: xstate::of(table),
            arch_capabilities: capabilities.map(ArchCapabilities::for_baseline),
        };
        baseline
            .components
            .retain(|component| component.size <= MAX_COMPONENT);
        baseline.settle();
        Ok(baseline)
    }

    /// The features that both baselines have. The operation is associative and commutative, so a
    /// cluster can combine the baselines of its members in any order.
    ///
    /// # Errors
    /// [`CpuError::MixedVendors`].
    pub fn and(&self, other: &Self) -> Result<Self, CpuError> {
        if self.vendor != other.vendor {
            return Err(CpuError::MixedVendors {
                first: self.vendor,
                other: other.vendor,
            });
        }
        let mut common = Self {
            vendor: self.vendor,
            signature: level::older(self.signature, other.signature),
            physical_bits: self.physical_bits.min(other.physical_bits),
            features: self.features.and(other.features),
            components: self.components.clone(),
            arch_capabilities: self
                .arch_capabilities
                .zip(other.arch_capabilities)
                .map(|(ours, theirs)| ours.common(theirs)),
        };
        // Components of the same number are different if their size or offset differs.
        common
            .components
            .retain(|component| other.components.contains(component));
        common.settle();
        Ok(common)
    }

    /// Sets the value of `IA32_ARCH_CAPABILITIES`; `None` hides the MSR.
    #[must_use]
    pub fn with_arch_capabilities(mut self, value: Option<ArchCapabilities>) -> Self {
        self.arch_capabilities = value;
        self
    }

    /// The names of the features in this baseline that `host` lacks; empty when `host` supports it.
    ///
    /// # Errors
    /// [`CpuError::UnknownVendor`] or [`CpuError::NoLeaf`] for a host that can have no baseline.
    pub fn missing_features(&self, host: &HostCpu) -> Result<Vec<String>, CpuError> {
        let theirs = Self::of_host(host)?;
        if theirs.vendor != self.vendor {
            return Ok(vec![format!("vendor {}", self.vendor)]);
        }
        // `of_host` has dropped features that the host has but cannot use, so they count as
        // missing.
        let mut missing: Vec<_> = self.features.missing_in(theirs.features).collect();
        if theirs.physical_bits < self.physical_bits {
            missing.push(format!("{} physical address bits", self.physical_bits));
        }
        if let Some(capabilities) = self.arch_capabilities {
            missing.extend(capabilities.missing_in(host.arch_capabilities()));
        }
        let known = |number| theirs.components.iter().any(|c| c.number == number);
        for component in &self.components {
            // A component that is missing entirely is already named by its features.
            if !theirs.components.contains(component) && known(component.number) {
                missing.push(format!(
                    "XSAVE component {} of {} bytes at {}",
                    component.number, component.size, component.offset
                ));
            }
        }
        Ok(missing)
    }

    /// Restores the invariant.
    pub(super) fn settle(&mut self) {
        xstate::settle(&mut self.features, &mut self.components);
    }
}
