//! The host bridge at 00:00.0. Guests look for one to detect a PCI bus. It has no BAR and no
//! writable registers, so it has no state.

use super::{ConfigSpace, Identity, PciFunction};
use crate::memory::layout::Platform;

/// The programmable attribute map of a Q35 (Intel 3 Series chipset datasheet, 5.1.18 to 5.1.24), and its value that
/// directs reads and writes from 0xc0000 to 0xfffff to RAM. The BIOS is copied to that shadow RAM before it starts, so the
/// registers are fixed, and the BIOS cannot write-protect itself.
const PAM: usize = 0x90;
const ALL_SHADOWED: [u8; 7] = [0x30, 0x33, 0x33, 0x33, 0x33, 0x33, 0x33];

/// The PCI Express capability, version 1, of an integrated endpoint of the root complex (PCI Express 5.0, 7.5.3). FreeBSD uses
/// MSI-X only on a machine that has a function with this capability.
const EXPRESS: u8 = 0x10;
const EXPRESS_BODY: [u8; 10] = [0x91, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// A PCIe host bridge.
#[derive(Debug)]
pub(crate) struct HostBridge {
    config: ConfigSpace,
}

impl HostBridge {
    /// The bridge, with the identity of QEMU's generic PCIe host bridge, which guests know, or with that by which firmware
    /// knows its machine (edk2, `OvmfPkg/Include/OvmfPlatforms.h`).
    pub(super) fn new(platform: Platform) -> Self {
        let (vendor, device) = match platform {
            Platform::Direct => (0x1b36, 0x0008),
            Platform::Q35 | Platform::Bios => (0x8086, 0x29c0),
            Platform::CloudHv => (0x8086, 0x0d57),
        };
        let mut config = ConfigSpace::new(&Identity {
            vendor,
            device,
            revision: 0,
            class: 0x06_0000,
            subsystem_vendor: 0x1af4,
            subsystem: 0x1100,
        });
        config.add_capability(EXPRESS, &EXPRESS_BODY);
        if platform == Platform::Bios {
            config.set(PAM, &ALL_SHADOWED);
        }
        Self { config }
    }
}

impl PciFunction for HostBridge {
    fn read_config(&self, offset: usize, data: &mut [u8]) {
        self.config.read(offset, data);
    }

    fn write_config(&self, _offset: usize, _data: &[u8]) {}

    fn has_state(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_finds_pci_express_below_the_registers_that_firmware_reads() {
        /// The first of the Q35's registers that OVMF reads.
        const EXTENDED_TSEG: usize = 0x50;
        use Platform::{Bios, CloudHv, Direct, Q35};
        for platform in [Direct, Q35, Bios, CloudHv] {
            let bridge = HostBridge::new(platform);
            let offset = bridge.config.capability(EXPRESS).unwrap();
            assert!(offset + 2 + EXPRESS_BODY.len() <= EXTENDED_TSEG);
        }
    }
}
