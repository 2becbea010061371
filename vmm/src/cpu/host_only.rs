//! Features that no baseline has, so that only the `host` profile can show them (Intel SDM vol. 2, CPUID).

use super::CpuError;
use super::baseline::Baseline;
use super::host::HostCpu;
use super::table::Register::{self, Eax, Ebx, Ecx, Edx};
use super::table::{Table, leaf};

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
        let mut missing = Baseline::of(&[self])?.missing_features(host)?;
        for &(name, subleaf, register, bit) in COMPARED {
            let value = |cpu: &Self| cpu.table().value(leaf::MORE_FEATURES, subleaf, register);
            if value(self) & !value(host) & 1 << bit != 0 {
                missing.push(name.to_owned());
            }
        }
        Ok(missing)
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
