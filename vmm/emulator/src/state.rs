//! Converts a processor's state to and from KVM's records, so that a guest can migrate between the two.

use std::sync::atomic::Ordering;

use godwit_cpuid::{Baseline, HostCpu};
use godwit_proto::state::irqchip::IrqchipState;
use godwit_proto::state::vcpu::{CpuidEntry, Msr, VcpuState, Xcr};
use godwit_vcpu_interface::boot::BootRegisters;
use kvm_bindings::{
    KVM_VCPUEVENT_VALID_NMI_PENDING, KVM_VCPUEVENT_VALID_SHADOW, kvm_debugregs, kvm_dtable,
    kvm_lapic_state, kvm_regs, kvm_segment, kvm_sregs, kvm_vcpu_events,
};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::cpu::{
    CS, Cpu, DS, EFER_LMA, ES, Exception, FS, GS, IF, Injected, RBX, RCX, RDI, RDX, RSI, RSP, SEG,
    SS, Table,
};
use super::float::{FloatImage, MXCSR_AT, XMM_AT};
use super::segmented::{PRESENT, VM};
use super::smp::event;
use super::{SoftwareError, msr};

const RAX: usize = 0;
const RBP: usize = 5;

/// `kvm_mp_state` (KVM API 4.38).
const RUNNABLE: u32 = 0;
const UNINITIALIZED: u32 = 1;
const INIT_RECEIVED: u32 = 2;
const HALTED: u32 = 3;
const SIPI_RECEIVED: u32 = 4;

/// Length of KVM's image of the extended registers with only x87 and SSE.
const XSAVE_BYTES: usize = 4096;
/// Offset of the bitmap of the image's parts in use (Intel SDM vol. 1, 13.4.2), and the parts that this processor has.
const XSTATE_BV: usize = 512;
const X87_AND_SSE: u64 = 3;
/// `interrupt.shadow` of `kvm_vcpu_events`: STI was the last instruction (`KVM_X86_SHADOW_INT_STI`).
const SHADOW_OF_STI: u8 = 1 << 1;

/// Segment types (Intel SDM vol. 3, 3.4.5.1 and 3.5).
const CODE: u8 = 0xb;
const DATA: u8 = 0x3;
const BUSY_TSS: u8 = 0xb;
const LDT: u8 = 0x2;
const TSS_LIMIT: u32 = 0x67;

impl Cpu {
    /// Sets the registers for a boot protocol.
    pub(super) fn boot(&mut self, registers: &BootRegisters) {
        let table = |table: godwit_vcpu_interface::boot::DescriptorTable| Table {
            base: table.base,
            limit: table.limit,
        };
        self.forget_everything();
        self.efer = registers.efer;
        self.cr0 = registers.cr0;
        self.cr3 = registers.cr3;
        self.cr4 = registers.cr4;
        self.gdt = table(registers.gdt);
        self.idt = table(registers.idt);
        self.selectors = [registers.data.selector; 6];
        self.selectors[CS] = registers.cs.selector;
        let is_real = registers.cr0 & 1 == 0;
        self.tr = (registers.tr.selector, registers.tr.base);
        self.regs.fill(0);
        self.regs[RBX] = registers.general.rbx;
        self.regs[RDX] = registers.rdx(&self.cpuid);
        self.regs[RSI] = registers.general.rsi;
        self.regs[RSP] = registers.general.rsp;
        self.set_rflags(registers.general.rflags);
        self.descriptors = [registers.data.descriptor(); 6];
        self.descriptors[CS] = registers.cs.descriptor();
        self.regs[SEG + CS] = registers.cs.base;
        self.rip = registers.general.rip.wrapping_add(registers.cs.base);
        self.bits = match (registers.cs.long, is_real) {
            (true, _) => 64,
            (_, true) => 16,
            _ => 32,
        };
        self.set_cpl(0);
        (self.halted, self.dormant) = (false, false);
    }

    /// Drops all decoded code and translations, because the content of memory may have been replaced.
    fn forget_everything(&mut self) {
        self.code.forget_all();
        self.code.empty_bin();
        self.flush(true);
    }

    pub(super) fn registers(&self) -> (kvm_regs, kvm_sregs) {
        let r = &self.regs;
        let general = kvm_regs {
            rax: r[RAX],
            rbx: r[RBX],
            rcx: r[RCX],
            rdx: r[RDX],
            rsi: r[RSI],
            rdi: r[RDI],
            rsp: r[RSP],
            rbp: r[RBP],
            r8: r[8],
            r9: r[9],
            r10: r[10],
            r11: r[11],
            r12: r[12],
            r13: r[13],
            r14: r[14],
            r15: r[15],
            rip: self.code_offset(self.rip),
            rflags: self.rflags(),
        };
        let table = |table: Table| kvm_dtable {
            base: table.base,
            limit: table.limit,
            ..Default::default()
        };
        let special = kvm_sregs {
            cs: self.segment(CS),
            ds: self.segment(DS),
            es: self.segment(ES),
            fs: self.segment(FS),
            gs: self.segment(GS),
            ss: self.segment(SS),
            tr: system_segment(self.tr, BUSY_TSS, TSS_LIMIT),
            ldt: kvm_segment {
                unusable: u8::from(self.ldtr.0 == 0),
                ..system_segment(self.ldtr, LDT, 0xffff)
            },
            gdt: table(self.gdt),
            idt: table(self.idt),
            cr0: self.cr0,
            cr2: self.cr2,
            cr3: self.cr3,
            cr4: self.cr4,
            cr8: self.apic.cr8(),
            efer: self.efer,
            apic_base: self.apic.base,
            ..Default::default()
        };
        (general, special)
    }

    /// A segment register, with the hidden part that corresponds to the processor's current mode.
    fn segment(&self, number: usize) -> kvm_segment {
        let is_code = number == CS;
        let flat = kvm_segment {
            base: self.regs[SEG + number],
            limit: u32::MAX,
            selector: self.selectors[number],
            type_: if is_code { CODE } else { DATA },
            present: 1,
            dpl: match number {
                CS | SS => self.cpl,
                _ => 3,
            },
            db: u8::from(!is_code || self.bits == 32),
            s: 1,
            l: u8::from(is_code && self.bits == 64),
            g: 1,
            ..Default::default()
        };
        // Long mode ignores limits. SYSENTER and null selectors load no descriptor.
        let descriptor = self.descriptors[number];
        if self.is_long() || descriptor & PRESENT == 0 {
            return flat;
        }
        let bits = |at: u32, mask: u8| (descriptor >> at) as u8 & mask;
        let limit = (descriptor & 0xffff | descriptor >> 32 & 0xf_0000) as u32;
        let g = bits(55, 1);
        kvm_segment {
            limit: if g == 1 { limit << 12 | 0xfff } else { limit },
            // KVM needs the accessed bit, which a load sets.
            type_: bits(40, 0xf) | 1,
            dpl: match number {
                CS | SS => self.cpl,
                _ => bits(45, 3),
            },
            db: if is_code { flat.db } else { bits(54, 1) },
            g,
            ..flat
        }
    }

    /// Collects the interrupts and events that devices and other processors have sent since this one left the guest,
    /// so that the saved state includes them. An NMI stays pending: entering its handler would write to memory that
    /// has been saved already.
    fn take_messages(&mut self) {
        let machine = self.machine.clone();
        self.apic.collect(&machine);
        let events = &machine.processors[self.id].events;
        self.take_events(events.swap(0, Ordering::SeqCst));
    }

    /// The complete state of the processor, with its TSC as of the moment when kvmclock showed `clock_ns`, or as of
    /// now.
    pub(super) fn save(&mut self, clock_ns: Option<u64>) -> VcpuState {
        self.take_messages();
        let (regs, sregs) = self.registers();
        let mut msrs: Vec<_> = msr::SAVED
            .into_iter()
            .chain(self.msrs.keys().copied())
            .filter_map(|index| self.msr(index).map(|value| Msr { index, value }))
            .collect();
        if let (Some(tsc), Some(clock_ns)) = (msrs.first_mut(), clock_ns) {
            tsc.value = self.tsc.as_of(&self.machine.clock, clock_ns);
        }
        // The TSC comes first and its deadline last, because restoring the deadline compares it with the TSC.
        msrs.sort_by_key(|msr| {
            (
                msr.index == msr::TSC_DEADLINE,
                msr.index != msr::TSC,
                msr.index,
            )
        });
        let mut debug = kvm_debugregs {
            dr6: self.dr[6],
            dr7: self.dr[7],
            ..Default::default()
        };
        debug.db.copy_from_slice(&self.dr[..4]);
        let mut events = kvm_vcpu_events {
            flags: KVM_VCPUEVENT_VALID_SHADOW | KVM_VCPUEVENT_VALID_NMI_PENDING,
            ..Default::default()
        };
        (events.nmi.pending, events.nmi.masked) = (self.pending_nmis, self.blocks_nmis.into());
        if self.shadow == Some(self.rip) && !self.halted {
            events.interrupt.shadow = SHADOW_OF_STI;
        }
        match self.injected {
            Some(Injected::Interrupt(vector)) => {
                (events.interrupt.injected, events.interrupt.nr) = (1, vector);
            }
            Some(Injected::Exception(Exception { vector, error })) => {
                (events.exception.injected, events.exception.nr) = (1, vector);
                events.exception.has_error_code = error.is_some().into();
                events.exception.error_code = error.unwrap_or_default();
            }
            None => {}
        }
        VcpuState {
            index: self.id as u32,
            mp_state: match (self.dormant, self.halted) {
                (true, _) => UNINITIALIZED,
                (_, true) => HALTED,
                _ => RUNNABLE,
            },
            regs: image(&regs),
            sregs: image(&sregs),
            xcrs: vec![Xcr { index: 0, value: 1 }],
            xsave: self.save_xsave(),
            debug_regs: image(&debug),
            lapic: self.apic.save(&self.tsc),
            msrs,
            events: image(&events),
            tsc_khz: self.tsc.khz() as u32,
            cpuid: self.cpuid.clone(),
        }
    }

    fn save_xsave(&self) -> Vec<u8> {
        let mut bytes = vec![0; XSAVE_BYTES];
        bytes[..512].copy_from_slice(&self.float.0);
        for (saved, xmm) in bytes[XMM_AT..]
            .as_chunks_mut::<16>()
            .0
            .iter_mut()
            .zip(self.xmm)
        {
            saved.copy_from_slice(&xmm.to_le_bytes());
        }
        bytes[XSTATE_BV] = X87_AND_SSE as u8;
        bytes
    }

    /// Restores the state that [`Cpu::save`] or KVM returned. The interrupt controllers and the clock must have been
    /// restored already.
    ///
    /// # Errors
    /// [`SoftwareError::State`] names the part that is not supported.
    pub(super) fn restore(
        &mut self,
        state: &VcpuState,
        clock_ns: Option<u64>,
    ) -> Result<(), SoftwareError> {
        check(state)?;
        let regs: kvm_regs = from_image(&state.regs);
        let sregs: kvm_sregs = from_image(&state.sregs);
        let debug: kvm_debugregs = from_image(&state.debug_regs);
        let events: kvm_vcpu_events = from_image(&state.events);
        self.forget_everything();
        self.set_cpuid(state.cpuid.clone());
        self.restore_segments(&sregs);
        self.restore_general(&regs);
        self.dr[..4].copy_from_slice(&debug.db);
        (self.dr[6], self.dr[7]) = (debug.dr6, debug.dr7);
        self.restore_xsave(&state.xsave);
        self.dormant = matches!(state.mp_state, UNINITIALIZED | INIT_RECEIVED);
        self.halted = state.mp_state == HALTED;
        self.injected = injected(&events);
        self.shadow = (events.interrupt.shadow != 0).then_some(self.rip);
        // A pending spinlock kick is not saved. Guests tolerate a spurious wake-up, but not a lost one.
        self.unhalt = !self.halted && !self.dormant;
        let tsc = state.msrs.iter().find(|msr| msr.index == msr::TSC);
        if let Some(tsc) = tsc {
            let clock = &self.machine.clock;
            self.tsc.restore(tsc.value, state.tsc_khz, clock, clock_ns);
        }
        let machine = self.machine.clone();
        self.apic.base = sregs.apic_base;
        self.apic.restore(&state.lapic, &self.tsc, &machine);
        // Earlier versions kept the two apart, and obeyed the higher one.
        if sregs.cr8 > self.apic.cr8() {
            self.apic.set_cr8(sregs.cr8);
        }
        let mailbox = &machine.processors[self.id];
        mailbox.forget_raised();
        self.pending_nmis = events
            .nmi
            .pending
            .saturating_add(events.nmi.injected)
            .min(2);
        self.blocks_nmis = events.nmi.masked != 0 && events.nmi.injected == 0;
        if state.mp_state == SIPI_RECEIVED {
            self.dormant = true;
            mailbox.post(event::STARTUP | (events.sipi_vector & 0xff) << 16);
        }
        self.msrs.clear();
        for msr in state.msrs.iter().filter(|msr| msr.index != msr::TSC) {
            // Keep the values of MSRs that this processor does not know: the guest may read them again, and the next
            // host gets them too.
            if !self.set_msr(msr.index, msr.value) {
                self.msrs.insert(msr.index, msr.value);
            }
        }
        Ok(())
    }

    fn restore_general(&mut self, regs: &kvm_regs) {
        let general = [
            regs.rax, regs.rcx, regs.rdx, regs.rbx, regs.rsp, regs.rbp, regs.rsi, regs.rdi,
            regs.r8, regs.r9, regs.r10, regs.r11, regs.r12, regs.r13, regs.r14, regs.r15,
        ];
        self.regs[..16].copy_from_slice(&general);
        self.set_rflags(regs.rflags);
        self.set_code_offset(regs.rip);
    }

    fn restore_segments(&mut self, sregs: &kvm_sregs) {
        self.cr0 = sregs.cr0;
        self.cr2 = sregs.cr2;
        self.cr3 = sregs.cr3;
        self.cr4 = sregs.cr4;
        self.efer = sregs.efer;
        let is_long = sregs.efer & EFER_LMA != 0;
        self.bits = match (is_long && sregs.cs.l != 0, sregs.cs.db != 0) {
            (true, _) => 64,
            (false, true) => 32,
            (false, false) => 16,
        };
        let segments = [sregs.es, sregs.cs, sregs.ss, sregs.ds, sregs.fs, sregs.gs];
        for (number, segment) in segments.into_iter().enumerate() {
            self.selectors[number] = segment.selector;
            self.descriptors[number] = descriptor(&segment);
            self.regs[SEG + number] = match (self.bits, number) {
                (64, ES..=DS) => 0,
                _ => segment.base,
            };
        }
        let table = |table: kvm_dtable| Table {
            base: table.base,
            limit: table.limit,
        };
        (self.gdt, self.idt) = (table(sregs.gdt), table(sregs.idt));
        self.tr = (sregs.tr.selector, sregs.tr.base);
        self.ldtr = (sregs.ldt.selector, sregs.ldt.base);
        // The privilege is that of the stack segment, in real mode too (Intel SDM vol. 3, 5.5).
        self.set_cpl(sregs.ss.dpl & 3);
    }

    fn restore_xsave(&mut self, bytes: &[u8]) {
        self.float.0.copy_from_slice(&bytes[..512]);
        for (xmm, saved) in self.xmm.iter_mut().zip(bytes[XMM_AT..].as_chunks::<16>().0) {
            *xmm = u128::from_le_bytes(*saved);
        }
        // Parts that are missing from the image have their power-on values.
        let in_use = bytes[XSTATE_BV];
        if in_use & 1 == 0 {
            let power_on = FloatImage::default();
            self.float.0[..MXCSR_AT].copy_from_slice(&power_on.0[..MXCSR_AT]);
            self.float.0[MXCSR_AT + 8..XMM_AT].fill(0);
        }
        if in_use & 2 == 0 {
            self.xmm.fill(0);
        }
    }
}

/// The descriptor in the hidden part of a segment register, without its base.
fn descriptor(segment: &kvm_segment) -> u64 {
    if segment.unusable != 0 || segment.present == 0 {
        return 0;
    }
    let limit = u64::from(segment.limit >> if segment.g != 0 { 12 } else { 0 });
    let access = segment.type_ & 0xf | (segment.s & 1) << 4 | (segment.dpl & 3) << 5;
    let flags = (segment.db & 1) << 2 | (segment.g & 1) << 3;
    let attributes = PRESENT | u64::from(access) << 40 | u64::from(flags) << 52;
    limit & 0xffff | (limit & 0xf_0000) << 32 | attributes
}

/// The interrupt or exception whose handler was about to be entered.
fn injected(events: &kvm_vcpu_events) -> Option<Injected> {
    let (exception, interrupt) = (events.exception, events.interrupt);
    if exception.injected != 0 || exception.pending != 0 {
        let error = (exception.has_error_code != 0).then_some(exception.error_code);
        return Some(Injected::Exception(Exception {
            vector: exception.nr,
            error,
        }));
    }
    (interrupt.injected != 0).then_some(Injected::Interrupt(interrupt.nr))
}

/// Refuses state with which this processor cannot continue, and names the problem.
fn check(state: &VcpuState) -> Result<(), SoftwareError> {
    let refuse = |what: String| Err(SoftwareError::State { what });
    if state.xsave.len() < XSAVE_BYTES {
        return refuse(format!(
            "extended registers of {} bytes (expected at least {XSAVE_BYTES})",
            state.xsave.len()
        ));
    }
    let missing = missing_features(&state.cpuid);
    if !missing.is_empty() {
        return refuse(format!(
            "a CPU with {}, which the emulator does not support",
            missing.join(", ")
        ));
    }
    let events: kvm_vcpu_events = from_image(&state.events);
    if events.smi.smm != 0 {
        return refuse("a vCPU in system management mode".into());
    }
    if from_image::<kvm_regs>(&state.regs).rflags & VM != 0 {
        return refuse("a vCPU in virtual-8086 mode".into());
    }
    if !matches!(
        state.mp_state,
        RUNNABLE | UNINITIALIZED | INIT_RECEIVED | HALTED | SIPI_RECEIVED
    ) {
        return refuse(format!("a vCPU in run state {}", state.mp_state));
    }
    Ok(())
}

/// The features in the guest's CPUID table that this processor lacks.
fn missing_features(cpuid: &[CpuidEntry]) -> Vec<String> {
    // At power-on the table is still empty.
    if cpuid.is_empty() {
        return Vec::new();
    }
    let seen = HostCpu::new(cpuid.iter().copied(), false);
    let missing = Baseline::of(&[&seen]).and_then(|seen| {
        // The vendor does not matter, because this processor executes all instructions itself.
        seen.missing_in_software()
    });
    missing.unwrap_or_else(|error| vec![error.to_string()])
}

/// The state of unused legacy interrupt controllers: all lines masked.
pub(super) fn masked_legacy() -> IrqchipState {
    // `kvm_pic_state`: the mask is the third byte.
    let mut pic = [0; 512];
    pic[2] = 0xff;
    IrqchipState {
        pic_master: pic,
        pic_slave: pic,
        ioapic: [0; 512],
        pit2: None,
    }
}

fn system_segment((selector, base): (u16, u64), kind: u8, limit: u32) -> kvm_segment {
    kvm_segment {
        base,
        limit,
        selector,
        type_: kind,
        present: 1,
        ..Default::default()
    }
}

fn image<const N: usize>(value: &(impl IntoBytes + Immutable)) -> [u8; N] {
    value
        .as_bytes()
        .try_into()
        .expect("saved-state records have the sizes of the kernel's ABI")
}

fn from_image<T: FromBytes>(bytes: &[u8]) -> T {
    T::read_from_bytes(bytes).expect("saved-state records have the sizes of the kernel's ABI")
}

const _: () = {
    assert!(size_of::<kvm_lapic_state>() == 1024);
    assert!(std::mem::offset_of!(kvm_bindings::kvm_pic_state, imr) == 2);
    assert!(IF == 0x200);
};
