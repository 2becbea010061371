//! The registers with which the first vCPU starts, as plain values.

use godwit_proto::state::vcpu::CpuidEntry;
use kvm_bindings::{kvm_dtable, kvm_regs, kvm_segment, kvm_sregs};

/// The bit of CR0 that enables protected mode.
pub const CR0_PE: u64 = 1;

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
    /// Global descriptor table; the loader wrote it to memory.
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

impl BootRegisters {
    /// RDX of a vCPU with this table: its signature at the reset vector (Intel SDM vol. 3, 10.1.3), otherwise zero.
    pub fn rdx(&self, cpuid: &[CpuidEntry]) -> u64 {
        let leaf = cpuid.iter().find(|entry| entry.function == 1);
        leaf.filter(|_| self.cr0 & CR0_PE == 0)
            .map_or(0, |entry| entry.eax.into())
    }

    /// These registers as KVM's structures. `reset` has the special registers of a new vCPU, from
    /// which registers are taken that no boot protocol sets, such as the local APIC's base.
    pub fn to_kvm(self, reset: kvm_sregs) -> (kvm_regs, kvm_sregs) {
        let general = kvm_regs {
            rip: self.general.rip,
            rsp: self.general.rsp,
            rbx: self.general.rbx,
            rsi: self.general.rsi,
            rflags: self.general.rflags,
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
    pub fn descriptor(self) -> u64 {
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
