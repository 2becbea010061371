//! Features that no baseline has, so that only the `host` profile can show them (Intel SDM vol. 2, CPUID).

use super::CpuError;
use super::baseline::Baseline;
use super::host::HostCpu;
use super::table::Register::{self, Eax, Ebx, Ecx, Edx};
use super::table::{Table, leaf};
use super::vendor::Vendor;

/// Features without which a guest that uses them cannot continue: name, subleaf of leaf 7, register and bit. Other
/// unnamed bits are not compared, because they also differ between kernel versions on the same processor.
const COMPARED: &[(&str, u32, Register, u32)] = &[
    ("hle", 0, Ebx, 4),
    ("rtm", 0, Ebx, 11),
    ("mpx", 0, Ebx, 14),
    ("waitpkg", 0, Ecx, 5),
    ("tsxldtrk", 0, Edx, 16),
    ("lam", 1, Eax, 26),
];

/// Fields that describe the PMU, of which a target needs at least the guest's value: leaf, register and mask.
const PMU: &[(u32, Register, u32)] = &[
    // Intel: the version, and the numbers of general and of fixed counters.
    (leaf::PMU, Eax, 0xff),
    (leaf::PMU, Eax, 0xff00),
    (leaf::PMU, Edx, 0x1f),
    // AMD (APM vol. 3, E.4): the core counter extension, version 2, and its number of counters.
    (leaf::EXTENDED_FEATURES, Ecx, 1 << 23),
    (leaf::AMD_PMU, Eax, 1),
    (leaf::AMD_PMU, Ebx, 0xf),
];
/// HLE and RTM in leaf 7 EBX.
const TSX: u32 = 1 << 4 | 1 << 11;

/// The bits of AMX: leaf, subleaf, register and mask.
const AMX: &[(u32, u32, Register, u32)] = &[
    // BF16, TILE and INT8; FP16; COMPLEX.
    (leaf::MORE_FEATURES, 0, Edx, 1 << 22 | 1 << 24 | 1 << 25),
    (leaf::MORE_FEATURES, 1, Eax, 1 << 21),
    (leaf::MORE_FEATURES, 1, Edx, 1 << 8),
    (leaf::XSTATE, 0, Eax, 1 << TILE_CONFIG | 1 << TILE_DATA),
];
/// The XSAVE components of AMX.
const TILE_CONFIG: u32 = 17;
const TILE_DATA: u32 = 18;

impl HostCpu {
    /// The names of the features that a guest with this table can use and `host` lacks; empty if it can continue there.
    ///
    /// # Errors
    /// [`CpuError::UnknownVendor`] or [`CpuError::NoLeaf`] for a table that can have no baseline.
    pub fn missing_in(&self, host: &Self) -> Result<Vec<String>, CpuError> {
        let mut seen = Baseline::of(&[self])?;
        // The guest has also read the bits that baselines omit.
        seen.arch_capabilities = seen.arch_capabilities.and(self.arch_capabilities());
        let mut missing = seen.missing_features(host)?;
        for &(name, subleaf, register, bit) in COMPARED {
            let value = |cpu: &Self| cpu.table().value(leaf::MORE_FEATURES, subleaf, register);
            if value(self) & !value(host) & 1 << bit != 0 {
                missing.push(name.to_owned());
            }
        }
        let has_smaller_pmu = PMU.iter().any(|&(leaf, register, mask)| {
            let value = |cpu: &Self| cpu.table().value(leaf, 0, register) & mask;
            value(host) < value(self)
        });
        if has_smaller_pmu {
            missing.push("the VM's performance counters".to_owned());
        }
        Ok(missing)
    }
}

/// Removes TSX on the Haswell models and steppings on which it is unreliable. Only old microcode still offers it.
pub(super) fn hide_broken_tsx(table: &mut Table) {
    let signature = table.value(leaf::FEATURES, 0, Eax);
    let is_broken = matches!(
        (signature >> 4, signature & 0xf),
        (0x306c | 0x4065 | 0x4066, _) | (0x306f, 0..4)
    );
    if is_broken
        && Vendor::of(table) == Ok(Vendor::Intel)
        && let Some(entry) = table.get_mut(leaf::MORE_FEATURES, 0)
    {
        entry.ebx &= !TSX;
    }
}

/// Removes AMX, whose tile data needs a permission that this process does not request. Linux before 6.4 offers the tile
/// configuration nevertheless, and a guest that enables only that component crashes at boot.
pub(super) fn hide_amx(table: &mut Table) {
    for &(function, subleaf, register, mask) in AMX {
        if let Some(entry) = table.get_mut(function, subleaf) {
            *register.of_mut(entry) &= !mask;
        }
    }
    table.retain(|entry| match entry.function {
        leaf::XSTATE => !matches!(entry.index, TILE_CONFIG | TILE_DATA),
        leaf::TILES | leaf::TILE_MULTIPLIER => false,
        _ => true,
    });
}
