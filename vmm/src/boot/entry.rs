//! How each boot protocol enters a kernel. This module does not call KVM.

use godwit_vcpu_interface::boot::{
    BootRegisters, CR0_PE, DescriptorTable, GeneralRegisters, Segment,
};

use super::error::BootError;
use super::write_structure;
use crate::memory::GuestMemory;
use crate::memory::layout::boot;

/// How a loaded kernel is entered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    /// 32-bit protected mode without paging (Xen PVH ABI).
    Pvh {
        /// First instruction, guest physical.
        rip: u32,
        /// The `hvm_start_info`, passed in `ebx`.
        start_info: u64,
    },
    /// 64-bit long mode on identity-mapping page tables (Linux 64-bit boot protocol).
    Linux64 {
        /// First instruction, guest physical and linear.
        rip: u64,
        /// The `boot_params`, passed in `rsi`.
        zero_page: u64,
    },
    /// 16-bit real mode at the reset vector (Intel SDM vol. 3, 10.1.4).
    Reset,
}

/// Always-one bit of RFLAGS.
const RFLAGS_FIXED: u64 = 1 << 1;
const CR0_ET: u64 = 1 << 4;
const CR0_PG: u64 = 1 << 31;
/// Cache disable and not write-through.
const CR0_CACHES_OFF: u64 = 3 << 29;
const CR4_PAE: u64 = 1 << 5;
const EFER_LME: u64 = 1 << 8;
const EFER_LMA: u64 = 1 << 10;

/// Selectors that Linux requires at its 64-bit entry (`__BOOT_CS`, `__BOOT_DS`); PVH does not
/// prescribe any.
const CS: u16 = 0x10;
const DS: u16 = 0x18;
const TR: u16 = 0x20;
/// Null, an unused entry, code, data, and a TSS that takes two entries in long mode.
const GDT_ENTRIES: usize = 6;

/// Execute/read, accessed.
const CODE: u8 = 0xb;
/// Read/write, accessed.
const DATA: u8 = 0x3;
/// Busy 32- or 64-bit TSS.
const BUSY_TSS: u8 = 0xb;
/// The smallest TSS, as the PVH ABI requires.
const TSS_LIMIT: u32 = 0x67;
const REAL_MODE_LIMIT: u32 = 0xffff;

impl Entry {
    /// The registers for this entry.
    pub(crate) fn registers(&self) -> BootRegisters {
        let long = matches!(self, Self::Linux64 { .. });
        let common = BootRegisters {
            general: GeneralRegisters {
                rsp: boot::STACK,
                rflags: RFLAGS_FIXED,
                ..Default::default()
            },
            cs: Segment {
                limit: u32::MAX,
                selector: CS,
                kind: CODE,
                db: !long,
                code_or_data: true,
                long,
                granular: true,
                ..Default::default()
            },
            data: Segment {
                limit: u32::MAX,
                selector: DS,
                kind: DATA,
                db: true,
                code_or_data: true,
                granular: true,
                ..Default::default()
            },
            tr: Segment {
                limit: TSS_LIMIT,
                selector: TR,
                kind: BUSY_TSS,
                ..Default::default()
            },
            gdt: DescriptorTable {
                base: boot::GDT,
                limit: (GDT_ENTRIES * 8 - 1) as u16,
            },
            cr0: CR0_PE | CR0_ET,
            ..Default::default()
        };
        match *self {
            Self::Pvh { rip, start_info } => BootRegisters {
                general: GeneralRegisters {
                    rip: u64::from(rip),
                    rbx: start_info,
                    ..common.general
                },
                ..common
            },
            Self::Linux64 { rip, zero_page } => BootRegisters {
                general: GeneralRegisters {
                    rip,
                    rsi: zero_page,
                    ..common.general
                },
                cr0: common.cr0 | CR0_PG,
                cr3: boot::PAGE_TABLES,
                cr4: CR4_PAE,
                efer: EFER_LME | EFER_LMA,
                ..common
            },
            Self::Reset => reset_registers(),
        }
    }

    /// Writes the GDT that the selectors of [`Entry::registers`] index.
    pub(super) fn write_gdt(&self, memory: &GuestMemory) -> Result<(), BootError> {
        let registers = self.registers();
        let mut table = [0; GDT_ENTRIES];
        for segment in [registers.cs, registers.data, registers.tr] {
            table[usize::from(segment.selector / 8)] = segment.descriptor();
        }
        let bytes: Vec<u8> = table.into_iter().flat_map(u64::to_le_bytes).collect();
        write_structure(memory, boot::GDT, &bytes)
    }
}

/// The registers after a reset (Intel SDM vol. 3, table 10-1): the code segment's base is not yet that of its selector.
fn reset_registers() -> BootRegisters {
    let segment = |selector, kind| Segment {
        limit: REAL_MODE_LIMIT,
        selector,
        kind,
        code_or_data: true,
        ..Default::default()
    };
    let table = DescriptorTable {
        base: 0,
        limit: REAL_MODE_LIMIT as u16,
    };
    BootRegisters {
        general: GeneralRegisters {
            rip: 0xfff0,
            rflags: RFLAGS_FIXED,
            ..Default::default()
        },
        cs: Segment {
            base: 0xffff_0000,
            ..segment(0xf000, CODE)
        },
        data: segment(0, DATA),
        tr: Segment {
            limit: REAL_MODE_LIMIT,
            kind: BUSY_TSS,
            ..Default::default()
        },
        gdt: table,
        idt: table,
        cr0: CR0_ET | CR0_CACHES_OFF,
        ..Default::default()
    }
}
