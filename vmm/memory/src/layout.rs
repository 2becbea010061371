//! The guest's physical address map, with every address that several parts of the machine use.
//!
//! ```text
//! 0x0000_0000_0000  RAM (low), up to 3 GiB
//! 0x0000_c000_0000  PCI MMIO window for BARs, 512 MiB
//! 0x0000_e000_0000  PCIe ECAM, 256 MiB (one bus is decoded)
//! 0x0000_fec0_0000  I/O APIC
//! 0x0000_fee0_0000  local APIC
//! 0x0000_fffb_c000  identity page table and TSS that KVM needs on Intel
//! 0x0001_0000_0000  RAM (high): the part that does not fit below
//! ```
//!
//! A guest with UEFI firmware in its build for QEMU has the machine that this expects, a Q35, which differs in this:
//!
//! ```text
//! 0x0000_0000_0000  RAM (low), up to 2 GiB
//! 0x0000_8000_0000  PCI MMIO windows for BARs, up to the I/O APIC, around two places for the ECAM
//! 0x0000_feff_c000  identity page table and TSS that KVM needs on Intel
//! 0x0000_ffc0_0000  flash with the firmware's variables, 528 KiB: a device
//! 0x0000_ffc8_4000  firmware, in the guest's RAM, with the reset vector at its end
//! 0x0001_0000_0000  RAM (high)
//! ```
//!
//! A guest with a BIOS has the same map without the flash, and with another window for BARs just below the I/O APIC. If it has
//! a VGA adapter, 16 MiB of its RAM are video memory, and the adapter hides the RAM in [`VGA_WINDOW`].

use std::ops::Range;

use godwit_proto::guest::Kernel;
use godwit_proto::pc::PcOptions;

/// Guest page size, bytes.
pub const PAGE_SIZE: u64 = 4096;
/// RAM below this stays below the PCI hole; the rest continues at [`HIGH_RAM_START`].
pub const LOW_RAM_END: u64 = 0xc000_0000;
/// First address of the RAM that does not fit below the PCI hole.
pub const HIGH_RAM_START: u64 = 0x1_0000_0000;

/// First address of the window from which PCI BARs are assigned.
pub const PCI_MMIO_START: u64 = 0xc000_0000;
/// Length of the BAR window, bytes.
pub const PCI_MMIO_SIZE: u64 = 0x2000_0000;
/// First address of the PCIe configuration space (MCFG; PCI Firmware 3.2, 4.1.2).
pub const PCI_ECAM_START: u64 = 0xe000_0000;
/// Length of the configuration space of one bus, bytes.
pub const PCI_ECAM_SIZE: u64 = 0x10_0000;

/// Where firmware moves the PCIe configuration space: up to edk2-stable202302 to the first, later to the second. Both
/// answer, so the register with which it does that needs no emulation.
pub const FIRMWARE_ECAM_STARTS: [u64; 2] = [0xb000_0000, PCI_ECAM_START];
/// The windows in which firmware and its systems may place BARs.
const FIRMWARE_PCI_WINDOWS: [Range<u64>; 2] = [0x8000_0000..0xb000_0000, 0xc000_0000..0xe000_0000];
/// The same and the one that SeaBIOS fills, downwards from the I/O APIC.
const BIOS_PCI_WINDOWS: [Range<u64>; 3] = {
    let [first, second] = FIRMWARE_PCI_WINDOWS;
    [first, second, 0xf000_0000..IOAPIC_START]
};
/// The BARs of devices that are not on bus 0. SeaBIOS allocates far above it, and OVMF below.
pub const PCI_OTHER_BUSES: Range<u64> = 0xf000_0000..0xf200_0000;
/// The pins of the I/O APIC that the PCI devices of a PC share.
pub const PCI_IRQS: Range<u32> = 20..24;

/// The one of [`PCI_IRQS`] for the device in `slot`.
pub const fn pci_irq(slot: u8) -> u32 {
    PCI_IRQS.start + slot as u32 % (PCI_IRQS.end - PCI_IRQS.start)
}

/// The end of low RAM under firmware, which expects its PCI windows behind it.
const FIRMWARE_LOW_RAM_END: u64 = 0x8000_0000;
/// Bytes of RAM at the end of the first 4 GiB for firmware and, before it, its variables.
pub const FIRMWARE_BYTES: u64 = 4 << 20;
/// First address of the RAM for firmware.
pub const FIRMWARE_START: u64 = HIGH_RAM_START - FIRMWARE_BYTES;
/// Bytes of the flash for variables, which the guest finds at [`FIRMWARE_START`] instead of the RAM there.
pub const VARIABLES_BYTES: u64 = 0x8_4000;
/// The ACPI ports of Q35 (Intel ICH9 datasheet, 13.8.3), as firmware sets them up. The first four are not used there and
/// are those of [`ACPI_SLEEP_CONTROL_PORT`].
pub const FIRMWARE_PM_PORT: u16 = 0x600;
/// The ACPI PM1 event and control registers of a guest with a BIOS.
pub const BIOS_PM_PORT: u16 = 0x678;
/// Their interrupt line, which is never raised.
pub const BIOS_SCI_IRQ: u16 = 11;
/// The CMOS clock's interrupt line.
pub const RTC_IRQ: u32 = 8;
/// As [`KVM_IDENTITY_MAP`] and [`KVM_TSS`], one after the other, for a guest with firmware.
pub const FIRMWARE_KVM_PAGES: u64 = 0xfeff_c000;

/// The size of video memory, which is a part of the guest's RAM.
pub const VIDEO_BYTES: u64 = 16 << 20;
/// The address of video memory in saved state and dirty logs. The vCPUs find it at its BAR. SeaBIOS usually chooses this
/// address too, so that a migration does not have to move the mapping during the downtime.
pub const VIDEO_START: u64 = 0xfd00_0000;
/// Where video memory is while its BAR is disabled: outside all windows. To unmap it would discard its dirty log.
pub const VIDEO_PARKED: u64 = 0xef00_0000;
/// The addresses at which a VGA adapter answers instead of RAM.
pub const VGA_WINDOW: Range<u64> = 0xa_0000..0xc_0000;

/// The I/O APIC's registers.
pub const IOAPIC_START: u64 = 0xfec0_0000;
/// The local APICs' registers.
pub const LOCAL_APIC_START: u64 = 0xfee0_0000;
/// One page for KVM's identity map; three more for its TSS follow (KVM API, `KVM_SET_TSS_ADDR`).
pub const KVM_IDENTITY_MAP: u64 = 0xfffb_c000;
/// Three pages for KVM's TSS.
pub const KVM_TSS: u64 = 0xfffb_d000;

/// The first serial port's registers.
pub const SERIAL_PORT: u16 = 0x3f8;
/// The first serial port's interrupt line.
pub const SERIAL_IRQ: u32 = 4;
/// The keyboard's interrupt line.
pub const KEYBOARD_IRQ: u32 = 1;
/// The PS/2 mouse's interrupt line.
pub const MOUSE_IRQ: u32 = 12;
/// The 8042 keyboard controller's data port.
pub const I8042_DATA_PORT: u16 = 0x60;
/// The 8042 keyboard controller's command port; writing [`RESET_8042`] resets the machine.
pub const I8042_COMMAND_PORT: u16 = 0x64;
/// The 8042 command that pulses the reset line.
pub const RESET_8042: u8 = 0xfe;
/// PCI configuration mechanism #1: address at 0xcf8, data at 0xcfc.
pub const PCI_CONFIG_PORT: u16 = 0xcf8;
/// ACPI sleep control register (hardware-reduced ACPI 6.5, 4.8.3.7), one byte.
pub const ACPI_SLEEP_CONTROL_PORT: u16 = 0x600;
/// ACPI sleep status register, one byte.
pub const ACPI_SLEEP_STATUS_PORT: u16 = 0x601;
/// ACPI reset register (ACPI 6.5, 4.8.3.6), one byte; writing [`ACPI_RESET_VALUE`] resets.
pub const ACPI_RESET_PORT: u16 = 0x602;
/// The value that resets the machine through [`ACPI_RESET_PORT`].
pub const ACPI_RESET_VALUE: u8 = 1;
/// Generic event device (ACPI 6.5, 5.6.9): one byte with the pending events; reading clears it.
pub const ACPI_GED_PORT: u16 = 0x603;
/// The bit of [`ACPI_GED_PORT`] for a press of the power button.
pub const ACPI_GED_POWER_BUTTON: u8 = 1 << 0;
/// The interrupt line of the generic event device.
pub const ACPI_GED_IRQ: u32 = 9;
/// The S5 (soft off) sleep type in the DSDT's `_S5`.
pub const ACPI_S5_SLEEP_TYPE: u8 = 5;

/// The registers of the hot plug controller.
pub const HOT_PLUG_PORT: u16 = 0xa00;
/// Its interrupt line, which is above those of ISA devices.
pub const HOT_PLUG_IRQ: u32 = 17;
/// The registers of the watchdog.
pub const WATCHDOG_PORT: u16 = 0xa40;
/// The register through which a guest reports a panic (QEMU, `docs/specs/pvpanic.rst`).
pub const PANIC_PORT: u16 = 0x505;

/// Addresses of the boot structures that the loader writes. All of them are in low RAM that no
/// kernel image covers.
pub mod boot {
    /// GDT for the 64-bit Linux entry.
    pub const GDT: u64 = 0x500;
    /// PVH `hvm_start_info` (Xen `public/arch-x86/hvm/start_info.h`).
    pub const PVH_START_INFO: u64 = 0x6000;
    /// PVH module list.
    pub const PVH_MODULES: u64 = 0x6100;
    /// PVH memory map.
    pub const PVH_MEMORY_MAP: u64 = 0x6200;
    /// Linux `boot_params`, the "zero page".
    pub const ZERO_PAGE: u64 = 0x7000;
    /// Stack pointer at entry.
    pub const STACK: u64 = 0x8ff0;
    /// Identity-mapping page tables for the 64-bit Linux entry (PML4, then PDPT, then PDs).
    pub const PAGE_TABLES: u64 = 0x9000;
    /// Kernel command line.
    pub const CMDLINE: u64 = 0x2_0000;
    /// Longest command line, bytes, including its terminating zero (x86 `COMMAND_LINE_SIZE`).
    pub const CMDLINE_MAX: usize = 2048;
    /// End of conventional memory that is reported as RAM; the EBDA would start here.
    pub const LOW_MEMORY_END: u64 = 0x9_fc00;
    /// Start of the ACPI tables with the RSDP, below 1 MiB where every kernel looks for it.
    pub const RSDP: u64 = 0xe_0000;
    /// End of the area for ACPI tables.
    pub const ACPI_END: u64 = SMBIOS;
    /// The SMBIOS entry point, followed by the tables. Kernels search from here, and Cloud Hypervisor's firmware looks
    /// only here.
    pub const SMBIOS: u64 = 0xf_0000;
    /// The legacy reset vector. An operating system that wants the BIOS to restart the machine
    /// jumps to it: `f000:fff0`.
    pub const RESET_VECTOR: u64 = 0xf_fff0;
    /// Kernel images load at or above this.
    pub const HIGH_MEMORY_START: u64 = 0x10_0000;
}

/// One contiguous range of guest RAM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RamRange {
    /// First guest physical address.
    pub start: u64,
    /// Length, bytes.
    pub len: u64,
}

/// The address ranges of `size` bytes of RAM: one below the PCI hole, and another above it if
/// needed.
pub fn ram_ranges(size: u64) -> Vec<RamRange> {
    let low = size.min(LOW_RAM_END);
    let mut ranges = vec![RamRange { start: 0, len: low }];
    if size > low {
        ranges.push(RamRange {
            start: HIGH_RAM_START,
            len: size - low,
        });
    }
    ranges
}

/// Which machine a guest has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Platform {
    /// The monitor loads the guest's kernel.
    Direct,
    /// UEFI firmware in its build for QEMU starts at the reset vector, and loads a system from a disk. It finds the parts of
    /// a Q35 that it uses, and those of a screen.
    Q35,
    /// UEFI firmware in its build for Cloud Hypervisor. It is loaded and finds its memory as a kernel does, so the addresses
    /// are those of [`Platform::Direct`]. It knows the host bridge, and uses a clock and a timer.
    CloudHv,
    /// SeaBIOS starts at the reset vector of a Q35 that has no flash, but the interrupt controllers and timers of a PC.
    Bios,
}

impl Platform {
    /// The machine for this kernel or firmware.
    pub const fn of(kernel: &Kernel) -> Self {
        match kernel {
            Kernel::BuiltIn | Kernel::File(_) => Self::Direct,
            Kernel::Firmware(_) => Self::Q35,
            Kernel::CloudHv(_) => Self::CloudHv,
            Kernel::Bios(_) => Self::Bios,
        }
    }

    /// Whether the machine has the bridges, the address map and the screen of a Q35.
    pub const fn is_q35(self) -> bool {
        matches!(self, Self::Q35 | Self::Bios)
    }

    /// Whether the screen is a VGA adapter instead of a framebuffer that the firmware allocates.
    pub fn has_vga(self, pc: PcOptions) -> bool {
        self == Self::Bios && pc.is_pc()
    }

    /// The address ranges of `size` bytes of RAM, in which those for firmware are contained.
    pub fn ram_ranges(self, size: u64) -> Vec<RamRange> {
        if !self.is_q35() {
            return ram_ranges(size);
        }
        let rest = size.saturating_sub(FIRMWARE_BYTES);
        let low = rest.min(FIRMWARE_LOW_RAM_END);
        let ranges = [
            (0, low),
            (FIRMWARE_START, FIRMWARE_BYTES),
            (HIGH_RAM_START, rest - low),
        ];
        let ranges = ranges.map(|(start, len)| RamRange { start, len });
        ranges.into_iter().filter(|range| range.len > 0).collect()
    }

    /// The windows in which BARs answer.
    pub fn pci_windows(self) -> &'static [Range<u64>] {
        const DIRECT: Range<u64> = PCI_MMIO_START..PCI_MMIO_START + PCI_MMIO_SIZE;
        match self {
            Self::Direct | Self::CloudHv => std::slice::from_ref(&DIRECT),
            Self::Q35 => &FIRMWARE_PCI_WINDOWS,
            Self::Bios => &BIOS_PCI_WINDOWS,
        }
    }

    /// The addresses at which the PCIe configuration space answers.
    pub fn ecam_starts(self) -> &'static [u64] {
        match self {
            Self::Direct | Self::CloudHv => &[PCI_ECAM_START],
            Self::Q35 | Self::Bios => &FIRMWARE_ECAM_STARTS,
        }
    }

    /// The page for KVM's identity map; three for its TSS follow.
    pub fn kvm_pages(self) -> u64 {
        match self {
            Self::Direct | Self::CloudHv => KVM_IDENTITY_MAP,
            Self::Q35 | Self::Bios => FIRMWARE_KVM_PAGES,
        }
    }
}

/// The windows in the PCI hole overlap neither each other nor RAM.
const _: () = {
    // A bitmap of high RAM begins with a word of its own.
    assert!(LOW_RAM_END.is_multiple_of(64 * PAGE_SIZE));
    assert!(PCI_MMIO_START >= LOW_RAM_END);
    assert!(PCI_MMIO_START + PCI_MMIO_SIZE <= PCI_ECAM_START);
    assert!(PCI_ECAM_START + PCI_ECAM_SIZE <= IOAPIC_START);
    assert!(KVM_TSS == KVM_IDENTITY_MAP + PAGE_SIZE);
    assert!(KVM_TSS + 3 * PAGE_SIZE < HIGH_RAM_START);
    assert!(FIRMWARE_KVM_PAGES + 4 * PAGE_SIZE <= FIRMWARE_START);
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firmware_lies_in_the_guest_s_ram_at_the_end_of_four_gib() {
        for size in [128 << 20, 2 << 30, 3 << 30, 8u64 << 30] {
            let ranges = Platform::Q35.ram_ranges(size);
            assert_eq!(ranges.iter().map(|range| range.len).sum::<u64>(), size);
            assert!(ranges.contains(&RamRange {
                start: FIRMWARE_START,
                len: FIRMWARE_BYTES
            }));
            for range in ranges {
                let end = range.start + range.len;
                assert!(range.start >= FIRMWARE_START || end <= FIRMWARE_LOW_RAM_END);
            }
        }
    }

    #[test]
    fn ram_stays_out_of_the_pci_hole() {
        let range = |start, len| RamRange { start, len };
        let (low, high) = (range(0, LOW_RAM_END), range(HIGH_RAM_START, 1 << 30));
        assert_eq!(ram_ranges(64 << 20), [range(0, 64 << 20)]);
        assert_eq!(ram_ranges(LOW_RAM_END), [low]);
        assert_eq!(ram_ranges(4 << 30), [low, high]);
    }
}
