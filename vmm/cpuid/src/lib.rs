//! Builds the CPUID tables of a guest. This module does not call KVM.
//!
//! ```text
//! host table (KVM_GET_SUPPORTED_CPUID) ─┐
//! profile: host | level | baseline ─────┼─> GuestCpu ──for_vcpu(n)──> KVM_SET_CPUID2
//! number of vCPUs, options ─────────────┘
//! ```
//!
//! A guest can migrate only to hosts that have all features of its CPU. [`CpuProfile::Host`] gives it
//! the features of this host's processor. A [`Level`] or a [`Baseline`] gives it a fixed set of
//! features, the same on every host; a host that lacks some refuses it and names them. A baseline has
//! the features that several hosts have in common, and only those that this crate knows by name (see
//! `features`), because an unknown bit may promise anything. Features whose state has a different
//! layout on different hosts (the XSAVE area of AMD's generations) are not common even when every
//! host has them.
//!
//! Two features are off unless asked for: nested virtualization, because KVM cannot always save its
//! state, and the invariant TSC, because Linux then prefers the TSC to kvmclock and its time goes
//! wrong on a host of another frequency.
//!
//! The topology is one package of single-threaded cores, consistent in all leaves that describe it.
//!
//! Levels have no speculation controls, which differ by vendor and microcode; a computed baseline has
//! those that all its hosts have. Cache sizes are those of this host in every profile.

mod baseline;
mod features;
mod guest;
mod host;
mod host_only;
mod hyperv;
mod level;
mod members;
mod profile;
mod software;
mod table;
#[cfg(test)]
mod tests;
mod text;
mod topology;
mod vendor;
mod xstate;

pub use baseline::Baseline;
pub use guest::{MAX_VCPUS, Options, with_apic_id};
pub use host::HostCpu;
pub use hyperv::has_hyperv;
pub use level::Level;
pub use members::{cpu_details, node_cpu};
pub use profile::CpuProfile;
pub use vendor::Vendor;

/// Why a CPU profile cannot be parsed, computed or applied.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum CpuError {
    /// A host's CPUID table lacks a leaf that every processor has.
    #[error("the host's CPUID table has no leaf {leaf:#x}")]
    NoLeaf {
        /// The leaf.
        leaf: u32,
    },
    /// The vendor is not one for which a common baseline is known to be safe.
    #[error("no CPU baseline is available for vendor {vendor:?}; use the \"host\" profile")]
    UnknownVendor {
        /// The vendor's twelve letters.
        vendor: String,
    },
    /// There is no host to compute a baseline from.
    #[error("a CPU baseline requires at least one host")]
    NoHosts,
    /// Guests cannot migrate between vendors.
    #[error("{first} and {other} hosts have no common CPU baseline; create one per vendor")]
    MixedVendors {
        /// Vendor of the first host.
        first: Vendor,
        /// A vendor that differs.
        other: Vendor,
    },
    /// The host lacks features of the profile.
    #[error(
        "this host's CPU lacks {}, required by profile {profile}; choose a lower profile or another host",
        features.join(", ")
    )]
    Missing {
        /// The profile's short name.
        profile: &'static str,
        /// The features that are missing.
        features: Vec<String>,
    },
    /// The host lacks features that a saved guest may use.
    #[error(
        "this host's CPU lacks {}, which the saved VM may be using; restore it on a host like the one that saved it, or boot it from its disks",
        features.join(", ")
    )]
    MissingForResume {
        /// The features that are missing.
        features: Vec<String>,
    },
    /// The saved state is from a host with more address bits.
    #[error(
        "the VM was started with {needed} physical address bits, but this host's CPU has {here}; restore it on a host with at least {needed}"
    )]
    AddressBits {
        /// The VM's bits.
        needed: u8,
        /// The host's bits.
        here: u8,
    },
    /// The guest could not address all its memory.
    #[error(
        "the VM's memory does not fit into the {bits} physical address bits of its CPU; reduce its memory, or use the \"host\" CPU profile on a host with more bits"
    )]
    Unaddressable {
        /// The VM's bits.
        bits: u8,
    },
    /// No vCPU, or more than CPUID can describe.
    #[error("invalid CPU core count {vcpus}; use 1 to {MAX_VCPUS}")]
    Vcpus {
        /// The requested number.
        vcpus: u32,
    },
    /// The text is not that of a profile.
    #[error("invalid CPU profile {text:?}: {problem}")]
    Parse {
        /// The part that cannot be read.
        text: String,
        /// The problem with it.
        problem: &'static str,
    },
}
