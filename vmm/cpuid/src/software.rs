//! The CPU of a guest without KVM: the features of the software processor, with the identity and the caches of
//! this host's processor.

use std::arch::x86_64::__cpuid_count;

use godwit_proto::state::vcpu::CpuidEntry;

use super::CpuError;
use super::baseline::{Baseline, Features};
use super::guest::{self, Options};
use super::host::HostCpu;
use super::level::Level;
use super::table::{Table, leaf};
use super::vendor::Vendor;

/// Its features beyond x86-64-v2. Fast strings, because it is fastest at moving whole pages.
const MORE: &[&str] = &["erms", "fsrm", "3dnowprefetch", "lfence_rdtsc"];
/// Leaves that describe caches have a subleaf for each.
const CACHE_SUBLEAVES: u32 = 4;
/// The signature and features of KVM, whose paravirtual interface the software processor implements.
const KVM_SIGNATURE: [u32; 4] = [0x4000_0001, 0x4b4d_564b, 0x564b_4d56, 0x4d];

impl HostCpu {
    /// The CPU that the software processor offers on this host.
    #[must_use]
    pub fn in_software() -> Self {
        let mut table: Table = host_leaves().collect();
        table.set(leaf::KVM, KVM_SIGNATURE);
        let vendor = Vendor::of(&table).unwrap_or(Vendor::Intel);
        vendor.write(&mut table);
        let mut baseline = Level::V2.baseline(vendor);
        baseline.features = Features::named(Level::V2.features().chain(MORE.iter().copied()));
        baseline.settle();
        let host = Self::new(table.entries(), true);
        let brand = "Godwit software processor".to_owned();
        let shown = guest::show_baseline(&host, &baseline, brand, Options::default());
        Self::new(shown.entries(), true)
    }
}

impl Baseline {
    /// The names of the features in this baseline that the software processor lacks. The vendor does not matter:
    /// a guest that continues there finds the same instructions.
    pub fn missing_in_software(&self) -> Result<Vec<String>, CpuError> {
        let here = Self::of(&[&HostCpu::in_software()])?;
        Ok(self.features.missing_in(here.features).collect())
    }
}

fn host_leaves() -> impl Iterator<Item = CpuidEntry> {
    let basic = __cpuid_count(leaf::BASIC, 0).eax;
    let extended = __cpuid_count(leaf::EXTENDED, 0).eax;
    let extended = extended.clamp(leaf::EXTENDED, leaf::AMD_FEATURES_2);
    let leaves = (0..=basic.min(leaf::TOPOLOGY_V2)).chain(leaf::EXTENDED..=extended);
    leaves.flat_map(|function| {
        let has_subleaves = matches!(function, leaf::CACHES | leaf::AMD_CACHES);
        let subleaves = if has_subleaves { CACHE_SUBLEAVES } else { 1 };
        (0..subleaves).map(move |index| {
            let found = __cpuid_count(function, index);
            CpuidEntry {
                function,
                index,
                flags: u32::from(has_subleaves),
                eax: found.eax,
                ebx: found.ebx,
                ecx: found.ecx,
                edx: found.edx,
            }
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CpuProfile;

    #[test]
    fn it_shows_the_lowest_level_and_names_what_it_lacks_of_the_next() {
        let host = HostCpu::in_software();
        let level = |name: &str| name.parse::<CpuProfile>().unwrap().missing_features(&host);
        assert_eq!(level("x86-64-v2").unwrap(), Vec::<String>::new());
        let missing = level("x86-64-v3").unwrap();
        assert!(missing.iter().any(|name| name == "avx2"), "{missing:?}");
        let guest = CpuProfile::Host.apply(&host, 2, Options::default());
        let entries = guest.unwrap().for_vcpu(1);
        let xsave = entries.iter().find(|entry| entry.function == 1).unwrap();
        assert_eq!(xsave.ecx >> 26 & 1, 0);
    }
}
