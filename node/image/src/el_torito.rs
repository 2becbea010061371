//! What a CD starts with: the boot catalog of El Torito (version 1.0; platform 0xef: UEFI 2.10, section 13.3.2.1).

use crate::error::ImageError;
use crate::source::Source;

const SECTOR: u64 = 2048;
/// The sector of the descriptor that names the catalog, and how that begins.
const RECORD: u64 = 17;
const NAME: &[u8] = b"\0CD001\x01EL TORITO SPECIFICATION";
/// Where it has the catalog's sector.
const CATALOG: usize = 0x47;
const ENTRY: usize = 32;
const BIOS: u8 = 0;
const UEFI: u8 = 0xef;

/// How many of a CD's first bytes [`has_catalog`] needs.
pub const HEAD_BYTES: usize = ((RECORD + 1) * SECTOR) as usize;

/// Whether any firmware may boot the CD that begins with `head`.
#[must_use]
pub fn has_catalog(head: &[u8]) -> bool {
    head.get((RECORD * SECTOR) as usize..)
        .is_some_and(|record| record.starts_with(NAME))
}

/// Whether BIOS and whether UEFI starts the CD.
pub(crate) fn platforms(cd: &Source) -> Result<(bool, bool), ImageError> {
    let record: [u8; 128] = cd.bytes_at(RECORD * SECTOR)?;
    if !record.starts_with(NAME) {
        return Ok((false, false));
    }
    let at = [0, 1, 2, 3].map(|byte| record[CATALOG + byte]);
    let catalog: [u8; SECTOR as usize] = cd.bytes_at(u64::from(u32::from_le_bytes(at)) * SECTOR)?;
    let mut found = vec![catalog[1]];
    // The first two entries are one section; each other section has a head with its platform and its length.
    let mut at = 2 * ENTRY;
    while let Some([0x90 | 0x91, platform, low, high, ..]) = catalog.get(at..at + ENTRY) {
        found.push(*platform);
        at += ENTRY * (1 + usize::from(u16::from_le_bytes([*low, *high])));
    }
    Ok((found.contains(&BIOS), found.contains(&UEFI)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inspect::in_memory;

    #[test]
    fn a_cd_names_the_platforms_that_start_it() {
        let mut cd = vec![0; 20 * SECTOR as usize];
        assert_eq!(platforms(&in_memory(&cd).unwrap()).unwrap(), (false, false));
        let record = RECORD as usize * SECTOR as usize;
        cd[record..][..NAME.len()].copy_from_slice(NAME);
        cd[record + CATALOG] = 19;
        let catalog = 19 * SECTOR as usize;
        cd[catalog] = 1;
        assert_eq!(platforms(&in_memory(&cd).unwrap()).unwrap(), (true, false));
        cd[catalog + 2 * ENTRY..][..4].copy_from_slice(&[0x91, UEFI, 1, 0]);
        assert_eq!(platforms(&in_memory(&cd).unwrap()).unwrap(), (true, true));
        // Lengths that lead out of the catalog end it, and a catalog that is not there is an error.
        cd[catalog + 2 * ENTRY..][..4].copy_from_slice(&[0x90, BIOS, 0xff, 0xff]);
        assert_eq!(platforms(&in_memory(&cd).unwrap()).unwrap(), (true, false));
        cd[record + CATALOG] = 99;
        assert!(platforms(&in_memory(&cd).unwrap()).is_err());
    }
}
