//! Finds out whether a build of OVMF can enforce Secure Boot without System Management Mode (SMM).
//!
//! This is a crate of its own so that debug builds optimize it: every daemon decompresses the firmware when it starts.

#![forbid(unsafe_code)]

use std::io::Read;

use lzma_rust2::LzmaReader;

/// The GUID of a compressed section, and the distance from there to its data (UEFI Platform Initialization 1.8, volume 3,
/// 3.2.5.7).
const LZMA_SECTION: [u8; 16] = guid(0xee4e_5898_3914_4259_9d6e_dc7b_d794_03cf);
const SECTION_DATA: usize = 20;
/// The modules that edk2 includes only with `SECURE_BOOT_ENABLE` and with `SMM_REQUIRE` (`OvmfPkg/OvmfPkgX64.fdf`).
const SECURE_BOOT_CONFIG_DXE: [u8; 16] = guid(0xf0e6_a44f_7195_41c3_ac64_54f2_02cd_0a21);
const SMM_ACCESS_PEI: [u8; 16] = guid(0x6c0e_75b4_b0b9_44d1_8210_3377_d7b4_e066);
/// OVMF's modules take 13 MiB.
const MAX_MODULES_BYTES: u32 = 32 << 20;
const CHUNK_BYTES: usize = 64 << 10;
const UNREADABLE: &str = "its modules cannot be read";

/// Checks the modules in the firmware `code`.
///
/// # Errors
/// Why it cannot enforce Secure Boot.
pub fn check_secure_boot(code: &[u8]) -> Result<(), &'static str> {
    let section = code.windows(16).position(|bytes| bytes == LZMA_SECTION);
    let data = section
        .and_then(|at| code.get(at + SECTION_DATA..))
        .ok_or(UNREADABLE)?;
    let reader =
        LzmaReader::new_mem_limit(data, MAX_MODULES_BYTES >> 10, None).or(Err(UNREADABLE))?;
    check_modules(&mut reader.take(MAX_MODULES_BYTES.into()))
}

/// PEI modules precede DXE modules, so the first match decides. That saves most of the decompression.
fn check_modules(modules: &mut dyn Read) -> Result<(), &'static str> {
    let mut chunk = Vec::new();
    while modules
        .take(CHUNK_BYTES as u64)
        .read_to_end(&mut chunk)
        .or(Err(UNREADABLE))?
        > 0
    {
        // A file begins with its GUID, at a multiple of 8.
        let mut rest = &chunk[..];
        while let Some(name) = rest.first_chunk() {
            match *name {
                SMM_ACCESS_PEI => return Err("it needs SMM"),
                SECURE_BOOT_CONFIG_DXE => return Ok(()),
                _ => rest = &rest[8..],
            }
        }
        chunk = rest.to_vec();
    }
    Err("it was built without it")
}

/// The bytes of a GUID, whose first three groups are little-endian (UEFI 2.10, appendix A).
#[must_use]
pub const fn guid(value: u128) -> [u8; 16] {
    let mut bytes = value.to_be_bytes();
    bytes.swap(0, 3);
    bytes.swap(1, 2);
    bytes.swap(4, 5);
    bytes.swap(6, 7);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_is_found_across_two_chunks() {
        let mut modules = vec![0; 2 * CHUNK_BYTES];
        let missing = check_modules(&mut &modules[..]);
        assert_eq!(missing, Err("it was built without it"));
        modules[CHUNK_BYTES - 8..][..16].copy_from_slice(&SECURE_BOOT_CONFIG_DXE);
        assert_eq!(check_modules(&mut &modules[..]), Ok(()));
    }
}
