//! The registers with which the first vCPU starts, as plain values. This module does not call KVM.

use godwit_proto::state::vcpu::CpuidEntry;
use kvm_bindings::{kvm_dtable, kvm_regs, kvm_segment, kvm_sregs};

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

/// The registers with which vCPU 0 starts. All others keep their reset values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BootRegisters {
    /// General registers.
    pub general: GeneralRegisters,
    /// Code segment.
    pub cs: Segment,
    /// DS, ES, FS, GS and SS alike.
    pub data: Segment,
    /// Task register.
    pub tr: Segment,
    /// Global descriptor table; [`super::load`] wrote it to memory.
    pub gdt: DescriptorTable,
    /// Interrupt descriptor table: empty, so that an early fault is a triple fault rather than a
    /// jump to an arbitrary address.
    pub idt: DescriptorTable,
    /// Control register 0.
    pub cr0: u64,
    /// Control register 3: the page tables' root.
    pub cr3: u64,
    /// Control register 4.
    pub cr4: u64,
    /// Extended feature enables.
    pub efer: u64,
}

/// The general registers that a boot protocol sets; all others are zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GeneralRegisters {
    /// Instruction pointer.
    pub rip: u64,
    /// Stack pointer.
    pub rsp: u64,
    /// PVH: the `hvm_start_info`.
    pub rbx: u64,
    /// Linux: the `boot_params`.
    pub rsi: u64,
    /// Flags: only the bit that is always set.
    pub rflags: u64,
}

/// A segment register with its hidden part. The segment is present and has privilege level 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Segment {
    /// Linear base address.
    pub base: u64,
    /// Last offset in bytes, with granularity applied.
    pub limit: u32,
    /// Index into the GDT times 8.
    pub selector: u16,
    /// Descriptor type (Intel SDM vol. 3, 3.4.5.1 and 3.5).
    pub kind: u8,
    /// 32-bit default operand size.
    pub db: bool,
    /// Code or data, not a system segment.
    pub code_or_data: bool,
    /// 64-bit code.
    pub long: bool,
    /// Limit counts pages.
    pub granular: bool,
}

/// The location of a descriptor table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DescriptorTable {
    /// Linear address.
    pub base: u64,
    /// Last offset, bytes.
    pub limit: u16,
}

/// Always-one bit of RFLAGS.
const RFLAGS_FIXED: u64 = 1 << 1;
const CR0_PE: u64 = 1;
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

impl BootRegisters {
    /// RDX of a vCPU with this table: its signature at the reset vector (Intel SDM vol. 3, 10.1.3), otherwise zero.
    pub(crate) fn rdx(&self, cpuid: &[CpuidEntry]) -> u64 {
        let leaf = cpuid.iter().find(|entry| entry.function == 1);
        leaf.filter(|_| self.cr0 & CR0_PE == 0)
            .map_or(0, |entry| entry.eax.into())
    }

    /// These registers as KVM's structures. `reset` has the special registers of a new vCPU, from
    /// which registers are taken that no boot protocol sets, such as the local APIC's base.
    pub(crate) fn to_kvm(self, reset: kvm_sregs) -> (kvm_regs, kvm_sregs) {
        let GeneralRegisters {
            rip,
            rsp,
            rbx,
            rsi,
            rflags,
        } = self.general;
        let general = kvm_regs {
            rip,
            rsp,
            rbx,
            rsi,
            rflags,
            ..Default::default()
        };
        let data = self.data.to_kvm();
        let special = kvm_sregs {
            cs: self.cs.to_kvm(),
            ds: data,
            es: data,
            fs: data,
            gs: data,
            ss: data,
            tr: self.tr.to_kvm(),
            gdt: self.gdt.to_kvm(),
            idt: self.idt.to_kvm(),
            cr0: self.cr0,
            cr3: self.cr3,
            cr4: self.cr4,
            efer: self.efer,
            ..reset
        };
        (general, special)
    }
}

impl DescriptorTable {
    fn to_kvm(self) -> kvm_dtable {
        kvm_dtable {
            base: self.base,
            limit: self.limit,
            ..Default::default()
        }
    }
}

impl Segment {
    fn to_kvm(self) -> kvm_segment {
        kvm_segment {
            base: self.base,
            limit: self.limit,
            selector: self.selector,
            type_: self.kind,
            present: 1,
            db: self.db.into(),
            s: self.code_or_data.into(),
            l: self.long.into(),
            g: self.granular.into(),
            ..Default::default()
        }
    }

    /// The descriptor of this segment (Intel SDM vol. 3, 3.4.5). All bases here are zero.
    pub(crate) fn descriptor(self) -> u64 {
        let bit = |set: bool, at: u32| u64::from(set) << at;
        let limit = u64::from(if self.granular {
            self.limit >> 12
        } else {
            self.limit
        });
        (limit & 0xffff)
            | (u64::from(self.kind) << 40)
            | bit(self.code_or_data, 44)
            | bit(true, 47)
            | ((limit >> 16) << 48)
            | bit(self.long, 53)
            | bit(self.db, 54)
            | bit(self.granular, 55)
    }
}
